mod balancing;
mod data_planes;
mod direct_clients;
mod late;
mod local_claims;
mod named;
mod near_instances;
mod problems;
mod projects;
mod properties;
mod scrapes;
mod silent_hosts;
mod this_host;
mod tunnels;
mod views;

use std::{collections::BTreeMap, time::Instant};

use catalog::{
    CatalogState, InstanceRecord, LocalHost, Moment, Port, PortReachability, Protocol,
    RecordAuthor, ServicePortOwnership, Snapshot, Status, Timestamp,
};

use super::*;

/// An alive instance on `host`, created at `created` seconds, with (service port, real port) pairs.
pub(super) fn instance(
    host: &str,
    id: &str,
    name: &str,
    created: i128,
    ports: &[(u16, u16)],
) -> InstanceRecord {
    let port = |&(service_port, port): &(u16, u16)| Port {
        kind: "tcp".into(),
        port,
        service_port,
        ip: "10.0.0.1".into(),
        reachability: PortReachability::Public,
        claim_state: ServicePortOwnership::Holding,
    };
    InstanceRecord {
        id: id.into(),
        name: name.into(),
        image: "image:1".into(),
        created: seconds(created),
        hostname: host.into(),
        ports: Some(ports.iter().map(port).collect()),
        updated: seconds(1_000),
        proxy_mode: "tcp".into(),
        weight: None,
        locality: None,
        tags: catalog::Tags::default(),
        status: Status::Alive,
    }
}

fn at_ip(ip: &str, mut service: InstanceRecord) -> InstanceRecord {
    for port in service.ports.iter_mut().flatten() {
        port.ip = ip.into();
    }
    service
}

fn in_mode(mode: &str, mut service: InstanceRecord) -> InstanceRecord {
    service.proxy_mode = mode.into();
    service
}

fn over_udp(mut service: InstanceRecord) -> InstanceRecord {
    for port in service.ports.iter_mut().flatten() {
        port.kind = "udp".into();
    }
    service
}

fn with_access(access: PortReachability, mut service: InstanceRecord) -> InstanceRecord {
    for port in service.ports.iter_mut().flatten() {
        port.reachability = access;
    }
    service
}

fn with_status(status: Status, service: InstanceRecord) -> InstanceRecord {
    InstanceRecord { status, ..service }
}

fn seconds(seconds: i128) -> Timestamp {
    Timestamp::from_unix_nanos(seconds * 1_000_000_000)
}

fn now() -> Moment {
    Moment {
        wall: seconds(1_000),
        monotonic: Instant::now(),
    }
}

/// The catalog of the host `own`.
fn state<'a>(own: &str, services: impl IntoIterator<Item = &'a InstanceRecord>) -> CatalogState {
    let mut state = CatalogState::new(own, "test");
    for service in services {
        state
            .merge_record(service.clone(), RecordAuthor::Own, now())
            .unwrap();
    }
    state
}

/// Replaces the record of an instance by a newer one.
fn announce(state: &mut CatalogState, mut record: InstanceRecord) {
    record.updated = seconds(1_001 + i128::from(state.snapshot().version));
    state
        .merge_record(record, RecordAuthor::Own, now())
        .unwrap();
}

fn derive(router: &mut Router, state: &CatalogState, host: &LocalHost) -> Routes {
    router.set_host(host);
    router.apply_snapshot(state.snapshot()).clone()
}

fn hostnames(endpoints: &[Endpoint]) -> Vec<&str> {
    Vec::from_iter(endpoints.iter().map(|endpoint| &*endpoint.hostname))
}

fn snapshot<'a>(services: impl IntoIterator<Item = &'a InstanceRecord>) -> Snapshot {
    state("here", services).snapshot().clone()
}

fn routes<'a>(services: impl IntoIterator<Item = &'a InstanceRecord>) -> Routes {
    Routes::from_snapshot(&snapshot(services))
}

fn addresses(routes: &Routes, port: u16) -> Vec<String> {
    let endpoints = routes.by_port[&port].endpoints.iter();
    endpoints
        .map(|endpoint| endpoint.address.to_string())
        .collect()
}

fn reasons(routes: &Routes) -> Vec<(u16, &str, ExclusionReason)> {
    let excluded = routes.excluded.iter();
    excluded
        .map(|exclusion| {
            (
                exclusion.service_port,
                exclusion.id.as_str(),
                exclusion.reason.clone(),
            )
        })
        .collect()
}

#[test]
fn loopback_address_is_routed_on_its_own_host_only() {
    let at = |host, id, ip| at_ip(ip, instance(host, id, "web", 1, &[(80, 8080)]));
    let services = [
        at("here", "1", "127.0.0.1"),
        at("there", "2", "127.0.0.1"),
        at("there", "3", "::ffff:127.0.0.2"),
        at("there", "4", "10.0.0.4"),
    ];
    let routed = routes(&services);
    assert_eq!(addresses(&routed, 80), ["127.0.0.1:8080", "10.0.0.4:8080"]);
    let excluded = [("2", "127.0.0.1"), ("3", "::ffff:127.0.0.2")];
    let excluded = excluded.map(|(id, ip)| (80, id, ExclusionReason::OnLoopback(ip.into())));
    assert_eq!(reasons(&routed), excluded);

    let mut router = Router::with_advertised_ip([127, 0, 0, 1].into());
    let routed = router.apply_snapshot(&snapshot(&services));
    assert_eq!(routed.by_port[&80].endpoints.len(), 4);
}

#[test]
fn host_internal_address_is_routed_on_its_own_host_only() {
    let at = |host, id, ip| at_ip(ip, instance(host, id, "web", 1, &[(80, 8080)]));
    let snapshot = snapshot(&[
        at("here", "1", "172.17.0.1"),
        at("there", "2", "172.17.0.1"),
        at("there", "3", "192.168.168.168"),
        at("there", "4", "10.0.0.4"),
    ]);
    let mut router = Router::default();
    let count = |router: &mut Router| {
        router.apply_snapshot(&snapshot).by_port[&80]
            .endpoints
            .len()
    };
    assert_eq!(count(&mut router), 4);
    // Docker starts after the agent, and is removed again.
    let without_docker = LocalHost {
        address: Some([10, 0, 0, 1].into()),
        bind: Some([192, 168, 168, 168].into()),
        ..LocalHost::default()
    };
    let with_docker = LocalHost {
        bridge_addresses: [[172, 17, 0, 1].into()].into(),
        ..without_docker.clone()
    };
    for (host, routed) in [
        (&without_docker, 3),
        (&with_docker, 2),
        (&without_docker, 3),
    ] {
        router.set_host(host);
        assert_eq!(count(&mut router), routed);
    }
}

#[test]
fn port_used_by_the_host_is_redirected_or_left_alone() {
    let at = |host, id, ip, ports| at_ip(ip, instance(host, id, id, 1, &[ports]));
    let snapshot = snapshot(&[
        at("here", "random", "10.0.0.1", (80, 8080)),
        at("here", "same", "10.0.0.1", (81, 81)),
        at("here", "own-address", "172.18.0.2", (82, 82)),
        at("there", "elsewhere", "10.0.0.2", (83, 83)),
        at("here", "at-bind", "192.168.168.168", (84, 84)),
    ]);
    let mut host = LocalHost {
        address: Some([10, 0, 0, 1].into()),
        bind: Some([192, 168, 168, 168].into()),
        can_redirect_ports: true,
        ..LocalHost::default()
    };
    let mut router = Router::default();
    let mut listens = |host: &LocalHost| {
        router.set_host(host);
        let routes = router.apply_snapshot(&snapshot);
        [80, 81, 82, 83, 84].map(|port| routes.by_port[&port].placement.mode_without_bpf())
    };
    let [direct, redirected] = [InterceptionMode::Direct, InterceptionMode::Redirected].map(Some);
    let first_redirected = [redirected, redirected, direct, redirected, direct];
    assert_eq!(
        listens(&host),
        [direct, redirected, direct, redirected, direct]
    );
    // A stopped container publishes the port.
    host.published_ports.insert((Protocol::Tcp, 80));
    host.published_ports.insert((Protocol::Udp, 82));
    assert_eq!(listens(&host), first_redirected);
    // The container is removed, but may return.
    host.published_ports.clear();
    assert_eq!(listens(&host), first_redirected);
    host.published_ports.insert((Protocol::Tcp, 80));
    host.can_redirect_ports = false;
    assert_eq!(listens(&host), [None, direct, direct, direct, direct]);
    host.published_ports.clear();
    assert_eq!(listens(&host), [direct; 5]);
}

#[test]
fn other_proxies_get_only_ports_at_which_they_may_listen() {
    let route = |placement| {
        Arc::new(Route {
            placement,
            ..Route::default()
        })
    };
    let routes = Arc::new(Routes {
        by_port: [
            (80, route(PortProxyPlacement::default())),
            (81, route(PortProxyPlacement::Unserved)),
        ]
        .into(),
        udp: [(82, route(PortProxyPlacement::default()))].into(),
        ..Routes::default()
    });
    let fallback = routes.builtin_subset();
    assert!(fallback.by_port.keys().eq([&81]) && fallback.udp.contains_key(&82));
}

#[test]
fn only_alive_instances_are_routed() {
    for status in [
        Status::Tombstone,
        Status::Unhealthy,
        Status::Unknown,
        Status::Draining,
    ] {
        let alive = instance("a", "1", "web", 1, &[(80, 8001)]);
        let other = with_status(status, instance("b", "2", "web", 1, &[(80, 8002), (81, 1)]));
        let routes = routes([&alive, &other]);
        assert_eq!(addresses(&routes, 80), ["10.0.0.1:8001"], "{status}");
        assert_eq!(routes.by_port.len(), 1, "a vacant tcp port is closed");
        assert!(routes.excluded.is_empty());
    }
}

#[test]
fn only_tcp_ports_with_a_service_port_are_routed() {
    let ports = [(80, 8001), (0, 8002), (82, 8003), (83, 8004)];
    let mut service = instance("a", "1", "web", 1, &ports);
    let ports = service.ports.as_mut().unwrap();
    ports[2].kind = "udp".into();
    ports[3].kind = "sctp".into();
    let routes = routes([&service]);
    assert_eq!(routes.by_port.keys().collect::<Vec<_>>(), [&80]);
    assert!(routes.excluded.is_empty());
}

#[test]
fn ports_of_the_agent_itself_are_not_special() {
    let routes = routes([&instance("a", "1", "web", 1, &[(7777, 8001), (7946, 8002)])]);
    assert_eq!(routes.by_port.len(), 2);
}

#[test]
fn contested_port_goes_to_the_oldest_instance() {
    let old = instance("b", "1", "old", 5, &[(80, 8001)]);
    let young = instance("a", "2", "a-young", 6, &[(80, 8002), (81, 8003)]);
    let copy = instance("a", "3", "old", 9, &[(80, 8004)]);
    let routes = routes([&young, &copy, &old]);
    assert_eq!(routes.by_port[&80].service, "old");
    // Sorted by host, then by ID.
    assert_eq!(addresses(&routes, 80), ["10.0.0.1:8004", "10.0.0.1:8001"]);
    assert_eq!(routes.by_port[&81].service, "a-young");
    let owned = ExclusionReason::PortOwnedBy("old".into());
    assert_eq!(reasons(&routes), [(80, "2", owned)]);
}

#[test]
fn contested_port_tie_goes_to_the_first_name() {
    let b = instance("a", "1", "b", 5, &[(80, 8001)]);
    let a = instance("z", "2", "a", 5, &[(80, 8002)]);
    assert_eq!(routes([&b, &a]).by_port[&80].service, "a");
}

#[test]
fn port_stays_with_its_owner_until_the_owner_is_gone() {
    for mode in ["http", "ws", "tcp"] {
        let old = instance("b", "1", "old", 5, &[(80, 8001)]);
        let young = in_mode(mode, instance("a", "2", "young", 6, &[(80, 8002)]));
        let with = |status| {
            let old = with_status(status, in_mode(mode, old.clone()));
            routes([&old, &young])
        };
        for status in [Status::Unhealthy, Status::Unknown, Status::Draining] {
            let routes = with(status);
            let owned = ExclusionReason::PortOwnedBy("old".into());
            assert_eq!(reasons(&routes), [(80, "2", owned)], "{status}");
            assert_eq!(routes.tcp_routes_with_endpoints().count(), 0);
            let vacant = routes.by_port.get(&80);
            assert_eq!(vacant.is_none(), mode == "tcp", "{status}");
            assert!(vacant.is_none_or(|route| route.service == "old" && route.has_no_endpoints()));
        }
        let routes = with(Status::Tombstone);
        assert_eq!(routes.by_port[&80].service, "young");
        assert!(routes.excluded.is_empty());
    }
}

#[test]
fn starting_instance_takes_no_port_from_an_older_one() {
    let serving = instance("a", "1", "serving", 5, &[(80, 8001)]);
    let starting = with_status(
        Status::Unknown,
        instance("b", "2", "a-starting", 6, &[(80, 8002)]),
    );
    let routes = routes([&serving, &starting]);
    assert_eq!(addresses(&routes, 80), ["10.0.0.1:8001"]);
    let owned = ExclusionReason::PortOwnedBy("serving".into());
    assert_eq!(
        reasons(&routes),
        [(80, "2", owned)],
        "reported from the start"
    );
}

#[test]
fn claim_state_decides_before_age() {
    let claim = |name, created, claim_state| {
        instance("a", name, name, created, &[(80, 8001)]).with_claim_state(claim_state)
    };
    let waiting = claim("waiting", 1, ServicePortOwnership::Waiting);
    let acting = claim("acting", 2, ServicePortOwnership::Acting);
    let holding = claim("holding", 3, ServicePortOwnership::Holding);
    let owner = |routes: Routes| routes.by_port[&80].service.clone();
    assert_eq!(owner(routes([&waiting, &acting, &holding])), "holding");
    assert_eq!(owner(routes([&waiting, &acting])), "acting");
    let alone = routes([&waiting]);
    assert!(alone.by_port.is_empty());
    assert_eq!(
        reasons(&alone),
        [(80, "waiting", ExclusionReason::PortReserved)]
    );
}

#[test]
fn waiting_instance_sets_no_mode() {
    let old =
        instance("a", "1", "web", 1, &[(81, 1)]).with_claim_state(ServicePortOwnership::Waiting);
    let old = with_status(Status::Unhealthy, old);
    let young = in_mode("http", instance("b", "2", "web", 9, &[(80, 2)]));
    let routes = routes([&young, &old]);
    assert_eq!(routes.by_port[&80].mode, ProxyMode::Http);
    let differs = ExclusionReason::ModeDiffers(ProxyMode::Tcp);
    assert_eq!(reasons(&routes), [(81, "1", differs)]);
}

#[test]
fn mode_is_that_of_the_oldest_instance() {
    let young = in_mode("http", instance("a", "1", "web", 9, &[(80, 1), (81, 2)]));
    let old = in_mode("ws", instance("b", "2", "web", 1, &[(80, 3)]));
    let routes = routes([&young, &old]);
    assert_eq!(routes.by_port[&80].mode, ProxyMode::Ws);
    assert_eq!(addresses(&routes, 80), ["10.0.0.1:3"]);
    let differs = ExclusionReason::ModeDiffers(ProxyMode::Http);
    assert_eq!(
        reasons(&routes),
        [(80, "1", differs.clone()), (81, "1", differs)]
    );
}

#[test]
fn mode_does_not_depend_on_health() {
    let old = in_mode("http", instance("b", "1", "web", 1, &[(80, 1)]));
    let old = with_status(Status::Unhealthy, old);
    let young = instance("a", "2", "web", 9, &[(80, 2)]);
    let routes = routes([&young, &old]);
    assert_eq!(routes.by_port[&80].mode, ProxyMode::Http);
    assert!(routes.by_port[&80].has_no_endpoints());
    let differs = ExclusionReason::ModeDiffers(ProxyMode::Tcp);
    assert_eq!(reasons(&routes), [(80, "2", differs)]);
}

#[test]
fn empty_mode_is_http_and_unknown_mode_is_excluded() {
    let odd = in_mode("grpc", instance("a", "1", "web", 1, &[(80, 1)]));
    let plain = in_mode("", instance("b", "2", "web", 2, &[(80, 2)]));
    let squatter = in_mode("?", instance("a", "3", "odd", 0, &[(80, 3)]));
    let routes = routes([&odd, &plain, &squatter]);
    assert_eq!(routes.by_port[&80].mode, ProxyMode::Http);
    assert_eq!(routes.by_port[&80].service, "web");
    assert_eq!(addresses(&routes, 80), ["10.0.0.1:2"]);
    let unknown = |word: &str| ExclusionReason::UnknownMode(word.into());
    assert_eq!(
        reasons(&routes),
        [(80, "3", unknown("?")), (80, "1", unknown("grpc"))]
    );
}

#[test]
fn invalid_address_or_port_is_excluded() {
    for ip in [
        "",
        "localhost",
        "10.0.0",
        "0.0.0.0",
        "::",
        "224.0.0.1",
        "255.255.255.255",
    ] {
        let routes = routes([&at_ip(ip, instance("a", "1", "web", 1, &[(80, 8001)]))]);
        assert!(routes.by_port.is_empty(), "{ip:?}");
        assert_eq!(
            reasons(&routes),
            [(80, "1", ExclusionReason::NoAddress(ip.into()))]
        );
    }
    let routes = routes([&instance("a", "1", "web", 1, &[(80, 0)])]);
    assert_eq!(reasons(&routes), [(80, "1", ExclusionReason::NoPort)]);
}

#[test]
fn duplicate_ports_are_merged_and_several_addresses_kept() {
    let mut service = instance("a", "1", "web", 1, &[(80, 8001); 4]);
    let ports = service.ports.as_mut().unwrap();
    ports[1].ip = "fd00::1".into();
    ports[2].ip = "no address".into();
    let routes = routes([&service]);
    assert_eq!(addresses(&routes, 80), ["10.0.0.1:8001", "[fd00::1]:8001"]);
    assert!(routes.excluded.is_empty(), "one valid address is enough");
}

#[test]
fn udp_ports_are_routed_independently_of_tcp_ports_and_modes() {
    let udp = |service| in_mode("http", over_udp(service));
    let resolver = udp(instance("a", "1", "dns", 5, &[(53, 8053)]));
    let second = in_mode("grpc", udp(instance("b", "2", "dns", 6, &[(53, 8054)])));
    let younger = udp(instance("c", "3", "other", 7, &[(53, 8055)]));
    let web = instance("a", "4", "web", 8, &[(53, 8056)]);
    let routed = routes([&resolver, &second, &younger, &web]);
    assert_eq!(routed.by_port[&53].service, "web");
    let route = &routed.udp[&53];
    assert_eq!((&*route.service, route.mode), ("dns", ProxyMode::Tcp));
    let endpoints = route.endpoints.iter();
    let ports: Vec<u16> = endpoints.map(|endpoint| endpoint.address.port()).collect();
    assert_eq!(ports, [8053, 8054]);
    let owned = ExclusionReason::PortOwnedBy("dns".into());
    assert_eq!(reasons(&routed), [(53, "3", owned)]);
    assert_eq!(routed.excluded[0].protocol, Protocol::Udp);

    let unhealthy = [resolver, second].map(|service| with_status(Status::Unhealthy, service));
    assert!(routes(&unhealthy).udp.is_empty());
}
