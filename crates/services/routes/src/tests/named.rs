//! Routes of the services of projects.

use catalog::{
    HomeDecisionMetadata, HomeReason, Homes, LocalityPolicy, Tags, TunnelHost, TunnelKey,
};
use problem::Severity;

use super::*;

const PORT: PortKey = (Protocol::Tcp, 5432);

fn member(host: &str, name: &str) -> InstanceRecord {
    let mut service = with_access(
        PortReachability::Tunnel,
        instance(host, name, name, 1, &[(0, PORT.1)]),
    );
    service.tags.set_compose_services("db");
    service
}

/// Routes of the host `here`, which has a tunnel to `there`.
fn routes_here(services: &[InstanceRecord]) -> Routes {
    let mut state = state("here", services);
    state.set_tunnel_endpoint(
        "there",
        Some(TunnelHost {
            address: ([10, 0, 0, 2], 7946).into(),
            is_private: false,
        }),
    );
    let host = LocalHost {
        tunnel_keys: vec![TunnelKey([1; 32])],
        ..LocalHost::default()
    };
    derive(&mut Router::default(), &state, &host)
}

fn hosts<'a>(routes: &'a Routes, name: &str) -> Vec<&'a str> {
    let endpoints = routes.named[name].route(PORT).unwrap().endpoints.iter();
    endpoints.map(|endpoint| &*endpoint.hostname).collect()
}

#[test]
fn projects_share_a_number_and_take_no_service_port() {
    let routes = routes_here(&[member("here", "shop/db"), member("there", "staging/db")]);
    assert_eq!(
        [hosts(&routes, "shop/db"), hosts(&routes, "staging/db")],
        [["here"], ["there"]]
    );
    assert!(routes.by_port.is_empty() && routes.vacant.is_empty() && routes.excluded.is_empty());
    assert_eq!(routes.tunnels.targets.len(), 1);
}

#[test]
fn instances_with_different_modes_are_all_served_in_mode_tcp() {
    let routes = routes_here(&[
        in_mode("http", member("here", "shop/db")),
        member("there", "shop/db"),
    ]);
    assert_eq!(hosts(&routes, "shop/db"), ["here", "there"]);
    assert_eq!(
        routes.named["shop/db"].route(PORT).unwrap().mode,
        ProxyMode::Tcp
    );
}

#[test]
fn locality_applies() {
    let near = ["here", "there"].map(|host| InstanceRecord {
        locality: Some(LocalityPolicy::Host),
        ..member(host, "shop/db")
    });
    assert_eq!(hosts(&routes_here(&near), "shop/db"), ["here"]);
}

#[test]
fn availability_needs_a_healthy_instance_that_this_host_reaches() {
    let database = || member("there", "shop/db");
    for (record, expected) in [
        (database(), Some(ServiceAvailability::Routed)),
        (
            InstanceRecord {
                ports: Some(Vec::new()),
                ..database()
            },
            Some(ServiceAvailability::Routed),
        ),
        (
            with_status(Status::Unknown, database()),
            Some(ServiceAvailability::Starting),
        ),
        (
            with_status(Status::Draining, database()),
            Some(ServiceAvailability::Down),
        ),
        (
            member("without-tunnel", "shop/db"),
            Some(ServiceAvailability::Down),
        ),
        (with_status(Status::Tombstone, database()), None),
        // A container without labels whose image has the name.
        (instance("there", "1", "shop/db", 1, &[]), None),
    ] {
        let routes = routes_here(std::slice::from_ref(&record));
        assert_eq!(
            routes
                .named
                .get("shop/db")
                .map(|service| service.availability),
            expected,
            "{record:?}"
        );
    }
}

#[test]
fn second_database_gets_no_clients_unless_its_owner_insists() {
    let [mut first, mut second] = ["there", "here"].map(|host| member(host, "shop/db"));
    second.created = seconds(2);
    let mut accepted = second.clone();
    first.tags.mark_as_storing_data();
    second.tags.mark_as_storing_data();
    accepted.tags.allow_data_copies();
    assert_eq!(
        hosts(&routes_here(&[first.clone(), accepted]), "shop/db"),
        ["here", "there"]
    );
    assert_eq!(
        hosts(&routes_here(&[first.clone(), second.clone()]), "shop/db"),
        ["there"]
    );
    let failing = routes_here(&[with_status(Status::Unhealthy, first), second]);
    assert!(hosts(&failing, "shop/db").is_empty());
    assert_eq!(
        failing.excluded[0].reason,
        ExclusionReason::SecondCopy("there".into())
    );
}

fn with_home(host: &str) -> LocalHost {
    let occasion = HomeDecisionMetadata {
        by: "a",
        reason: HomeReason::Restore,
        now: seconds(0),
        members: 2,
    };
    let mut homes = Homes::default();
    homes
        .record_decision("shop/db", Some(host), occasion)
        .unwrap();
    LocalHost {
        homes: Arc::new(homes),
        tunnel_keys: vec![TunnelKey([1; 32])],
        ..LocalHost::default()
    }
}

#[test]
fn recorded_home_outranks_age_and_holds_without_an_instance() {
    let [mut older, mut newer] = ["here", "there"].map(|host| member(host, "shop/db"));
    newer.created = seconds(2);
    older.tags.mark_as_storing_data();
    newer.tags.mark_as_storing_data();
    let mut state = state("here", [&older, &newer]);
    let there = TunnelHost {
        address: ([10, 0, 0, 2], 7946).into(),
        is_private: false,
    };
    state.set_tunnel_endpoint("there", Some(there));
    let mut router = Router::default();
    let before = derive(&mut router, &state, &with_home("here"));
    assert_eq!(hosts(&before, "shop/db"), ["here"]);
    assert_eq!(before.tunnels.targets.len(), 1);

    let moved = derive(&mut router, &state, &with_home("there"));
    assert_eq!(hosts(&moved, "shop/db"), ["there"]);
    assert!(moved.tunnels.targets.is_empty());
    assert!(before.homes.is_disjoint(&moved.homes));
    let route = moved.named["shop/db"].route(PORT).unwrap();
    assert!(
        moved
            .homes
            .contains(&route.home_hash_for(&route.endpoints[0]).unwrap())
    );
    let problem = moved.excluded[0].to_problem();
    assert_eq!(
        (&*problem.part, problem.severity),
        ("data", Severity::Failed)
    );

    announce(&mut state, with_status(Status::Tombstone, newer));
    let stopped = derive(&mut router, &state, &with_home("there"));
    assert_eq!(
        stopped.named["shop/db"].availability,
        ServiceAvailability::Down
    );
    assert!(stopped.routed_instance_hashes().is_empty());
    assert_eq!(stopped.homes, moved.homes);
}

#[test]
fn port_is_served_once_a_healthy_instance_has_opened_it() {
    let mut refusing = member("here", "shop/db");
    refusing.tags.set_non_listening_ports(&[80, PORT.1]);
    for (status, is_served) in [(Status::Unhealthy, false), (Status::Alive, true)] {
        let routes = routes_here(&[
            refusing.clone(),
            with_status(status, member("there", "shop/db")),
        ]);
        assert_eq!(
            routes.named["shop/db"].has_accepting_endpoint(PORT),
            is_served
        );
    }
}

#[test]
fn fallback_gets_calls_while_no_instance_is_healthy() {
    let marked = |host, status, mark: fn(&mut Tags)| {
        let mut instance = with_status(status, member(host, "shop/db"));
        mark(&mut instance.tags);
        instance
    };
    let other = |status, mark| marked("there", status, mark);
    let mut refusing = other(Status::Unknown, Tags::mark_as_last_resort);
    refusing.tags.set_non_listening_ports(&[PORT.1]);
    for (other, expected) in [
        (
            other(Status::Unknown, Tags::mark_as_last_resort),
            &["here", "there"][..],
        ),
        (
            other(Status::Draining, Tags::mark_as_last_resort),
            &["here"],
        ),
        (refusing, &["here"]),
        (other(Status::Unhealthy, Tags::clear_last_resort), &["here"]),
        (other(Status::Alive, Tags::clear_last_resort), &["there"]),
        (other(Status::Unhealthy, Tags::mark_as_backup_instance), &[]),
        (other(Status::Unhealthy, Tags::set_closes_on_failure), &[]),
    ] {
        let routes = routes_here(&[
            marked("here", Status::Unhealthy, Tags::mark_as_last_resort),
            other.clone(),
        ]);
        assert_eq!(hosts(&routes, "shop/db"), expected, "{other:?}");
        assert_eq!(
            routes.named["shop/db"].availability == ServiceAvailability::Routed,
            other.is_alive()
        );
    }
}
