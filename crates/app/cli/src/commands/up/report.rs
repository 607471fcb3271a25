//! The output of `sidecar up`, `down` and `ps`.

use std::{collections::BTreeSet, time::Duration};

use compose::{options::DeployStageKind, output::format_size, rules::ServiceDeployAction};
use multi_host::{
    plan::{Host, RunStep, UpOptions, inputs::ReadOnlyMountCopy},
    run::up::DeployRunPlan,
};
use sys::text::pluralize;

use crate::terminal::{table::Table, text::printable_message};

const CONTAINER_TABLE_HEADINGS: [&str; 6] =
    ["SERVICE", "HOST", "STATUS", "IMAGE", "PORTS", "REVISION"];

/// Builds the table of steps that `--dry-run` prints.
pub(super) fn dry_run_table(
    hosts: &[Host],
    DeployRunPlan {
        join_plan, steps, ..
    }: &DeployRunPlan,
    builds: bool,
) -> Table {
    let build = |host: &Host| {
        let built = host
            .report
            .services
            .iter()
            .filter(|service| builds && service.is_local && service.is_built);
        let built: Vec<_> = built.map(|service| &*service.name).collect();
        (!built.is_empty()).then(|| {
            format!(
                "build {}, and replace those that get a new image",
                built.join(", ")
            )
        })
    };
    let inviter = &hosts[join_plan.inviter.unwrap_or_default()].destination;
    let mut groups: Vec<Vec<(usize, String)>> = vec![
        hosts
            .iter()
            .map(|host| format!("send the project to {}", host.description.directory))
            .enumerate()
            .collect(),
        hosts
            .iter()
            .enumerate()
            .filter_map(|(index, host)| Some((index, build(host)?)))
            .collect(),
        join_plan
            .joiners
            .iter()
            .map(|host| (*host, format!("join the cluster of {inviter}")))
            .collect(),
    ];
    groups.extend(steps.iter().map(|step| step_actions_by_host(hosts, step)));
    steps_table(hosts, groups.into_iter())
}

/// Builds a table of deploy steps. Each step lists the actions that its hosts run at the same time.
pub(super) fn steps_table(
    hosts: &[Host],
    groups: impl Iterator<Item = Vec<(usize, String)>>,
) -> Table {
    let mut table = Table::new(["STEP", "HOST", "ACTION"]);
    for (number, group) in (1..).zip(groups.filter(|group| !group.is_empty())) {
        for (host, action) in &group {
            table.add_row([&*number.to_string(), &hosts[*host].destination, action]);
        }
    }
    table
}

fn step_actions_by_host(hosts: &[Host], step: &RunStep) -> Vec<(usize, String)> {
    let stages = match step {
        RunStep::Stages(stages) => stages,
        RunStep::Copy(ReadOnlyMountCopy { from, to, transfer }) => {
            let (name, host) = (&transfer.source.source, &hosts[*to].destination);
            return vec![(
                *from,
                format!("copy {name} ({}) to {host}", format_size(transfer.bytes)),
            )];
        }
        RunStep::Move(moved) => {
            let what = if moved.transfers.is_empty() {
                "it (without copying data)".to_owned()
            } else {
                let bytes = moved.transfers.iter().map(|transfer| transfer.bytes).sum();
                format!("the data ({})", format_size(bytes))
            };
            return vec![(
                moved.from,
                format!(
                    "stop {}, and move {what} to {}",
                    moved.services.join(", "),
                    hosts[moved.to].destination
                ),
            )];
        }
    };
    let mut actions = Vec::new();
    for (index, stage) in stages {
        let host = &hosts[*index];
        let removed = || {
            host.services_leaving_host()
                .chain(&host.work.orphans)
                .cloned()
                .collect()
        };
        let subjects: Vec<_> = if stage.kind == DeployStageKind::Remove {
            removed()
        } else {
            stage.subjects.clone()
        };
        let Some(first) = subjects.first() else {
            if stage.kind == DeployStageKind::Start {
                actions.push((
                    *index,
                    format!(
                        "start the stand-ins that {} needs",
                        stage.arriving.join(", ")
                    ),
                ));
            }
            continue;
        };
        let verb = match (stage.kind, host.action_for(first)) {
            (DeployStageKind::Remove, _) => "remove",
            (DeployStageKind::Check, _) | (_, Some(ServiceDeployAction::Check)) => {
                "check the health of"
            }
            (_, Some(ServiceDeployAction::Start)) => "start",
            (_, Some(ServiceDeployAction::Replace)) => "replace",
            (_, Some(ServiceDeployAction::Run) | None) => "run",
        };
        actions.push((*index, format!("{verb} {}", subjects.join(", "))));
    }
    actions
}

/// Returns the names of the project's services that have a container on any of `hosts`.
pub(super) fn services_with_containers<'a>(
    hosts: &'a [Host],
    project: &'a str,
) -> BTreeSet<&'a str> {
    hosts
        .iter()
        .flat_map(|host| host.containers(project))
        .map(|container| &*container.service)
        .collect()
}

/// Builds the table of which service runs on which host. It includes services that `sidecar.yaml`
/// assigns to a host but that have no container. Empty `names` selects all services.
pub(crate) fn placement_table(hosts: &[Host], project: &str, names: &[String]) -> Table {
    container_table(
        hosts,
        project,
        names,
        &CONTAINER_TABLE_HEADINGS[..CONTAINER_TABLE_HEADINGS.len() - 1],
    )
}

/// Builds the table shown after a failed deploy, with each container's revision.
pub(super) fn revisions_table(hosts: &[Host], project: &str) -> Table {
    let mut table = container_table(hosts, project, &[], &CONTAINER_TABLE_HEADINGS);
    table.prioritise_columns(&["SERVICE", "HOST", "STATUS", "REVISION"]);
    table
}

fn container_revision(host: &Host, container: &str) -> Option<String> {
    let mut all = host.statuses.iter().flat_map(|status| &status.containers);
    Some(
        all.find(|other| other.name == container)?
            .describe_revision(),
    )
}

fn container_table(hosts: &[Host], project: &str, names: &[String], columns: &[&str]) -> Table {
    let mut table = Table::new(columns.iter().copied());
    let mut add =
        |cells: [&str; CONTAINER_TABLE_HEADINGS.len()]| table.add_row(&cells[..columns.len()]);
    let mut all = services_with_containers(hosts, project);
    all.extend(
        hosts
            .iter()
            .flat_map(|host| &host.listed)
            .map(String::as_str),
    );
    for service in all
        .into_iter()
        .filter(|service| names.is_empty() || names.iter().any(|name| name == service))
    {
        for host in hosts {
            let mut own = host
                .containers(project)
                .filter(|container| container.service == service)
                .peekable();
            if own.peek().is_none() && host.listed.iter().any(|name| name == service) {
                add([service, &host.destination, "no container", "", "", ""]);
            }
            for container in own {
                let mut status = container.status.clone();
                status.extend(
                    container
                        .other_home
                        .iter()
                        .map(|home| format!(", outdated: its home is {home}")),
                );
                add([
                    service,
                    &host.destination,
                    &status,
                    &container.image,
                    &container.ports,
                    &container_revision(host, &container.name).unwrap_or_default(),
                ]);
            }
        }
    }
    table
}

pub(super) fn summary_line(
    project: &str,
    hosts: &[Host],
    plan: &DeployRunPlan,
    options: &UpOptions,
    time: Duration,
) -> String {
    let subject = if options.services.is_empty() {
        project.to_owned()
    } else {
        format!("{project} ({})", options.services.join(", "))
    };
    let has_changes = plan.steps.iter().any(|step| step.makes_changes(hosts));
    let hosts = pluralize(hosts.len(), "host");
    let text = if has_changes {
        format!(
            "Deployed {subject} on {hosts} in {:.1} s.",
            time.as_secs_f64()
        )
    } else {
        format!("{subject} is up to date on {hosts}.")
    };
    let text = with_skipped_hosts(text, &options.skip);
    match &plan.versions.mismatch {
        Some(warning) => printable_message(&format!(
            "{text} But {}; {}",
            warning.what,
            warning.remedy_with_command()
        )),
        None => text,
    }
}

/// Appends a reminder about skipped hosts to a command's summary line.
pub(super) fn with_skipped_hosts(mut text: String, skipped: &[String]) -> String {
    if !skipped.is_empty() {
        text += &format!(
            " Run the command again when {} is back.",
            skipped.join(" or ")
        );
    }
    printable_message(&text)
}
