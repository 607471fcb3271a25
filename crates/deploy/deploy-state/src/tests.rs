use std::time::Duration;

use crate::containers::{DeployedContainer, RestartInfo, RunState};
use catalog::{Status, Timestamp};
use docker::LastContainerRun;

use super::*;
use api_types::PreDeployBehaviour;

fn container(id: &str, state: RunState) -> DeployedContainer {
    DeployedContainer {
        id: id.into(),
        name: id.into(),
        service: "worker".into(),
        instance: Some(Status::Alive),
        state,
        ..DeployedContainer::default()
    }
}

fn began(commit: &str, outdated: &[&str]) -> DeployEvent {
    let desired = DesiredServiceState {
        qualified: "shop/worker".into(),
        replicas: 1,
        is_worker: true,
        may_finish: true,
        has_work: true,
        outdated: outdated.iter().map(ToString::to_string).collect(),
    };
    DeployEvent::Began(DesiredDeployState {
        revision: Some(ProjectRevision {
            commit: Some(commit.into()),
            checksum: None,
        }),
        services: [("worker".into(), desired)].into(),
        ..DesiredDeployState::default()
    })
}

/// Returns a record in which container `a` has passed its checks at commit `one`.
fn deployed() -> DeployRecord {
    let mut record = DeployRecord::new("shop");
    let passed = DeployEvent::Passed {
        services: vec!["worker".into()],
        error_limit: None,
    };
    for event in [began("one", &[]), passed, DeployEvent::Finished] {
        record.apply_deploy_event(
            event,
            &[container("a", RunState::Running)],
            Timestamp::EPOCH,
        );
    }
    record
}

fn difference(record: &DeployRecord, containers: &[DeployedContainer]) -> String {
    record
        .compare_with_containers("n1", containers, false)
        .remove(0)
        .difference
        .unwrap_or_default()
        .text
}

#[test]
fn stopped_worker_differs_unless_it_finished_by_itself() {
    let (mut record, stopped) = (deployed(), [container("a", RunState::Stopped(Some(0)))]);
    assert_eq!(difference(&record, &stopped), "a exited with code 0");
    assert_eq!(difference(&record, &[]), "it has no running container");
    assert_eq!(
        difference(
            &record,
            &[stopped[0].clone(), container("b", RunState::Running)]
        ),
        ""
    );
    assert!(record.mark_service_finished("shop/worker"));
    assert_eq!(
        difference(&record, &stopped) + &difference(&record, &[]),
        ""
    );
    assert_eq!(
        difference(&record, &[container("a", RunState::Stopped(Some(1)))]),
        "a exited with code 1"
    );
}

/// Returns container `a`, `uptime` seconds after a run of `ran_for` seconds that exited with
/// `exit_code`.
fn restarted(exit_code: i64, ran_for: u64, uptime: u64) -> DeployedContainer {
    DeployedContainer {
        restart: Some(RestartInfo {
            count: 1,
            last_run: run(exit_code, ran_for),
        }),
        uptime: Duration::from_secs(uptime),
        ..container("a", RunState::Running)
    }
}

fn run(exit_code: i64, seconds: u64) -> LastContainerRun {
    LastContainerRun {
        exit_code: Some(exit_code),
        duration: Some(Duration::from_secs(seconds)),
        ..LastContainerRun::default()
    }
}

#[test]
fn restarted_container_differs_until_it_gets_past_its_crash() {
    for (exit_code, ran_for, uptime, differs) in [
        (1, 8, 7, true),
        (1, 8, 13, false),
        (1, 3600, 0, false),
        (0, 8, 0, false),
    ] {
        let restarted = [restarted(exit_code, ran_for, uptime)];
        let text = difference(&deployed(), &restarted);
        assert_eq!(!text.is_empty(), differs, "{restarted:?}");
    }
}

#[test]
fn lack_of_memory_is_named() {
    let mut looping = restarted(137, 3, 0);
    looping.restart.as_mut().unwrap().last_run.is_out_of_memory = true;
    assert_eq!(
        difference(&deployed(), &[looping]),
        "a exited with code 137 (out of memory) after 3.0 s and was restarted"
    );
    let stopped = DeployedContainer {
        is_out_of_memory: true,
        ..container("a", RunState::Stopped(Some(137)))
    };
    assert_eq!(
        difference(&deployed(), &[stopped]),
        "a exited with code 137 (out of memory)"
    );
}

#[test]
fn exit_with_zero_is_judged_by_how_the_service_ran_before() {
    use ContainerExitVerdict::{Crash, Expected, Suspicious};
    use PreDeployBehaviour::{Absent, Failing, Recycling, Steady};
    // The verdicts are those for a replaced server, an unchanged server, and a replaced service
    // without a port.
    for (behaviour, run_seconds, seconds, verdicts) in [
        (Steady, 0, 0, [Crash, Crash, Crash]),
        (Steady, 0, 2, [Crash, Suspicious, Suspicious]),
        (Steady, 0, 28, [Crash, Suspicious, Suspicious]),
        (Steady, 0, 3600, [Crash, Expected, Expected]),
        (Recycling, 28, 28, [Expected, Expected, Expected]),
        (Recycling, 2, 2, [Suspicious, Suspicious, Expected]),
        (Recycling, 3600, 2, [Crash, Suspicious, Suspicious]),
        (Recycling, 3600, 28, [Suspicious, Suspicious, Suspicious]),
        (Absent, 0, 2, [Crash, Crash, Expected]),
        (Absent, 0, 28, [Suspicious, Suspicious, Expected]),
        (Failing, 0, 2, [Crash, Crash, Suspicious]),
    ] {
        let judge = |(is_replaced, has_port), exit_code| {
            let baseline = PreDeployBaseline {
                behaviour: behaviour.clone(),
                run_seconds,
                is_replaced,
            };
            baseline.classify_exit(&run(exit_code, seconds), has_port)
        };
        let services = [(true, true), (false, true), (true, false)];
        let case = format!("{behaviour} {run_seconds} {seconds}");
        assert_eq!(
            services.map(|service| judge(service, 0)),
            verdicts,
            "{case}"
        );
        assert_eq!(
            services.map(|service| judge(service, 1)),
            [Crash; 3],
            "{case}"
        );
    }
}

const SUCCEEDED: DeployEvent = DeployEvent::Succeeded {
    covers_all_hosts: true,
};

/// Begins a deploy while `container` exists, and returns the service's baseline behaviour.
fn behaviour_before(
    record: &mut DeployRecord,
    event: DeployEvent,
    container: DeployedContainer,
) -> PreDeployBehaviour {
    let containers = [container];
    record.apply_deploy_event(event, &containers, Timestamp::EPOCH);
    let status = record
        .compare_with_containers("n1", &containers, true)
        .remove(0);
    status.baseline.behaviour
}

#[test]
fn deploy_notes_how_the_service_runs() {
    let stopped = |code| container("a", RunState::Stopped(Some(code)));
    for (container, expected) in [
        (
            container("a", RunState::Running),
            PreDeployBehaviour::Steady,
        ),
        (restarted(1, 8, 600), PreDeployBehaviour::Steady),
        (restarted(0, 28, 4), PreDeployBehaviour::Recycling),
        (restarted(0, 3600, 600), PreDeployBehaviour::Recycling),
        (restarted(1, 8, 4), PreDeployBehaviour::Failing),
        (
            container("a", RunState::Unhealthy),
            PreDeployBehaviour::Failing,
        ),
        (stopped(1), PreDeployBehaviour::Failing),
        (stopped(143), PreDeployBehaviour::Absent),
    ] {
        let mut record = deployed();
        record.apply_deploy_event(SUCCEEDED, &[], Timestamp::EPOCH);
        let behaviour = behaviour_before(&mut record, began("one", &[]), container.clone());
        assert_eq!(behaviour, expected, "{container:?}");
    }
}

#[test]
fn repeated_deploy_does_not_count_its_own_failure_as_an_earlier_one() {
    let mut record = deployed();
    let steady = container("old", RunState::Running);
    behaviour_before(&mut record, began("two", &["old"]), steady);
    for (commit, expected) in [
        ("two", PreDeployBehaviour::Steady),
        ("three", PreDeployBehaviour::Failing),
    ] {
        let behaviour = behaviour_before(&mut record, began(commit, &[]), restarted(1, 8, 4));
        assert_eq!(behaviour, expected);
    }
}

#[test]
fn new_exits_with_zero_cause_a_warning_until_a_steady_run_or_the_next_deploy() {
    let mut record = deployed();
    let steady = container("old", RunState::Running);
    behaviour_before(&mut record, began("two", &["old"]), steady);
    record.apply_deploy_event(SUCCEEDED, &[], Timestamp::EPOCH);
    let warns = |record: &DeployRecord, uptime| {
        let status = &record.compare_with_containers("n1", &[restarted(0, 2, uptime)], false)[0];
        assert!(status.difference.is_none());
        status.warning.is_some()
    };
    assert!(warns(&record, 1) && !warns(&record, 5));
    let in_backoff = DeployedContainer {
        state: RunState::Restarting,
        ..restarted(0, 2, 50)
    };
    behaviour_before(&mut record, began("two", &[]), in_backoff);
    assert!(!warns(&record, 1));
}

#[test]
fn recycling_service_is_remembered_until_a_container_outlasts_its_runs() {
    let mut record = deployed();
    behaviour_before(&mut record, began("two", &["a"]), restarted(0, 28, 4));
    for (uptime, expected) in [
        (10, PreDeployBehaviour::Recycling),
        (60, PreDeployBehaviour::Steady),
    ] {
        let fresh = DeployedContainer {
            uptime: Duration::from_secs(uptime),
            ..container("b", RunState::Running)
        };
        let behaviour = behaviour_before(&mut record, began("three", &["b"]), fresh);
        assert_eq!(behaviour, expected);
    }
}

#[test]
fn finished_service_stays_so_although_a_listing_shows_it_running() {
    let mut record = deployed();
    assert!(record.mark_service_finished("shop/worker"));
    let passed = DeployEvent::Passed {
        services: vec!["worker".into()],
        error_limit: None,
    };
    let stale = [container("a", RunState::Running)];
    record.apply_deploy_event(passed, &stale, Timestamp::EPOCH);
    let stopped = [container("a", RunState::Stopped(Some(0)))];
    assert_eq!(difference(&record, &stopped), "");
}

#[test]
fn restored_container_keeps_its_revision_through_two_failed_deploys() {
    let (mut record, mut running) = (deployed(), [container("a", RunState::Running)]);
    for (commit, restored) in [("two", "b"), ("three", "c")] {
        record.apply_deploy_event(began(commit, &[&running[0].id]), &running, Timestamp::EPOCH);
        running = [DeployedContainer {
            is_restored: true,
            ..container(restored, RunState::Running)
        }];
        let status = &record.compare_with_containers("n1", &running, false)[0];
        assert_eq!(status.containers[0].describe_revision(), "one (old)");
        assert!(status.settled_difference().is_some());
        assert!(
            record.compare_with_containers("n1", &running, true)[0]
                .settled_difference()
                .is_none()
        );
    }
    record.apply_deploy_event(began("one", &[]), &running, Timestamp::EPOCH);
    assert_eq!(difference(&record, &running), "");
}

#[test]
fn image_from_plain_compose_has_no_revision() {
    let replaced = [DeployedContainer {
        image: "other".into(),
        ..container("b", RunState::Running)
    }];
    let status = &deployed().compare_with_containers("n1", &replaced, false)[0];
    assert!(status.difference.is_none() && !status.containers[0].revision.is_known());
}
