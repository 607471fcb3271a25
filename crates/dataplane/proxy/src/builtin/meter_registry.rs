//! Registry of meters. A meter counts calls (requests, TCP connections or UDP sessions), either
//! from one source to one service port, or to one instance. A connection looks up its meter once,
//! so a request costs only a few additions.
//!
//! Reading the meters resets them, and removes those that are no longer in use.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use catalog::{Protocol, ProxyMode};
use futures_util::future::BoxFuture;

use super::{
    metrics::{
        call_meter::{CallMeter, InstanceWithCallMeter},
        refusals::StandInRefusalCounter,
    },
    served_port::ServedPort,
    upstream::Upstream,
};
use crate::{
    calls::{
        CallCountUnit, CallCounterReadContext, CallCountsFromClient, CallCountsSample, CallSource,
        InstanceCallCounts, InstanceIdentifier, UndetectableErrorKinds,
    },
    lock,
    plane::PlaneCounters,
};

/// Maximum number of per-client meters. A meter counts the calls from one client to one port.
/// Beyond this limit, calls from further clients are counted as calls from this host, in one extra
/// meter per port.
const CLIENT_METERS_MAX: usize = 4096;
/// Lower bound for the time that Docker takes to give a container's IP address to another
/// container. If two connections from one address are at least this far apart, they may come from
/// different containers, so the second gets its own call counters.
const IP_REASSIGNMENT_TIME_MIN: Duration = Duration::from_millis(100);
/// A client address gets a new meter (set of call counters) when it may have passed to another
/// container. This is the maximum number of replaced meters that still have open connections.
/// `RETIRED_CLOSED_METERS_MAX` limits those without open connections. At either limit, the address
/// keeps its current meter.
const RETIRED_OPEN_METERS_MAX: usize = 1024;
const RETIRED_CLOSED_METERS_MAX: usize = 8192;

/// All call counters of one proxy, by source and by instance. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct CallMeterRegistry(Arc<CallMeterTables>);

#[derive(Debug, Default)]
struct CallMeterTables {
    sources: Mutex<PerClientCallMeterTable>,
    /// Call counters of each instance that has had a call. Each endpoint and each call in progress
    /// holds a reference to its instance's counters.
    instances: Mutex<Vec<(InstanceIdentifier, Arc<CallMeter>)>>,
    /// Counters of refused connections, one for each connected stand-in.
    refusals: Mutex<Vec<Weak<Mutex<StandInRefusalCounter>>>>,
    /// Whether any container uses the host network. Only then does the proxy look up the cgroup of
    /// a local client, which costs a system call per connection.
    has_host_network: AtomicBool,
}

#[derive(Debug, Default)]
struct PerClientCallMeterTable {
    /// The call counters in use, keyed by port and client. A port is identified by its memory
    /// address. The entry holds a `Weak` to the port, so that address cannot be reused.
    current: HashMap<(usize, CallingClientKey), PerClientCallMeterEntry>,
    /// Call counters that were replaced in `current`, but whose connections are still open. If
    /// replaced counters have no open connections, their final counts go to `ended` instead.
    lingering: Vec<PerClientCallMeterEntry>,
    ended: Vec<CallCountsFromClient>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum CallingClientKey {
    Host,
    Address(IpAddr),
    ControlGroup(u64),
}

#[derive(Debug)]
struct PerClientCallMeterEntry {
    /// The counters of this client's calls. Each open connection holds a reference to them.
    meter: Arc<CallMeter>,
    client: CallingClientKey,
    port: Weak<ServedPort>,
    /// Name of the port's service, kept for use after the port is closed.
    service: String,
    unit: CallCountUnit,
    /// Time of the last new connection.
    connected: SystemTime,
}

impl CallMeterRegistry {
    /// Returns the counters in which to record the calls of a new TCP connection or UDP session
    /// from `client`.
    pub(super) fn meter_for_connection(
        &self,
        port: &Arc<ServedPort>,
        protocol: Protocol,
        client: SocketAddr,
    ) -> Arc<CallMeter> {
        let ip = client.ip().to_canonical();
        let client = if ip != port.address.ip() && !ip.is_loopback() {
            CallingClientKey::Address(ip)
        } else if self.0.has_host_network.load(Relaxed) {
            let mut to = port.address;
            if to.ip().is_unspecified() {
                to.set_ip(ip);
            }
            net::connections::socket_cgroup_id(protocol, client, to)
                .map_or(CallingClientKey::Host, CallingClientKey::ControlGroup)
        } else {
            CallingClientKey::Host
        };
        lock(&self.0.sources).meter_for_connection(port, protocol, client, SystemTime::now())
    }

    /// Returns the meter of the instance at an endpoint.
    pub(super) fn instance_meter(&self, upstream: &Upstream) -> Option<Arc<CallMeter>> {
        let mut holder = lock(&upstream.instance);
        let InstanceWithCallMeter { name, meter } = holder.as_mut()?;
        let meter = meter.get_or_insert_with(|| {
            let meter = Arc::<CallMeter>::default();
            lock(&self.0.instances).push((name.clone(), meter.clone()));
            meter
        });
        Some(meter.clone())
    }

    /// Registers a stand-in's counter of refused connections. Samples include it until the returned
    /// handle is dropped.
    #[cfg(target_os = "linux")]
    pub(super) fn register_refusal_counter(
        &self,
        refusals: StandInRefusalCounter,
    ) -> Arc<Mutex<StandInRefusalCounter>> {
        let refusals = Arc::new(Mutex::new(refusals));
        let mut all = lock(&self.0.refusals);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&refusals));
        refusals
    }

    /// Returns the calls since the last reading, and resets the counters. `has_host_network` says
    /// whether any container uses the host network: see [`CallCounterReadContext`].
    pub fn take_call_sample(&self, has_host_network: bool) -> CallCountsSample {
        self.0.has_host_network.store(has_host_network, Relaxed);
        let mut calls = lock(&self.0.sources).take_call_counts();
        for refusals in lock(&self.0.refusals).iter().filter_map(Weak::upgrade) {
            calls.extend(lock(&refusals).take_failed_calls());
        }
        // Take the list out and read it without the lock, so that the first call to a new instance,
        // which needs that lock, does not wait.
        let mut meters = std::mem::take(&mut *lock(&self.0.instances));
        let mut instances = Vec::new();
        meters.retain(|(name, meter)| {
            let is_used = Arc::strong_count(meter) > 1;
            let calls = meter.take_call_counts();
            if calls != CallCountsFromClient::default() {
                instances.push(InstanceCallCounts {
                    name: name.clone(),
                    total: calls.total,
                    errors: calls.errors,
                    latency: calls.latency,
                    waiting: calls.waiting,
                    is_unobserved: false,
                });
            }
            is_used
        });
        lock(&self.0.instances).append(&mut meters);
        CallCountsSample { calls, instances }
    }
}

impl PlaneCounters for CallMeterRegistry {
    fn take_call_counts<'a>(
        &'a self,
        reading: CallCounterReadContext<'a>,
    ) -> BoxFuture<'a, Result<CallCountsSample, String>> {
        Box::pin(async move { Ok(self.take_call_sample(reading.has_host_network)) })
    }
}

impl PerClientCallMeterTable {
    fn meter_for_connection(
        &mut self,
        port: &Arc<ServedPort>,
        protocol: Protocol,
        client: CallingClientKey,
        now: SystemTime,
    ) -> Arc<CallMeter> {
        let mut key = (Arc::as_ptr(port).addr(), client);
        match self.current.get(&key) {
            Some(entry) if entry.ip_may_be_reassigned(now) => {
                self.retire_client_meter(key);
            }
            None if self.current.len() >= CLIENT_METERS_MAX => {
                key.1 = CallingClientKey::Host;
            }
            _ => {}
        }
        let entry = self
            .current
            .entry(key)
            .or_insert_with(|| PerClientCallMeterEntry {
                meter: Arc::default(),
                client: key.1,
                port: Arc::downgrade(port),
                service: port.service_name(),
                unit: match (protocol, port.mode()) {
                    (Protocol::Udp, _) | (_, ProxyMode::Tcp) => CallCountUnit::Connections,
                    _ => CallCountUnit::Requests,
                },
                connected: now,
            });
        entry.connected = now;
        entry.meter.clone()
    }

    /// Removes a client's call counters from `current`, so that its next connection gets new ones.
    /// The old counters keep the time of their last connection. The agent uses that time to find
    /// the container that had the client's IP address then.
    fn retire_client_meter(&mut self, key: (usize, CallingClientKey)) {
        let Some(mut entry) = self.current.remove(&key) else {
            return;
        };
        match entry.open_connections() {
            0 if self.ended.len() < RETIRED_CLOSED_METERS_MAX => {
                self.ended.push(entry.take_call_counts());
            }
            1.. if self.lingering.len() < RETIRED_OPEN_METERS_MAX => self.lingering.push(entry),
            _ => drop(self.current.insert(key, entry)),
        }
    }

    fn take_call_counts(&mut self) -> Vec<CallCountsFromClient> {
        let mut all = std::mem::take(&mut self.ended);
        self.lingering
            .retain_mut(|entry| entry.drain_call_counts_into(&mut all));
        self.current
            .retain(|_, entry| entry.drain_call_counts_into(&mut all));
        all
    }
}

impl PerClientCallMeterEntry {
    fn open_connections(&self) -> u64 {
        Arc::strong_count(&self.meter) as u64 - 1
    }

    fn ip_may_be_reassigned(&self, now: SystemTime) -> bool {
        let gap = now.duration_since(self.connected).unwrap_or_default();
        matches!(self.client, CallingClientKey::Address(_)) && gap >= IP_REASSIGNMENT_TIME_MIN
    }

    /// Moves this client's call counts to `all`. Returns whether the client still has open
    /// connections, which may add more calls.
    fn drain_call_counts_into(&mut self, all: &mut Vec<CallCountsFromClient>) -> bool {
        let calls = self.take_call_counts();
        let is_open = calls.open > 0;
        all.push(calls);
        is_open
    }

    fn take_call_counts(&mut self) -> CallCountsFromClient {
        // Read the number of open connections before the counters: a connection that closes in
        // between may still add to the counters.
        let open = self.open_connections();
        if let Some(port) = self.port.upgrade() {
            self.service = port.service_name();
        }
        let connected = self.connected;
        CallCountsFromClient {
            service: self.service.clone(),
            source: match self.client {
                CallingClientKey::Host => CallSource::Host,
                CallingClientKey::Address(ip) => CallSource::Address { ip, connected },
                CallingClientKey::ControlGroup(id) => CallSource::ControlGroup(id),
            },
            unit: self.unit,
            open,
            unseen: match self.unit {
                CallCountUnit::Connections => UndetectableErrorKinds::BUILTIN_IN_CONNECTION_ERRORS,
                CallCountUnit::Requests => UndetectableErrorKinds::NONE,
            },
            ..self.meter.take_call_counts()
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::test_data::route;

    #[test]
    fn open_connection_counts_for_the_current_service_of_its_port() {
        let (meters, port) = (
            CallMeterRegistry::default(),
            ([192, 168, 168, 168], 80).into(),
        );
        let port = Arc::new(ServedPort::new(port, Arc::default()));
        port.apply_route(&route("old", ProxyMode::default(), &[]));
        let meter = meters.meter_for_connection(&port, Protocol::Tcp, ([172, 17, 0, 2], 1).into());
        let take = || {
            let figures = |calls: CallCountsFromClient| (calls.service, calls.total, calls.open);
            Vec::from_iter(
                meters
                    .take_call_sample(false)
                    .calls
                    .into_iter()
                    .map(figures),
            )
        };
        meter.count_call();
        assert_eq!(take(), [("old".to_owned(), 1, 1)]);
        port.apply_route(&route("new", ProxyMode::default(), &[]));
        assert_eq!(take(), [("new".to_owned(), 0, 1)]);
        meter.count_call();
        drop((meter, port));
        assert_eq!(take(), [("new".to_owned(), 1, 0)]);
        assert_eq!(take(), []);
    }

    #[test]
    fn clients_beyond_the_limit_count_as_the_host() {
        let (meters, port) = (CallMeterRegistry::default(), ([0, 0, 0, 0], 80).into());
        let port = Arc::new(ServedPort::new(port, Arc::default()));
        for number in 0..10_000_u32 {
            let client = ((0x0a00_0000 + number).to_be_bytes(), 1).into();
            meters
                .meter_for_connection(&port, Protocol::Tcp, client)
                .count_call();
        }
        let calls = meters.take_call_sample(false).calls;
        assert_eq!(calls.len(), CLIENT_METERS_MAX + 1);
        assert_eq!(calls.iter().map(|calls| calls.total).sum::<u64>(), 10_000);
    }

    #[test]
    fn connections_of_one_address_keep_their_times_after_a_pause() {
        let port = Arc::new(ServedPort::new(
            ([192, 168, 168, 168], 80).into(),
            Arc::default(),
        ));
        let (mut meters, ip) = (PerClientCallMeterTable::default(), [172, 17, 0, 2].into());
        let at = |millis| SystemTime::UNIX_EPOCH + Duration::from_millis(millis);
        let mut call = |millis| {
            let meter = meters.meter_for_connection(
                &port,
                Protocol::Tcp,
                CallingClientKey::Address(ip),
                at(millis),
            );
            meter.count_call();
            meter
        };
        call(0);
        call(10);
        let _open = call(500);
        call(900);
        let calls = meters.take_call_counts().into_iter();
        let figures = calls.map(|calls| (calls.source, calls.total, calls.open));
        let expected = [(10, 2, 0), (500, 1, 1), (900, 1, 0)].map(|(millis, total, open)| {
            let connected = at(millis);
            (CallSource::Address { ip, connected }, total, open)
        });
        assert_eq!(Vec::from_iter(figures), expected);
    }

    #[test]
    fn successor_at_an_address_has_its_own_calls() {
        let (meters, port) = (
            CallMeterRegistry::default(),
            ServedPort::new(([0, 0, 0, 0], 80).into(), Arc::default()),
        );
        let mut route = route("web", ProxyMode::Http, &[([10, 0, 0, 1], 80).into()]);
        for (id, calls) in [("old", 2), ("new", 3)] {
            id.clone_into(&mut route.endpoints[0].id);
            port.apply_route(&route);
            let meter = meters.instance_meter(&port.pool.upstreams()[0]).unwrap();
            (0..calls).for_each(|_| meter.count_call());
        }
        let instances = meters.take_call_sample(false).instances;
        let totals = instances.iter().map(|calls| (&*calls.name.id, calls.total));
        assert_eq!(Vec::from_iter(totals), [("old", 2), ("new", 3)]);
        assert_eq!(lock(&meters.0.instances).len(), 1);
    }
}
