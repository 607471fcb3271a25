//! Scrape targets of the service `shop/api`.

use catalog::{DepartedHost, DepartureKind, TunnelHost, TunnelKey};

use super::*;

/// An instance with the port 8000 at the address 172.18.0.`last`.
fn replica(host: &str, id: &str, last: u8, status: Status) -> InstanceRecord {
    let service = with_access(
        PortReachability::Tunnel,
        instance(host, id, "shop/api", 1, &[(0, 8000)]),
    );
    let mut service = at_ip(&format!("172.18.0.{last}"), with_status(status, service));
    service.tags.set_compose_services("api");
    service
}

/// The catalog of the host `own`. Only `there` accepts tunnels.
fn catalog(own: &str, services: &[InstanceRecord]) -> CatalogState {
    let mut state = state(own, services);
    let there = TunnelHost {
        address: ([10, 0, 0, 2], 7946).into(),
        is_private: false,
    };
    state.set_tunnel_endpoint("there", Some(there));
    state
}

fn follow(router: &mut Router, state: &CatalogState) -> Routes {
    let host = LocalHost {
        tunnel_keys: vec![TunnelKey([1; 32])],
        ..LocalHost::default()
    };
    derive(router, state, &host)
}

/// Returns the ID of each target, and whether it has a destination.
fn destinations(routes: &Routes) -> Vec<(&str, bool)> {
    let targets = routes.scrapes.values().flat_map(|targets| targets.iter());
    Vec::from_iter(targets.map(|target| (&*target.id, target.destination().is_some())))
}

#[test]
fn existing_instances_are_targets_whatever_their_status() {
    let services = [
        replica("here", "a", 1, Status::Alive),
        replica("keyless", "b", 2, Status::Alive),
        replica("there", "c", 3, Status::Unhealthy),
        replica("there", "d", 4, Status::Draining),
        replica("there", "e", 5, Status::Tombstone),
        over_udp(replica("there", "f", 6, Status::Alive)),
        instance("there", "g", "outside", 1, &[(9000, 80)]),
    ];
    let routes = follow(&mut Router::default(), &catalog("here", &services));
    assert_eq!(
        destinations(&routes),
        [("a", true), ("b", false), ("c", true), ("d", true)]
    );
}

#[test]
fn instance_of_a_dead_host_has_no_way_and_stays_while_the_host_is_listed() {
    let (mut router, mut state) = (Router::default(), catalog("here", &[]));
    assert_eq!(destinations(&follow(&mut router, &state)), []);
    let dead = DepartedHost {
        name: "there".into(),
        address: ([10, 0, 0, 2], 7946).into(),
        kind: None,
        departure: DepartureKind::Dead,
        since: now().wall,
        last_heard: None,
        instances: vec![Arc::new(replica("there", "a", 1, Status::Alive))],
    };
    state.merge_departed_host(dead, now());
    let routes = follow(&mut router, &state);
    assert_eq!(destinations(&routes), [("a", false)]);
    assert!(routes.named.is_empty());
    state.clear_departed_hosts();
    assert!(follow(&mut router, &state).scrapes.is_empty());
}

#[test]
fn service_keeps_the_ports_that_it_uses() {
    assert_eq!(choose_targets_port(&|port| port == 8000), 27777);
    assert_eq!(choose_targets_port(&|port| port == 27777), 27778);
}
