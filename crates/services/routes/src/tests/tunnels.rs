//! Routes to private ports, and between private hosts.

use catalog::{
    AddressOwnership, ContainerWithPrivatePorts, NetworkNamespace, TunnelHost, TunnelKey,
};

use super::*;

const CONTAINER: &str = "172.17.0.2:80";
const TUNNELED: &str = "172.17.0.2:80 via 10.0.0.2:7946";

/// An instance at [`CONTAINER`], with the service port 9500.
fn container(host: &str, name: &str, access: PortReachability) -> InstanceRecord {
    let mut service = instance(host, name, name, 1, &[(9500, 80)]);
    for port in service.ports.iter_mut().flatten() {
        (port.ip, port.reachability) = ("172.17.0.2".into(), access);
    }
    service
}

fn host(has_key: bool, is_private: bool) -> LocalHost {
    LocalHost {
        tunnel_keys: Vec::from_iter(has_key.then_some(TunnelKey([1; 32]))),
        is_private,
        ..LocalHost::default()
    }
}

fn peer(last: u8, is_private: bool) -> Option<TunnelHost> {
    let address = ([10, 0, 0, last], 7946).into();
    Some(TunnelHost {
        address,
        is_private,
    })
}

fn destinations(routes: &Routes) -> Vec<String> {
    let endpoints = routes.by_port.values().flat_map(|route| &route.endpoints);
    endpoints
        .map(|endpoint| endpoint.destination().to_string())
        .collect()
}

#[test]
fn tunnel_use_follows_access_keys_and_privacy() {
    use ExclusionReason::{NoKey, NoTunnel};
    use PortReachability::{Local, Public, Tunnel};
    // One router and one state for each access, so that the changes between the rows are followed,
    // too.
    let (mut router, mut current) = (Router::default(), None);
    for (access, own, other, expected) in [
        (Public, host(true, false), peer(2, false), Ok(CONTAINER)),
        (Public, host(true, false), peer(2, true), Ok(TUNNELED)),
        (Public, host(false, false), peer(2, true), Ok(CONTAINER)),
        (Public, host(true, true), peer(2, false), Ok(TUNNELED)),
        (Public, host(true, true), None, Err(NoTunnel)),
        (Public, host(true, false), None, Ok(CONTAINER)),
        (Tunnel, host(true, false), None, Err(NoTunnel)),
        (Tunnel, host(true, false), peer(2, false), Ok(TUNNELED)),
        (Tunnel, host(false, false), peer(2, false), Err(NoKey)),
        (Local, host(true, false), None, Err(NoKey)),
    ] {
        current.take_if(|(of_state, _)| *of_state != access);
        let (_, state) = current.get_or_insert_with(|| {
            router = Router::default();
            (access, state("here", &[container("there", "web", access)]))
        });
        state.set_tunnel_endpoint("there", other);
        let routes = derive(&mut router, state, &own);
        let (routed, excluded) = match expected.clone() {
            Ok(destination) => (vec![destination], vec![]),
            Err(reason) => (vec![], vec![(9500, "web", reason)]),
        };
        let case = format!("{access:?} {own:?} {other:?}");
        assert_eq!(destinations(&routes), routed, "{case}");
        assert_eq!(reasons(&routes), excluded);
        let builtin_ports = usize::from(expected == Ok(TUNNELED));
        assert_eq!(routes.builtin_subset().by_port.len(), builtin_ports);
    }
}

#[test]
fn same_address_on_three_hosts_gives_three_endpoints() {
    let services =
        ["here", "there", "yonder"].map(|host| container(host, "web", PortReachability::Tunnel));
    let mut state = state("here", &services);
    state.set_tunnel_endpoint("there", peer(2, false));
    state.set_tunnel_endpoint("yonder", peer(3, false));
    let routes = derive(&mut Router::default(), &state, &host(true, false));
    assert_eq!(
        destinations(&routes),
        [CONTAINER, TUNNELED, "172.17.0.2:80 via 10.0.0.3:7946"]
    );
    assert_eq!(
        destinations(&routes.without_tunnels(&mut Default::default())),
        [CONTAINER]
    );
    assert!(routes.by_port[&9500].needs_builtin_proxy());
}

/// An instance that is published only at 127.0.0.1, on a host with a key.
fn on_loopback(host: &str) -> InstanceRecord {
    let mut service = at_ip(
        "127.0.0.1",
        container(host, "web", PortReachability::Public),
    );
    let ports = service.ports.as_mut().unwrap();
    ports.push(Port {
        reachability: PortReachability::Tunnel,
        ..ports[0].clone()
    });
    service
}

#[test]
fn host_uses_its_own_instance_on_loopback_unless_a_label_says_otherwise() {
    use catalog::{LocalityPolicy, StickyMode};
    let own = |change: fn(&mut InstanceRecord)| {
        let mut own = on_loopback("here");
        change(&mut own);
        own
    };
    let (there, both) = (on_loopback("there"), &["here", "there"][..]);
    let unpublished = |host| container(host, "web", PortReachability::Tunnel);
    for (own, other, used, reserve) in [
        (own(|_| ()), &there, &["here"][..], 1),
        (
            own(|own| own.locality = Some(LocalityPolicy::Host)),
            &there,
            &["here"],
            1,
        ),
        (
            own(|own| own.status = Status::Unhealthy),
            &there,
            &["there"],
            0,
        ),
        (
            own(|own| own.status = Status::Draining),
            &there,
            &["there"],
            0,
        ),
        (own(|own| own.tags.add_any_locality_tag()), &there, both, 0),
        (
            own(|own| own.locality = Some(LocalityPolicy::Zone)),
            &there,
            both,
            0,
        ),
        (
            own(|own| own.tags.set_sticky_mode(&StickyMode::Client)),
            &there,
            both,
            0,
        ),
        (own(|_| ()), &unpublished("there"), both, 0),
        (unpublished("here"), &there, both, 0),
    ] {
        let mut state = state("here", [&own, other]);
        state.set_tunnel_endpoint("there", peer(2, false));
        let routes = derive(&mut Router::default(), &state, &host(true, false));
        let route = &routes.by_port[&9500];
        let hosts = Vec::from_iter(route.endpoints.iter().map(|endpoint| &*endpoint.hostname));
        assert_eq!((&*hosts, route.reserve.len()), (used, reserve), "{own:?}");
    }
}

#[test]
fn tunnel_tag_identifies_host_service_and_port() {
    let web = container("there", "web", PortReachability::Tunnel);
    let mut sender = state("here", [&web]);
    sender.set_tunnel_endpoint("there", peer(2, false));
    let routes = derive(&mut Router::default(), &sender, &host(true, false));
    let tag = routes.by_port[&9500].endpoints[0].tunnel.unwrap().tag;
    let web_in = |status| with_status(status, web.clone());
    let database = container("there", "database", PortReachability::Tunnel);
    for (own, service, is_target) in [
        ("there", web.clone(), true),
        ("there", web_in(Status::Draining), true),
        ("there", web_in(Status::Tombstone), false),
        ("there", database, false),
        (
            "yonder",
            container("yonder", "web", PortReachability::Tunnel),
            false,
        ),
        ("yonder", web.clone(), false),
    ] {
        let state = state(own, &[service]);
        let routes = derive(&mut Router::default(), &state, &host(true, false));
        let target = routes.tunnels.targets.get(&tag);
        let address = target.map(|target| target.address.to_string());
        assert_eq!(address.as_deref(), is_target.then_some(CONTAINER));
    }
}

#[test]
fn private_port_of_this_host_has_the_residence_of_its_own_container() {
    let state = state(
        "here",
        &[container("here", "web", PortReachability::Tunnel)],
    );
    let known = |process| AddressOwnership::Known {
        port: None,
        process: Some(process),
    };
    // One router, which has to follow each change.
    let mut router = Router::default();
    for (id, ip, process, expected) in [
        ("web", "172.17.0.2", 1, known(1)),
        ("web", "172.17.0.2", 2, known(2)),
        ("web", "172.17.0.3", 3, AddressOwnership::Unknown),
        ("web", "172.17.0.2", 4, known(4)),
        ("admin", "172.17.0.2", 5, AddressOwnership::Unknown),
    ] {
        let container = ContainerWithPrivatePorts {
            ip: ip.parse().unwrap(),
            address_ownership: known(process),
            namespace: None,
        };
        let mut own = host(true, false);
        own.containers.insert(id.to_owned(), container);
        let routes = derive(&mut router, &state, &own);
        assert_eq!(
            routes.by_port[&9500].endpoints[0].address_ownership,
            Some(expected)
        );
        let targets = routes.tunnels.targets.values();
        assert_eq!(
            Vec::from_iter(targets.map(|target| target.address_ownership)),
            [Some(expected)]
        );
    }
}

#[test]
fn public_ports_expect_tunnels_only_from_private_hosts() {
    let hidden = at_ip(
        "127.0.0.1",
        instance("here", "2", "admin", 1, &[(9600, 81)]),
    );
    let mut state = state(
        "here",
        &[container("here", "web", PortReachability::Public), hidden],
    );
    let mut router = Router::default();
    for is_private in [false, true, false] {
        state.set_tunnel_endpoint("there", peer(2, is_private));
        let tunnels = derive(&mut router, &state, &host(true, false)).tunnels;
        assert_eq!(
            (tunnels.targets.len(), tunnels.is_expected),
            (1, is_private)
        );
    }
    assert_eq!(
        derive(&mut router, &state, &host(false, false)).tunnels,
        Arc::default()
    );
}

#[test]
fn destination_tells_the_instance_from_its_tunnel() {
    let services = ["here", "there"].map(|host| container(host, "web", PortReachability::Tunnel));
    let mut state = state("here", &services);
    state.set_tunnel_endpoint("there", peer(2, false));
    let routes = derive(&mut Router::default(), &state, &host(true, false));
    let [near, far] = [0, 1].map(|at| routes.by_port[&9500].endpoints[at].destination());
    assert_eq!(
        [near.instance_address(), far.instance_address()],
        [CONTAINER.parse().unwrap(); 2]
    );
    assert_eq!(
        [near.tunnel_address(), far.tunnel_address()],
        [None, "10.0.0.2:7946".parse().ok()]
    );
}

#[test]
fn proxy_without_tunnels_refuses_tcp_and_answers_http_itself() {
    let remote = |name, port| {
        with_access(
            PortReachability::Tunnel,
            instance("there", name, name, 1, &[(port, 80)]),
        )
    };
    let services = [
        remote("db", 1),
        in_mode("http", remote("web", 2)),
        over_udp(remote("dns", 3)),
    ];
    let mut state = state("here", &services);
    state.set_tunnel_endpoint("there", peer(2, false));
    let routes = derive(&mut Router::default(), &state, &host(true, false));
    assert_eq!(
        (routes.tcp_routes_with_endpoints().count(), routes.udp.len()),
        (2, 1)
    );
    let routes = routes.without_tunnels(&mut Default::default());
    assert!(routes.by_port.keys().eq([&2]) && routes.udp.is_empty());
    assert!(routes.by_port[&2].has_no_endpoints());
}

#[test]
fn proxy_gets_the_keys_and_the_namespaces_of_containers() {
    let ip = [172, 17, 0, 2].into();
    let namespace = NetworkNamespace {
        process: 7,
        inode: 8,
        ip,
    };
    let rootless = ContainerWithPrivatePorts {
        ip,
        address_ownership: AddressOwnership::Unknown,
        namespace: Some(namespace),
    };
    let mut own = host(true, false);
    own.containers.insert("web".to_owned(), rootless);
    let routes = derive(&mut Router::default(), &state("here", []), &own);
    assert_eq!(routes.tunnels.keys, own.tunnel_keys);
    assert_eq!(routes.tunnels.namespaces, [(ip, namespace)].into());
}

#[test]
fn tunnels_lead_to_instances_of_this_host_from_their_start_to_their_end() {
    let services = ["web", "wiki"].map(|name| container("here", name, PortReachability::Tunnel));
    let (mut router, mut state) = (Router::default(), state("here", []));
    for (status, expected) in [
        (Status::Tombstone, (0, false)),
        (Status::Alive, (2, true)),
        (Status::Tombstone, (0, false)),
    ] {
        for service in &services {
            announce(&mut state, with_status(status, service.clone()));
        }
        let tunnels = derive(&mut router, &state, &host(true, false)).tunnels;
        assert_eq!((tunnels.targets.len(), tunnels.is_expected), expected);
    }
}

#[test]
fn several_changes_of_this_host_between_two_snapshots_all_apply() {
    let mut state = state(
        "here",
        &[container("there", "web", PortReachability::Public)],
    );
    state.set_tunnel_endpoint("there", peer(2, false));
    let mut router = Router::default();
    let routes = derive(&mut router, &state, &host(false, false));
    assert_eq!(destinations(&routes), [CONTAINER]);
    router.set_host(&host(true, false));
    let routes = derive(&mut router, &state, &host(true, true));
    assert_eq!(destinations(&routes), [TUNNELED]);
}

#[test]
fn only_instances_of_the_owner_make_a_port_private() {
    for (owner, rival, is_private) in [
        (PortReachability::Public, PortReachability::Tunnel, false),
        (PortReachability::Tunnel, PortReachability::Public, true),
    ] {
        let rival =
            container("here", "wiki", rival).with_claim_state(ServicePortOwnership::Waiting);
        let routes = routes([&container("here", "web", owner), &rival]);
        assert_eq!(routes.by_port[&9500].is_private, is_private);
    }
}
