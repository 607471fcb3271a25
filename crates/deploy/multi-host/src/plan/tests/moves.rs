use compose::options::DeployStageKind;
use problem::Error;

use super::*;
use crate::{
    messages::{Container, DiskUsage, MountDigest, PlannedBackup, ServiceImage},
    plan::{
        moves::{self, DataMove, HostStorageQueries, MountOnHost},
        rollback::FailedRun,
    },
};

/// Fake storage: the first host has 3 MB in each mount, and the others report `target`.
pub(super) struct Disks {
    target: DiskUsage,
    is_shared: Option<bool>,
    pub(super) digests: [Option<MountDigest>; HOSTS],
}

fn extent(used_bytes: u64) -> DiskUsage {
    DiskUsage {
        has_data: used_bytes > 0,
        used_bytes,
        free_bytes: 10_000_000,
        last_write: Some(86_400),
        ..DiskUsage::default()
    }
}

pub(super) fn separate_disks(used_bytes: u64) -> Disks {
    Disks {
        target: extent(used_bytes),
        is_shared: Some(false),
        digests: Default::default(),
    }
}

impl HostStorageQueries for Disks {
    fn measure_disk_usage(&mut self, location: MountOnHost<'_>) -> Result<DiskUsage, Error> {
        Ok(if location.host == 0 {
            extent(3_000_000)
        } else {
            self.target.clone()
        })
    }

    fn digest(&mut self, location: MountOnHost<'_>) -> Option<MountDigest> {
        self.digests[location.host].clone()
    }

    fn is_same_storage(&mut self, _: MountOnHost<'_>, _: MountOnHost<'_>) -> Option<bool> {
        self.is_shared
    }
}

/// Services with their mounts, which run on the first host and are listed on the second.
pub(super) fn moving(services: &[(&str, &[&str])]) -> Vec<Host> {
    let mut hosts = hosts();
    for &(name, sources) in services {
        let data_mounts = sources.iter().map(|&source| DataMount {
            service: name.into(),
            target: source.into(),
            source: source.into(),
            labels: Vec::new(),
        });
        for (host, data) in hosts
            .iter_mut()
            .zip([ServiceDataPresence::Here, ServiceDataPresence::Declared])
        {
            host.report.services.push(Service {
                name: name.into(),
                data,
                data_mounts: data_mounts.clone().collect(),
                ..Service::default()
            });
        }
        hosts[0].description.services.push(name.into());
        hosts[0].description.containers.push(Container {
            project: "shop".into(),
            service: name.into(),
            is_running: true,
            ..Container::default()
        });
        hosts[1].listed.push(name.into());
        hosts[1].placement.push(name.into());
        hosts[1]
            .work
            .actions
            .push((name.into(), ServiceDeployAction::Start));
    }
    hosts
}

fn plan(hosts: &[Host], mut disks: Disks) -> (Vec<DataMove>, String) {
    let plan = data::plan_data_transfers(hosts, "shop", &with_move_data(true), &mut disks);
    (
        plan.moves.clone(),
        all_problems(plan).iter().map(ToString::to_string).collect(),
    )
}

#[test]
fn all_moves_to_a_host_need_room_together() {
    let problems = |services| plan(&moving(services), separate_disks(0)).1;
    assert_eq!(problems(&[("db", &["a", "b"])]), "");
    assert_eq!(
        problems(&[("db", &["a", "b"]), ("queue", &["c", "d"])]),
        "cannot move queue to h1: the copy needs 12 MB, but the disk of d has only 10 MB free; free up disk space on h1"
    );
}

#[test]
fn second_copy_is_described_and_nobody_is_told_to_delete_it() {
    let hosts = moving(&[("db", &["rows"])]);
    let (_, text) = plan(&hosts, separate_disks(2_100_000_000));
    for part in [
        "h0, in use: 3 MB, last written 1970-01-02T00:00:00Z",
        "h1: 2.1 GB",
        "--force",
    ] {
        assert!(text.contains(part), "{text}");
    }
    assert!(
        !text.contains("remove") && !text.contains("delete"),
        "{text}"
    );
    let (_, text) = plan(
        &hosts,
        Disks {
            is_shared: None,
            ..separate_disks(1)
        },
    );
    assert!(text.contains("if both hosts share this storage"), "{text}");
}

#[test]
fn shared_storage_is_neither_copied_nor_a_second_copy() {
    let mut hosts = moving(&[("web", &["/nas"])]);
    hosts[1].report.services[0].data = ServiceDataPresence::Here;
    assert_eq!(plan(&hosts, separate_disks(1)).0, []);
    let disks = Disks {
        is_shared: Some(true),
        ..separate_disks(1)
    };

    let (planned, text) = plan(&hosts, disks);
    assert_eq!(planned[0].transfers, []);
    assert_eq!(
        text,
        "h0 and h1 share the storage at /nas, so web moves without copying it"
    );
}

#[test]
fn nested_mounts_move_with_their_parent() {
    let hosts = moving(&[
        ("logs", &["/data/logs"]),
        ("db", &["/data/wal", "/data", "/data2"]),
    ]);
    let (planned, _) = plan(&hosts, separate_disks(0));
    assert_eq!(planned[0].services, ["logs", "db"]);
    let sources = planned[0]
        .transfers
        .iter()
        .map(|transfer| &transfer.source.source);
    assert_eq!(Vec::from_iter(sources), ["/data", "/data2"]);
}

/// `db` and `queue` move, and `web` is replaced on their old host.
fn two_moves(is_unmanaged: bool) -> (Vec<Host>, Vec<RunStep>) {
    let mut hosts = moving(&[("db", &["rows"]), ("queue", &["jobs"])]);
    hosts[0].report.services.push(Service {
        name: "web".into(),
        is_unmanaged,
        ..Service::default()
    });
    hosts[0]
        .work
        .actions
        .push(("web".into(), ServiceDeployAction::Replace));
    let (planned, _) = plan(&hosts, separate_disks(0));
    let steps = schedule::schedule_steps(&hosts, &planned, &UpOptions::default());
    (hosts, steps)
}

fn titles(steps: &[RunStep]) -> String {
    let titles = steps.iter().map(|step| match step {
        RunStep::Copy(_) => "copy".to_owned(),
        RunStep::Move(planned) => format!("Move {}", planned.services.join(" ")),
        RunStep::Stages(stages) => {
            let stage = &stages[0].1;
            match (stage.kind, &stage.subjects[..]) {
                (DeployStageKind::Start, []) => format!("Prepare for {}", stage.arriving.join(" ")),
                (kind, subjects) => format!("{kind:?} {}", subjects.join(" ")),
            }
        }
    });
    Vec::from_iter(titles).join(", ")
}

#[test]
fn each_service_is_down_only_for_its_own_copy_and_is_checked_before_its_old_host_changes() {
    assert_eq!(
        titles(&two_moves(false).1),
        "Prepare for db queue, Move db, Start db, Check db, Move queue, Start queue, Check queue, \
         Rollout web, Remove "
    );
}

#[test]
fn services_of_plain_compose_are_checked_once_all_their_callees_are_reachable() {
    assert_eq!(
        titles(&two_moves(true).1),
        "Prepare for db queue, Move db, Move queue, Start db queue, Rollout web, Check db queue, \
         Remove "
    );
}

#[test]
fn failure_rolls_back_only_the_unconfirmed_moves() {
    let placements = |is_unmanaged, failed: usize| {
        let (hosts, steps) = two_moves(is_unmanaged);
        let run = FailedRun {
            completed: &steps[..failed],
            failed: Some(&steps[failed]),
        };
        let repairs = [0, 1]
            .map(|host| run.stage_after_revert(&hosts, host, &run.moves_not_yet_healthy(&hosts)));
        repairs.map(|stage| {
            stage.map_or_else(|| "unchanged".to_owned(), |stage| stage.services.join(" "))
        })
    };
    assert_eq!(placements(false, 0), ["unchanged"; 2]);
    assert_eq!(placements(false, 3), ["unchanged", ""]);
    assert_eq!(placements(false, 6), ["queue", "db"]);
    assert_eq!(placements(false, 7), ["unchanged"; 2]);
    assert_eq!(placements(true, 5), ["db queue", ""]);
}

#[test]
fn image_warning_needs_the_same_tag_without_a_common_digest() {
    let warnings = |reference: &str, digest: &str| {
        let mut hosts = moving(&[("db", &["rows"])]);
        for (host, (reference, digest)) in hosts
            .iter_mut()
            .zip([("db:latest", "17"), (reference, digest)])
        {
            let digests = vec![host.destination.clone(), digest.into()];
            host.work.images.push(ServiceImage {
                service: "db".into(),
                reference: reference.into(),
                digests,
            });
        }
        moves::image_mismatch_warnings(&plan(&hosts, separate_disks(0)).0[0], &hosts).len()
    };
    assert_eq!(
        [
            warnings("db:latest", "18"),
            warnings("db:latest", "17"),
            warnings("db:18", "18")
        ],
        [1, 0, 0]
    );
}

#[test]
fn joining_host_does_not_replace_an_unlisted_home() {
    let mut hosts = moving(&[("db", &["rows"])]);
    let on_member = &mut hosts[0].report.services[0];
    (on_member.data, on_member.home) = (ServiceDataPresence::Declared, Some("old".into()));
    let (_, text) = plan(&hosts, separate_disks(0));
    assert!(
        text.starts_with("db has its data on old, and would start on h1 without it"),
        "{text}"
    );
}

#[test]
fn lone_new_server_reports_that_it_has_no_data_to_move() {
    use problem::Severity::{Failed, Warning};
    let hosts = moving(&[("db", &["rows"])]);
    let severity = |hosts, moves_data, skipped: &[String]| {
        let options = with_move_data(moves_data);
        Some(
            placement::check_stateful_data(
                hosts,
                &UpOptions {
                    skip: skipped.to_vec(),
                    ..options
                },
            )
            .first()?
            .severity,
        )
    };
    let (new, old) = (&hosts[1..], &["h0".to_owned()]);
    assert_eq!(
        [severity(&hosts, true, &[]), severity(new, false, &[])],
        [None; 2]
    );
    assert_eq!(
        [severity(new, true, &[]), severity(new, false, old)],
        [Some(Warning); 2]
    );
    assert_eq!(severity(new, true, old), Some(Failed));
}

#[test]
fn move_does_not_guess_between_two_volumes_at_one_path() {
    let mut hosts = moving(&[("db", &["rows"])]);
    let mounts = &mut hosts[0].report.services[0].data_mounts;
    mounts.push(DataMount {
        source: "earlier".into(),
        ..mounts[0].clone()
    });
    let (_, text) = plan(&hosts, separate_disks(0));
    assert!(
        text.contains("two volumes for rows: earlier and rows"),
        "{text}"
    );
}

#[test]
fn backups_of_a_rolled_back_move_are_named_and_need_room_together() {
    let problems = |free_bytes| {
        let mut disks = separate_disks(2_000_000);
        disks.target.has_data = false;
        disks.target.backup = Some(PlannedBackup {
            path: "/root/old".into(),
            free_bytes,
        });
        plan(&moving(&[("db", &["a", "b"])]), disks).1
    };
    let text = problems(None);
    assert!(
        text.contains("will be kept in /root/old") && !text.contains("cannot"),
        "{text}"
    );
    let text = problems(Some(3_000_000));
    assert!(
        text.contains("needs 4 MB, but the disk of /root/old has only 3 MB"),
        "{text}"
    );
}
