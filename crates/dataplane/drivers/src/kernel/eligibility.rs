//! Selection of the routes that the kernel can serve. The built-in proxy serves the others, each
//! with a reason.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use routes::Route;

/// Reason why the kernel does not serve a route in tcp mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum KernelRouteIneligibility {
    /// An endpoint's address family differs from the bind address's, and a socket cannot switch
    /// families.
    #[error("an endpoint has another address family than the bind address")]
    AddressFamilyMismatch,
    /// An endpoint has a loopback or link-local address, whose packets cannot leave the host.
    #[error("an endpoint has a loopback or link-local address")]
    NonRoutableAddress,
    /// An endpoint is itself a service port at the bind address. That would need a second redirect,
    /// but the BPF programs redirect a connection only once.
    #[error("an endpoint is another service of this proxy")]
    ChainedService,
    /// An instance has no published port, or is reached through a tunnel. The kernel cannot use
    /// tunnels, and Docker isolates containers on different networks.
    #[error("an instance has no published port, or is reached through a tunnel")]
    Private,
    /// The service has the label `Sticky`, `SidecarBackup` or `OnUnhealthy`. The kernel cannot
    /// honour those, as it tracks neither clients nor their open connections.
    #[error("the service has the label Sticky, SidecarBackup or OnUnhealthy")]
    BalancingLabel,
    /// The instances' host does not respond, and the kernel cannot make clients wait for it.
    #[error("the host of its instances does not respond")]
    UnresponsiveHost,
    /// The service port is one of the agent's own ports, which must stay reachable.
    #[error("the ServicePort is one of the agent's own")]
    Reserved,
    /// No process accepts connections at an endpoint on this host. The usual cause is that Docker
    /// publishes the port with NAT rules only, without its userland proxy. Other containers then
    /// cannot reach the endpoint.
    #[error(
        "no process accepts connections at an endpoint on this host, so another program may \
         translate its address"
    )]
    NoAcceptor,
}

/// Returns the reason why the kernel can serve nothing at this bind address; `None` if it can.
pub(super) fn unusable_bind_reason(bind: IpAddr) -> Option<&'static str> {
    if bind.is_unspecified() {
        return Some("a wildcard address would capture connections meant for other programs");
    }
    bind.is_loopback()
        .then_some("traffic to a loopback address cannot be forwarded to other hosts")
}

/// Returns the endpoints of a route with their weights. Instances that share an address become one
/// endpoint with their largest weight. An endpoint at `bind` and `port` is left out, as that is the
/// address of the service itself.
///
/// # Errors
/// The reason why the kernel cannot serve the route.
pub(super) fn eligible_weights(
    bind: IpAddr,
    port: u16,
    reserved: &[u16],
    without_acceptor: &BTreeSet<SocketAddr>,
    route: &Route,
) -> Result<BTreeMap<SocketAddr, u8>, KernelRouteIneligibility> {
    if reserved.contains(&port) {
        return Err(KernelRouteIneligibility::Reserved);
    }
    if route.is_private {
        return Err(KernelRouteIneligibility::Private);
    }
    if route.balancing.is_some() {
        return Err(KernelRouteIneligibility::BalancingLabel);
    }
    if !route.silent.is_empty() {
        return Err(KernelRouteIneligibility::UnresponsiveHost);
    }
    let mut weights = BTreeMap::<_, u8>::new();
    for endpoint in &route.endpoints {
        let address = endpoint.address;
        if address == SocketAddr::new(bind, port) {
            continue;
        }
        if address.ip() == bind {
            return Err(KernelRouteIneligibility::ChainedService);
        }
        if address.is_ipv4() != bind.is_ipv4() {
            return Err(KernelRouteIneligibility::AddressFamilyMismatch);
        }
        if is_loopback_or_link_local(address.ip()) {
            return Err(KernelRouteIneligibility::NonRoutableAddress);
        }
        if without_acceptor.contains(&address) {
            return Err(KernelRouteIneligibility::NoAcceptor);
        }
        let weight = weights.entry(address).or_default();
        *weight = endpoint.weight.max(*weight);
    }
    if weights.is_empty() {
        return Err(KernelRouteIneligibility::ChainedService);
    }
    Ok(weights)
}

fn is_loopback_or_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_unspecified(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unspecified(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::ProxyMode;
    use proxy::test_data;

    fn route(addresses: &[(&str, u8)]) -> Route {
        let endpoint = |&(address, weight): &(&str, u8)| {
            test_data::endpoint("1", address.parse().unwrap(), weight)
        };
        let mut route = test_data::route("db", ProxyMode::Tcp, &[]);
        route.endpoints.extend(addresses.iter().map(endpoint));
        route
    }

    fn decide(bind: &str, addresses: &[(&str, u8)]) -> Result<usize, KernelRouteIneligibility> {
        let without_acceptor = BTreeSet::from(["10.0.0.9:80".parse().unwrap()]);
        let bind = bind.parse().unwrap();
        Ok(eligible_weights(bind, 10_000, &[7777], &without_acceptor, &route(addresses))?.len())
    }

    #[test]
    fn routes_reachable_by_one_translation_are_eligible() {
        let v4 = "192.168.168.168";
        assert_eq!(decide(v4, &[("10.0.0.1:80", 1), ("10.0.0.2:80", 3)]), Ok(2));
        assert_eq!(decide("fd00::168", &[("[fd00::1]:80", 1)]), Ok(1));
        // Two instances share an address, and one announces the proxy itself.
        let twice = [
            ("10.0.0.1:80", 1),
            ("10.0.0.1:80", 3),
            ("192.168.168.168:10000", 1),
        ];
        assert_eq!(decide(v4, &twice), Ok(1));
        for (address, left) in [
            (
                "[fd00::1]:80",
                KernelRouteIneligibility::AddressFamilyMismatch,
            ),
            ("127.0.0.1:80", KernelRouteIneligibility::NonRoutableAddress),
            (
                "169.254.1.1:80",
                KernelRouteIneligibility::NonRoutableAddress,
            ),
            (
                "192.168.168.168:10001",
                KernelRouteIneligibility::ChainedService,
            ),
            (
                "192.168.168.168:10000",
                KernelRouteIneligibility::ChainedService,
            ),
            ("10.0.0.9:80", KernelRouteIneligibility::NoAcceptor),
        ] {
            assert_eq!(decide(v4, &[(address, 1)]), Err(left), "{address}");
        }
        let none = BTreeSet::new();
        let fine = route(&[("10.0.0.1:80", 1)]);
        let own = eligible_weights(v4.parse().unwrap(), 7777, &[7777], &none, &fine);
        assert_eq!(own, Err(KernelRouteIneligibility::Reserved));
    }

    #[test]
    fn shared_bind_addresses_are_unusable() {
        let is_usable = |bind: &str| unusable_bind_reason(bind.parse().unwrap()).is_none();
        assert!(is_usable("192.168.168.168") && is_usable("fd00::168"));
        for bind in ["0.0.0.0", "::", "127.0.0.1", "::1"] {
            assert!(!is_usable(bind), "{bind}");
        }
    }
}
