//! Routes that depend on facts about this host.

use super::*;

#[test]
fn instances_on_unreachable_hosts_are_the_reserve_unless_there_are_no_others() {
    let services = ["a", "b"].map(|host| instance(host, "1", "web", 1, &[(80, 8080)]));
    let (mut router, state) = (Router::default(), state("here", &services));
    for (unreachable, endpoints, reserve) in [
        ("", "a b", ""),
        ("a", "b", "a"),
        ("a b", "a b", ""),
        ("b", "a", "b"),
        ("", "a b", ""),
    ] {
        let host = LocalHost {
            unreachable_members: unreachable.split_whitespace().map(String::from).collect(),
            ..LocalHost::default()
        };
        let routes = derive(&mut router, &state, &host);
        assert_eq!(
            hostnames(&routes.by_port[&80].endpoints).join(" "),
            endpoints
        );
        assert_eq!(hostnames(&routes.by_port[&80].reserve).join(" "), reserve);
    }
}

#[test]
fn port_is_steered_while_the_host_allows_it() {
    let state = state("here", [&instance("a", "1", "web", 1, &[(80, 8080)])]);
    let mut router = Router::default();
    for can_steer in [false, true, false] {
        let host = LocalHost {
            can_steer_connections: can_steer,
            ..LocalHost::default()
        };
        let routes = derive(&mut router, &state, &host);
        let preferred = routes.by_port[&80].placement.preferred_interception();
        assert_eq!(preferred == Some(InterceptionMode::Steered), can_steer);
    }
}

#[test]
fn number_is_left_free_only_for_an_instance_that_serves_the_port_at_it() {
    let host = LocalHost {
        can_redirect_ports: true,
        ..LocalHost::default()
    };
    let private = with_access(
        PortReachability::Tunnel,
        instance("here", "1", "web", 1, &[(80, 80)]),
    );
    for (service, expected) in [
        (
            instance("there", "1", "web", 1, &[(80, 80), (81, 8081)]),
            InterceptionMode::Redirected,
        ),
        (
            instance("there", "1", "web", 1, &[(80, 8080), (81, 80)]),
            InterceptionMode::Direct,
        ),
        (at_ip("127.0.0.1", private), InterceptionMode::Direct),
    ] {
        let routes = derive(&mut Router::default(), &state("here", [&service]), &host);
        let placement = routes.by_port[&80].placement;
        assert_eq!(placement.mode_without_bpf(), Some(expected), "{service:?}");
    }
}

#[test]
fn private_port_on_loopback_is_a_target_of_tunnels() {
    let web = at_ip("127.0.0.1", instance("here", "1", "web", 1, &[(80, 8080)]));
    let state = state("here", [&with_access(PortReachability::Tunnel, web)]);
    let host = LocalHost {
        tunnel_keys: vec![catalog::TunnelKey([1; 32])],
        ..LocalHost::default()
    };
    let routes = derive(&mut Router::default(), &state, &host);
    assert_eq!(routes.tunnels.targets.len(), 1);
}
