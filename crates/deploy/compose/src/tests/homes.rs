//! Decisions on the home of a database.

use api_types::{Home, Homes};
use catalog::HomeReason;
use docker::ContainerState;

use super::*;
use crate::{
    data::{
        homes::{record_forced_copies, services_gaining_home},
        local::find_empty_data_mount,
    },
    deploy::{DeployChanges, DeployStep, ProjectVersion},
};

/// A project whose database has data on this host, or none.
fn shop(is_filled: bool) -> Project {
    let mut project = project(
        json!({ "db": { "volumes": [{ "type": "volume", "source": "rows" }] }, "web": {} }),
    );
    if is_filled {
        fill(&mut project, "shop_rows");
    }
    project
}

/// A cluster in which the database has this home, and on `there` an instance with this status, if
/// any.
pub(super) fn with_home(
    host: &str,
    status: Option<&str>,
    change: impl FnOnce(&mut Home),
) -> ClusterFacts {
    let mut home = Home {
        service: "shop/db".into(),
        host: host.into(),
        is_member: true,
        generation: 1,
        reason: HomeReason::FirstStart,
        since: String::new(),
        rivals: Vec::new(),
        former_hosts: Vec::new(),
    };
    change(&mut home);
    let instances = Vec::from_iter(status.map(|status| database(status, &[])));
    ClusterFacts {
        homes: Homes {
            homes: vec![home],
            ..Homes::default()
        },
        ..cluster(&instances)
    }
}

/// Returns the failed checks of a placement, and its effects with `--force`: the reason for a new
/// home, and whether both copies serve.
fn outcome(
    project: &Project,
    [before, now]: [&str; 2],
    cluster: &ClusterFacts,
) -> (Vec<PreflightCheckCode>, Option<HomeReason>, bool) {
    let previous = Placement {
        project: "shop".into(),
        services: names(before),
        ..Placement::default()
    };
    let mut plan = Plan::new(project, names(now), Some(&previous), cluster, &[]);
    let failed_checks = preflight::failed_checks(&plan, &[]).into_iter();
    let codes = failed_checks.map(|check| check.id.code).collect();
    record_forced_copies(&mut plan);
    let reason = services_gaining_home(&plan)
        .first()
        .map(|(_, reason)| *reason);
    (codes, reason, plan.placement.copies.contains("db"))
}

const ADDED: [&str; 2] = ["web", "web db"];

#[test]
fn copied_volume_moves_the_home_and_a_restore_needs_force() {
    let stopped = with_home("there", None, |_| {});
    let moved = (vec![], Some(HomeReason::Move), false);
    assert_eq!(outcome(&shop(true), ADDED, &stopped), moved);
    let restored = |code| (vec![code], Some(HomeReason::Restore), false);
    assert_eq!(
        outcome(&shop(false), ADDED, &stopped),
        restored(PreflightCheckCode::EmptyCopy)
    );
    let mut dead = with_home("there", Some("Tombstone"), |home| home.is_member = false);
    dead.instances[0].down = true;
    assert_eq!(
        outcome(&shop(false), ADDED, &dead),
        restored(PreflightCheckCode::SecondCopy)
    );
    let failing = with_home("there", Some("Unhealthy"), |_| {});
    assert_eq!(
        outcome(&shop(true), ADDED, &failing),
        restored(PreflightCheckCode::SecondCopy)
    );
}

#[test]
fn copy_that_is_forced_beside_a_working_one_moves_nothing() {
    let working = with_home("there", Some("Alive"), |_| {});
    let expected = (vec![PreflightCheckCode::SecondCopy], None, true);
    assert_eq!(outcome(&shop(true), ADDED, &working), expected);
}

#[test]
fn repeated_choice_of_a_former_home_never_gets_the_callers_back() {
    for status in [None, Some("Alive"), Some("Unhealthy")] {
        let cluster = with_home("there", status, |_| {});
        let expected = (vec![PreflightCheckCode::OutdatedCopy], None, false);
        assert_eq!(outcome(&shop(true), ["db", "db"], &cluster), expected);
        assert_eq!(
            outcome(&shop(true), ["db", "web"], &cluster),
            (vec![], None, false)
        );
    }
}

#[test]
fn former_home_is_not_advised_to_keep_a_copy_with_an_anonymous_volume() {
    let (project, cluster) = (shop(true), with_home("there", Some("Alive"), |_| {}));
    let previous = Placement {
        project: "shop".into(),
        services: names("web db"),
        ..Placement::default()
    };
    let containers = [LocalContainer {
        service: "db".into(),
        anonymous_volume: Some("68536657".into()),
        has_labels: true,
        ..LocalContainer::default()
    }];
    let plan = Plan::new(
        &project,
        names("web"),
        Some(&previous),
        &cluster,
        &containers,
    );
    let failed_checks = preflight::failed_checks(&plan, &containers);
    let [check] = &failed_checks[..] else {
        panic!("{failed_checks:?}");
    };
    let problem = &check.problem;
    assert!(
        problem.cause.starts_with("db has moved to there"),
        "{problem:?}"
    );
    assert!(
        problem.remedy.contains("and then use --force"),
        "{problem:?}"
    );
}

#[test]
fn volume_of_a_former_home_is_no_evidence_of_a_copy() {
    for (is_member, reason) in [(true, HomeReason::Move), (false, HomeReason::Restore)] {
        let cluster = with_home("there", None, |home| {
            home.is_member = is_member;
            home.former_hosts.push("here".into());
        });
        let expected = (vec![PreflightCheckCode::OutdatedCopy], Some(reason), false);
        assert_eq!(outcome(&shop(true), ADDED, &cluster), expected);
    }
}

#[test]
fn force_restores_a_home_that_is_silent_and_not_dead_yet() {
    let mut cluster = with_home("there", Some("Alive"), |_| {});
    cluster.homes.silent.push("there".into());
    let expected = (
        vec![PreflightCheckCode::SecondCopy],
        Some(HomeReason::Restore),
        false,
    );
    assert_eq!(outcome(&shop(false), ADDED, &cluster), expected);
}

#[test]
fn reinstalled_home_does_not_start_empty_while_its_project_runs() {
    let mut cluster = with_home("here", None, |_| {});
    let codes = |cluster: &ClusterFacts| outcome(&shop(false), ["", "db"], cluster).0;
    assert_eq!(codes(&cluster), []);
    cluster.instances.push(Instance {
        name: "shop/web".into(),
        ..database("Alive", &[])
    });
    assert_eq!(codes(&cluster), [PreflightCheckCode::EmptyCopy]);
}

#[test]
fn home_goes_on_beside_an_older_copy_and_keeps_its_data() {
    let cluster = with_home("here", Some("Alive"), |_| {});
    assert_eq!(
        outcome(&shop(true), ["db", "db"], &cluster),
        (vec![], None, false)
    );
    let expected = (vec![PreflightCheckCode::AbandonedData], None, false);
    assert_eq!(outcome(&shop(true), ["db", "web"], &cluster), expected);
}

#[test]
fn only_a_service_that_starts_without_data_has_an_empty_mount() {
    let anonymous =
        project(json!({ "db": { "volumes": [{ "type": "volume", "target": "/data" }] } }));
    let (empty, cluster) = (shop(false), cluster(&[]));
    for (project, is_running, expected) in [
        (&empty, false, true),
        (&empty, true, false),
        (&anonymous, false, false),
    ] {
        let containers = [LocalContainer {
            service: "db".into(),
            is_running,
            anonymous_volume: Some("0a1b".into()),
            ..LocalContainer::default()
        }];
        let plan = Plan::new(project, names("db"), None, &cluster, &containers);
        assert_eq!(find_empty_data_mount(&plan, "db").is_some(), expected);
    }
}

#[test]
fn job_runs_again_once_its_data_has_another_home() {
    let project = project(json!({
        "db": { "volumes": [{ "type": "volume", "source": "rows" }], "scale": 0 },
        "web": { "depends_on": { "migrate": { "condition": "service_completed_successfully" } }, "scale": 0 },
        "migrate": {},
    }));
    let containers = [LocalContainer {
        service: "migrate".into(),
        status: ContainerState::Exited,
        last_run: "2026-01-02T00:00:00Z".parse().ok(),
        ..LocalContainer::default()
    }];
    for (reason, day, runs) in [
        (HomeReason::Restore, 3, true),
        (HomeReason::Restore, 1, false),
        (HomeReason::FirstStart, 3, false),
    ] {
        let cluster = with_home("there", Some("Alive"), |home| {
            home.reason = reason;
            home.since = format!("2026-01-0{day}T00:00:00Z");
        });
        let plan = Plan::new(&project, names("web"), None, &cluster, &containers);
        let steps = ProjectVersion {
            plan: &plan,
            project: &project,
        }
        .plan_steps(&mut DeployChanges::default());
        assert_eq!(
            steps == [DeployStep::Job("migrate")],
            runs,
            "{reason:?} {day}"
        );
    }
}
