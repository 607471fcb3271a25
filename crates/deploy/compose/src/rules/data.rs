//! The *data rule*: a service never starts without its existing data, and that data lives on one
//! host.
//!
//! Only [`decide_data_placement`] makes this decision. `sidecar up` calls it with the facts of all
//! hosts, which may not be in one cluster yet. `sidecar compose` and `sidecar deploy` call it with
//! the facts of their own host only. Those facts include the risks that follow from what the agent
//! knows about the other hosts.

use problem::Problem;
use serde::{Deserialize, Serialize};

use super::{advice::FixAdviceWording, check::FailedCheck};

const PROBLEM_CATEGORY: &str = "data";

/// Whether one host has a service's data, and whether clients use it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceDataPresence {
    #[default]
    None,
    /// The Compose file declares data, and this host does not have it.
    Declared,
    /// Clients use this host's data.
    Here,
    /// Clients have switched to the data on another host.
    HandedOver,
}

/// What one host reports about one service.
#[derive(Debug, Default)]
pub struct HostDataReport<'a> {
    /// The host's display name in messages. `member` is its name in the cluster.
    pub display_name: &'a str,
    pub member: &'a str,
    pub data: ServiceDataPresence,
    /// The cluster member that, according to this host, holds the service's data.
    pub home: Option<&'a str>,
    /// Whether the service is placed on this host before the deploy. The next field, `is_target`,
    /// says whether it is placed on this host after the deploy.
    pub is_placed: bool,
    pub is_target: bool,
    /// The failed checks that describe what would go wrong on this host if the service's data were
    /// not copied.
    pub risks: Vec<FailedCheck>,
}

/// Whether the data of a service follows it to another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataMoveMode {
    No,
    /// The user has passed `--move-data`.
    Requested,
    /// `sidecar up` has already approved the move. Each host sees only one step of the move at a
    /// time, and so does not check the move again.
    Planned,
}

#[derive(Debug, Default)]
pub struct DataPlacementDecision {
    pub failed_checks: Vec<FailedCheck>,
    /// The indices of the service's old and new home (the host that holds its data). This is also
    /// set for a move with `--force`, which copies nothing but must still leave only one home.
    pub change_of_home: Option<(usize, usize)>,
    /// The reason, if any, why the service cannot run on the requested hosts, given where its data
    /// is. It is always `None` if the decision is based on a single host's facts.
    pub conflict: Option<DataPlacementConflict>,
}

/// A way in which the requested hosts would separate a service from its data, or split that data
/// across hosts. Hosts are identified by index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataPlacementConflict {
    /// The service would move to another host and leave its data behind.
    OtherHost { from: usize, to: usize },
    /// Several hosts have data, and only the copy on `target` would still be used.
    SeveralCopies { holders: Vec<usize>, target: usize },
    /// The service would run on these hosts, each with its own data.
    SeveralTargets(Vec<usize>),
}

pub fn decide_data_placement(
    service: &str,
    hosts: &[HostDataReport<'_>],
    copying: DataMoveMode,
    advice: FixAdviceWording,
) -> DataPlacementDecision {
    let positions = |test: fn(&HostDataReport<'_>) -> bool| {
        Vec::from_iter((0..hosts.len()).filter(|host| test(&hosts[*host])))
    };
    let holders = positions(|host| host.data == ServiceDataPresence::Here);
    let targets = positions(|host| host.is_target);
    let runs_on_data = |host: &usize| holders.contains(host) && hosts[*host].is_placed;
    let risks = Vec::from_iter(hosts.iter().flat_map(|host| host.risks.clone()));
    let report = |failed_checks| DataPlacementDecision {
        failed_checks,
        ..DataPlacementDecision::default()
    };
    let refuse = |conflict| DataPlacementDecision {
        conflict: Some(conflict),
        ..DataPlacementDecision::default()
    };
    match (&holders[..], &targets[..]) {
        _ if copying == DataMoveMode::Planned => DataPlacementDecision::default(),
        ([], &[target]) => {
            let unreached = check_data_host_included(service, hosts, &hosts[target], advice);
            report(unreached.into_iter().chain(risks).collect())
        }
        _ if hosts
            .iter()
            .all(|host| host.data == ServiceDataPresence::None) =>
        {
            report(risks)
        }
        ([from], [to]) if from == to => report(risks),
        (&[from], &[to]) => DataPlacementDecision {
            failed_checks: Vec::new(),
            change_of_home: Some((from, to)),
            conflict: (copying == DataMoveMode::No)
                .then_some(DataPlacementConflict::OtherHost { from, to }),
        },
        // Copies on several hosts are acceptable if the target host has one of them and no host
        // reports an error. The hosts stop reporting errors once the user has abandoned the other
        // copies with `--force`.
        (_, [to]) if holders.contains(to) && risks.iter().all(FailedCheck::is_warning) => {
            report(risks)
        }
        (_, &[target]) => refuse(DataPlacementConflict::SeveralCopies { holders, target }),
        // Several hosts may run the service only if all of them already run it on their own data,
        // which the user must have forced. An old volume must not become another live copy.
        _ if targets.iter().all(runs_on_data) => report(risks),
        _ => refuse(DataPlacementConflict::SeveralTargets(targets)),
    }
}

/// The error for an image whose variable, such as `PGDATA`, does not point to the existing data.
pub fn data_path_mismatch_error(
    service: &str,
    variable: &str,
    old: &str,
    new: &str,
    advice: FixAdviceWording,
) -> FailedCheck {
    let force = advice.force_flag();
    let cause = match old == new {
        true => format!(
            "its image sets {variable}={new}, but its volume is no longer mounted at that path"
        ),
        false => format!("its data is in {old}, but its new container would have {variable}={new}"),
    };
    let problem = Problem::failed(
        PROBLEM_CATEGORY,
        format!("{service} would start without its data"),
    )
    .with_cause(cause)
    .with_remedy(format!(
        "keep the previous image and mount, or set {variable} to the data's path in the \
             Compose file; to start empty and restore a backup, use {force}"
    ));
    FailedCheck::data_at_risk(service, problem)
}

/// Fails if the host that holds the service's data takes no part in this deploy. The host that
/// would start the service cannot detect this itself if it has not joined the cluster yet.
fn check_data_host_included(
    name: &str,
    hosts: &[HostDataReport<'_>],
    target: &HostDataReport<'_>,
    advice: FixAdviceWording,
) -> Option<FailedCheck> {
    let home = hosts.iter().find_map(|host| host.home)?;
    if target.home.is_some() || hosts.iter().any(|host| host.member == home) {
        return None;
    }
    let problem = Problem::failed(
        PROBLEM_CATEGORY,
        format!(
            "{name} has its data on {home}, and would start on {} without it",
            target.display_name
        ),
    )
    .with_cause(format!("{home} is skipped, or missing from sidecar.yaml"))
    .with_remedy(format!(
        "{}; if {home} is lost, use {}, and restore a backup",
        advice.how_to_move_data(name, home, target.display_name),
        advice.force_flag()
    ));
    Some(FailedCheck::data_at_risk(name, problem))
}
