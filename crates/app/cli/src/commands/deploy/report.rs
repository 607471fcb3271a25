//! The messages of `sidecar deploy`, apart from its progress. No I/O.

use std::{collections::BTreeSet, time::Duration};

use api::schema::Instance;
use compose::{
    compose_cli::OverrideFile,
    deploy::{
        DeployStep, ProjectVersion, ReplacementStrategy, ServiceReplacement,
        version::format_service_names,
    },
    project::LocalContainer,
};
use problem::Problem;
use sys::text::{format_list, pluralize};

use crate::terminal::{table::Table, text::printable_message};

/// Warning shown after a failed deploy. The Compose files and built images then belong to the
/// failed version, even if the old containers are still running.
pub(super) const PLAIN_COMPOSE_WARNING: &str =
    "Do not run a plain `docker compose up` now: it would install the failed version.";

/// Returns a warning about services that no host runs. `command` is the current command with its
/// flags.
pub(super) fn unplaced_warning(version: &ProjectVersion<'_>, command: &str) -> Option<Problem> {
    let unplaced = Some(version.plan.unplaced_services()).filter(|names| !names.is_empty())?;
    let problem = Problem::warning(
        "compose",
        format!("no host runs {}", format_list(&unplaced)),
    );
    let all: Vec<_> = version
        .plan
        .placement
        .services
        .iter()
        .map(String::as_str)
        .chain(unplaced)
        .collect();
    Some(
        problem
            .with_remedy("deploy it on another host, or add it to this one")
            .with_command(format!("{command} {}", all.join(" "))),
    )
}

/// Returns the error for a deploy that would remove `services` from the last host that runs them.
///
/// This is easy to do by accident: `sidecar up api` leaves all other services alone, whereas
/// `sidecar deploy api` removes them from this host.
pub(super) fn last_instance_error(services: &[&str]) -> Problem {
    let names = format_list(services);
    Problem::failed(
        "compose",
        format!("this would remove {names}, which no other host runs; nothing was changed"),
    )
    .with_cause("the arguments must list every service that this host should keep running")
    .with_remedy(
        "to deploy the same services as before, pass no service names; to confirm the removal, \
         add --remove-orphans",
    )
}

pub(super) fn ignored_override_notice(target: &OverrideFile) -> String {
    printable_message(&format!(
        "Wrote {}. A plain `docker compose up` does not read it, and would start all services on \
         this host.",
        target.path.display()
    ))
}

/// Returns the output of `--dry-run`: the numbered actions that a deploy would take.
pub(super) fn dry_run_lines(
    version: &ProjectVersion<'_>,
    steps: &[DeployStep<'_>],
    built: &[&str],
    pulled: &[&str],
) -> Vec<String> {
    let mut actions = Vec::new();
    for (action, services) in [("build", built), ("pull", pulled)] {
        if !services.is_empty() {
            actions.push(format!(
                "{action} {}, and replace those that get a new image",
                services.join(", ")
            ));
        }
    }
    actions.extend(steps.iter().map(|step| {
        match step {
            DeployStep::Start(services) => format!("start {}", version.progress_label(services)),
            DeployStep::Check(services) => {
                format!("wait for {} to become healthy", services.join(", "))
            }
            DeployStep::Retire(service) => format!("stop {service}"),
            DeployStep::Job(job) => format!("run {job}"),
            DeployStep::Replace(replacements) => replacements
                .iter()
                .map(describe_replacement)
                .collect::<Vec<_>>()
                .join("\n    and "),
            DeployStep::Remove { service, kept: 0 }
                if version
                    .plan
                    .containers_of(service)
                    .all(|container| container.is_stand_in) =>
            {
                format!("remove the stand-in {service}")
            }
            DeployStep::Remove { service, kept: 0 } => format!("remove {service}"),
            DeployStep::Remove { service, kept } => {
                format!("scale {service} down to {}", pluralize(kept, "container"))
            }
        }
    }));
    if actions.is_empty() {
        return vec![summary_line(version, steps, Duration::ZERO)];
    }
    let numbered = actions
        .iter()
        .zip(1..)
        .map(|(action, number)| format!("{number:2}. {action}\n"));
    numbered
        .collect::<String>()
        .lines()
        .map(printable_message)
        .chain(["Nothing was changed.".to_owned()])
        .collect()
}

fn describe_replacement(
    ServiceReplacement { services, strategy }: &ServiceReplacement<'_>,
) -> String {
    let services = services.join(", ");
    match strategy {
        ReplacementStrategy::StartFirst => {
            format!("replace {services}: start the new container before stopping the old one")
        }
        ReplacementStrategy::ViaTemporary => format!(
            "replace {services}: start the new container before stopping the old one, then \
             recreate it at the old IP address"
        ),
        ReplacementStrategy::StopFirst(reason) => {
            format!("replace {services}: stop the old container first, because {reason}")
        }
    }
}

pub(super) fn summary_line(
    version: &ProjectVersion<'_>,
    steps: &[DeployStep<'_>],
    time: Duration,
) -> String {
    let (project, host) = (&version.project.name, &version.plan.cluster.hostname);
    let only_checks = steps
        .iter()
        .all(|step| matches!(step, DeployStep::Check(_)));
    printable_message(&match only_checks {
        true => format!("{project} is up to date on {host}."),
        false => format!(
            "Deployed {project} on {host} in {:.1} s.",
            time.as_secs_f64()
        ),
    })
}

/// Returns the warning for a failed deploy that left old containers, started by plain Compose,
/// running beside new ones. The old containers connect to other services directly, not through the
/// stand-ins that forward between hosts.
pub(super) fn mixed_containers_warning(
    version: &ProjectVersion<'_>,
    containers: &[LocalContainer],
) -> Option<Problem> {
    let is_new = |container: &LocalContainer| version.is_created_by_this_run(container);
    let running = containers
        .iter()
        .filter(|container| container.is_up() && !container.is_stand_in);
    let (new, mut left): (Vec<_>, Vec<_>) = running.cloned().partition(is_new);
    left.retain(LocalContainer::is_unmanaged);
    if new.is_empty() || left.is_empty() {
        return None;
    }
    let what = format!(
        "{} may still connect to the old IP address of {}",
        format_service_names(&left),
        format_service_names(&new)
    );
    let problem = Problem::warning("compose", what).with_cause(
        "containers that plain `docker compose` started connect directly, not through sidecar",
    );
    Some(problem.with_remedy("run `docker restart` on those that cache DNS results, as nginx does"))
}

/// Builds the table shown after a failed deploy, with the version of each local service.
pub(super) fn versions_table(
    version: &ProjectVersion<'_>,
    containers: &[LocalContainer],
    outdated: &BTreeSet<String>,
    instances: &[Instance],
) -> Table {
    let mut table = Table::new(["SERVICE", "HERE", "OTHER HOSTS"]);
    let describe = |container: &LocalContainer| {
        let age = match outdated.contains(&container.id) {
            true => "old",
            false if version.is_created_by_this_run(container) => "new",
            false => "unchanged",
        };
        let state = if container.is_up() {
            String::new()
        } else {
            format!("({})", container.status.as_str())
        };
        let words = [
            age,
            image_without_registry(container.image.as_deref().unwrap_or_default()),
            &state,
        ];
        Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" ")
    };
    for name in version
        .services()
        .filter(|name| version.runs_real_service(name))
    {
        let (qualified, host) = (version.qualified_name(name), &version.plan.cluster.hostname);
        let (mut here, mut elsewhere) = (BTreeSet::new(), BTreeSet::new());
        here.extend(
            containers
                .iter()
                .filter(|container| container.service == name)
                .map(describe),
        );
        let others = instances.iter().filter(|other| {
            other.name == qualified && other.hostname != *host && !other.is_tombstone()
        });
        elsewhere.extend(others.map(|other| {
            format!(
                "{} {}",
                other.hostname,
                image_without_registry(&other.image)
            )
        }));
        table.add_row([qualified, format_list(here), format_list(elsewhere)]);
    }
    table
}

/// The name and tag of an image, without its registry.
fn image_without_registry(image: &str) -> &str {
    image.rsplit_once('/').map_or(image, |(_, last)| last)
}
