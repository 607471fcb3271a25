//! Per-service call counts from HAProxy's statistics.
//!
//! A backend counts each request or connection once, regardless of retries, and includes its own
//! 503 responses. The counters belong to one process: a new one starts at zero, and its
//! predecessor's last calls are lost unless they were collected first.
//!
//! HAProxy has no counter for requests that the client abandons before the response: `cli_abrt`
//! also includes cancelled downloads. Abandoned requests are recognised by their 4xx status
//! instead, which the backend counts although no server sent it.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

use routes::Route;
use tokio::time::Instant;

use super::stat::{StatRow, StatTable, port_from_proxy_name};
use proxy::calls::{
    CallCountUnit, CallCountsFromClient, CallCountsSample, InstanceCallCounts, InstanceIdentifier,
    UndetectableErrorKinds, counter_increase,
};

/// First HAProxy version that by default aborts a request when its client closes the connection
/// (`option abortonclose`).
const ABORT_ON_CLOSE_MIN_VERSION: (u32, u32) = (3, 3);
/// First HAProxy version that is known to reuse its gRPC connections to all servers.
const GRPC_REUSE_MIN_VERSION: (u32, u32) = (3, 0);
/// Among this many connections to a server, some would be reused if HAProxy could.
const CONNECTIONS_TO_EXPECT_REUSE: u64 = 100;

/// Turns HAProxy's cumulative counters into calls since the last reading.
#[derive(Debug)]
pub(super) struct CallDeltaTracker {
    /// PID and uptime of the HAProxy process whose counters were last read.
    process: Option<(u32, Duration)>,
    read_at: Instant,
    /// In runtime mode, the service port that each pool (pre-allocated backend) serves.
    pub(super) pools: HashMap<String, u16>,
    /// The counters from the last reading, keyed by backend name. A port without a backend is keyed
    /// by the name of its frontend.
    proxies: HashMap<String, SectionCounters>,
    /// Calls not yet returned by [`CallDeltaTracker::take_unreported`], by service.
    untaken: BTreeMap<String, CallCountsFromClient>,
    /// Total and error counts not yet returned by
    /// [`CallDeltaTracker::take_unreported`], by instance.
    untaken_instances: BTreeMap<InstanceIdentifier, (u64, u64)>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct SectionCounters {
    service: Option<String>,
    unit: CallCountUnit,
    undetectable: UndetectableErrorKinds,
    open: u64,
    counters: HaproxyCallCounters,
    /// Each server's instance and counters, keyed by server name.
    servers: HashMap<String, (Option<InstanceIdentifier>, HaproxyCallCounters)>,
}

/// Call counters of a HAProxy frontend, backend or server. Also used for the difference between two
/// readings.
#[derive(Debug, Clone, Copy, Default)]
struct HaproxyCallCounters {
    total: u64,
    /// Responses with a 4xx status; the next field counts 5xx. A backend's counts include HAProxy's
    /// own responses.
    status_4xx: u64,
    status_5xx: u64,
    /// Other failures, which are not counted as 4xx or 5xx.
    other_failures: u64,
    client_aborts: u64,
}

impl HaproxyCallCounters {
    fn from_row(row: &StatRow<'_>) -> Self {
        let failed = row.number("econ") + row.number("eresp");
        let (total, broken) = match (row.text("svname"), row.text("mode")) {
            ("FRONTEND", "http") => (row.number("req_tot"), 0),
            ("BACKEND", "http") => {
                // Count no more server aborts than there were 2xx and 3xx responses. Other aborts
                // must not count: closing a WebSocket is not an error, and a 5xx response is
                // already counted as an error.
                let successful = row.number("hrsp_2xx") + row.number("hrsp_3xx");
                let cut_off = row.number("srv_abrt").min(successful);
                // Count `hrsp_other` as failures: a request gets no status at all if its client
                // gives up while HAProxy is still connecting to a server.
                (row.number("stot"), cut_off + row.number("hrsp_other"))
            }
            ("FRONTEND" | "BACKEND", _) => (row.number("stot"), failed),
            // A server counts each attempt, so subtract retries and redispatches.
            _ => {
                let repeated = row.number("wretr") + row.number("wredis");
                (row.number("stot").saturating_sub(repeated), failed)
            }
        };
        Self {
            total,
            status_4xx: row.number("hrsp_4xx"),
            status_5xx: row.number("hrsp_5xx"),
            other_failures: broken,
            client_aborts: row.number("cli_abrt"),
        }
    }

    fn increase_since(self, earlier: Self) -> Self {
        Self {
            total: counter_increase(self.total, earlier.total),
            status_4xx: counter_increase(self.status_4xx, earlier.status_4xx),
            status_5xx: counter_increase(self.status_5xx, earlier.status_5xx),
            other_failures: counter_increase(self.other_failures, earlier.other_failures),
            client_aborts: counter_increase(self.client_aborts, earlier.client_aborts),
        }
    }
}

impl SectionCounters {
    /// Returns the numbers of calls and errors since the `earlier` counts. Also adds each server's
    /// share to its entry in `instances`.
    fn calls_and_errors_since(
        &self,
        earlier: &Self,
        instances: &mut BTreeMap<InstanceIdentifier, (u64, u64)>,
    ) -> (u64, u64) {
        let servers = Vec::from_iter(self.servers.iter().map(|(name, (instance, stats))| {
            let (former, before) = earlier.servers.get(name).cloned().unwrap_or_default();
            (
                InstanceIdentifier::merge_if_unambiguous(former, instance.clone()),
                stats.increase_since(before),
            )
        }));
        let all = self.counters.increase_since(earlier.counters);
        let sent_4xx = servers.iter().map(|(_, server)| server.status_4xx).sum();
        let sent_5xx = servers.iter().map(|(_, server)| server.status_5xx).sum();
        let given_up = all
            .status_4xx
            .saturating_sub(sent_4xx)
            .min(all.client_aborts);
        let errors = all.status_5xx + all.other_failures + given_up;
        // A server's counters may count one failure twice. So limit the errors that are attributed
        // to the servers to the backend's total.
        let mut unassigned = errors.saturating_sub(sent_5xx);
        for (instance, server) in servers {
            let failed = unassigned.min(server.other_failures + server.client_aborts.min(given_up));
            unassigned -= failed;
            let server_errors = server.status_5xx + failed;
            if let Some(instance) = instance.filter(|_| server.total > 0 || server_errors > 0) {
                let sums = instances.entry(instance).or_default();
                *sums = (sums.0 + server.total, sums.1 + server_errors);
            }
        }
        (all.total, errors)
    }
}

impl Default for CallDeltaTracker {
    fn default() -> Self {
        Self {
            process: None,
            read_at: Instant::now(),
            pools: HashMap::new(),
            proxies: HashMap::new(),
            untaken: BTreeMap::new(),
            untaken_instances: BTreeMap::new(),
        }
    }
}

impl CallDeltaTracker {
    pub(super) fn has_previous_reading(&self) -> bool {
        self.process.is_some()
    }

    /// Whether the last reading came from the HAProxy process with this PID and uptime. The uptime
    /// is compared too, because in a container a new process may reuse the PID.
    pub(super) fn is_same_process(&self, (pid, uptime): (u32, Duration)) -> bool {
        self.process
            .is_some_and(|(known, earlier)| known == pid && earlier <= uptime)
    }

    /// Records one read of HAProxy's counters, which started at `began`. `is_partial` means that
    /// `proxies` is incomplete: it leaves out the frontends and backends that have neither a
    /// service nor new calls.
    pub(super) fn record_reading(
        &mut self,
        process: (u32, Duration),
        began: Instant,
        proxies: HashMap<String, SectionCounters>,
        is_partial: bool,
    ) {
        let is_same = self.is_same_process(process);
        // If these counters come from a different HAProxy process than the last reading, report
        // them only if that process started after the last reading. An older process, such as a
        // replaced one that still responds, may have counted its calls arbitrarily long ago.
        let is_recent = is_same || process.1 <= self.read_at.elapsed();
        (self.process, self.read_at) = (Some(process), began);
        if !is_same {
            self.proxies.clear();
        }
        for calls in self.untaken.values_mut() {
            calls.open = 0;
        }
        for (name, counts) in proxies.iter().filter(|_| is_recent) {
            let earlier = self.proxies.get(name).cloned().unwrap_or_default();
            let service = match (earlier.service.clone(), &counts.service) {
                // Skip a backend that was reassigned to another service since the last reading: its
                // counters do not show which calls went to which service.
                (Some(former), Some(service)) if former != *service => continue,
                (Some(service), _) => service,
                (None, Some(service)) => service.clone(),
                (None, None) => continue,
            };
            let calls = self.untaken.entry(service).or_default();
            let (total, errors) =
                counts.calls_and_errors_since(&earlier, &mut self.untaken_instances);
            calls.total += total;
            calls.errors += errors;
            if total > 0 || counts.open > 0 {
                calls.unseen.add(counts.undetectable);
            }
            calls.open += counts.open;
            calls.unit = calls.unit.max(counts.unit);
        }
        if !is_partial {
            self.proxies.clear();
        }
        self.proxies.extend(proxies);
        self.untaken
            .retain(|_, calls| calls.total > 0 || calls.errors > 0 || calls.open > 0);
    }

    pub(super) fn take_unreported(&mut self) -> CallCountsSample {
        let calls = std::mem::take(&mut self.untaken).into_iter();
        let instances = std::mem::take(&mut self.untaken_instances).into_iter();
        let instances = instances.map(|(name, (total, errors))| InstanceCallCounts {
            name,
            total,
            errors,
            ..InstanceCallCounts::default()
        });
        CallCountsSample {
            calls: calls
                .map(|(service, calls)| CallCountsFromClient { service, ..calls })
                .collect(),
            instances: instances.collect(),
        }
    }
}

fn is_grpc_pool(backend: &str) -> bool {
    let number = backend.strip_prefix('g');
    number.is_some_and(|number| number.parse::<u16>().is_ok())
}

/// Returns whether a `show stat` table has a gRPC server whose many calls have each needed a new
/// connection. HAProxy 2.6 treats the servers that are added at run time so.
pub(super) fn lacks_grpc_reuse(table: &str, version: (u32, u32)) -> bool {
    version < GRPC_REUSE_MIN_VERSION
        && StatTable::new(table).rows().any(|row| {
            is_grpc_pool(row.text("pxname"))
                && row.number("connect") >= CONNECTIONS_TO_EXPECT_REUSE
                && row.number("reuse") == 0
        })
}

/// Returns the kinds of errors that this HAProxy version cannot observe in a backend.
fn undetectable_errors(
    backend: &str,
    unit: CallCountUnit,
    version: (u32, u32),
) -> UndetectableErrorKinds {
    match unit {
        CallCountUnit::Connections => UndetectableErrorKinds::HAPROXY_IN_CONNECTION_ERRORS,
        _ if is_grpc_pool(backend) || backend.starts_with("grpc-") => {
            UndetectableErrorKinds::HAPROXY_GRPC_STATUSES
        }
        _ if version < ABORT_ON_CLOSE_MIN_VERSION => UndetectableErrorKinds::HAPROXY_CLIENT_ABORTS,
        CallCountUnit::Requests => UndetectableErrorKinds::NONE,
    }
}

/// Parses the counters of the backends in a `show stat` table. A frontend is included only if its
/// port has no backend, because the frontend then responds to clients itself.
pub(super) fn parse_proxy_counts<'a>(
    table: &str,
    version: (u32, u32),
    route_of: &dyn Fn(&str) -> Option<&'a Route>,
) -> HashMap<String, SectionCounters> {
    let mut proxies = HashMap::<_, SectionCounters>::new();
    for row in StatTable::new(table).rows() {
        let (name, part) = (row.text("pxname"), row.text("svname"));
        let (route, stats) = (route_of(name), HaproxyCallCounters::from_row(&row));
        let counts = proxies
            .entry((part != "FRONTEND", name.to_owned()))
            .or_default();
        if !matches!(part, "FRONTEND" | "BACKEND") {
            let place = route.zip(row.text("addr").parse().ok());
            let instance =
                place.and_then(|(route, address)| InstanceIdentifier::at_address(route, address));
            counts.servers.insert(part.to_owned(), (instance, stats));
            continue;
        }
        counts.service = route.map(|route| route.service.clone());
        counts.counters = stats;
        if row.text("mode") == "http" {
            counts.unit = CallCountUnit::Requests;
        }
        if part == "BACKEND" {
            counts.open = row.number("scur");
            counts.undetectable = undetectable_errors(name, counts.unit, version);
        }
    }
    let with_backend = proxies.keys().filter(|(is_backend, _)| *is_backend);
    let with_backend: HashSet<u16> = with_backend
        .filter_map(|(_, name)| port_from_proxy_name(name))
        .collect();
    let is_counted = |is_backend: bool, name: &str| {
        is_backend || port_from_proxy_name(name).is_some_and(|port| !with_backend.contains(&port))
    };
    let counted = proxies.into_iter();
    let counted = counted.filter(|((is_backend, name), _)| is_counted(*is_backend, name));
    counted.map(|((_, name), counts)| (name, counts)).collect()
}

#[cfg(test)]
mod tests {
    use catalog::ProxyMode::Http;

    use super::*;
    use proxy::test_data::route;

    const HEAD: &str = "# pxname,svname,scur,stot,econ,mode,hrsp_5xx,req_tot,\n";

    /// Enters a complete reading, and returns service, total, errors and open connections.
    fn read(
        ledger: &mut CallDeltaTracker,
        (pid, uptime_secs): (u32, u64),
        rows: &str,
        service_of: impl Fn(&str) -> Option<&str>,
    ) -> Vec<String> {
        let names = rows.lines().filter_map(|row| row.split(',').next());
        let routes = names.filter_map(|name| Some((name, route(service_of(name)?, Http, &[]))));
        let routes = HashMap::<_, _>::from_iter(routes);
        let proxies =
            parse_proxy_counts(&format!("{HEAD}{rows}"), (2, 6), &|proxy| routes.get(proxy));
        let process = (pid, Duration::from_secs(uptime_secs));
        ledger.record_reading(process, Instant::now(), proxies, false);
        let calls = ledger.take_unreported().calls.into_iter();
        let line = |calls: CallCountsFromClient| {
            format!(
                "{} {} {} {}",
                calls.service, calls.total, calls.errors, calls.open
            )
        };
        calls.map(line).collect()
    }

    #[test]
    fn grpc_server_without_reuse_is_noticed_after_many_connections() {
        for (row, version, expected) in [
            ("g1,a,100,0", (2, 6), true),
            ("g1,a,100,0", (3, 0), false),
            ("g1,a,99,0", (2, 6), false),
            ("g1,a,100,1", (2, 6), false),
            ("t1,a,100,0", (2, 6), false),
        ] {
            let table = format!("# pxname,svname,connect,reuse,\n{row},\n");
            assert_eq!(lacks_grpc_reuse(&table, version), expected, "{row}");
        }
    }

    #[test]
    fn backends_add_up_and_a_frontend_counts_only_without_them() {
        let rows = "\
web-80,FRONTEND,4,5,,http,3,17,
web-80,BACKEND,1,10,1,http,2,10,
grpc-web-80,BACKEND,2,7,0,http,1,7,
db-5432,FRONTEND,8,9,,tcp,,0,
db-5432,BACKEND,8,9,1,tcp,,,
vacant-81,FRONTEND,1,1,,http,6,6,
stats,BACKEND,0,9,0,http,0,9,";
        let calls = read(&mut CallDeltaTracker::default(), (1, 0), rows, |proxy| {
            proxy.rsplit('-').nth(1)
        });
        assert_eq!(calls, ["db 9 1 8", "vacant 6 6 0", "web 17 3 3"]);
    }

    /// The row was recorded from HAProxy 3.4.
    #[test]
    fn client_that_gives_up_during_the_retries_is_an_error() {
        let table = "# pxname,svname,mode,stot,wretr,econ,hrsp_4xx,hrsp_other,cli_abrt\nh0,BACKEND,http,2,2,0,0,2,0";
        let web = route("web", Http, &[([10, 0, 0, 1], 80).into()]);
        let (mut ledger, proxies) = (
            CallDeltaTracker::default(),
            parse_proxy_counts(table, (3, 4), &|_| Some(&web)),
        );
        ledger.record_reading((1, Duration::ZERO), Instant::now(), proxies, false);
        let calls = ledger.take_unreported().calls;
        assert_eq!((calls[0].total, calls[0].errors), (2, 2));
    }

    /// The rows were recorded from HAProxy 3.4 after one request.
    #[test]
    fn each_failed_request_is_one_error_of_service_and_instance() {
        let head = "# pxname,svname,mode,addr,stot,wretr,econ,eresp,hrsp_2xx,hrsp_4xx,hrsp_5xx,cli_abrt,srv_abrt";
        let web = route("web", Http, &[([10, 0, 0, 1], 80).into()]);
        for (case, server, backend, errors) in [
            ("404", "1,0,0,0,0,1,0,0,0", "1,0,0,0,0,1,0,0,0", 0),
            (
                "cancelled download",
                "1,0,0,0,1,0,0,1,0",
                "1,0,0,0,1,0,0,1,0",
                0,
            ),
            ("500", "1,0,0,0,0,0,1,0,0", "1,0,0,0,0,0,1,0,0", 1),
            ("given up", "1,0,0,0,0,0,0,1,0", "1,0,0,0,0,1,0,1,0", 1),
            ("no head", "1,0,0,2,0,0,0,0,0", "1,0,0,2,0,0,1,0,0", 1),
            ("cut off", "1,0,0,1,1,0,0,0,1", "1,0,0,1,1,0,0,0,1", 1),
            ("500, cut off", "1,0,0,1,0,0,1,0,1", "1,0,0,1,0,0,1,0,1", 1),
            ("refused", "2,1,1,0,0,0,0,0,0", "1,1,1,0,0,0,1,0,0", 1),
        ] {
            let table =
                format!("{head}\nh0,a,http,10.0.0.1:80,{server}\nh0,BACKEND,http,,{backend}");
            let (mut ledger, proxies) = (
                CallDeltaTracker::default(),
                parse_proxy_counts(&table, (3, 4), &|_| Some(&web)),
            );
            ledger.record_reading((1, Duration::ZERO), Instant::now(), proxies, false);
            let CallCountsSample { calls, instances } = ledger.take_unreported();
            assert_eq!((calls[0].total, calls[0].errors), (1, errors), "{case}");
            assert_eq!(
                (instances[0].total, instances[0].errors),
                (1, errors),
                "{case}"
            );
            assert_eq!(calls[0].unseen, UndetectableErrorKinds::NONE);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_process_counts_from_zero() {
        let mut ledger = CallDeltaTracker::default();
        for (process, total, expected) in [
            ((1, 900), 5000, None),
            ((1, 910), 5004, Some(4)),
            // A reload, after which the replaced process answers once more.
            ((2, 3), 6000, Some(6000)),
            ((1, 930), 5009, None),
            ((2, 23), 6001, None),
            ((2, 33), 6003, Some(2)),
            // A restart with the same process ID.
            ((2, 5), 7000, Some(7000)),
        ] {
            tokio::time::advance(Duration::from_secs(10)).await;
            let row = format!("h0,BACKEND,0,{total},0,http,0,{total},");
            let expected = Vec::from_iter(expected.map(|total| format!("web {total} 0 0")));
            assert_eq!(read(&mut ledger, process, &row, |_| Some("web")), expected);
        }
    }

    #[test]
    fn reused_pool_does_not_carry_calls_over() {
        let mut ledger = CallDeltaTracker::default();
        for (service, total, expected) in [
            (Some("web"), 100, Some("web 100 0 0")),
            (None, 103, Some("web 3 0 0")),
            (Some("shop"), 105, Some("shop 2 0 0")),
            (Some("mail"), 120, None),
            (Some("mail"), 121, Some("mail 1 0 0")),
        ] {
            let row = format!("h0,BACKEND,0,{total},0,http,0,{total},");
            let calls = read(&mut ledger, (1, 0), &row, |_| service);
            assert_eq!(calls, Vec::from_iter(expected));
        }
    }
}
