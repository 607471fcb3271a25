//! Routing support for *homes*: a home is the host that holds a stateful service's data. Also
//! reports services whose data is on several hosts.

use catalog::{Homes, LocalHost};
use problem::{Problem, shell_quote};
use sys::text::format_list_up_to;

use super::{ProjectRoutesByService, RouteExclusion, stable_instance_hash};

/// Maximum number of host names listed in one problem message.
const HOSTS_IN_MESSAGE_MAX: usize = 4;
/// The component name of problems that put data at risk. An alerting rule selects failures by this
/// name.
pub const DATA_AT_RISK_COMPONENT: &str = "data";

/// Returns a hash that identifies a service's home (the host that holds its data), stable across
/// versions. Its input never equals that of an instance's hash, as no instance ID contains the
/// slash of `PROJECT/SERVICE`.
pub(super) fn service_home_hash(service: &str, host: &str) -> u64 {
    stable_instance_hash(host, service)
}

/// Returns the problem of a stateful instance that runs with its own volume on a host other than
/// `home`, which holds the service's data.
pub(super) fn off_home_copy_problem(exclusion: &RouteExclusion, home: &str) -> Problem {
    let RouteExclusion {
        service,
        hostname,
        id,
        ..
    } = exclusion;
    let choose = set_home_command(service, hostname);
    Problem::failed(
        DATA_AT_RISK_COMPONENT,
        format!("a second copy of {service} runs on {hostname}: {id}"),
    )
    .with_subject(service)
    .with_cause(format!(
        "its data is on {home}, so this copy gets no traffic"
    ))
    .with_remedy(format!(
        "if this copy has the newer data, run `{choose}`; otherwise remove it from the services \
         placed on {hostname}, and stop it on {hostname}, which keeps its volume"
    ))
    .with_command(format!("docker stop {}", shell_quote(id)))
}

/// Returns a problem for each service whose data may be split, because its callers write or have
/// written to different volumes.
pub(super) fn diverged_volume_problems(
    services: &ProjectRoutesByService,
    host: &LocalHost,
) -> Vec<Problem> {
    let mut problems = home_conflict_problems(&host.homes);
    for (name, service) in services {
        let hosts = &service.data_hosts;
        if hosts.len() > 1 {
            let problem = Problem::warning("compose", format!("{name} stores data on several hosts"))
                .with_cause(format!(
                    "a copy was started with --force, and connections are balanced across separate volumes on {}",
                    format_list_up_to(hosts, HOSTS_IN_MESSAGE_MAX)
                ))
                .with_remedy(format!(
                    "if each host should keep its own data, set the label SidecarData=false; otherwise run `{}` for the \
                     host with the newer data, and remove the service from the other hosts",
                    set_home_command(name, "HOST")
                ))
                .with_command(format!("sidecar services {}", shell_quote(name)));
            problems.push(problem.with_subject(name));
        } else if let (Some(copy), Some(home)) = (hosts.first(), host.homes.host_of(name))
            && copy != home
        {
            problems.push(forced_copy_problem(name, copy, home));
        }
    }
    problems
}

/// Returns the remedy for a service whose home is no longer a cluster member.
pub fn departed_home_remedy(service: &str) -> String {
    let (_, name) = service.rsplit_once('/').unwrap_or_default();
    format!(
        "start the agent on that host; or, if the data is lost, place {} on \
         another host, deploy with `--force`, and restore a backup",
        shell_quote(name)
    )
}

/// Reports that the user forced a copy of a stateful service to serve on the host `copy`, while
/// `home`, the host with the service's data, is away. This is only a warning: until `home` returns,
/// it cannot be told apart from the deliberate restore of a backup.
fn forced_copy_problem(service: &str, copy: &str, home: &str) -> Problem {
    Problem::warning(DATA_AT_RISK_COMPONENT, format!("callers of {service} reach a copy on {copy}, but its data is on {home}"))
        .with_subject(service)
        .with_cause(format!("the copy was started with --force, so connections will be balanced \
                          across both copies when it runs on {home} again"))
        .with_remedy("if each host should keep its own data, set the label SidecarData=false; if the copy has the newer data")
        .with_command(set_home_command(service, copy))
}

fn home_conflict_problems(homes: &Homes) -> Vec<Problem> {
    let conflicts = homes.iter().filter_map(|(service, home)| {
        let (host, conflicting_hosts) = (home.host()?, home.conflicting_hosts());
        let conflicting_hosts = (!conflicting_hosts.is_empty())
            .then(|| format_list_up_to(conflicting_hosts, HOSTS_IN_MESSAGE_MAX))?;
        let problem = Problem::failed(
            DATA_AT_RISK_COMPONENT,
            format!("{service} stored data on different hosts during a network partition"),
        )
        .with_subject(service)
        .with_cause(format!(
            "all callers now reach {host}, but {conflicting_hosts} may also have accepted writes"
        ))
        .with_remedy(format!(
            "compare the data, and select the host with the newer copy; to keep {host}"
        ))
        .with_command(set_home_command(service, host));
        Some(problem)
    });
    conflicts.collect()
}

/// The command that makes a host the home of a service.
fn set_home_command(service: &str, host: &str) -> String {
    format!(
        "sidecar home {} {}",
        shell_quote(service),
        shell_quote(host)
    )
}
