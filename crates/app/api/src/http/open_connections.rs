//! Waits for the connections of drained instances to close.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use catalog::{InstanceRecord, Protocol};
use net::connections::{InstancePort, OpenConnection, OpenConnectionLister};
use routes::RoutingView;
use sys::task::run_blocking_work;
use tokio::time::{Instant, sleep};

/// Interval between counts of the open connections.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The open connections of an instance. `None` means that they are unknown: the agent found none,
/// but it cannot observe all of the instance's ports.
pub(super) type OpenConnections = Option<BTreeSet<OpenConnection>>;

/// Waits until every instance has had no open connection at least once, or until the deadline
/// `until`. Returns each instance's remaining connections.
pub(super) async fn await_connections_closed(
    view: &RoutingView,
    instances: &[Arc<InstanceRecord>],
    until: Instant,
) -> Vec<OpenConnections> {
    let mut owners = Vec::new();
    let mut ports = Vec::new();
    for (index, record) in instances.iter().enumerate() {
        ports.extend(tcp_ports(view, record));
        owners.resize(ports.len(), index);
    }
    let observer = Arc::new(run_blocking_work(move || OpenConnectionLister::new(&ports)).await);
    // Once an instance has been seen without connections, it counts as idle for good. Any later
    // connections come from health checks, or from clients that bypass the routes.
    let mut was_idle = vec![false; instances.len()];
    loop {
        let counting = observer.clone();
        let of_ports = run_blocking_work(move || counting.connections()).await;
        let mut open = vec![BTreeSet::new(); instances.len()];
        let mut is_visible = vec![true; instances.len()];
        for (index, connections) in owners.iter().zip(of_ports) {
            match connections {
                _ if was_idle[*index] && connections.is_some() => {}
                Some(connections) => open[*index].extend(connections),
                None => is_visible[*index] = false,
            }
        }
        was_idle = open.iter().map(BTreeSet::is_empty).collect();
        if !was_idle.contains(&false) || Instant::now() >= until {
            let known = open.into_iter().zip(is_visible);
            return Vec::from_iter(
                known.map(|(open, is_visible)| (is_visible || !open.is_empty()).then_some(open)),
            );
        }
        sleep(CONNECTION_POLL_INTERVAL).await;
    }
}

/// Returns an instance's proxied TCP ports.
fn tcp_ports(view: &RoutingView, record: &InstanceRecord) -> Vec<InstancePort> {
    // A port whose address is valid only on this host normally counts as reached only through the
    // proxy. That does not apply to a container that is isolated from the host's network: the proxy
    // connects to it directly, from inside the container's network namespace.
    let container = view.host.containers.get(&record.id);
    let is_isolated = container.is_some_and(|container| container.namespace.is_some());
    let ports = record.port_list().iter();
    let ports = ports.filter(|port| port.is_routable() && port.protocol() == Some(Protocol::Tcp));
    let ports = ports.filter_map(|port| {
        let announced = SocketAddr::new(InstanceRecord::port_ip_address(port)?, port.port);
        Some(InstancePort {
            id: record.id.clone(),
            address: view.host.local_address_for(Protocol::Tcp, announced),
            is_reached_only_via_proxy: port.has_host_only_address() && !is_isolated,
        })
    });
    ports.collect()
}
