//! `/api/v2/routes`: the routes with an endpoint, and the instances that are excluded, with the reason. Every
//! data plane of this host serves exactly these routes. Routes without an endpoint are not listed.

use catalog::{Protocol, ProxyMode};
use routes::{Destination, Endpoint, Exclusion, ExclusionReason, Route, Routes};

use crate::schema;

/// Returns the document.
pub fn document(routes: &Routes) -> schema::Routes {
    let (tcp, udp) = (routes.served(), routes.udp.iter());
    let named = routes.named.values().flat_map(|service| &service.ports);
    let named = named.filter(|(_, named)| !named.is_vacant());
    schema::Routes {
        routes: Vec::from_iter(tcp.map(|(port, tcp)| route(port, tcp, tcp.mode.as_str()))),
        udp_routes: Vec::from_iter(udp.map(|(port, udp)| route(*port, udp, "udp"))),
        named_routes: Vec::from_iter(
            named.map(|((protocol, port), named)| route(*port, named, mode(*protocol, named.mode))),
        ),
        excluded: routes.excluded.iter().map(exclusion).collect(),
    }
}

/// Returns the mode of a port in documents.
pub(super) fn mode(protocol: Protocol, mode: ProxyMode) -> &'static str {
    match protocol {
        Protocol::Tcp => mode.as_str(),
        Protocol::Udp => "udp",
    }
}

fn route(service_port: u16, route: &Route, mode: &str) -> schema::Route {
    schema::Route {
        service_port,
        service: route.service.clone(),
        mode: mode.to_owned(),
        endpoints: route.endpoints.iter().map(endpoint).collect(),
        reserve: route.reserve.iter().map(endpoint).collect(),
        silent: route.silent.iter().map(endpoint).collect(),
        private: route.is_private,
        balancing: route.balancing.as_ref().map(|balancing| schema::Balancing {
            sticky: balancing.sticky.as_ref().map(ToString::to_string),
            closes: balancing.closes,
            draining: balancing.draining.iter().map(endpoint).collect(),
            standby: balancing.standby.iter().map(endpoint).collect(),
        }),
    }
}

fn endpoint(endpoint: &Endpoint) -> schema::Endpoint {
    let (address, via) = address_and_via(endpoint.destination());
    schema::Endpoint {
        hostname: endpoint.hostname.clone(),
        id: endpoint.id.clone(),
        address,
        via,
        weight: endpoint.weight,
    }
}

/// Returns the address of the instance, and that of the tunnel if there is one.
pub(super) fn address_and_via(destination: Destination) -> (String, Option<String>) {
    let via = destination.via().map(|via| via.to_string());
    (destination.instance().to_string(), via)
}

fn exclusion(exclusion: &Exclusion) -> schema::Exclusion {
    schema::Exclusion {
        service_port: exclusion.service_port,
        protocol: exclusion.protocol.as_str().to_owned(),
        service: exclusion.service.clone(),
        hostname: exclusion.hostname.clone(),
        id: exclusion.id.clone(),
        reason: reason(&exclusion.reason).to_owned(),
        explanation: exclusion.reason.to_string(),
    }
}

/// Returns the stable identifier of a reason.
pub(super) fn reason(reason: &ExclusionReason) -> &'static str {
    match reason {
        ExclusionReason::PortOwnedBy(_) | ExclusionReason::PortReserved => "port-owned",
        ExclusionReason::UnknownMode(_) => "unknown-mode",
        ExclusionReason::ModeDiffers(_) => "mode-differs",
        ExclusionReason::NoAddress(_) => "no-address",
        ExclusionReason::OnLoopback(_) => "on-loopback",
        ExclusionReason::NoPort => "no-port",
        ExclusionReason::NoKey => "no-key",
        ExclusionReason::NoTunnel => "no-tunnel",
        ExclusionReason::SecondCopy(_) => "second-copy",
    }
}
