//! Tests of the differences between a host's placement and the services that Compose starts.

use std::path::PathBuf;

use super::*;
use crate::{
    compose_cli::{ComposeFiles, ComposeVariables, OverrideFile},
    daemon::store::last_placement,
    override_file::unmanaged::*,
};

fn running(service: &str, has_labels: bool) -> LocalContainer {
    LocalContainer {
        service: service.into(),
        is_running: true,
        has_labels,
        ..LocalContainer::default()
    }
}

/// A placement written by this version, or by 0.4.0.
fn placement(services: &str, is_current: bool) -> Placement {
    Placement {
        project: "shop".into(),
        services: names(services),
        profiles: is_current.then(BTreeSet::new),
        ..Placement::default()
    }
}

fn shop() -> Project {
    project(json!({ "db": { "volumes": [{ "type": "volume", "source": "rows" }] }, "web": {} }))
}

#[test]
fn service_of_an_active_profile_needs_a_name_unless_0_4_0_ran_it_here() {
    let cluster = cluster(&[]);
    let kept = Placement {
        kept_tools: names("cron"),
        ..placement("web", true)
    };
    for (active, previous, container, is_tool) in [
        ("", None, None, true),
        ("cron", None, None, false),
        ("", None, Some(false), false),
        ("cron", Some(placement("web", true)), Some(true), false),
        ("cron", Some(placement("web", false)), None, false),
        ("cron", Some(placement("web", false)), Some(true), true),
        (
            "cron",
            Some(placement("web cron", false)),
            Some(true),
            false,
        ),
        ("cron", Some(kept), None, true),
    ] {
        let mut project = project(json!({ "web": {}, "cron": { "profiles": ["full"] } }));
        let containers = Vec::from_iter(container.map(|has_labels| running("cron", has_labels)));
        let (active, chosen, previous) = (names(active), names("web"), previous.as_ref());
        let kept = mark_profile_services(&mut project, &active, &chosen, previous, &containers);
        let plan = Plan::new(&project, chosen, previous, &cluster, &[]);
        assert_eq!(plan.tools.contains("cron"), is_tool, "{previous:?}");
        assert_eq!(kept.contains("cron"), is_tool && !active.is_empty());
    }
}

#[test]
fn container_is_a_stray_only_against_a_choice_and_beside_the_data() {
    let (project, home) = (shop(), [database("Alive", &[])]);
    for (previous, others, has_labels, expected) in [
        (Some(placement("web", true)), &home[..], false, true),
        (Some(placement("web", true)), &home[..], true, false),
        (Some(placement("web", true)), &[][..], false, false),
        (Some(placement("web db", true)), &home[..], false, false),
        (None, &home[..], false, false),
    ] {
        let cluster = cluster(others);
        let plan = Plan::new(&project, names("web"), previous.as_ref(), &cluster, &[]);
        assert_eq!(
            is_stateful_duplicate(&plan, &running("db", has_labels)),
            expected
        );
    }
}

#[test]
fn unread_file_matters_for_each_database_that_would_start() {
    let (plain, cluster) = (shop(), cluster(&[]));
    let meant = project(json!({
        "db": { "labels": { "SidecarStandIn": "shop/db" } }, "web": { "labels": { "SidecarCompose": "shop/web" } },
    }));
    assert!(compose_reads_override(&meant, &meant) && !compose_reads_override(&plain, &meant));
    for chosen in ["web", "db"] {
        let plan = Plan::new(&plain, names(chosen), None, &cluster, &[]);
        assert_eq!(stray_stateful_services(&plan, &plain), ["db"]);
        assert!(stray_stateful_services(&plan, &meant).is_empty());
    }
}

#[test]
fn newest_container_shows_whether_the_file_is_passed() {
    let flagged = ["compose.yaml", "own.yaml"].map(PathBuf::from);
    let files = ComposeFiles::find(&flagged, &ComposeVariables::default()).unwrap();
    let created = |time: &str, files: &str| LocalContainer {
        created: time.into(),
        files: files.split(',').map(PathBuf::from).collect(),
        ..LocalContainer::default()
    };
    let file = |path: &str, previous| OverrideFile::new(path.into(), previous);
    let shows = |target: &str, containers: &[LocalContainer]| {
        user_passes_override(
            &file(target, None),
            &files,
            &placement("", true),
            containers,
        )
    };
    let (own, with) = (
        "compose.sidecar.yaml",
        "/1/compose.yaml,/1/compose.sidecar.yaml",
    );
    assert!(shows(
        own,
        &[created("2", with), created("1", "compose.yaml")]
    ));
    assert!(!shows(
        own,
        &[created("1", with), created("2", "compose.yaml")]
    ));
    assert!(!shows(own, &[]));
    let by_default = created("1", "compose.yaml,compose.override.yaml");
    assert!(!shows("compose.override.yaml", &[by_default]));
    let released = placement("", false);
    assert!(user_passes_override(
        &file(own, Some(released.clone())),
        &files,
        &released,
        &[]
    ));
    // A new project directory, and a variable that is no longer set.
    let [mut passed, mut listed] = [placement("", true), placement("", true)];
    passed.is_passed = true;
    listed.was_listed = true;
    assert!(!user_passes_override(
        &file(own, None),
        &files,
        &passed,
        &[]
    ));
    assert!(!user_passes_override(
        &file(own, None),
        &files,
        &listed,
        &[created("1", with)]
    ));
}

#[test]
fn last_choice_is_that_of_the_engine_unless_0_4_0_made_it() {
    let project = shop();
    let services = |in_file, stored, containers: &[LocalContainer]| {
        last_placement(in_file, stored, &project, containers).map(|placement| placement.services)
    };
    let stored = || Some(placement("web", true));
    assert_eq!(services(None, stored(), &[]), Some(names("web")));
    let (current, released) = (Some(placement("db", true)), Some(placement("db", false)));
    assert_eq!(services(current, stored(), &[]), Some(names("web")));
    assert_eq!(services(released, stored(), &[]), Some(names("db")));
    let (web, db) = (running("web", true), running("db", false));
    let containers = [web, db];
    assert_eq!(services(None, None, &containers[..1]), Some(names("web")));
    assert_eq!(services(None, None, &containers), None);
}

#[test]
fn project_with_the_same_services_is_named_until_this_one_runs_elsewhere() {
    let project = shop();
    let other = |services| Instance {
        name: "shop-main/db".into(),
        ..database("Alive", services)
    };
    let warnings = |chosen, instances: &[Instance]| {
        let cluster = cluster(instances);
        let all =
            similar_project_warnings(&Plan::new(&project, names(chosen), None, &cluster, &[]));
        String::from_iter(all.into_iter().map(|warning| warning.what))
    };
    for chosen in ["web", "db"] {
        assert_eq!(
            warnings(chosen, &[other(&["db", "web"])]),
            "no host runs shop/db, but there runs shop-main/db"
        );
    }
    assert_eq!(warnings("web", &[other(&["db", "wiki"])]), "");
    let both = [other(&["db", "web"]), database("Alive", &[])];
    assert_eq!(warnings("web", &both), "");
}

#[test]
fn service_that_a_rollback_has_removed_is_chosen_again_when_it_returns() {
    let mut stored = placement("db", true);
    stored.missing = names("web worker");
    let last = last_placement(None, Some(stored), &shop(), &[]).unwrap();
    assert_eq!(
        [last.services, last.missing],
        [names("db web"), names("worker")]
    );
}

#[test]
fn pruned_choice_keeps_the_modes_that_the_file_does_not_set() {
    let project =
        project(json!({ "api": {}, "web": { "labels": { "ProxyMode": "http" } }, "db": {} }));
    let containers = ["api", "web", "db"].map(|name| LocalContainer {
        service: name.into(),
        has_labels: true,
        is_http: name != "db",
        ..LocalContainer::default()
    });
    let placement = last_placement(None, None, &project, &containers).unwrap();
    assert_eq!(placement.http, names("api"));
}
