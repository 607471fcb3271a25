use super::{
    moves::{moving, separate_disks},
    *,
};
use crate::{
    messages::{Container, MountAccess, MountDigest, MountFilesReport, NonCheckoutFiles},
    plan::readers::LeavingReader,
};

/// `web` runs on the first host, which has files for it, and comes to the second.
fn with_input(stays: bool, change: fn(&mut MountFilesReport, &mut MountFilesReport)) -> Vec<Host> {
    let mount = DataMount {
        service: "web".into(),
        ..DataMount::default()
    };
    let mut new = MountFilesReport {
        mount,
        host_files: NonCheckoutFiles::None,
        ..MountFilesReport::default()
    };
    let mut old = MountFilesReport {
        is_in_use: true,
        host_files: NonCheckoutFiles::Some(Some(1)),
        ..new.clone()
    };
    change(&mut old, &mut new);
    let mut hosts = hosts();
    for (host, (input, is_local)) in hosts.iter_mut().zip([(old, stays), (new, true)]) {
        host.report.inputs.push(input);
        host.report.services.push(Service {
            name: "web".into(),
            is_local,
            ..Service::default()
        });
    }
    hosts
}

fn outcome(
    stays: bool,
    move_data: bool,
    change: fn(&mut MountFilesReport, &mut MountFilesReport),
) -> &'static str {
    let DataTransferPlan {
        copies,
        moves,
        failed_checks: failed,
        ..
    } = data_plan(&with_input(stays, change), move_data);
    match (&copies[..], &moves[..], &failed[..]) {
        ([], [], []) => "nothing",
        ([_], [], []) => "copy",
        ([], [_], []) => "move",
        ([], [], [check]) if check.is_warning() => "warning",
        ([], [], [_]) => "refusal",
        other => panic!("{other:?}"),
    }
}

#[test]
fn new_host_is_refused_until_it_gets_the_files() {
    assert_eq!(outcome(true, false, |_, _| {}), "refusal");
    assert_eq!(outcome(false, true, |_, _| {}), "copy");
    assert_eq!(
        outcome(false, true, |old, _| old.access = MountAccess::Config),
        "move"
    );
    assert_eq!(
        outcome(true, true, |old, _| old.access = MountAccess::Config),
        "copy"
    );
}

#[test]
fn host_that_may_work_as_it_is_gets_at_most_a_warning() {
    let outcome = |change| outcome(true, false, change);
    assert_eq!(outcome(|_, new| new.is_in_use = true), "warning");
    assert_eq!(outcome(|_, new| new.is_sent = true), "warning");
    assert_eq!(
        outcome(|_, new| new.host_files = NonCheckoutFiles::Some(Some(2))),
        "warning"
    );
    assert_eq!(
        outcome(|old, new| new.host_files = old.host_files),
        "nothing"
    );
    assert_eq!(
        outcome(|old, _| old.host_files = NonCheckoutFiles::None),
        "nothing"
    );
    assert_eq!(
        outcome(|_, new| new.host_files = NonCheckoutFiles::Unknown),
        "nothing"
    );
}

#[test]
fn copy_without_a_hash_is_compared_and_never_assumed_equal() {
    let hosts = with_input(false, |_, new| {
        new.host_files = NonCheckoutFiles::Some(None);
    });
    let digest = |listing: &str, contents: Option<&str>| {
        Some(MountDigest {
            listing: listing.into(),
            contents: contents.map(Into::into),
        })
    };
    for (old, new, expected) in [
        (digest("a", Some("1")), digest("a", Some("1")), None),
        (
            digest("a", Some("1")),
            digest("a", Some("2")),
            Some("differs"),
        ),
        (digest("a", None), digest("b", None), Some("differs")),
        (
            digest("a", None),
            digest("a", None),
            Some("cannot be compared"),
        ),
        (None, None, Some("cannot be compared")),
    ] {
        let mut disks = separate_disks(0);
        disks.digests = [old, new, None];
        let problems = all_problems(data::plan_data_transfers(
            &hosts,
            "shop",
            &UpOptions::default(),
            &mut disks,
        ));
        match expected {
            Some(text) => assert!(problems[0].what.contains(text), "{problems:?}"),
            None => assert_eq!(problems, []),
        }
    }
}

/// `app` writes to /storage on the first host, and `proxy` reads a directory in it. The arguments
/// are their new hosts.
fn with_reader(app: usize, proxy: usize) -> Vec<Host> {
    let mut hosts = moving(&[("app", &["/storage"])]);
    for (index, host) in hosts.iter_mut().enumerate().take(2) {
        host.listed = Vec::from_iter((index == app).then(|| "app".into()));
        host.report.services[0].is_local = index == app;
        host.report.services.push(Service {
            name: "proxy".into(),
            is_local: index == proxy,
            ..Service::default()
        });
        for (service, source, access) in [
            ("app", "/storage", MountAccess::Data),
            ("proxy", "/storage/public", MountAccess::ReadOnly),
        ] {
            host.report.inputs.push(MountFilesReport {
                mount: DataMount {
                    service: service.into(),
                    source: source.into(),
                    target: source.into(),
                    labels: Vec::new(),
                },
                access,
                is_in_use: index == 0,
                host_files: if index == 0 {
                    NonCheckoutFiles::Some(Some(1))
                } else {
                    NonCheckoutFiles::None
                },
                ..MountFilesReport::default()
            });
        }
    }
    hosts
}

#[test]
fn reader_of_moving_data_gets_no_copy_and_starts_after_the_move() {
    let mut hosts = with_reader(1, 1);
    hosts[1]
        .work
        .actions
        .push(("proxy".into(), ServiceDeployAction::Start));
    let plan = data_plan(&hosts, true);
    let steps = schedule::schedule_steps(&hosts, &plan.moves, &UpOptions::default());
    let [RunStep::Stages(preparation), RunStep::Move(_), ..] = &steps[..] else {
        panic!("{steps:?}");
    };
    assert_eq!(preparation[0].1.subjects, [""; 0]);
    assert_eq!(plan.copies, []);
    assert_eq!(all_problems(plan), []);
}

#[test]
fn reader_apart_from_its_writer_is_told_to_join_it() {
    for (app, proxy, move_data, is_warning) in
        [(0, 1, false, false), (0, 1, true, true), (1, 0, true, true)]
    {
        let checks = data_plan(&with_reader(app, proxy), move_data).failed_checks;
        let [check] = &checks[..] else {
            panic!("{checks:?}")
        };
        let remedy = &check.problem.remedy;
        assert!(
            remedy.contains("proxy and app under the same host") && !remedy.contains("copy"),
            "{remedy}"
        );
        assert_eq!(check.is_warning(), is_warning);
    }
}

/// Describes the hosts with these running containers, each with its host, project and service.
fn with_containers(mut hosts: Vec<Host>, running: &[(usize, &str, &str)]) -> Vec<Host> {
    for &(host, project, service) in running {
        hosts[host].description.containers.push(Container {
            project: project.into(),
            service: service.into(),
            is_running: true,
            ..Container::default()
        });
    }
    hosts
}

#[test]
fn reader_needs_a_new_container_only_if_its_own_project_runs_it() {
    for (project, warnings) in [("shop", 1), ("blog", 0)] {
        let mut hosts = with_containers(with_reader(1, 1), &[(1, project, "proxy")]);
        hosts[1].report.inputs[1].is_in_use = true;
        assert_eq!(
            data_plan(&hosts, true).failed_checks.len(),
            warnings,
            "{project}"
        );
    }
}

#[test]
fn failure_names_a_reader_only_if_it_runs_without_its_writer() {
    let readers = LeavingReader::find_all(&with_reader(1, 1));
    let [reader] = &readers[..] else {
        panic!("{readers:?}")
    };
    let (proxy, moved_app) = ((0, "shop", "proxy"), (1, "shop", "app"));
    for (state, running, is_named) in [
        ("half done", &[proxy, moved_app][..], true),
        (
            "started twice",
            &[proxy, moved_app, (1, "shop", "proxy")],
            true,
        ),
        ("rolled back", &[proxy, (0, "shop", "app")], false),
        ("no writer", &[proxy, (1, "blog", "app")], false),
        ("removed", &[(0, "blog", "proxy"), moved_app], false),
    ] {
        let warning = reader.old_copy_warning(&with_containers(hosts(), running), "shop");
        assert_eq!(warning.is_some(), is_named, "{state}");
    }
    // The preflight checks warn of a reader that stays.
    let after = with_containers(hosts(), &[proxy, moved_app]);
    for reader in LeavingReader::find_all(&with_reader(1, 0)) {
        assert_eq!(reader.old_copy_warning(&after, "shop"), None);
    }
}

#[test]
fn failure_names_a_reader_of_a_whole_volume_only_if_that_holds_data() {
    let after = with_containers(hosts(), &[(0, "shop", "proxy"), (1, "shop", "app")]);
    for (data, is_named) in [
        (ServiceDataPresence::Here, true),
        (ServiceDataPresence::HandedOver, true),
        (ServiceDataPresence::None, false),
    ] {
        let mut hosts = with_reader(1, 1);
        let report = &mut hosts[0].report;
        report.inputs.clear();
        report.services[0].data = data;
        report.services[1].shares_files.push("app".into());
        let readers = LeavingReader::find_all(&hosts);
        let has_warning = readers
            .iter()
            .any(|reader| reader.old_copy_warning(&after, "shop").is_some());
        assert_eq!(has_warning, is_named, "{data:?}");
    }
}

#[test]
fn reader_of_disposable_data_still_needs_its_files() {
    let mut hosts = with_reader(1, 1);
    for host in &mut hosts[..2] {
        host.report.services[0].data = ServiceDataPresence::None;
    }
    assert!(!data_plan(&hosts, false).failed_checks[0].is_warning());
    assert_eq!(data_plan(&hosts, true).copies.len(), 1);
}
