//! Addresses for clients that connect to an instance without a proxy of this host, such as those of
//! DNS.

use super::*;

fn resolver(host: &str, ip: &str, ports: &[(u16, u16)]) -> InstanceRecord {
    over_udp(at_ip(ip, instance(host, "1", "dns", 1, ports)))
}

/// Returns the UDP ports of `dns` as `ServicePort address`.
fn udp_ports(services: &[InstanceRecord], is_loopback_shared: bool) -> Vec<String> {
    let mut by_service = udp_endpoints(&snapshot(services), &[], is_loopback_shared);
    let endpoints = by_service.remove("dns").into_iter().flatten();
    Vec::from_iter(endpoints.map(|(port, endpoint)| format!("{port} {}", endpoint.address)))
}

#[test]
fn udp_ports_are_listed_in_order_with_or_without_a_service_port() {
    let services = [
        resolver("a", "10.0.0.1", &[(53, 8053)]),
        resolver("b", "10.0.0.2", &[(53, 8053), (0, 9000)]),
    ];
    assert_eq!(
        udp_ports(&services, false),
        ["0 10.0.0.2:9000", "53 10.0.0.1:8053", "53 10.0.0.2:8053"]
    );
}

#[test]
fn udp_port_that_cannot_answer_is_not_listed() {
    let usable = resolver("a", "10.0.0.1", &[(53, 8053)]);
    for service in [
        with_status(Status::Unhealthy, usable.clone()),
        with_access(PortReachability::Tunnel, usable),
        resolver("a", "10.0.0.1", &[(53, 0)]),
        resolver("a", "0.0.0.0", &[(53, 8053)]),
        instance("a", "1", "dns", 1, &[(53, 8053)]),
    ] {
        let listed = udp_ports(std::slice::from_ref(&service), false);
        assert!(listed.is_empty(), "{service:?}");
    }
}

#[test]
fn udp_port_on_loopback_is_listed_on_its_own_machine_only() {
    let services = [
        resolver("here", "127.0.0.1", &[(53, 1)]),
        resolver("there", "127.0.0.1", &[(53, 2)]),
    ];
    assert_eq!(udp_ports(&services, false), ["53 127.0.0.1:1"]);
    assert_eq!(udp_ports(&services, true).len(), 2);
}

#[test]
fn endpoint_is_public_unless_its_port_is_private_or_behind_a_tunnel() {
    const PORT: PortKey = (Protocol::Tcp, 80);
    let web = |id| instance("here", id, "web", 1, &[(80, 8080)]);
    let snapshot = snapshot([&web("1"), &with_access(PortReachability::Tunnel, web("2"))]);
    let routes = Routes::from_snapshot(&snapshot);
    let [public, private] = [0, 1].map(|at| routes.by_port[&80].endpoints[at].clone());
    assert!(public.is_externally_reachable(PORT, &snapshot));
    assert!(!private.is_externally_reachable(PORT, &snapshot));
    let tunnel = Some(TunneledPort {
        address: public.address,
        tag: 1,
    });
    assert!(!Endpoint { tunnel, ..public }.is_externally_reachable(PORT, &snapshot));
}

#[test]
fn draining_instance_keeps_its_public_tcp_addresses() {
    let ports = [(80, 8080), (81, 8081), (82, 8082), (0, 8083)];
    let mut service = with_status(Status::Draining, instance("a", "1", "web", 1, &ports));
    let ports = service.ports.as_mut().unwrap();
    ports[1].kind = "udp".into();
    ports[2].reachability = PortReachability::Tunnel;
    assert_eq!(
        public_tcp_addresses(&Arc::new(service)),
        [(80, "10.0.0.1:8080".parse().unwrap())]
    );
}
