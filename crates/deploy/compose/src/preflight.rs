//! The preflight checks of one host: whether a plan keeps the [data rule](crate::rules::data), and
//! can work in this cluster. Does no I/O.
//!
//! A check that the user has overridden does not stop later runs.

use std::collections::{BTreeMap, BTreeSet};

use discovery::{
    docker::project::{BYPASSES_STAND_IN_LABEL, PUBLISHED_BY_STAND_IN_LABEL},
    parse_bool,
};
use problem::{Error, Problem};
use sys::text::format_list;

use crate::{
    data::{hazard_errors, hazards},
    plan::{Plan, links::external_links},
    project::LocalContainer,
    rules::{DataMoveMode, FailedCheck, HostDataReport, PreflightCheckCode, data},
};

const PROBLEM_CATEGORY: &str = "compose";
const NO_CHECK_SUBJECTS: [&str; 0] = [];

/// Runs all preflight checks. `containers` excludes those that are removed before any service
/// starts.
pub fn failed_checks<'a>(plan: &Plan<'a>, containers: &'a [LocalContainer]) -> Vec<FailedCheck> {
    let mut failed_checks = Vec::from_iter(check_agent_ready(plan));
    failed_checks.extend(check_rootless_docker(plan));
    failed_checks.extend(check_name_conflict(plan));
    failed_checks.extend(check_guest_sees_project(plan));
    for name in plan.service_names() {
        let is_moving = plan.stage.iter().any(|stage| stage.moving.contains(name));
        let copying = if is_moving {
            DataMoveMode::Planned
        } else {
            DataMoveMode::No
        };
        let facts = local_data_facts(plan, name, containers);
        failed_checks.extend(
            data::decide_data_placement(name, &[facts], copying, plan.fix_advice_wording())
                .failed_checks,
        );
    }
    failed_checks.extend(check_colocation(plan));
    failed_checks
}

pub(crate) fn local_data_facts<'a>(
    plan: &Plan<'a>,
    name: &str,
    containers: &'a [LocalContainer],
) -> HostDataReport<'a> {
    let hazards = hazards::find_hazards(plan, name, containers).into_iter();
    HostDataReport {
        display_name: &plan.cluster.hostname,
        member: &plan.cluster.hostname,
        data: hazards::local_data_state(plan, name),
        home: plan.home_if_stateful(name).map(|home| &*home.host),

        is_placed: plan.previous.services.contains(name),
        is_target: plan.local.contains(name),
        risks: Vec::from_iter(
            hazards.map(|hazard| hazard_errors::hazard_to_failed_check(plan, name, hazard)),
        ),
    }
}

fn check_agent_ready(plan: &Plan<'_>) -> Option<FailedCheck> {
    let status = &plan.cluster.status;
    if status.encrypted == Some(false) {
        let problem = Problem::failed(PROBLEM_CATEGORY, "the agent has no gossip key")
            .with_cause("sidecar needs that key to encrypt the traffic between hosts")
            .with_remedy(
                "run `sudo sidecar invite` on one host, and paste its output into `sudo sidecar \
                 join` on the others",
            );
        let check = FailedCheck::new(PreflightCheckCode::NoGossipKey, NO_CHECK_SUBJECTS, problem);
        // A missing key is not an error during `sidecar up`, which gives the hosts a cluster key
        // before it deploys anything.
        return plan.stage.is_none().then_some(check);
    }
    (!status.ready).then(|| {
        let what =
            "the sidecar agent is still starting, and may not know the services on other hosts yet";
        let problem = Problem::failed(PROBLEM_CATEGORY, what)
            .with_cause(format!("it is waiting for: {}", status.awaited.join(", ")))
            .with_remedy("try again in a few seconds");
        FailedCheck::new(
            PreflightCheckCode::AgentNotReady,
            NO_CHECK_SUBJECTS,
            problem,
        )
    })
}

/// Fails if another project in the cluster has the same name, judging by its different services.
/// Once this host has deployed the project, the check is skipped, so that the user can change the
/// services in the Compose file.
fn check_name_conflict(plan: &Plan<'_>) -> Option<FailedCheck> {
    let project = plan.project;
    if plan.previous.project == project.name {
        return None;
    }
    let (mut hosts, mut foreign) = (BTreeSet::new(), BTreeSet::new());
    for instance in plan
        .cluster
        .instances
        .iter()
        .filter(|instance| !instance.is_removed_by_live_host())
    {
        let Some(part) = instance
            .project
            .as_ref()
            .filter(|part| part.name == project.name)
        else {
            continue;
        };
        let services = part
            .services
            .iter()
            .map(String::as_str)
            .chain(instance.name.rsplit('/').next());
        for service in services.filter(|service| !project.services.contains_key(*service)) {
            foreign.insert(service);
            hosts.insert(&instance.hostname);
        }
    }
    (!foreign.is_empty()).then(|| {
        let problem = Problem::failed(
            PROBLEM_CATEGORY,
            format!(
                "another project named {} runs on {}",
                project.name,
                format_list(&hosts)
            ),
        )
        .with_cause(format!(
            "it has services that are not in your Compose file: {}",
            format_list(foreign)
        ))
        .with_remedy(plan.fix_advice_wording().how_to_rename_project());
        FailedCheck::new(
            PreflightCheckCode::NameConflict,
            [&project.name].into_iter().chain(hosts),
            problem,
        )
    })
}

/// Fails on a guest if the cluster runs none of the project's services. The usual cause is that the
/// project name comes from a directory that is named differently on the hosts.
fn check_guest_sees_project(plan: &Plan<'_>) -> Option<FailedCheck> {
    let (project, mut names) = (plan.project, plan.service_names());
    if !plan.cluster.is_guest || names.any(|name| plan.runs_elsewhere(name)) {
        return None;
    }
    let parts = plan
        .cluster
        .instances
        .iter()
        .flat_map(|instance| &instance.project);
    let what = format!(
        "`sidecar connect` sees no service of the project {} in the cluster",
        project.name
    );
    let problem = Problem::failed(PROBLEM_CATEGORY, what);
    let problem = match BTreeSet::from_iter(parts.map(|part| &part.name)) {
        seen if seen.is_empty() => problem
            .with_cause("no host runs the project, or your invitation does not include it")
            .with_remedy("deploy the project, or ask for an invitation that includes it"),
        seen => problem
            .with_cause(format!("it sees only {}", format_list(seen)))
            .with_remedy(
                "set COMPOSE_PROJECT_NAME in .env to the name that the project has in the cluster",
            ),
    };
    Some(FailedCheck::new(
        PreflightCheckCode::UnseenProject,
        [&project.name],
        problem,
    ))
}

/// Fails if services share a mount or namespace that cannot span hosts, but only some of those
/// services run on this host.
fn check_colocation(plan: &Plan<'_>) -> Vec<FailedCheck> {
    let project = plan.project;
    let away = project
        .services
        .keys()
        .filter(|name| !plan.local.contains(name.as_str()) && plan.is_in_running_project(name));
    let mut shared = BTreeMap::<String, [BTreeSet<&str>; 2]>::new();
    for other in away {
        for name in &plan.local {
            for shared_resource in project.shared_host_resources(name, other) {
                let [local, remote] = shared.entry(shared_resource).or_default();
                local.insert(name);
                remote.insert(other);
            }
        }
    }
    let check = |(shared_resource, sides): (String, [BTreeSet<&str>; 2])| {
        let lists = sides.clone().map(|names| Vec::from_iter(names).join(" "));
        // Sort, so that both hosts report the same text and `sidecar up` prints it once.
        let mut names = sides.map(format_list);
        names.sort();
        let [one, other] = names;
        // A `shared_resource` in backquotes is a Compose key such as `network_mode`, not a mount,
        // so the hint about mounts does not apply.
        let alternative_fix = if shared_resource.starts_with('`') {
            String::new()
        } else {
            let hint = plan.fix_advice_wording().how_to_mark_sharers_disposable();
            format!(
                "; if they only read it, mount it with :ro; if each host may have its own copy, \
                 {hint}"
            )
        };
        let what =
            format!("{one} and {other} share {shared_resource}, but would run on different hosts");
        let problem = Problem::failed(PROBLEM_CATEGORY, what)
            .with_remedy(format!("run them on the same host{alternative_fix}"));
        FailedCheck::new(
            PreflightCheckCode::Separation,
            [shared_resource].into_iter().chain(lists),
            problem,
        )
    };
    shared.into_iter().map(check).collect()
}

/// Fails if `SidecarIngress` or `SidecarDirect` has an invalid value or cannot take effect.
pub(crate) fn check_labels(plan: &Plan<'_>) -> Result<(), Error> {
    for name in &plan.local {
        for label in [PUBLISHED_BY_STAND_IN_LABEL, BYPASSES_STAND_IN_LABEL] {
            if let Some(cause) = label_error(plan, name, label) {
                let what =
                    format!("cannot apply the label {label} of {name}, so nothing was changed");
                let problem = Problem::failed("compose", what).with_cause(cause);
                return Err(Error::from(problem.with_remedy(
                    "fix that in the Compose file, or remove the setting",
                )));
            }
        }
    }
    Ok(())
}

fn label_error(plan: &Plan<'_>, name: &str, label: &str) -> Option<String> {
    // Treat an empty label as absent, since Compose turns an unset variable into an empty string.
    let value = plan.project.services[name].label(label);
    let value = value.filter(|value| !value.is_empty())?;
    match parse_bool(value) {
        None => Some(format!("expected true or false, got {value:?}")),
        Some(true)
            if label == PUBLISHED_BY_STAND_IN_LABEL && plan.publishes_ports_on_member(name) =>
        {
            plan.reason_against_ingress(name)
        }
        Some(_) => None,
    }
}

/// Fails if Podman would reject a container's links. Without this check, `docker compose up` would
/// fail halfway through the deploy.
pub(crate) fn check_podman_links(plan: &Plan<'_>) -> Result<(), Error> {
    let mut local = plan.local.iter().filter(|_| plan.cluster.daemon.is_podman);
    let Some(name) = local.find(|name| !external_links(plan, name).is_empty()) else {
        return Ok(());
    };
    let what = format!("Podman cannot run {name}, so nothing was changed");
    let problem = Problem::failed("compose", what)
        .with_cause(
            "Podman does not support `external_links`, which sidecar needs to route traffic \
             between services",
        )
        .with_remedy("use Docker on the host, or plain Compose with ServicePort labels");
    Err(problem.into())
}

/// Fails on rootless Docker, whose networks the agent usually cannot enter. That cannot be known
/// for certain until a container runs, so the user may override this check.
pub(crate) fn check_rootless_docker(plan: &Plan<'_>) -> Option<FailedCheck> {
    let (project, cluster) = (plan.project, plan.cluster);
    let is_reached = cluster.instances.iter().any(|instance| {
        instance.hostname == cluster.hostname
            && !instance.is_tombstone()
            && instance.ports_behind_stand_ins().next().is_some()
    });
    if !cluster.daemon.is_rootless || cluster.is_guest || is_reached {
        return None;
    }
    // A service that only makes outgoing calls works on rootless Docker. The Compose file may omit
    // a service's ports, so a service counts as outgoing-only if both the Compose file and its
    // existing container show no port.
    let may_be_called = |name: &str| {
        !project.declared_and_implied_ports(name).is_empty()
            || plan
                .newest_container(name)
                .is_none_or(|own| !own.has_labels || !own.exposed.is_empty())
    };
    let name = plan.local.iter().find(|name| {
        !project.is_job(name)
            && !project.services[**name].is_hidden_from_discovery()
            && may_be_called(name)
    })?;
    let problem = Problem::failed(
        "compose",
        format!(
            "Docker on {} is rootless, so sidecar cannot route traffic to {name}",
            cluster.hostname
        ),
    )
    .with_cause("the agent cannot enter the network namespace of a rootless daemon")
    .with_remedy(
        "run the Docker daemon as root; use --force only if nothing connects to the host's \
         services, or if the agent runs as the daemon's user with CAP_SYS_ADMIN and \
         CAP_SYS_PTRACE",
    );
    Some(FailedCheck::new(
        PreflightCheckCode::RootlessEngine,
        [&project.name],
        problem,
    ))
}
