use serde_json::json;

use super::*;
use crate::docker::fixtures::parse;

fn container(service: &str, labels: &Value, mounts: &Value) -> Container {
    let mut all = json!({
        "com.docker.compose.project": "shop", compose::CONTAINER_NUMBER_LABEL: "1", compose::SERVICE_LABEL: service,
        CONFIG_FILES_LABEL: "/releases/2/compose.yaml",
    });
    for (label, value) in labels.as_object().unwrap() {
        all[label] = value.clone();
    }
    let status = "Up 1 second (health: starting)";
    parse(json!({ "Id": service, "Labels": all, "Mounts": mounts, "Status": status }))
}

fn plain(service: &str) -> Container {
    container(service, &json!({}), &json!([]))
}

fn covered(service: &str) -> Container {
    let labels = json!({ project::SERVICE_NAME_LABEL: format!("shop/{service}"), project::SERVICE_LIST_LABEL: "db,web" });
    container(service, &labels, &json!([]))
}

fn volume(version: u32, number: u64) -> Volume {
    let choice = json!({
        "file": "compose.yaml", "local": ["web"], "tools": ["backup"], "has_data": { "web": false, "db": true, "backup": false },
        "peers": [
            { "service": "web", "networks": ["front"], "stand_in": "web-stand-in" },
            { "service": "bus", "networks": ["front"], "is_direct": true },
            { "service": "db", "networks": ["back", "front"], "stand_in": "db-stand-in" },
            { "service": "vault", "networks": ["back"], "stand_in": "vault-stand-in" },
        ],
    });
    let label =
        json!({ "version": version, "project": "shop", "number": number, "choice": choice });
    labelled(&label.to_string())
}

fn labelled(label: &str) -> Volume {
    serde_json::from_value(json!({ "Labels": { PLACEMENT_LABEL: label } })).unwrap()
}

fn uncovered(projects: &ComposeProjects) -> Vec<(ServiceHostAssignment, bool)> {
    let all = projects.local_compose_status().uncovered.into_values();
    all.map(|one| (one.placement_status, one.has_data))
        .collect()
}

#[test]
fn containers_are_judged_by_the_stored_choice() {
    let bind = |path: &str| json!([{ "Type": "bind", "Source": path, "RW": true }]);
    let named = json!([{ "Type": "volume", "RW": true }]);
    let (none, unmounted) = (json!({}), json!([]));
    for (container, expected) in [
        (covered("web"), None),
        (covered("db"), None),
        (
            covered("backup"),
            Some((ServiceHostAssignment::Tool, false)),
        ),
        (
            plain("db"),
            Some((ServiceHostAssignment::PlacedElsewhere, true)),
        ),
        (
            container("web", &none, &bind("/srv/scripts")),
            Some((ServiceHostAssignment::PlacedHere, false)),
        ),
        (
            container("new", &none, &named),
            Some((ServiceHostAssignment::Unknown, true)),
        ),
        (
            container("new", &none, &bind("/srv/rows")),
            Some((ServiceHostAssignment::Unknown, true)),
        ),
        (
            container("new", &none, &bind("/etc/localtime")),
            Some((ServiceHostAssignment::Unknown, false)),
        ),
        (
            container("new", &json!({ project::STATEFUL_LABEL: "false" }), &named),
            Some((ServiceHostAssignment::Unknown, false)),
        ),
        (
            container(
                "grafana",
                &json!({ CONFIG_FILES_LABEL: "/a/monitoring.yaml" }),
                &named,
            ),
            None,
        ),
        (
            container(
                "db",
                &json!({ "com.docker.compose.oneoff": "True" }),
                &named,
            ),
            None,
        ),
        (
            container(
                "db",
                &json!({ project::STAND_IN_LABEL: "shop/db" }),
                &unmounted,
            ),
            None,
        ),
    ] {
        let mut projects = ComposeProjects {
            placements: StoredProjectPlacement::latest_by_project([&volume(1, 1)]),
            ..ComposeProjects::default()
        };
        projects.record_container(&container);
        assert_eq!(
            uncovered(&projects),
            Vec::from_iter(expected),
            "{container:?}"
        );
    }
}

#[test]
fn without_a_stored_choice_other_containers_show_a_spread_project() {
    let mut projects = ComposeProjects::default();
    projects.record_container(&plain("db"));
    assert_eq!(uncovered(&projects), []);
    projects.record_container(&covered("web"));
    assert_eq!(
        uncovered(&projects),
        [(ServiceHostAssignment::Unknown, false)]
    );
    projects.forget_container("web");
    assert_eq!(
        uncovered(&projects),
        [(ServiceHostAssignment::FormerPlacement, false)]
    );
    projects.apply_listing([].iter());
    projects.record_container(&plain("db"));
    assert_eq!(uncovered(&projects), []);
}

#[test]
fn stand_in_that_was_never_routed_is_awaited() {
    let stand_in = container(
        "db",
        &json!({ project::STAND_IN_LABEL: "shop/db" }),
        &json!([]),
    );
    let mut projects = ComposeProjects::default();
    projects.apply_listing([stand_in, covered("web")].iter());
    assert!(
        projects.local_compose_status().pending["shop/db"]
            .iter()
            .eq(["db", "web"])
    );
}

#[test]
fn stand_in_blocks_only_a_container_that_runs_or_waits_for_its_start() {
    let labels = json!({ project::STAND_IN_LABEL: "shop/db" });
    let of_web = json!({
        compose::PROJECT_LABEL: "shop", compose::CONTAINER_NUMBER_LABEL: "1", compose::SERVICE_LABEL: "web",
    });
    for (state, is_blocking) in [("created", true), ("running", true), ("exited", false)] {
        let web = parse(json!({ "Id": "web", "Labels": of_web, "State": state }));
        let mut projects = ComposeProjects::default();
        projects.apply_listing([container("db", &labels, &json!([])), web].iter());
        let blocking = projects.local_compose_status().blocking;
        assert_eq!(blocking.contains("shop/db"), is_blocking, "{state}");
    }
}

#[test]
fn latest_choice_counts_and_a_later_version_is_not_parsed() {
    let other = labelled("no JSON");
    let latest = StoredProjectPlacement::latest_by_project([&volume(1, 10), &volume(1, 9), &other]);
    let choice = &latest["shop"];
    assert_eq!(choice.head.number, 10);
    let written = labelled(&choice.to_label_value());
    assert_eq!(
        StoredProjectPlacement::from_volume(&written).as_ref(),
        Some(choice)
    );
    assert_eq!(
        StoredProjectPlacement::from_volume(&volume(2, 1))
            .unwrap()
            .body,
        None
    );
}

#[test]
fn running_caller_needs_the_stand_ins_to_which_its_links_lead() {
    let stand_in = |service| {
        container(
            service,
            &json!({ project::STAND_IN_LABEL: "shop/db" }),
            &json!([]),
        )
    };
    for (containers, expected) in [
        (vec![covered("web")], vec!["shop/db"]),
        (vec![covered("web"), stand_in("db")], vec!["shop/db"]),
        (vec![covered("web"), stand_in("db-stand-in")], vec![]),
        (vec![stand_in("db")], vec![]),
    ] {
        let mut projects = ComposeProjects {
            placements: StoredProjectPlacement::latest_by_project([&volume(1, 1)]),
            ..ComposeProjects::default()
        };
        projects.apply_listing(containers.iter());
        assert_eq!(
            Vec::from_iter(projects.local_compose_status().absent_stand_ins),
            expected
        );
    }
}

#[test]
fn direct_service_counts_while_a_caller_runs() {
    for (containers, expected) in [
        (vec![covered("web")], Some(vec![])),
        (
            vec![covered("web"), covered("bus")],
            Some(vec!["bus".to_owned()]),
        ),
        (vec![covered("bus")], None),
    ] {
        let mut projects = ComposeProjects {
            placements: StoredProjectPlacement::latest_by_project([&volume(1, 1)]),
            ..ComposeProjects::default()
        };
        projects.apply_listing(containers.iter());
        assert_eq!(
            projects.local_compose_status().direct.remove("shop/bus"),
            expected
        );
    }
}
