//! The local ports of `sidecar connect` when it runs on a member. They forward to that host's
//! proxy, which selects the instances.

use std::{net::SocketAddr, sync::Arc};

use catalog::{GuestScope, Protocol, ProxyMode, Timestamp};
use routes::{Endpoint, PortKey, Route, Routes, RoutingView};

use crate::{
    ports::{LocalPortAssignment, PortAddressingMode, PortForward, PortState, PortsByService},
    serving::{GuestOutputChannels, GuestPublisher, GuestStatus},
};

/// A service, as the agent of this host knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardableService {
    /// The service's name.
    pub name: String,
    /// The service's ports: its service ports, and those reached by service name within a Compose
    /// project.
    pub ports: Vec<ForwardablePort>,
}

/// A port of a [`ForwardableService`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardablePort {
    /// The port's protocol and number.
    pub key: PortKey,
    /// Whether the port is reached by service name within a Compose project, rather than as a
    /// service port.
    pub is_named: bool,
    /// Whether the port is currently routed to an instance of this service.
    pub is_routed: bool,
    /// An address at which this host's proxy accepts connections and forwards all of them to this
    /// port of the service.
    pub address: Option<SocketAddr>,
}

impl GuestOutputChannels {
    /// Assigns local ports to `forwards` on the member `hostname`, and publishes their routes.
    pub fn publish_forwards(
        &self,
        hostname: &str,
        forwards: &[PortForward],
        services: &[ForwardableService],
    ) {
        let (offers, offered) = ports_and_routes(hostname, services);
        let LocalPortAssignment {
            mut ports,
            mut routes,
            ..
        } = LocalPortAssignment::assign(forwards, &GuestScope::default(), &offers, &offered);
        for port in ports
            .iter_mut()
            .filter(|port| port.state == PortState::Served)
        {
            // Mark a port as down if it has no instance. The port of a Compose service stays open
            // even then, so that its clients wait through a deploy instead of being refused.
            let key = (port.protocol(), port.port.unwrap_or_default());
            let same = services
                .iter()
                .filter(|service| service.name == port.service);
            let mut same = same.flat_map(|service| &service.ports);
            if !same.any(|other| other.key == key && other.is_routed) {
                port.state = PortState::Down;
            }
        }
        remove_self_forwards(&mut routes);
        let number = self.proxy_views_tx.borrow().routes.number + 1;
        routes.number = number;
        self.proxy_views_tx
            .send_replace(RoutingView::from_routes(routes));
        let status = GuestStatus {
            member: Some(hostname.to_owned()),
            until: Timestamp::EPOCH,
            only: Vec::new(),
            ports,
        };
        self.intended_tx.send_replace(Some((number, status)));
    }
}

/// Returns the ports of the `services`, and routes to their addresses.
fn ports_and_routes<'a>(
    hostname: &str,
    services: &'a [ForwardableService],
) -> (PortsByService<'a>, Routes) {
    let (mut offers, mut routes) = (PortsByService::new(), Routes::default());
    for ForwardableService { name, ports } in services {
        let kinds = offers.entry(name).or_default();
        for port in ports {
            let kind = match port.is_named {
                true => PortAddressingMode::Named,
                false => PortAddressingMode::ServicePort,
            };
            let known = kinds.entry(port.key).or_insert(kind);
            *known = kind.min(*known);
            let Some(address) = port.address else {
                continue;
            };
            let endpoint = Endpoint {
                hostname: hostname.to_owned(),
                id: name.clone(),
                address,
                tunnel: None,
                address_ownership: None,
                weight: 1,
                is_watched: false,
            };
            let route = Route {
                service: name.clone(),
                mode: ProxyMode::Tcp,
                endpoints: vec![endpoint],
                ..Route::default()
            };
            match (kind, port.key) {
                (PortAddressingMode::Named, key) => {
                    let named = Arc::make_mut(&mut routes.named).entry(name.clone());
                    Arc::make_mut(named.or_default()).ports.push((key, route));
                }
                (_, (Protocol::Tcp, number)) => {
                    drop(routes.by_port.insert(number, Arc::new(route)));
                }
                (_, (Protocol::Udp, number)) => drop(routes.udp.insert(number, Arc::new(route))),
            }
        }
    }
    (offers, routes)
}

/// Drops routes that would forward a port to itself. That happens if this host's proxy already
/// listens on the same address and port, as it does when it lacks its usual bind address.
fn remove_self_forwards(routes: &mut Routes) {
    for by_port in [&mut routes.by_port, &mut routes.udp] {
        for (port, route) in &by_port.clone() {
            let own = SocketAddr::new(GuestPublisher::BIND_ADDRESS, *port);
            if route.instances().any(|endpoint| endpoint.address == own) {
                by_port.remove(port);
            }
        }
    }
}
