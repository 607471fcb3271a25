//! Problems of this host's Compose projects that can only be detected with the cluster's records.
//! Pure.

use std::collections::BTreeSet;

use catalog::{LocalHost, ServiceHostAssignment, Snapshot, UnmanagedContainer};
use problem::{Problem, Severity, shell_quote};
use sys::text::format_list_up_to;

use super::{DATA_AT_RISK_COMPONENT, ProjectRoutesByService, missing_services};

/// The component name of the problem that a service's proxy mode differs between hosts.
pub const PROXY_MODE_COMPONENT: &str = "mode";
/// Maximum number of host names listed in one problem message.
const HOSTS_IN_MESSAGE_MAX: usize = 4;
/// The remedy for containers that differ from their project. It is deliberately not a command: the
/// agent does not know the user's `-f`, `-p` and profiles, and without them a command could replace
/// production with the development configuration.
pub const REDEPLOY_REMEDY: &str = "deploy the project again, with its usual files and options";

pub(super) fn local_project_problems(
    host: &LocalHost,
    named: &ProjectRoutesByService,
    snapshot: &Snapshot,
) -> Vec<Problem> {
    let local = &host.compose_issues;
    // Count the service's home as a host with data, even while the service is stopped there.
    let other_data_hosts = |name: &str| {
        let running = named.get(name).into_iter();
        let running = running.flat_map(|service| &service.data_hosts);
        let mut hosts = BTreeSet::from_iter(running.map(String::as_str));
        hosts.extend(host.homes.host_of(name));
        hosts.remove(&*snapshot.hostname);
        Vec::from_iter(hosts.into_iter().map(str::to_owned))
    };
    let uncovered = local.uncovered.iter();
    let uncovered = uncovered.filter_map(|(name, container)| {
        unplaced_container_problem(name, container, &other_data_hosts(name))
    });
    let unshared = host.plain_compose_services.iter();
    let unshared = unshared.filter_map(|name| name_conflict_problem(name, &other_data_hosts(name)));
    let fallback = named
        .iter()
        .filter(|(_, service)| service.fallback_hosts.contains(&*snapshot.hostname));
    let fallback = fallback.map(|(name, _)| unhealthy_gets_traffic_problem(name));
    let mixed = named
        .iter()
        .filter(|(_, service)| !service.tcp_hosts.is_empty());
    let mixed = mixed.map(|(name, service)| mixed_modes_problem(name, &service.tcp_hosts));
    uncovered
        .chain(mixed)
        .chain(unshared)
        .chain(missing_services::missing_service_problems(
            host, named, snapshot,
        ))
        .chain(fallback)
        .collect()
}

fn mixed_modes_problem(name: &str, tcp_hosts: &BTreeSet<String>) -> Problem {
    let hosts = format_list_up_to(tcp_hosts, HOSTS_IN_MESSAGE_MAX);
    let (_, service) = name.rsplit_once('/').unwrap_or_default();
    let service = shell_quote(service);
    Problem::warning(
        PROXY_MODE_COMPONENT,
        format!("{name} is routed in mode tcp"),
    )
    .with_subject(name)
    .with_cause(format!(
        "its instances on {hosts} were deployed without --http, unlike the others"
    ))
    .with_remedy(format!("add `--http {service}` to your deploy on {hosts}"))
}

fn unhealthy_gets_traffic_problem(name: &str) -> Problem {
    Problem::warning(
        "compose",
        format!("{name} gets traffic although its healthcheck does not pass"),
    )
    .with_subject(name)
    .with_cause("no instance is healthy, so all that accept connections are used")
    .with_remedy(
        "if this persists, fix the service or its healthcheck; to route only to \
         healthy containers, set the label HealthCheck=Docker",
    )
}

/// Reports a plain Compose service on this host that has the same name as a stateful service
/// elsewhere. Only a warning, since the project may be unrelated.
fn name_conflict_problem(name: &str, data_hosts: &[String]) -> Option<Problem> {
    let hosts =
        (!data_hosts.is_empty()).then(|| format_list_up_to(data_hosts, HOSTS_IN_MESSAGE_MAX))?;
    let problem = Problem::warning("compose", format!("a second {name} runs on this host"))
        .with_cause(format!(
            "Compose started it without the override file from `sidecar compose`, so its callers do not see the data on {hosts}"
        ))
        .with_remedy("if this is an unrelated project, rename it; otherwise deploy it with sidecar, as on the other hosts");
    Some(problem.with_subject(name))
}

/// Reports a Compose container that was started on this host without `sidecar compose`, or whose
/// service was not deployed to this host. `data_hosts` are the other hosts on which the service
/// stores data.
fn unplaced_container_problem(
    name: &str,
    container: &UnmanagedContainer,
    data_hosts: &[String],
) -> Option<Problem> {
    let started = format!(
        "Compose started {} without the override file from `sidecar compose`",
        container.container
    );
    let outside = format!("{name} is running on a host that sidecar did not deploy it to");
    let (what, cause, remedy) = match container.placement_status {
        ServiceHostAssignment::Tool => {
            return Some(running_tool_problem(name, outside));
        }
        ServiceHostAssignment::PlacedHere => (
            format!("{name} is running, but is not registered in the cluster"),
            format!("{started}, so other hosts cannot reach it"),
            "to register it without losing its volumes, ",
        ),
        _ if !data_hosts.is_empty() => (
            format!("a second {name} runs on this host"),
            format!(
                "{started}, so its callers do not see the data on {}",
                format_list_up_to(data_hosts, HOSTS_IN_MESSAGE_MAX)
            ),
            "export any data written to this copy, because the other copy \
             lacks it (the volume is kept); then ",
        ),
        ServiceHostAssignment::FormerPlacement => return None,
        ServiceHostAssignment::PlacedElsewhere | ServiceHostAssignment::Unknown
            if container.has_data =>
        {
            (
                outside,
                format!("{started}, so each host may end up with different data"),
                "its data is not moved, so list the service for this host (in sidecar.yaml or the deploy command) \
             or export the data first; then ",
            )
        }
        ServiceHostAssignment::PlacedElsewhere | ServiceHostAssignment::Unknown => (
            outside,
            format!("{started}, so it may run on every host"),
            "",
        ),
    };
    let (part, severity) = match container.has_data || !data_hosts.is_empty() {
        true => (DATA_AT_RISK_COMPONENT, Severity::Failed),
        false => ("compose", Severity::Warning),
    };
    let problem = Problem {
        severity,
        ..Problem::failed(part, what)
    };
    Some(
        problem
            .with_subject(name)
            .with_cause(cause)
            .with_remedy(format!("{remedy}{REDEPLOY_REMEDY}")),
    )
}

/// Reports a running tool service (one meant for `docker compose run`). Only a warning: the
/// container has Sidecar's labels, so the cluster knows about its data, and it may be a backup job
/// that exits by itself.
fn running_tool_problem(name: &str, what: String) -> Problem {
    Problem::warning("compose", what)
        .with_subject(name)
        .with_cause("its Compose profile was not enabled in the last deploy")
        .with_remedy("ignore this for a one-off task; otherwise deploy again with its profile enabled, \
              and list the service for the host that should run it (in sidecar.yaml or the deploy command)")
}
