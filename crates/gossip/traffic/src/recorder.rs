//! The task that reads the call counters of this host's data planes (the proxies or kernel programs
//! that carry service traffic). It identifies the callers, and keeps the counts of the last hour. A
//! *call* is a request, a connection in `tcp` mode, or a UDP session.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use catalog::Snapshot;
use discovery::{CallerIndex, CallerKey, DiscoveryStatus};
use proxy::{
    calls::{
        CallCountUnit, CallCounterReadContext, CallCountsFromClient, CallSource, Histogram,
        InstanceCallCounts, UndetectableErrorKinds,
    },
    plane::PlaneReports,
};
use routes::{Routes, RoutingView};
use sys::lock;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    guests::{self, GuestServiceCalls, GuestTrafficRecorder},
    hour::{DataPlaneTrafficSample, TrafficHistory},
    table::{CallerKind, CallerTrafficRow, InstanceTrafficRow},
    totals::{ServiceTotals, TotalsByService},
};

/// Minimum interval between two periodic samples. Between this and
/// [`PERIODIC_INTERVAL_MAX`], the interval is chosen so that sampling takes 1 % of the time.
const PERIODIC_INTERVAL_MIN: Duration = Duration::from_secs(10);
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_secs(60);
const PERIODIC_COST_DIVISOR: u32 = 100;
/// Minimum time between two samples that queries trigger. If sampling is slow,
/// `ON_DEMAND_COST_DIVISOR` extends the interval, so that sampling takes at most a fifth
/// of the time.
const ON_DEMAND_INTERVAL_MIN: Duration = Duration::from_millis(100);
const ON_DEMAND_COST_DIVISOR: u32 = 5;
/// How long to wait for discovery to report a new container that has already made a call.
const CALLER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a query waits for a new sample.
const QUERY_SAMPLE_WAIT_MAX: Duration = Duration::from_millis(1500);
/// How long [`HostTrafficHandle::sample_data_planes_now`] waits for a new sample. It is longer than
/// the data planes' own timeouts, so that a hung data plane is reported in time.
const DATA_PLANE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Handle to this host's recorded traffic. Clones share the data.
#[derive(Debug, Clone)]
pub struct HostTrafficHandle {
    hour_tx: watch::Sender<TrafficHistory>,
    totals: Arc<Mutex<TotalsByService>>,
    guests: Arc<Mutex<guests::GuestReports>>,
    /// Asks the recorder to take a sample.
    wanted: Arc<Notify>,
}

/// The task that samples the data planes' traffic.
#[derive(Debug)]
pub struct TrafficRecorder {
    /// The agent's latest snapshot of the catalog and the routes.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// Discovery's view of this host's containers, used to identify callers.
    pub sources_rx: watch::Receiver<DiscoveryStatus>,
    /// Handle for reading the call counters of this host's data planes.
    pub planes: PlaneReports,
    /// Only set on a guest: the channel through which each sample's call counts are sent to the
    /// member that the guest is connected to. Reports are dropped if the channel is full.
    pub member_tx: Option<mpsc::Sender<Vec<GuestServiceCalls>>>,
}

impl Default for HostTrafficHandle {
    fn default() -> Self {
        Self {
            hour_tx: watch::Sender::new(TrafficHistory::new(Instant::now())),
            totals: Arc::default(),
            guests: Arc::default(),
            wanted: Arc::default(),
        }
    }
}

impl HostTrafficHandle {
    /// Returns each service's counts up to the last sample, and requests a new sample.
    pub fn call_totals_by_service(&self, routes: &Routes) -> BTreeMap<String, ServiceTotals> {
        self.request_traffic_sample();
        let mut totals = lock(&self.totals).clone();
        totals.add_routed_services(routes);
        totals.0
    }

    /// Requests a new sample.
    pub fn request_traffic_sample(&self) {
        self.wanted.notify_one();
    }

    /// Returns a handle that records the traffic reports of the named guest.
    pub fn recorder_for_guest(&self, name: String) -> GuestTrafficRecorder {
        GuestTrafficRecorder::new(self.guests.clone(), name)
    }

    /// Returns the names of the guests that are connected to this host.
    pub(crate) fn connected_guest_names(&self) -> Vec<String> {
        lock(&self.guests).connected_guest_names()
    }

    /// Whether all data planes responded when last sampled.
    pub fn was_last_sample_complete(&self) -> bool {
        self.hour_tx.borrow().last_error.is_none()
    }

    /// Takes a new sample and returns the last hour's traffic. If the data planes respond too
    /// slowly, the history ends with the previous sample.
    pub(crate) async fn refresh_and_get_history(&self) -> TrafficHistory {
        self.wait_for_sample(QUERY_SAMPLE_WAIT_MAX).await;
        self.hour_tx.borrow().clone()
    }

    /// Reads the call counters of all data planes now. A data plane that hangs is noticed because
    /// it does not respond.
    pub async fn sample_data_planes_now(&self) {
        self.wait_for_sample(DATA_PLANE_PROBE_TIMEOUT).await;
    }

    async fn wait_for_sample(&self, within: Duration) {
        let requested = Instant::now();
        let mut hour_rx = self.hour_tx.subscribe();
        self.request_traffic_sample();
        // Wait for a sample that began after this request. An earlier one would miss the latest
        // calls.
        let reading = hour_rx.wait_for(|hour| hour.end >= requested);
        let _ = timeout(within, reading).await;
    }
}

impl TrafficRecorder {
    /// Samples and records the traffic. Never returns.
    pub async fn run(mut self, traffic: HostTrafficHandle) {
        let mut unnamed = BTreeSet::new();
        loop {
            let began = Instant::now();
            let view = self.views_rx.borrow().clone();
            let has_host_network = self
                .sources_rx
                .borrow()
                .containers
                .has_host_network_container();
            let reading = CallCounterReadContext {
                routes: &view.routes,
                has_host_network,
            };
            let (counts, error) = self.planes.take_call_counts(reading).await;
            let took = began.elapsed();
            let calls = counts.calls;
            // The view may have changed while sampling.
            let newest = self.views_rx.borrow().clone();
            lock(&traffic.totals).add_call_counts(&calls, &newest.routes);
            let containers = self.wait_for_new_callers(&calls, &unnamed).await;
            unnamed = unidentified_callers(&calls, &containers);
            let mut sample = DataPlaneTrafficSample {
                error,
                is_uncounted: !self.planes.counts_calls(),
                ..group_into_sample(&calls, &containers, &view.catalog.hostname)
            };
            for calls in counts.instances {
                add_instance_calls(&mut sample, calls, &newest.catalog);
            }
            lock(&traffic.guests).drain_into_sample(&mut sample);
            if let Some(member_tx) = &self.member_tx {
                let _ = member_tx.try_send(guests::guest_calls_from_sample(&sample));
            }
            traffic
                .hour_tx
                .send_modify(|hour| hour.add_sample(began, sample));
            // Drop these before the wait, which may last a minute. Otherwise outdated snapshots of
            // the catalog and routes would stay in memory for that long.
            drop((calls, view, newest));
            self.wait_until_next_sample(&traffic, began, took, has_host_network)
                .await;
        }
    }

    /// Waits briefly for discovery to report the containers of new callers, and returns the
    /// container index. Does not wait for the callers in `unnamed`: they already had no name in the
    /// last sample, so they are not new containers.
    async fn wait_for_new_callers(
        &mut self,
        calls: &[CallCountsFromClient],
        unnamed: &BTreeSet<CallerKey>,
    ) -> Arc<CallerIndex> {
        let named = self.sources_rx.wait_for(|sources| {
            unidentified_callers(calls, &sources.containers).is_subset(unnamed)
        });
        // On a timeout, calls from callers that still have no name are attributed to this host.
        let _ = timeout(CALLER_DISCOVERY_TIMEOUT, named).await;
        self.sources_rx.borrow().containers.clone()
    }

    /// Waits until the next sample is due. `began`, `took` and `has_host_network` describe the
    /// previous sample.
    async fn wait_until_next_sample(
        &mut self,
        traffic: &HostTrafficHandle,
        began: Instant,
        took: Duration,
        has_host_network: bool,
    ) {
        let interval =
            (took * PERIODIC_COST_DIVISOR).clamp(PERIODIC_INTERVAL_MIN, PERIODIC_INTERVAL_MAX);
        let sample_requested = async {
            // A query that arrives during this sleep is not lost: `Notify` keeps one permit.
            sleep_until(began + ON_DEMAND_INTERVAL_MIN.max(took * ON_DEMAND_COST_DIVISOR)).await;
            traffic.wanted.notified().await;
        };
        let host_network_changed = async {
            let changed = self.sources_rx.wait_for(|sources| {
                sources.containers.has_host_network_container() != has_host_network
            });
            changed.await.is_ok()
        };
        tokio::select! {
            () = sleep_until(began + interval) => {}
            () = sample_requested => {}
            // Sample at once when the first host-network container starts or the last one stops.
            // The proxy must know whether such containers exist, and it is told only as part of a
            // sample. If discovery has stopped, the future returns `false`, which disables this
            // branch.
            true = host_network_changed => {}
        }
    }
}

fn caller_name(source: CallSource, containers: &CallerIndex) -> Option<&str> {
    match source {
        CallSource::Address { ip, connected } => containers.service_name_at(ip, connected),
        CallSource::ControlGroup(id) => containers.name_by_cgroup(id),
        CallSource::Unknown | CallSource::Host => None,
    }
}

fn unidentified_callers(
    calls: &[CallCountsFromClient],
    containers: &CallerIndex,
) -> BTreeSet<CallerKey> {
    let sources = calls.iter().map(|calls| calls.source);
    let unnamed = sources.filter(|source| caller_name(*source, containers).is_none());
    let origins = unnamed.filter_map(|source| match source {
        CallSource::Address { ip, .. } => Some(CallerKey::Address(ip)),
        CallSource::ControlGroup(id) => Some(CallerKey::ControlGroup(id)),
        CallSource::Unknown | CallSource::Host => None,
    });
    origins.collect()
}

fn empty_caller_row(kind: CallerKind, name: &str) -> CallerTrafficRow {
    CallerTrafficRow {
        kind,
        name: name.to_owned(),
        ..CallerTrafficRow::default()
    }
}

/// Groups call counts by service and caller. Calls since the last sample go into the sample's
/// `calls` table. Open connections and waiting requests go into its `open` table.
fn group_into_sample(
    calls: &[CallCountsFromClient],
    containers: &CallerIndex,
    host: &str,
) -> DataPlaneTrafficSample {
    let mut sample = DataPlaneTrafficSample::default();
    for calls in calls {
        let (kind, name) = match caller_name(calls.source, containers) {
            Some(service) => (CallerKind::Service, service),
            None if calls.source == CallSource::Unknown => (CallerKind::Unknown, host),
            None => (CallerKind::Host, host),
        };
        if calls.open > 0 {
            let row = sample.open.row_or_insert(&calls.service, calls.unit);
            row.merge_caller_row(&CallerTrafficRow {
                open: calls.open,
                ..empty_caller_row(kind, name)
            });
        }
        if calls.waiting.count() > 0 {
            let row = sample.open.row_or_insert(&calls.service, calls.unit);
            row.waiting += calls.waiting.count();
            row.latency.add(&calls.waiting);
        }
        if calls.total > 0 || calls.errors > 0 {
            let row = sample.calls.row_or_insert(&calls.service, calls.unit);
            row.merge_caller_row(&CallerTrafficRow {
                total: calls.total,
                errors: calls.errors,
                ..empty_caller_row(kind, name)
            });
            row.unseen.add(calls.unseen);
            if calls.unseen == UndetectableErrorKinds::ANY_ERROR_IN_KERNEL_PLANE {
                row.unobserved += calls.total;
            }
        } else if calls.unseen != UndetectableErrorKinds::NONE {
            // Record which kinds of errors the data plane cannot detect, even if there are no new
            // calls. Such errors may still occur on a connection that is already open, or at a port
            // that is closed.
            let row = sample.open.row_or_insert(&calls.service, calls.unit);
            row.unseen.add(calls.unseen);
        }
        if calls.latency.count() > 0 {
            let row = sample.calls.row_or_insert(&calls.service, calls.unit);
            row.latency.add(&calls.latency);
        }
    }
    sample
}

fn add_instance_calls(
    sample: &mut DataPlaneTrafficSample,
    calls: InstanceCallCounts,
    catalog: &Snapshot,
) {
    let name = calls.name;
    let unit = CallCountUnit::default();
    // The record of a removed instance is kept for hours, so its version is still known.
    let record = catalog.instance_by_host_and_id(&name.host, &name.id);
    let version = record.map_or("", |record| record.image_tag());
    let mut row = InstanceTrafficRow {
        host: name.host,
        id: name.id,
        version: version.to_owned(),
        waiting: calls.waiting.count(),
        latency: calls.waiting,
        ..InstanceTrafficRow::default()
    };
    if row.latency != Histogram::default() {
        sample
            .open
            .row_or_insert(&name.service, unit)
            .merge_instance_row(&row);
    }
    if calls.total > 0 || calls.errors > 0 || calls.latency != Histogram::default() {
        row.waiting = 0;
        row.total = calls.total;
        row.errors = calls.errors;
        row.latency = calls.latency;
        row.unobserved = if calls.is_unobserved { calls.total } else { 0 };
        sample
            .calls
            .row_or_insert(&name.service, unit)
            .merge_instance_row(&row);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use futures_util::future::BoxFuture;
    use proxy::{calls::CallCountsSample, plane::PlaneCounters};
    use tokio::time::sleep;

    use super::*;
    use crate::TrafficQuery;

    /// A data plane with one call and one open connection at each reading.
    #[derive(Debug)]
    struct Plane {
        takes: Duration,
        readings: Arc<AtomicU64>,
    }

    impl PlaneCounters for Plane {
        fn take_call_counts<'a>(
            &'a self,
            _: CallCounterReadContext<'a>,
        ) -> BoxFuture<'a, Result<CallCountsSample, String>> {
            Box::pin(async {
                sleep(self.takes).await;
                self.readings.fetch_add(1, Relaxed);
                let connected = std::time::SystemTime::UNIX_EPOCH;
                let ip = [10, 0, 0, 9].into();
                let calls = vec![CallCountsFromClient {
                    source: CallSource::Address { ip, connected },
                    total: 1,
                    open: 1,
                    ..CallCountsFromClient::default()
                }];
                Ok(CallCountsSample {
                    calls,
                    ..CallCountsSample::default()
                })
            })
        }
    }

    fn start(takes: Duration) -> (HostTrafficHandle, Arc<AtomicU64>) {
        let (traffic, readings) = (HostTrafficHandle::default(), Arc::<AtomicU64>::default());
        let sources_tx = watch::Sender::new(DiscoveryStatus::default());
        let recorder = TrafficRecorder {
            views_rx: watch::channel(Arc::new(RoutingView::empty("here", "lab"))).1,
            sources_rx: sources_tx.subscribe(),
            planes: PlaneReports::default(),
            member_tx: None,
        };
        let plane = Plane {
            takes,
            readings: readings.clone(),
        };
        recorder.planes.set_counters("plane", Some(Arc::new(plane)));
        let run = recorder.run(traffic.clone());
        tokio::spawn(async move { (run.await, sources_tx) });
        (traffic, readings)
    }

    #[tokio::test(start_paused = true)]
    async fn question_gets_a_new_reading_at_once() {
        let (traffic, readings) = start(Duration::ZERO);
        sleep(Duration::from_secs(95)).await;
        assert_eq!(readings.load(Relaxed), 10);
        let requested = Instant::now();
        let report = traffic
            .refresh_and_get_history()
            .await
            .report(&TrafficQuery::new(3600, None));
        assert_eq!(
            (requested.elapsed(), report.seconds),
            (Duration::ZERO, 95.0)
        );
        let expected = CallerTrafficRow {
            kind: CallerKind::Host,
            name: "here".to_owned(),
            total: 11,
            open: 1,
            ..CallerTrafficRow::default()
        };
        assert_eq!(report.services[0].callers, [expected]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_data_plane_is_read_seldom_despite_questions() {
        let (traffic, readings) = start(Duration::from_secs(2));
        sleep(Duration::from_secs(3599)).await;
        assert_eq!(readings.swap(0, Relaxed), 60);
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(600) {
            let requested = Instant::now();
            traffic.refresh_and_get_history().await;
            assert!(requested.elapsed() <= QUERY_SAMPLE_WAIT_MAX);
        }
        assert_eq!(readings.load(Relaxed), 60);
    }
}
