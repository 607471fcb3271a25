//! Problems of the Compose projects of this host that only the cluster's records explain. Pure.

use std::collections::BTreeSet;

use catalog::{Coverage, LocalHost, Snapshot, Uncovered};
use host::text::at_most;
use problem::{Problem, Severity, shell_word};

use super::{DATA_PART, NamedServices, missing_services};

/// Part of the problem of a service whose hosts differ in its mode.
pub const MODE_PART: &str = "mode";
/// Maximum number of hosts that a problem names.
const HOSTS_MAX: usize = 4;
/// The remedy for containers that differ from their project. It is no command: the agent does not know the user's `-f`, `-p`
/// and profiles, and without them a command may replace production by the developers' file.
pub const REDEPLOY: &str = "deploy the project again, with its usual files and options";

pub(super) fn problems(
    host: &LocalHost,
    named: &NamedServices,
    snapshot: &Snapshot,
) -> Vec<Problem> {
    let local = &host.projects;
    // The home counts also while the service is stopped there.
    let other_data_hosts = |name: &str| {
        let running = named.get(name).into_iter();
        let running = running.flat_map(|service| &service.data_hosts);
        let mut hosts = BTreeSet::from_iter(running.map(String::as_str));
        hosts.extend(host.homes.host_of(name));
        hosts.remove(&*snapshot.hostname);
        Vec::from_iter(hosts.into_iter().map(str::to_owned))
    };
    let uncovered = local.uncovered.iter();
    let uncovered = uncovered
        .filter_map(|(name, container)| self::uncovered(name, container, &other_data_hosts(name)));
    let unshared = host.unshared_services.iter();
    let unshared = unshared.filter_map(|name| namesake(name, &other_data_hosts(name)));
    let fallback = named
        .iter()
        .filter(|(_, service)| service.fallback_hosts.contains(&*snapshot.hostname));
    let fallback = fallback.map(|(name, _)| self::fallback(name));
    let mixed = named
        .iter()
        .filter(|(_, service)| !service.tcp_hosts.is_empty());
    let mixed = mixed.map(|(name, service)| mixed_modes(name, &service.tcp_hosts));
    uncovered
        .chain(mixed)
        .chain(unshared)
        .chain(missing_services::problems(host, named, snapshot))
        .chain(fallback)
        .collect()
}

fn mixed_modes(name: &str, tcp_hosts: &BTreeSet<String>) -> Problem {
    let hosts = at_most(tcp_hosts, HOSTS_MAX);
    let (_, service) = name.rsplit_once('/').unwrap_or_default();
    let service = shell_word(service);
    Problem::warning(MODE_PART, format!("{name} is routed in mode tcp"))
        .about(name)
        .because(format!(
            "its instances on {hosts} lack the mode http, which others have"
        ))
        .fix(format!("add `--http {service}` to your deploy on {hosts}"))
}

fn fallback(name: &str) -> Problem {
    Problem::warning("compose", format!("{name} gets calls although its healthcheck does not pass"))
.about(name)
.because("no instance is healthy, so all that accept connections are used")
.fix("if this lasts, repair the service or its check; with the label HealthCheck=Docker, calls need a passing check")
}

/// A service of a project that this host has never spread. It is only a warning, since the project may be an unrelated one.
fn namesake(name: &str, data_hosts: &[String]) -> Option<Problem> {
    let hosts = (!data_hosts.is_empty()).then(|| at_most(data_hosts, HOSTS_MAX))?;
    let problem = Problem::warning("compose", format!("a second {name} runs on this host"))
        .because(format!(
            "Compose has started it without the file of `sidecar compose`, so its callers do not see the data on {hosts}"
        ))
        .fix("give an unrelated project another name; otherwise deploy it with sidecar, as on the other hosts");
    Some(problem.about(name))
}

/// `data_hosts` are the other hosts on which the service stores data.
fn uncovered(name: &str, container: &Uncovered, data_hosts: &[String]) -> Option<Problem> {
    let started = format!(
        "Compose has started {} without the settings of `sidecar compose`",
        container.container
    );
    let outside = format!("{name} runs outside of this host's choice of services");
    let (what, cause, remedy) = match container.coverage {
        Coverage::Tool => return Some(running_tool(name, outside)),
        Coverage::Chosen => (
            format!("{name} runs here, but the cluster does not know it"),
            format!("{started}, so other hosts do not reach it"),
            "it keeps its volumes if you ",
        ),
        _ if !data_hosts.is_empty() => (
            format!("a second {name} runs on this host"),
            format!(
                "{started}, so its callers do not see the data on {}",
                at_most(data_hosts, HOSTS_MAX)
            ),
            "export the data that its callers have written here, which the other copy lacks; its volume stays when you \
             then ",
        ),
        Coverage::FormerChoice => return None,
        Coverage::LeftOut | Coverage::Unknown if container.has_data => (
            outside,
            format!("{started}, so each host may get data of its own"),
            "its data stays here, so name it among this host's services or export the data first; then ",
        ),
        Coverage::LeftOut | Coverage::Unknown => (
            outside,
            format!("{started}, so it may run on every host"),
            "",
        ),
    };
    let (part, severity) = match container.has_data || !data_hosts.is_empty() {
        true => (DATA_PART, Severity::Failed),
        false => ("compose", Severity::Warning),
    };
    let problem = Problem {
        severity,
        ..Problem::failed(part, what)
    };
    Some(
        problem
            .about(name)
            .because(cause)
            .fix(format!("{remedy}{REDEPLOY}")),
    )
}

/// A tool has its labels, so the cluster knows its data. It may also be a backup that ends by itself.
fn running_tool(name: &str, what: String) -> Problem {
    Problem::warning("compose", what)
        .about(name)
        .because("its profile is switched on, which `sidecar compose` did not know")
        .fix("name it among this host's services, or else deploy the project again with the same profiles")
}
