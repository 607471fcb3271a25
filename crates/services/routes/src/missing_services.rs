//! Decides when an agent reports that "no host runs" a service. Pure.
//!
//! Only the services of this host's stand-ins are considered, so this costs nothing while they have
//! instances. A service that nothing waits for, such as a finished job, is not missing.

use std::collections::BTreeSet;

use catalog::{LocalHost, Snapshot};
use problem::{Problem, ProblemCode, shell_quote};

use super::{ProjectRoutesByService, data_homes::departed_home_remedy};

pub(super) fn missing_service_problems(
    host: &LocalHost,
    named: &ProjectRoutesByService,
    snapshot: &Snapshot,
) -> Vec<Problem> {
    let called = host.compose_issues.stand_ins.iter();
    let missing = called.filter(|name| !named.contains_key(*name));
    let problems = missing.filter_map(|name| {
        let problem = departed_home_problem(name, host, snapshot)
            .or_else(|| misnamed_project_problem(name, host, snapshot))
            .or_else(|| {
                host.compose_issues
                    .blocking
                    .contains(name)
                    .then(|| blocked_callers_problem(name))
            })?;
        Some(
            problem
                .with_subject(name)
                .with_code(ProblemCode::MissingService),
        )
    });
    problems.collect()
}

fn not_running_problem(name: &str) -> Problem {
    Problem::failed("compose", format!("no host runs {name}"))
        .with_command(format!("sidecar explain {}", shell_quote(name)))
}

/// Reports a stateful service whose home (the host with its data) has left the cluster or was
/// forgotten. This needs its own problem because such a host's records soon disappear, whereas
/// those of a dead host remain.
fn departed_home_problem(name: &str, host: &LocalHost, snapshot: &Snapshot) -> Option<Problem> {
    // A host without a gossip key is itself outside the cluster, so it cannot tell whether the
    // service's home has left. Report nothing: the problem advises restoring the data, which could
    // create a second copy.
    if host.tunnel_keys.is_empty() {
        return None;
    }
    let is_listed = |home: &str| {
        let departed = snapshot.departed.get(home);
        snapshot.members.contains_key(home) || departed.is_some_and(|host| host.is_dead())
    };
    let home = host.homes.host_of(name).filter(|home| !is_listed(home))?;
    let cause = format!("the agent of {home}, which has its data, has stopped or left");
    Some(
        not_running_problem(name)
            .with_cause(cause)
            .with_remedy(departed_home_remedy(name)),
    )
}

fn misnamed_project_problem(name: &str, host: &LocalHost, snapshot: &Snapshot) -> Option<Problem> {
    let services = host.compose_issues.pending.get(name)?;
    // If any record has this name, even that of a stopped instance, the project name is correct.
    if snapshot
        .instances_with_departed()
        .any(|record| record.name == name)
    {
        return None;
    }
    let mut records = snapshot.instances().filter(|record| !record.is_tombstone());
    let other = records.find(|record| {
        may_be_same_service(name, services, &record.name, record.tags.compose_services())
    })?;
    Some(other_project_problem(name, &other.name, &other.hostname))
}

/// Reports a missing service that containers are waiting for. Only a warning, since hosts are
/// deployed in any order.
fn blocked_callers_problem(name: &str) -> Problem {
    not_running_problem(name)
        .into_warning()
        .with_cause("containers are waiting to connect to it")
        .with_remedy("start it on its host, or place it on a host and deploy again")
}

/// Whether the service `other` may be the same Compose service as `name`, deployed under another
/// project name.
///
/// Both have the form `PROJECT/SERVICE`. `services` lists the services of `name`'s project, and
/// `announced` those that `other`'s project announces.
pub fn may_be_same_service<'a>(
    name: &str,
    services: &BTreeSet<String>,
    other: &str,
    announced: impl Iterator<Item = &'a str>,
) -> bool {
    let mut announced = announced.peekable();
    other != name
        && other.rsplit('/').next() == name.rsplit('/').next()
        && announced.peek().is_some()
        && announced.all(|service| services.contains(service))
}

/// Builds the warning for a service that no host runs, while `host` runs [what may be the same
/// service](may_be_same_service) under another project name. The two projects may also be
/// separate on purpose, such as staging and production; only the operator knows.
pub fn other_project_problem(name: &str, other: &str, host: &str) -> Problem {
    let [project, other_project] =
        [name, other].map(|name| name.rsplit_once('/').map_or(name, |(project, _)| project));
    Problem::warning("compose", format!("no host runs {name}, but {host} runs {other}"))
        .with_subject(name)
        .with_cause(format!(
            "the projects {project} and {other_project} have the same services, and Compose names a project after its directory"
        ))
        .with_remedy(format!(
            "if they are the same project, all hosts must use the name of the one that has the data. To use \
             {other_project}, remove the project from this host (Compose's `down`, then sidecar's `compose --off`), put \
             COMPOSE_PROJECT_NAME={other_project} into .env, and deploy this host's services again"
        ))
}
