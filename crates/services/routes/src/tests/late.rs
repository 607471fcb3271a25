//! Routes of services with late instances.

use catalog::Tags;

use super::*;

/// An instance on the host with its name.
fn web(id: &str, status: Status) -> InstanceRecord {
    with_status(
        status,
        in_mode("http", instance(id, id, "web", 1, &[(9000, 80)])),
    )
}

fn tagged(mut service: InstanceRecord, tag: fn(&mut Tags)) -> InstanceRecord {
    tag(&mut service.tags);
    service
}

fn late(id: &str) -> InstanceRecord {
    tagged(web(id, Status::Unhealthy), Tags::mark_as_late)
}

#[test]
fn late_instances_serve_only_without_a_healthy_instance_or_a_primary() {
    let failed = || web("b", Status::Unhealthy);
    for (other, serving) in [
        (late("b"), &["a", "b"][..]),
        (failed(), &["a"]),
        (web("b", Status::Unknown), &["a"]),
        (with_status(Status::Draining, late("b")), &["a"]),
        (web("b", Status::Alive), &["b"]),
        (
            tagged(web("b", Status::Alive), Tags::mark_as_backup_instance),
            &["b"],
        ),
        (tagged(failed(), Tags::mark_as_backup_instance), &[]),
        (tagged(failed(), Tags::set_closes_on_failure), &[]),
    ] {
        let routes = routes([&late("a"), &other]);
        assert_eq!(
            hostnames(&routes.by_port[&9000].endpoints),
            serving,
            "{other:?}"
        );
    }
}

#[test]
fn late_instance_gets_no_raw_connections_or_datagrams() {
    assert!(routes([&in_mode("tcp", late("a"))]).by_port.is_empty());
    assert!(routes([&over_udp(late("a"))]).udp.is_empty());
    assert!(!routes([&in_mode("ws", late("a"))]).by_port[&9000].has_no_endpoints());
}

#[test]
fn late_instance_of_a_project_accepts_calls_by_name() {
    let mut service = with_access(PortReachability::Tunnel, late("here"));
    service.ports.as_mut().unwrap()[0].service_port = 0;
    service.tags.set_compose_services("web");
    let routes = routes([&service]);
    let named = &routes.named["web"];
    assert!(named.has_accepting_endpoint((Protocol::Tcp, 80)));
    assert_eq!(named.availability, ServiceAvailability::Down);
}
