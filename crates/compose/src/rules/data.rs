//! The data rule: a service never starts without its existing data, and its data has one host.
//!
//! [`apply`] is the only place that decides. `sidecar up` calls it with the facts of all hosts, which may not know each other yet.
//! `sidecar compose` and `deploy` call it with those of their own host, whose risks cover what the agent knows of the others.

use host::text::some_of;
use problem::Problem;
use serde::{Deserialize, Serialize};

use super::{advice::Advice, check::FailedCheck};

const PART: &str = "data";

/// What one host knows of the data of a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Data {
    #[default]
    None,
    /// The Compose file declares data, and this host does not have it.
    Declared,
    /// Callers use the data of this host.
    Here,
    /// Callers have moved on to another host.
    HandedOver,
}

/// What one host reports about one service.
#[derive(Debug, Default)]
pub struct HostFacts<'a> {
    /// The host's name in messages, and its name in the cluster.
    pub title: &'a str,
    pub member: &'a str,
    pub data: Data,
    /// The member that this host knows as the home of the service.
    pub home: Option<&'a str>,
    /// A path in the container at which the service stores data.
    pub path: Option<&'a str>,
    /// Whether the service is placed on this host before the run, and after it.
    pub is_placed: bool,
    pub is_target: bool,
    /// What would go wrong on this host if no data is copied.
    pub risks: Vec<FailedCheck>,
}

/// Whether the data of a service follows it to another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Copying {
    No,
    /// The user has passed `--move-data`.
    Requested,
    /// `sidecar up` has approved the move, and a single host sees only one step of it.
    Planned,
}

#[derive(Debug, Default)]
pub struct Decision {
    pub failed_checks: Vec<FailedCheck>,
    /// The positions of the old and the new home. A forced move copies nothing, but must not leave two homes either.
    pub change_of_home: Option<(usize, usize)>,
}

pub fn apply(service: &str, hosts: &[HostFacts<'_>], copying: Copying, advice: Advice) -> Decision {
    let positions = |test: fn(&HostFacts<'_>) -> bool| {
        Vec::from_iter((0..hosts.len()).filter(|host| test(&hosts[*host])))
    };
    let holders = positions(|host| host.data == Data::Here);
    let targets = positions(|host| host.is_target);
    let runs_on_data = |host: &usize| holders.contains(host) && hosts[*host].is_placed;
    let risks = Vec::from_iter(hosts.iter().flat_map(|host| host.risks.clone()));
    let refuse = || vec![refusal(service, hosts, &holders, &targets, advice)];
    let mut change_of_home = None;
    let failed_checks = match (&holders[..], &targets[..]) {
        _ if copying == Copying::Planned => Vec::new(),
        ([], &[target]) => {
            let unreached = unreached_home(service, hosts, &hosts[target], advice);
            unreached.into_iter().chain(risks).collect()
        }
        _ if hosts.iter().all(|host| host.data == Data::None) => risks,
        ([from], [to]) if from == to => risks,
        (&[from], &[to]) => {
            change_of_home = Some((from, to));
            if copying == Copying::Requested {
                Vec::new()
            } else {
                refuse()
            }
        }
        // A host reports no risk for a copy that the user has given up with `--force`.
        (_, [to]) if holders.contains(to) && risks.iter().all(FailedCheck::is_warning) => risks,
        (_, [_]) => refuse(),
        // Forced copies stay, but an old volume does not become one.
        _ if targets.iter().all(runs_on_data) => risks,
        _ => refuse(),
    };
    Decision {
        failed_checks,
        change_of_home,
    }
}

/// The refusal of an image whose variable, such as `PGDATA`, does not lead to the existing data.
pub fn redirected_by_image(service: &str, variable: &str, old: &str, new: &str) -> FailedCheck {
    let cause = match old == new {
        true => format!(
            "its image sets {variable}={new}, but its volume is no longer mounted at that path"
        ),
        false => format!("its data is in {old}, but its new container would have {variable}={new}"),
    };
    let problem = Problem::failed(PART, format!("{service} would start without its data"))
        .because(cause)
        .fix(format!(
            "keep the previous image and mount, or set {variable} to the data's path in the \
             Compose file; to start empty and restore a backup, use --force"
        ));
    FailedCheck::data_at_risk(service, problem)
}

/// A host that has yet to join cannot know that a member outside this run has the data.
fn unreached_home(
    name: &str,
    hosts: &[HostFacts<'_>],
    target: &HostFacts<'_>,
    advice: Advice,
) -> Option<FailedCheck> {
    let home = hosts.iter().find_map(|host| host.home)?;
    if target.home.is_some() || hosts.iter().any(|host| host.member == home) {
        return None;
    }
    let problem = Problem::failed(
        PART,
        format!(
            "{name} has its data on {home}, and would start on {} without it",
            target.title
        ),
    )
    .because(format!("{home} is skipped, or missing from sidecar.yaml"))
    .fix(format!(
        "{}; if {home} is lost, use --force, and restore a backup",
        advice.move_data(name, home, target.title)
    ));
    Some(FailedCheck::data_at_risk(name, problem))
}

fn refusal(
    name: &str,
    hosts: &[HostFacts<'_>],
    holders: &[usize],
    targets: &[usize],
    advice: Advice,
) -> FailedCheck {
    // Among several copies, this tells the user which one may be left over.
    let title = |host: &HostFacts<'_>| {
        let is_idle = holders.len() > 1 && !host.is_placed;
        let mark = if is_idle { " (not running)" } else { "" };
        format!("{}{mark}", host.title)
    };
    let from = some_of(holders.iter().map(|index| title(&hosts[*index])));
    let to = some_of(targets.iter().map(|index| hosts[*index].title));
    let setting = advice.disposable(name);
    let (what, remedy) = match (holders, targets) {
        // The caller knows whether the mounts can be copied, and adds how to move the data.
        ([_], [_]) => (
            format!("{name} has its data on {from}, but sidecar.yaml places it on {to}"),
            format!("if {name} only keeps a cache, {setting}"),
        ),
        (_, [_]) => (
            format!("{name} has different data on {from}, and would use only the data on {to}"),
            format!(
                "list {name} under the host with the current data in sidecar.yaml, and use \
                 --force once, which keeps all volumes"
            ),
        ),
        _ => (
            format!(
                "{name} is stateful, but sidecar.yaml places it on several hosts ({to}), each of \
                 which would have different data"
            ),
            format!(
                "list {name} under one host only; if it only reads the files, mount them with \
                 :ro; if they are a cache or on shared storage such as NFS, {setting}"
            ),
        ),
    };
    let path = hosts.iter().find_map(|host| host.path);
    let cause = path.map(|path| format!("{name} keeps data in {path}"));
    let problem = Problem::failed(PART, what)
        .because(cause.unwrap_or_default())
        .fix(remedy);
    FailedCheck::data_at_risk(name, problem)
}
