//! The homes of data in routes, and the problems of services whose data is on several hosts.

use catalog::{Homes, LocalHost};
use problem::{Problem, shell_word};
use sys::text::at_most;

use super::{Exclusion, NamedServices, instance_token};

/// Maximum number of hosts that a problem names.
const HOSTS_MAX: usize = 4;
/// The component name of problems that put data at risk. An alert matches the failures with this
/// name.
pub const DATA_PART: &str = "data";

/// Returns a token that identifies a home, stable across versions. It cannot collide with an
/// instance token, as no instance ID contains the slash of `PROJECT/SERVICE`.
pub(super) fn token(service: &str, host: &str) -> u64 {
    instance_token(host, service)
}

/// Returns the problem of an instance that has a volume of its own, away from its `home`.
pub(super) fn second_copy(exclusion: &Exclusion, home: &str) -> Problem {
    let Exclusion {
        service,
        hostname,
        id,
        ..
    } = exclusion;
    let choose = choice(service, hostname);
    Problem::failed(
        DATA_PART,
        format!("a second copy of {service} runs on {hostname}: {id}"),
    )
    .about(service)
    .because(format!(
        "its data is on {home}, so this copy gets no traffic"
    ))
    .fix(format!(
        "if this copy has the newer data, run `{choose}`; otherwise remove it from the services \
         placed on {hostname}, and stop it on {hostname}, which keeps its volume"
    ))
    .run(format!("docker stop {}", shell_word(id)))
}

/// Returns the problems of services whose callers write, or have written, to different volumes.
pub(super) fn divided_callers(services: &NamedServices, host: &LocalHost) -> Vec<Problem> {
    let mut problems = conflicts(&host.homes);
    for (name, service) in services {
        let hosts = &service.data_hosts;
        if hosts.len() > 1 {
            let problem = Problem::warning("compose", format!("{name} stores data on several hosts"))
                .because(format!(
                    "a copy was started with --force, and connections are balanced across separate volumes on {}",
                    at_most(hosts, HOSTS_MAX)
                ))
                .fix(format!(
                    "if each host should keep its own data, set the label SidecarData=false; otherwise run `{}` for the \
                     host with the newer data, and remove the service from the other hosts",
                    choice(name, "HOST")
                ))
                .run(format!("sidecar services {}", shell_word(name)));
            problems.push(problem.about(name));
        } else if let (Some(copy), Some(home)) = (hosts.first(), host.homes.host_of(name))
            && copy != home
        {
            problems.push(copy_without_home(name, copy, home));
        }
    }
    problems
}

/// Returns the remedy for a service whose home is no longer a cluster member.
pub fn restore_advice(service: &str) -> String {
    let (_, name) = service.rsplit_once('/').unwrap_or_default();
    format!(
        "start the agent on that host; or, if the data is lost, place {} on \
         another host, deploy with `--force`, and restore a backup",
        shell_word(name)
    )
}

/// Describes a forced copy that serves while the home is away. It looks like a restore until the
/// home returns.
fn copy_without_home(service: &str, copy: &str, home: &str) -> Problem {
    Problem::warning(DATA_PART, format!("callers of {service} reach a copy on {copy}, but its data is on {home}"))
        .about(service)
        .because(format!("the copy was started with --force, so connections will be balanced \
                          across both copies when it runs on {home} again"))
        .fix("if each host should keep its own data, set the label SidecarData=false; if the copy has the newer data")
        .run(choice(service, copy))
}

fn conflicts(homes: &Homes) -> Vec<Problem> {
    let conflicts = homes.iter().filter_map(|(service, home)| {
        let (host, rivals) = (home.host()?, home.rivals());
        let rivals = (!rivals.is_empty()).then(|| at_most(rivals, HOSTS_MAX))?;
        let problem = Problem::failed(
            DATA_PART,
            format!("{service} stored data on different hosts during a network partition"),
        )
        .about(service)
        .because(format!(
            "all callers now reach {host}, but {rivals} may also have accepted writes"
        ))
        .fix(format!(
            "compare the data, and select the host with the newer copy; to keep {host}"
        ))
        .run(choice(service, host));
        Some(problem)
    });
    conflicts.collect()
}

/// The command that makes a host the home of a service.
fn choice(service: &str, host: &str) -> String {
    format!("sidecar home {} {}", shell_word(service), shell_word(host))
}
