//! The parts of the routes that each data plane gets, and their changes.

use super::*;

fn service(name: &str, port: u16) -> InstanceRecord {
    instance("here", name, name, 1, &[(port, 8080)])
}

fn failed(service: InstanceRecord) -> InstanceRecord {
    with_status(Status::Unhealthy, service)
}

#[test]
fn only_ports_with_an_alive_instance_are_served() {
    let routes = routes([
        &service("db", 80),
        &failed(in_mode("http", service("web", 81))),
    ]);
    assert_eq!(routes.by_port.len(), 2);
    assert!(
        routes
            .tcp_routes_with_endpoints()
            .map(|(port, _)| port)
            .eq([80])
    );
}

#[test]
fn changes_list_new_changed_and_removed_ports_of_both_protocols() {
    let (same, moved) = (service("same", 1), service("moved", 2));
    let older = routes([&same, &moved, &service("removed", 3)]);
    let newer = routes([
        &same,
        &at_ip("10.0.0.2", moved),
        &over_udp(service("new", 3)),
    ]);
    assert_eq!(
        Vec::from_iter(newer.changes_since(&older)),
        [
            ((Protocol::Tcp, 2), Some(&newer.by_port[&2])),
            ((Protocol::Tcp, 3), None),
            ((Protocol::Udp, 3), Some(&newer.udp[&3])),
        ]
    );
}

#[test]
fn tcp_port_is_vacant_while_it_is_claimed_but_not_served() {
    let db = service("db", 80);
    let (mut router, mut state) = (Router::default(), state("here", []));
    for (record, is_vacant) in [
        (failed(db.clone()), true),
        (db.clone(), false),
        (
            db.clone().with_claim_state(ServicePortOwnership::Waiting),
            true,
        ),
        (with_status(Status::Tombstone, db), false),
    ] {
        announce(&mut state, record);
        let routes = router.apply_snapshot(state.snapshot());
        assert_eq!(routes.vacant.contains_key(&(Protocol::Tcp, 80)), is_vacant);
    }
}

#[test]
fn built_in_proxy_gets_udp_and_private_ports_also_while_they_are_vacant() {
    let routes = Routes {
        host: Some([10, 0, 0, 1].into()),
        number: 7,
        tunnels: Arc::new(TunnelProxyConfig {
            is_expected: true,
            ..TunnelProxyConfig::default()
        }),
        ..routes([
            &failed(service("public", 1)),
            &failed(with_access(PortReachability::Tunnel, service("private", 2))),
            &failed(over_udp(service("dns", 3))),
        ])
    };
    let fallback = routes.builtin_subset();
    assert!(
        fallback
            .vacant
            .keys()
            .eq(&[(Protocol::Tcp, 2), (Protocol::Udp, 3)])
    );
    assert_eq!((fallback.host, fallback.number), (routes.host, 7));
    assert_eq!(fallback.tunnels, routes.tunnels);
}

#[test]
fn proxy_is_needed_for_any_port_or_expected_tunnel() {
    assert!(routes([]).is_empty());
    let db = service("db", 80);
    for service in [db.clone(), over_udp(db.clone()), failed(db)] {
        assert!(!routes([&service]).is_empty(), "{service:?}");
    }
    let tunnels = Arc::new(TunnelProxyConfig {
        is_expected: true,
        ..TunnelProxyConfig::default()
    });
    assert!(
        !Routes {
            tunnels,
            ..Routes::default()
        }
        .is_empty()
    );
}

#[test]
fn reserve_serves_when_a_data_plane_can_use_none_of_the_endpoints() {
    let services = ["a", "b", "c"].map(|host| instance(host, "1", "web", 1, &[(80, 8080)]));
    let mut route = Route::clone(&routes(&services).by_port[&80]);
    route.reserve = route.endpoints.split_off(1);
    assert!(
        route
            .instances()
            .map(|endpoint| &endpoint.hostname)
            .eq(["a", "b", "c"])
    );
    let without_b = route.with_matching_endpoints(|endpoint| endpoint.hostname != "b");
    assert_eq!(hostnames(&without_b.endpoints), ["a"]);
    assert_eq!(hostnames(&without_b.reserve), ["c"]);
    let without_a = route.with_matching_endpoints(|endpoint| endpoint.hostname != "a");
    assert_eq!(hostnames(&without_a.endpoints), ["b", "c"]);
    assert!(without_a.reserve.is_empty());
}
