//! Routes of services with `Sticky`, `SidecarBackup` or `OnUnhealthy`.

use catalog::{LocalityPolicy, StickyMode, Tags};

use super::*;

/// An instance on the host with its name.
fn labelled(id: &str, created: i128, label: impl FnOnce(&mut Tags)) -> InstanceRecord {
    let mut service = in_mode("http", instance(id, id, "db", created, &[(9000, 80)]));
    label(&mut service.tags);
    service
}

fn routes_here(services: &[InstanceRecord], host: &LocalHost) -> Routes {
    derive(&mut Router::default(), &state("here", services), host)
}

fn ids(endpoints: &[Endpoint]) -> Vec<&str> {
    endpoints.iter().map(|endpoint| &*endpoint.id).collect()
}

#[test]
fn oldest_backup_serves_only_without_a_healthy_primary() {
    let primary = || labelled("primary", 3, Tags::set_closes_on_failure);
    let host = LocalHost {
        unreachable_members: ["primary".to_owned()].into(),
        ..LocalHost::default()
    };
    for (primary, serving, lasting) in [
        (primary(), &["primary"][..], &["primary"][..]),
        // This host has no tunnel to it.
        (
            with_access(PortReachability::Tunnel, primary()),
            &[],
            &["primary"],
        ),
        (
            with_status(Status::Unhealthy, primary()),
            &["old"],
            &["old"],
        ),
        (
            with_status(Status::Draining, primary()),
            &["old"],
            &["old", "primary"],
        ),
    ] {
        let routes = routes_here(
            &[
                primary,
                labelled("old", 1, Tags::mark_as_backup_instance),
                labelled("here", 2, Tags::mark_as_backup_instance),
            ],
            &host,
        );
        assert_eq!(ids(&routes.by_port[&9000].endpoints), serving);
        assert!(routes.by_port[&9000].reserve.is_empty());
        assert_eq!(
            *routes.retained_instances,
            lasting
                .iter()
                .map(|id| stable_instance_hash(id, id))
                .collect()
        );
    }
}

#[test]
fn oldest_instance_with_the_label_decides_and_only_the_cookie_keeps_a_draining_one() {
    for (older, newer, draining) in [
        (StickyMode::OwnCookie, StickyMode::Client, 1),
        (StickyMode::Client, StickyMode::OwnCookie, 0),
    ] {
        let services = [
            with_status(Status::Draining, labelled("plain", 1, |_| {})),
            labelled("older", 2, |traits| traits.set_sticky_mode(&older)),
            labelled("newer", 3, |traits| traits.set_sticky_mode(&newer)),
        ];
        let route = &routes_here(&services, &LocalHost::default()).by_port[&9000];
        assert_eq!(route.balancing.as_ref().unwrap().sticky, Some(older));
        assert_eq!(
            (route.draining_endpoints().len(), route.endpoints.len()),
            (draining, 2)
        );
    }
}

#[test]
fn hash_ignores_locality_and_leaves_haproxy_only_where_a_built_in_proxy_runs() {
    let near = ["here", "there"].map(|id| InstanceRecord {
        locality: Some(LocalityPolicy::Host),
        ..labelled(id, 1, |traits| traits.set_sticky_mode(&StickyMode::Client))
    });
    for has_other_proxy in [false, true] {
        let route = &routes_here(
            &near,
            &LocalHost {
                has_other_proxy,
                ..LocalHost::default()
            },
        )
        .by_port[&9000];
        assert_eq!(ids(&route.endpoints), ["here", "there"]);
        assert_eq!(
            (route.needs_builtin_proxy(), route.is_private),
            (has_other_proxy, false)
        );
    }
}

#[test]
fn service_has_only_backups_while_no_primary_exists() {
    let backup = labelled("backup", 1, Tags::mark_as_backup_instance);
    let primary = |status| with_status(status, labelled("primary", 2, |_| ()));
    let (mut router, mut state) = (Router::default(), state("here", []));
    for (record, expected) in [
        (backup.clone(), true),
        (primary(Status::Unhealthy), false),
        (primary(Status::Tombstone), true),
        (with_status(Status::Tombstone, backup), false),
    ] {
        announce(&mut state, record.clone());
        derive(&mut router, &state, &LocalHost::default());
        assert_eq!(router.only_backups.contains("db"), expected, "{record:?}");
    }
}
