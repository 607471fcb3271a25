use std::time::Duration;

use catalog::{Status, Timestamp};
use discovery::docker::deployed::{DeployedContainer, Restart, RunState};

use super::*;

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
    let goal = ServiceGoal {
        qualified: "shop/worker".into(),
        replicas: 1,
        is_worker: true,
        may_finish: true,
        has_work: true,
        outdated: outdated.iter().map(ToString::to_string).collect(),
    };
    DeployEvent::Began(DeployGoal {
        revision: Some(ProjectRevision {
            commit: Some(commit.into()),
            checksum: None,
        }),
        services: [("worker".into(), goal)].into(),
        ..DeployGoal::default()
    })
}

/// The container `a` has passed at the commit `one`.
fn deployed() -> DeployRecord {
    let mut record = DeployRecord::new("shop");
    let passed = DeployEvent::Passed {
        services: vec!["worker".into()],
        error_limit: None,
    };
    for event in [began("one", &[]), passed, DeployEvent::Finished] {
        record.apply(
            event,
            &[container("a", RunState::Running)],
            Timestamp::EPOCH,
        );
    }
    record
}

fn difference(record: &DeployRecord, containers: &[DeployedContainer]) -> String {
    record
        .compare("n1", containers, false)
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
    assert!(record.note_finished("shop/worker"));
    assert_eq!(
        difference(&record, &stopped) + &difference(&record, &[]),
        ""
    );
    assert_eq!(
        difference(&record, &[container("a", RunState::Stopped(Some(1)))]),
        "a exited with code 1"
    );
}

#[test]
fn restarted_container_differs_until_it_gets_past_its_crash() {
    for (was_clean, ran_for, uptime, differs) in [
        (false, 8, 7, true),
        (false, 8, 13, false),
        (false, 3600, 0, false),
        (true, 8, 0, false),
    ] {
        let [ran_for, uptime] = [ran_for, uptime].map(Duration::from_secs);
        let restart = Some(Restart {
            was_clean,
            ran_for,
            uptime,
            ..Restart::default()
        });
        let restarted = DeployedContainer {
            restart,
            ..container("a", RunState::Running)
        };
        assert_eq!(
            !difference(&deployed(), &[restarted]).is_empty(),
            differs,
            "{restart:?}"
        );
    }
}

#[test]
fn restored_container_keeps_its_revision_through_two_failed_deploys() {
    let (mut record, mut running) = (deployed(), [container("a", RunState::Running)]);
    for (commit, restored) in [("two", "b"), ("three", "c")] {
        record.apply(began(commit, &[&running[0].id]), &running, Timestamp::EPOCH);
        running = [DeployedContainer {
            is_restored: true,
            ..container(restored, RunState::Running)
        }];
        let status = &record.compare("n1", &running, false)[0];
        assert_eq!(status.containers[0].describe_revision(), "one (old)");
        assert!(status.lasting_difference().is_some());
        assert!(
            record.compare("n1", &running, true)[0]
                .lasting_difference()
                .is_none()
        );
    }
    record.apply(began("one", &[]), &running, Timestamp::EPOCH);
    assert_eq!(difference(&record, &running), "");
}

#[test]
fn image_from_plain_compose_has_no_revision() {
    let replaced = [DeployedContainer {
        image: "other".into(),
        ..container("b", RunState::Running)
    }];
    let status = &deployed().compare("n1", &replaced, false)[0];
    assert!(status.difference.is_none() && !status.containers[0].revision.is_known());
}
