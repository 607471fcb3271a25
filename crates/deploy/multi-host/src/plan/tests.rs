mod inputs;
mod moves;
mod refusals;
mod versions;

use compose::{
    options::DeployStageKind,
    rules::{FailedCheck, ServiceDataPresence, ServiceDeployAction},
};
use problem::Problem;
use proptest::prelude::*;

use super::{
    Host, UpOptions,
    data::{self, DataTransferPlan},
    membership::{self, JoinPlan},
    placement,
    schedule::{self, RunStep},
};
use crate::messages::{DataMount, Service};

const HOSTS: usize = 3;
const SERVICES: usize = 6;

fn hosts() -> Vec<Host> {
    let host = |number| {
        let mut host = Host {
            destination: format!("h{number}"),
            ..Host::default()
        };
        host.description.members.push(host.destination.clone());
        host
    };
    (0..HOSTS).map(host).collect()
}

fn with_move_data(move_data: bool) -> UpOptions {
    let mut options = UpOptions::default();
    options.deploy.move_data = move_data;
    options
}

/// Plans a run in which only the first host has files.
fn data_plan(hosts: &[Host], move_data: bool) -> DataTransferPlan {
    data::plan_data_transfers(
        hosts,
        "shop",
        &with_move_data(move_data),
        &mut moves::separate_disks(0),
    )
}

fn all_problems(plan: DataTransferPlan) -> Vec<Problem> {
    plan.failed_checks
        .into_iter()
        .map(|check| check.problem)
        .chain(plan.problems)
        .collect()
}

/// A random service. The `u8` fields are bit sets of services or hosts.
#[derive(Debug, Clone)]
struct Spec {
    depends_on: u8,
    calls: u8,
    is_job: bool,
    is_changed: bool,
    before: u8,
    after: u8,
}

fn members(set: u8, count: usize) -> impl Iterator<Item = usize> {
    (0..count).filter(move |number| set >> number & 1 == 1)
}

prop_compose! {
    fn spec()(edges: [u8; 4], is_job in prop::bool::weighted(0.2), is_changed: bool, before in 0..8_u8, after in 1..8_u8) -> Spec {
        Spec { depends_on: edges[0] & edges[1], calls: edges[2] & edges[3], is_job, is_changed, before, after }
    }
}

fn hosts_with(specs: &[Spec]) -> Vec<Host> {
    let mut hosts = hosts();
    for (index, host) in hosts.iter_mut().enumerate() {
        for (number, spec) in specs.iter().enumerate() {
            let names = |set, count| members(set, count).map(|other| other.to_string()).collect();
            let (name, [was_local, is_local]) = (
                number.to_string(),
                [spec.before, spec.after].map(|set| set >> index & 1 == 1),
            );
            host.report.services.push(Service {
                name: name.clone(),
                is_job: spec.is_job,
                is_local,
                depends_on: names(spec.depends_on, number),
                calls: names(spec.calls, SERVICES),
                ..Service::default()
            });
            if spec.is_job {
                continue;
            }
            host.description
                .services
                .extend(was_local.then(|| name.clone()));
            host.placement.extend(is_local.then(|| name.clone()));
            host.work.has_more |= was_local != is_local;
            if is_local && (spec.is_changed || !was_local) {
                host.work.actions.push((
                    name,
                    if was_local {
                        ServiceDeployAction::Replace
                    } else {
                        ServiceDeployAction::Start
                    },
                ));
            }
        }
    }
    hosts
}

proptest! {
    #[test]
    fn teardown_removes_each_service_once_and_before_its_dependencies(specs in prop::collection::vec(spec(), SERVICES)) {
        let mut hosts = hosts_with(&specs);
        for host in &mut hosts {
            host.teardown.services = [&host.description.services[..], &["orphan".into()]].concat();
            host.teardown.dependencies.clone_from(&host.report.services);
        }
        let mut running: Vec<_> = hosts.iter().flat_map(|host| &host.teardown.services).collect();
        for group in schedule::teardown_order(&hosts) {
            for name in &group {
                prop_assert!(running.contains(&name));
                prop_assert!(running.iter().filter_map(|other| hosts[0].service(other)).all(|other| !other.depends_on.contains(name)));
            }
            running.retain(|name| !group.contains(name));
        }
        prop_assert!(running.is_empty());
    }

    /// The model executes the steps, and tracks which services are pending, unchecked and running.
    #[test]
    fn schedule_keeps_its_promises(specs in prop::collection::vec(spec(), SERVICES)) {
        let hosts = hosts_with(&specs);
        let mut open: Vec<_> = hosts.iter().enumerate().flat_map(|(index, host)| host.work.actions.iter().map(move |(name, _)| (Some(index), name.clone()))).collect();
        if !open.is_empty() {
            open.extend((0..SERVICES).filter(|number| specs[*number].is_job).map(|job| (None, job.to_string())));
        }
        let (mut unchecked, mut choices) = (Vec::new(), hosts.iter().map(|host| host.description.services.clone()).collect::<Vec<_>>());
        for step in schedule::schedule_steps(&hosts, &[], &UpOptions::default()) {
            let RunStep::Stages(stages) = step else { panic!("nothing moves") };
            let was_open = open.clone();
            for (index, stage) in &stages {
                let loses = choices[*index].iter().any(|name| !stage.services.contains(name));
                prop_assert!(!loses || (open.is_empty() && unchecked.is_empty()), "an early removal");
                choices[*index].clone_from(&stage.services);
                for name in &stage.subjects {
                    let service = hosts[*index].service(name).unwrap();
                    let task = ((!service.is_job).then_some(*index), name.clone());
                    let list = if stage.kind == DeployStageKind::Check { &mut unchecked } else { &mut open };
                    prop_assert_eq!(list.extract_if(.., |other| *other == task).count(), 1, "each task runs once");
                    prop_assert!(service.is_local && was_open.iter().all(|(_, other)| !service.depends_on.contains(other)));
                    if !service.is_job && specs[name.parse::<usize>().unwrap()].before == 0 {
                        prop_assert_ne!(stage.kind, DeployStageKind::Rollout, "a first start waits for no health");
                    } else {
                        prop_assert_eq!((stage.kind, stages.len()), (DeployStageKind::Rollout, 1), "one host at a time");
                    }
                    unchecked.extend((stage.kind == DeployStageKind::Start).then_some(task));
                }
            }
        }
        prop_assert!(open.is_empty() && unchecked.is_empty());
        prop_assert!(hosts.iter().map(|host| &host.placement).eq(&choices));
    }
}

/// Hosts of which the first has the data of `db`.
fn with_database(listed_on: &[usize]) -> Vec<Host> {
    let mut hosts = hosts();
    for (index, host) in hosts.iter_mut().enumerate() {
        let data_mounts = vec![DataMount {
            service: "db".into(),
            target: "/data".into(),
            source: "rows".into(),
            labels: Vec::new(),
        }];
        host.report.services.push(Service {
            name: "db".into(),
            data: if index == 0 {
                ServiceDataPresence::Here
            } else {
                ServiceDataPresence::Declared
            },
            data_mounts,
            ..Service::default()
        });
        host.listed
            .extend(listed_on.contains(&index).then(|| "db".into()));
    }
    hosts
}

#[test]
fn data_has_one_host_and_moves_only_on_request() {
    let failed_checks = |listed_on: &[usize], moves_data| {
        data_plan(&with_database(listed_on), moves_data)
            .failed_checks
            .into_iter()
            .map(|check| check.problem.what)
            .collect::<String>()
    };
    assert_eq!(failed_checks(&[0], false), "");
    assert_eq!(failed_checks(&[1], true), "");
    assert_eq!(
        failed_checks(&[1], false),
        "db has its data on h0, but sidecar.yaml places it on h1"
    );
    assert_eq!(
        failed_checks(&[0, 1], true),
        "db is stateful, but sidecar.yaml places it on several hosts (h0, h1), each of which would have different data"
    );
}

/// Covers all combinations of hosts with a volume and hosts that list the service. No host knows of
/// another.
#[test]
fn accepted_run_leads_callers_to_the_only_copy() {
    let sets = || (1..1 << HOSTS).map(|set| Vec::from_iter(members(set, HOSTS)));
    for (holders, targets) in sets().flat_map(|one| sets().map(move |other| (one.clone(), other))) {
        let mut hosts = with_database(&targets);
        for (index, host) in hosts.iter_mut().enumerate() {
            let is_holder = holders.contains(&index);
            host.report.services[0].data = if is_holder {
                ServiceDataPresence::Here
            } else {
                ServiceDataPresence::Declared
            };
            if is_holder && !targets.contains(&index) {
                let problem = Problem::failed("compose", "db has data on this host");
                host.report
                    .failed_checks
                    .push(FailedCheck::data_at_risk("db", problem));
            }
        }
        for moves_data in [false, true] {
            let case = format!("from {holders:?} to {targets:?}, --move-data={moves_data}");
            let options = with_move_data(moves_data);
            let DataTransferPlan {
                moves,
                failed_checks,
                ..
            } = data_plan(&hosts, moves_data);
            let is_copied = moves_data
                && moves
                    .iter()
                    .any(|one| holders == [one.from] && targets == [one.to]);
            let is_safe = is_copied || (holders.len() == 1 && holders == targets);
            assert_eq!(failed_checks.len(), usize::from(!is_safe), "{case}");
            for check in failed_checks {
                assert_eq!(check.problem.part, "data", "{case}");
                assert_eq!(check.can_be_forced(&options.deploy), !moves_data, "{case}");
            }
        }
    }
}

#[test]
fn project_that_is_down_does_not_leave_the_data_in_its_directory() {
    let is_refused = |change: fn(&mut [Host])| {
        let mut hosts = with_database(&[1]);
        hosts[1].description.was_taken_down = true;
        hosts[1].description.directory = "/srv/shop".into();
        hosts[1].report.services[0].data_mounts[0].source = "/srv/shop/rows".into();
        change(&mut hosts);
        all_problems(data_plan(&hosts, false))
            .iter()
            .any(|problem| problem.what.contains("previous directory"))
    };
    assert!(is_refused(|_| {}));
    assert!(!is_refused(
        |hosts| hosts[1].description.was_taken_down = false
    ));
    assert!(!is_refused(
        |hosts| hosts[1].description.directory = "/srv/other".into()
    ));
    assert!(!is_refused(
        |hosts| hosts[1].report.services[0].data = ServiceDataPresence::Here
    ));
    assert!(!is_refused(|hosts| hosts[0]
        .description
        .services
        .push("db".into())));
}

#[test]
fn only_a_host_that_is_alone_joins() {
    let (mut hosts, mut problems) = (hosts(), Vec::new());
    assert_eq!(
        membership::plan_cluster_joins(&hosts, &mut problems),
        JoinPlan {
            inviter: Some(0),
            joiners: vec![1, 2]
        }
    );
    for (host, member) in [(1, "x"), (2, "y")] {
        hosts[host].description.members.push(member.into());
        hosts[host].description.has_key = true;
    }
    assert_eq!(
        membership::plan_cluster_joins(&hosts, &mut problems),
        JoinPlan {
            inviter: Some(1),
            joiners: vec![0]
        }
    );
    assert_eq!(
        problems
            .iter()
            .map(|problem| [&*problem.part, &problem.what])
            .collect::<Vec<_>>(),
        [["h2", "h2 belongs to a different sidecar cluster than h1"]]
    );
}

#[test]
fn home_moves_also_to_a_copy_that_needs_no_start() {
    let (hosts, options) = (with_database(&[1]), UpOptions::default());
    let moves = data_plan(&hosts, false).moves;
    assert!(matches!(
        schedule::schedule_steps(&hosts, &moves, &options)[..],
        [RunStep::Move(_), RunStep::Stages(_)]
    ));
}
