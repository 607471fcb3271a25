//! `/api/v2/routes`: the routes that have at least one endpoint, and the instances that are
//! excluded from routes, each with the reason. Every data plane of this host serves exactly these
//! routes.

use catalog::{Protocol, ProxyMode};
use routes::{Destination, Endpoint, ExclusionReason, Route, RouteExclusion, Routes};

use crate::schema::{self, Mode, UnroutedReason};

/// Converts the routing table to its API representation.
pub fn to_api_routes(routes: &Routes) -> schema::Routes {
    let (tcp, udp) = (routes.tcp_routes_with_endpoints(), routes.udp.iter());
    let named = routes.named.values().flat_map(|service| &service.ports);
    let named = named.filter(|(_, named)| !named.has_no_endpoints());
    schema::Routes {
        routes: Vec::from_iter(tcp.map(|(port, tcp)| to_api_route(port, tcp, tcp.mode.into()))),
        udp_routes: Vec::from_iter(udp.map(|(port, udp)| to_api_route(*port, udp, Mode::Udp))),
        named_routes: Vec::from_iter(named.map(|((protocol, port), named)| {
            to_api_route(*port, named, to_api_mode(*protocol, named.mode))
        })),
        excluded: routes.excluded.iter().map(to_api_exclusion).collect(),
    }
}

/// Converts a port's protocol and proxy mode to the API's `Mode`, in which UDP is a mode of its
/// own.
pub(super) fn to_api_mode(protocol: Protocol, mode: ProxyMode) -> Mode {
    match protocol {
        Protocol::Tcp => mode.into(),
        Protocol::Udp => Mode::Udp,
    }
}

fn to_api_route(service_port: u16, route: &Route, mode: Mode) -> schema::Route {
    schema::Route {
        service_port,
        service: route.service.clone(),
        mode,
        endpoints: route.endpoints.iter().map(to_api_endpoint).collect(),
        reserve: route.reserve.iter().map(to_api_endpoint).collect(),
        silent: route.silent.iter().map(to_api_endpoint).collect(),
        private: route.is_private,
        balancing: route
            .balancing
            .as_ref()
            .map(|balancing| schema::RouteBalancing {
                sticky: balancing.sticky.as_ref().map(ToString::to_string),
                closes: balancing.closes,
                draining: balancing.draining.iter().map(to_api_endpoint).collect(),
                standby: balancing.standby.iter().map(to_api_endpoint).collect(),
            }),
    }
}

fn to_api_endpoint(endpoint: &Endpoint) -> schema::Endpoint {
    let (address, via) = address_and_tunnel(endpoint.destination());
    schema::Endpoint {
        hostname: endpoint.hostname.clone(),
        id: endpoint.id.clone(),
        address,
        via,
        weight: endpoint.weight,
    }
}

/// Returns the instance's address, and the address of the tunnel to its host if there is one.
pub(super) fn address_and_tunnel(destination: Destination) -> (String, Option<String>) {
    let via = destination.tunnel_address().map(|via| via.to_string());
    (destination.instance_address().to_string(), via)
}

fn to_api_exclusion(exclusion: &RouteExclusion) -> schema::ExcludedInstance {
    schema::ExcludedInstance {
        service_port: exclusion.service_port,
        protocol: exclusion.protocol.as_str().into(),
        service: exclusion.service.clone(),
        hostname: exclusion.hostname.clone(),
        id: exclusion.id.clone(),
        reason: to_api_reason(&exclusion.reason),
        explanation: exclusion.reason.to_string(),
    }
}

/// Converts the reason for a route exclusion to its stable API identifier.
pub(super) fn to_api_reason(reason: &ExclusionReason) -> UnroutedReason {
    match reason {
        ExclusionReason::PortOwnedBy(_)
        | ExclusionReason::PortReserved
        | ExclusionReason::PortOfDeadHost { .. } => UnroutedReason::PortOwned,
        ExclusionReason::UnknownMode(_) => UnroutedReason::UnknownMode,
        ExclusionReason::ModeDiffers(_) => UnroutedReason::ModeDiffers,
        ExclusionReason::NoAddress(_) => UnroutedReason::NoAddress,
        ExclusionReason::OnLoopback(_) => UnroutedReason::OnLoopback,
        ExclusionReason::NoPort => UnroutedReason::NoPort,
        ExclusionReason::NoKey => UnroutedReason::NoKey,
        ExclusionReason::NoTunnel => UnroutedReason::NoTunnel,
        ExclusionReason::SecondCopy(_) => UnroutedReason::SecondCopy,
    }
}
