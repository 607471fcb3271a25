//! Counts refused connections to service ports that have no instance left. Runs alongside all data
//! planes.
//!
//! The kernel refuses such a connection, so no proxy sees it. To count it, the agent receives a
//! copy of each SYN packet on a raw socket, which is open only while such a port exists. The
//! connections are attributed to the service that last had the port, for as long as the catalog has
//! a record of that service.
//!
//! A TCP listener is not used, because it would turn the refusal into a reset, after which fewer
//! clients retry. An nf_tables rule is not used, because it would outlive a crashed agent.
//!
//! Detection needs `CAP_NET_RAW` and covers up to 256 ports. It does not work for ports that a NAT
//! rule redirects to the built-in proxy. Nor does it work if clients reach services at the host's
//! own IP address instead of a dedicated one.

mod syn_socket;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use catalog::{InstanceRecord, Protocol, ProxyMode};
use futures_util::future::{BoxFuture, OptionFuture};

use routes::{InterceptionMode, PortKey, RoutingView};
use tokio::time::{Instant, sleep_until};

use self::syn_socket::{SynSocket, WATCHED_PORTS_MAX};
use proxy::{
    builtin::ListenState,
    calls::{
        CallCountUnit, CallCounterReadContext, CallCountsFromClient, CallCountsSample, CallSource,
        UndetectableErrorKinds,
    },
    plane::{DataPlaneRunner, PlaneCounters},
};
use sys::lock;

/// Minimum delay between two scans of the catalog. The delay is also at least
/// `DELAY_TO_SCAN_TIME_RATIO` times the last scan's duration, so scans take at most 2% of the time.
const CATALOG_SCAN_DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_TO_SCAN_TIME_RATIO: u32 = 50;
/// Maximum number of per-client counters kept between two reads of the counts. Beyond it,
/// connections from further clients are counted as if they came from this host.
const PER_CLIENT_COUNTERS_MAX: usize = 4096;
/// How long a client IP address is assumed to belong to the same container. SYNs from one address
/// within this time are attributed to one client.
const ATTRIBUTION_TTL: Duration = Duration::from_millis(100);

/// Counter of refused connections.
#[derive(Debug, Default)]
struct RefusedConnectionCounter(Mutex<RefusedConnectionLedger>);

#[derive(Debug, Default)]
struct RefusedConnectionLedger {
    ports: BTreeMap<PortKey, UnroutedServicePort>,
    /// Refused connections since the last read, keyed by service and client address. Each list is
    /// ordered oldest first.
    refused_connections: BTreeMap<(String, Option<IpAddr>), Vec<CallCountsFromClient>>,
    entries: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct UnroutedServicePort {
    service: String,
    unit: CallCountUnit,
    /// Whether the raw socket watches this port for SYNs.
    is_observed: bool,
    /// The version number of the first routes that lacked this port. A data plane that has not
    /// applied that version yet may still serve the port.
    since_routes: u64,
}

/// Counts the connections that this host refuses at the service address `bind`. Runs until the
/// channel of route updates closes.
pub async fn run(mut planes: DataPlaneRunner, bind: IpAddr) {
    let closed = Arc::new(RefusedConnectionCounter::default());
    planes
        .reports
        .set_counters("closed-ports", Some(closed.clone()));
    let (mut syn_socket, mut selected) = (None::<SynSocket>, Vec::new());
    let mut next_scan_at = Instant::now();
    let mut previous = None::<Arc<RoutingView>>;
    planes.views_rx.mark_changed();
    loop {
        let change = async {
            sleep_until(next_scan_at).await;
            planes.views_rx.changed().await
        };
        let request = tokio::select! {
            biased;
            changed = change => match changed {
                Ok(()) => None,
                Err(_) => return,
            },
            Some(request) = OptionFuture::from(syn_socket.as_ref().map(SynSocket::next_syn)) => Some(request),
        };
        match request {
            Some(Ok((client, port))) => {
                if !is_port_handled(&planes, port) {
                    let client = Some(client).filter(|ip| *ip != bind && !ip.is_loopback());
                    let served_routes = planes.reports.served_routes().routes;
                    lock(&closed.0).count_refused_connection(
                        port,
                        client,
                        served_routes,
                        SystemTime::now(),
                    );
                }
                continue;
            }
            // Drop the failed raw socket; it is reopened below.
            Some(Err(_)) => (syn_socket, previous) = (None, None),
            None => {}
        }
        let (began, view) = (Instant::now(), planes.views_rx.borrow_and_update().clone());
        let older = previous.replace(view.clone());
        if older.is_some_and(|older| has_same_ports_without_route(&view, &older)) {
            continue;
        }
        let mut ports = find_ports_without_route(&view, bind);
        let observed = ports.iter().filter(|(_, port)| port.is_observed);
        let numbers = Vec::from_iter(observed.map(|((_, number), _)| *number));
        syn_socket = match syn_socket {
            _ if numbers.is_empty() => None,
            Some(syn_socket) if numbers == selected => Some(syn_socket),
            Some(syn_socket) => syn_socket
                .watch_ports(bind, &numbers)
                .ok()
                .map(|()| syn_socket),
            None => SynSocket::open(bind, &numbers).ok(),
        };
        selected = numbers;
        for port in ports.values_mut() {
            port.is_observed &= syn_socket.is_some();
        }
        lock(&closed.0).replace_ports(ports);
        next_scan_at =
            Instant::now() + CATALOG_SCAN_DELAY_MIN.max(began.elapsed() * DELAY_TO_SCAN_TIME_RATIO);
    }
}

/// Returns whether a data plane handles connections to the port: either the port has gained a route
/// since the last catalog scan, or the built-in proxy still listens there to respond with 503. That
/// data plane counts the connection, so this module must not count it again.
fn is_port_handled(planes: &DataPlaneRunner, port: u16) -> bool {
    let has_route = planes.views_rx.borrow().routes.by_port.contains_key(&port);
    let builtin = planes.reports.builtin_status().unwrap_or_default();
    let status = builtin.ports.get(&port);
    has_route || status.is_some_and(|status| status.listen == ListenState::Listening)
}

/// Returns whether the changes since the `older` view concern only ports that have a route in both.
fn has_same_ports_without_route(view: &RoutingView, older: &RoutingView) -> bool {
    let (routes, before) = (&view.routes, &older.routes);
    let is_routed = |(protocol, number): PortKey| {
        [routes, before]
            .iter()
            .all(|routes| routes.for_protocol(protocol).contains_key(&number))
    };
    let changes = view.catalog.changes_since(&older.catalog).into_iter();
    let records = changes.flat_map(|change| change.before.into_iter().chain(change.after));
    let mut claims = (records.flat_map(|record| record.port_list()))
        .filter_map(|port| Some((port.protocol()?, port.service_port)));
    (
        view.is_routing,
        &view.host.agent_ports,
        routes.host,
        &routes.vacant,
    ) == (
        older.is_routing,
        &older.host.agent_ports,
        before.host,
        &before.vacant,
    ) && routes.changes_since(before).all(|(key, _)| is_routed(key))
        && claims.all(|key| key.1 == 0 || is_routed(key))
}

/// Returns the service ports that appear in the catalog's instance records but have no route.
fn find_ports_without_route(
    view: &RoutingView,
    bind: IpAddr,
) -> BTreeMap<PortKey, UnroutedServicePort> {
    let mut owners = BTreeMap::<PortKey, &InstanceRecord>::new();
    for record in view.catalog.instances().filter(|_| view.is_routing) {
        for port in record.port_list() {
            let (Some(protocol), number @ 1..) = (port.protocol(), port.service_port) else {
                continue;
            };
            let has_route = view.routes.for_protocol(protocol).contains_key(&number);
            if has_route || view.host.agent_ports.contains(&number) {
                continue;
            }
            let owner = owners.entry((protocol, number)).or_insert(record);
            if (!record.is_tombstone(), record.updated) > (!owner.is_tombstone(), owner.updated) {
                *owner = record;
            }
        }
    }
    // Watch ports only if the bind address is dedicated to sidecar. On a shared address, a local
    // process may be listening on the port, so a SYN would not prove that the connection was
    // refused.
    let is_dedicated =
        !bind.is_unspecified() && !bind.is_loopback() && view.routes.host != Some(bind);
    let (mut ports, mut observed) = (BTreeMap::new(), 0);
    for (key, owner) in owners {
        let placement = view.routes.vacant.get(&key);
        // Skip ports that a NAT rule redirects to the built-in proxy, because the rule rewrites the
        // SYN before the raw socket sees it. Also skip ports that sidecar does not serve because a
        // container uses them.
        let is_diverted = placement.is_some_and(|placement| {
            matches!(
                placement.preferred_interception(),
                Some(InterceptionMode::Redirected) | None
            )
        });
        let is_observed =
            is_dedicated && key.0 == Protocol::Tcp && !is_diverted && observed < WATCHED_PORTS_MAX;
        observed += usize::from(is_observed);
        let unit = match (key.0, owner.parsed_proxy_mode()) {
            (Protocol::Tcp, Some(ProxyMode::Http | ProxyMode::Ws)) => CallCountUnit::Requests,
            _ => CallCountUnit::Connections,
        };
        let service = owner.name.clone();
        ports.insert(
            key,
            UnroutedServicePort {
                service,
                unit,
                is_observed,
                since_routes: view.routes.number,
            },
        );
    }
    ports
}

impl RefusedConnectionLedger {
    fn replace_ports(&mut self, mut ports: BTreeMap<PortKey, UnroutedServicePort>) {
        for (key, port) in &mut ports {
            if let Some(earlier) = self.ports.get(key) {
                port.since_routes = earlier.since_routes;
            }
        }
        self.ports = ports;
    }

    /// Counts a refused connection. `client` is the address of a container or another machine;
    /// `None` means this host.
    fn count_refused_connection(
        &mut self,
        port: u16,
        client: Option<IpAddr>,
        served_routes: u64,
        now: SystemTime,
    ) {
        let port = self.ports.get(&(Protocol::Tcp, port));
        let Some(port) = port.filter(|port| port.since_routes <= served_routes) else {
            return;
        };
        let client = client.filter(|_| self.entries < PER_CLIENT_COUNTERS_MAX);
        let entries = self
            .refused_connections
            .entry((port.service.clone(), client))
            .or_default();
        let is_same_client = entries.last().is_some_and(|last| match last.source {
            CallSource::Address { connected, .. } => now < connected + ATTRIBUTION_TTL,
            _ => true,
        });
        if !is_same_client {
            self.entries += 1;
            entries.push(CallCountsFromClient {
                service: port.service.clone(),
                unit: port.unit,
                ..CallCountsFromClient::default()
            });
        }
        if let Some(calls) = entries.last_mut() {
            calls.source = client.map_or(CallSource::Host, |ip| CallSource::Address {
                ip,
                connected: now,
            });
            calls.total += 1;
            calls.errors += 1;
        }
    }
}

impl PlaneCounters for RefusedConnectionCounter {
    /// Returns the refused connections since the last call. Every service with a closed port gets
    /// an entry, even if it had no calls.
    fn take_call_counts<'a>(
        &'a self,
        _: CallCounterReadContext<'a>,
    ) -> BoxFuture<'a, Result<CallCountsSample, String>> {
        let counts = &mut *lock(&self.0);
        let mut sample = CallCountsSample::default();
        counts.entries = 0;
        sample.calls.extend(
            std::mem::take(&mut counts.refused_connections)
                .into_values()
                .flatten(),
        );
        let ports = counts.ports.values();
        let services =
            BTreeSet::from_iter(ports.map(|port| (&port.service, port.unit, port.is_observed)));
        sample
            .calls
            .extend(services.into_iter().map(|(service, unit, is_observed)| {
                CallCountsFromClient {
                    service: service.clone(),
                    unit,
                    unseen: if is_observed {
                        UndetectableErrorKinds::NONE
                    } else {
                        UndetectableErrorKinds::REFUSED_CONNECTIONS
                    },
                    ..CallCountsFromClient::default()
                }
            }));
        Box::pin(async { Ok(sample) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_counts_once_all_data_planes_have_closed_the_port() {
        let mut counts = RefusedConnectionLedger::default();
        for since_routes in [7, 9] {
            let port = UnroutedServicePort {
                service: "db".to_owned(),
                unit: CallCountUnit::Connections,
                is_observed: true,
                since_routes,
            };
            counts.replace_ports([((Protocol::Tcp, 5432), port)].into());
        }
        for (port, served_routes) in [(5432, 6), (5432, 7), (5432, 8), (80, 9)] {
            counts.count_refused_connection(port, None, served_routes, SystemTime::UNIX_EPOCH);
        }
        let calls = counts.refused_connections.values().flatten();
        let figures = calls.map(|calls| (&*calls.service, calls.source, calls.total, calls.errors));
        assert_eq!(Vec::from_iter(figures), [("db", CallSource::Host, 2, 2)]);
    }
}
