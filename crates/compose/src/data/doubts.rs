//! Warnings for the steps that the rule cannot judge. For example, no engine remembers after `down` when a service last ran.

use host::text::some_of;
use problem::Problem;
use routes::DATA_PART;

use super::{
    hazards::relinked_mount,
    homes::has_handed_over,
    local::{empty_mount, has_files, is_borrowed, lost_mount, may_have_data, present_records},
    remote::remote_data,
};
use crate::{
    plan::Plan,
    project::{Files, Mount, MountRecord, contents::is_named_for_logs},
    rules::FailedCheck,
};

/// Returns at most one warning for each service.
pub fn doubts(plan: &Plan<'_>) -> Vec<FailedCheck> {
    let names = plan
        .names()
        .filter(|name| may_have_data(plan, name) && !plan.cluster.is_guest);
    let doubts = names.filter_map(|name| {
        let doubt = if !plan.local.contains(name.as_str()) {
            unexplained_files(plan, name)
        } else if plan.previous.services.contains(name) {
            second_replica(plan, name)
                .or_else(|| logs_left_behind(plan, name))
                .or_else(|| changed_mount(plan, name))
        } else {
            unseen_data(plan, name)
                .or_else(|| unproven_copy(plan, name))
                .or_else(|| logs_left_behind(plan, name))
                .or_else(|| changed_mount(plan, name))
        };
        Some(FailedCheck::data_at_risk(name, doubt?))
    });
    doubts.collect()
}

fn logs_left_behind(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let scan = &plan.project.scan;
    let directory_of = |record: &MountRecord| {
        if scan.log_directories.contains(&record.source) {
            return scan
                .of(Some(&record.source))
                .is_filled()
                .then(|| record.source.to_string());
        }
        let source = &relinked_mount(plan, plan.container(name)?, record)?.source;
        is_named_for_logs(source.as_ref()).then(|| format!("the previous target of {source}"))
    };
    let directory = present_records(plan, name).iter().find_map(directory_of)?;
    let what = format!("{name} leaves its logs behind in {directory}");
    let problem = Problem::warning(DATA_PART, what);
    Some(problem.fix("to keep them together, mount the same directory in every deploy"))
}

/// Replicas may share uploads, but not the files of a database. Nothing shows which it is.
fn second_replica(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let service = &plan.project.services[name];
    let is_single = plan.containers_of(name).count() == 1;
    let mount = service
        .data_mounts()
        .find(|mount| plan.project.contents(mount).files == Files::Data)?;
    (is_single && service.replicas() > 1).then(|| {
        Problem::warning(
            DATA_PART,
            format!(
                "all replicas of {name} may write to {}",
                mount.title_with_path()
            ),
        )
        .fix("if it is a database, run only one")
    })
}

fn unseen_data(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let mount = lost_mount(plan, name).filter(|_| remote_data(plan, name).is_none())?;
    let foreign = plan
        .project
        .scan
        .foreign_mounts
        .iter()
        .find(|(_, record)| record.service == name);
    let cause = match (foreign, &plan.cluster.inventories.unanswered[..]) {
        (Some((container, record)), _) => format!(
            "{container} has {}, but belongs to a project with another name",
            record.source
        ),
        (_, []) if mount.is_bind() => {
            "no host shows earlier data, but `docker compose down` leaves no trace of a directory"
                .to_owned()
        }
        (_, []) => return None,
        (_, hosts) => format!(
            "{} cannot be asked for earlier data: the host or its engine is away, or its agent is older than 0.6.0",
            some_of(hosts)
        ),
    };
    let what = format!("{name} starts without data in {}", mount.title());
    let problem = Problem::warning(DATA_PART, what);
    Some(
        problem
            .because(cause)
            .fix("if it is to go on with earlier data, run it where that is, or copy that first"),
    )
}

fn unproven_copy(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let from =
        remote_data(plan, name).filter(|from| !from.service.is_running && has_files(plan, name))?;
    let host = some_of(&from.hosts);
    let cause = match (from.service.last_run, empty_mount(plan, name)) {
        (None, _) => format!("no container on {host} shows when it last ran"),
        (Some(_), mount) => format!("{} is empty", mount?.title()),
    };
    let what = format!("the copy of {name} on this host may be incomplete");
    let problem = Problem::warning(DATA_PART, what);
    Some(
        problem
            .because(cause)
            .fix(format!("if {host} has more, copy again")),
    )
}

fn unexplained_files(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    if !plan.is_first_call() || has_handed_over(plan, name, None) {
        return None;
    }
    let mut mounts = plan.project.services[name].data_mounts();
    let mount = mounts.find(|mount| {
        plan.project.contents(mount).files == Files::Unwritten
            && !mount.is_source
            && !is_borrowed(plan, name, mount)
    })?;
    let problem = Problem::warning(
        DATA_PART,
        format!(
            "{name} is left out, and {} has files on this host",
            mount.title()
        ),
    );
    Some(problem.fix(format!(
        "if they are its data and no settings, name {name} here"
    )))
}

/// Only the user knows whether a program follows its volume to another path, or writes to an empty one when it stops.
fn changed_mount(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let is_running = plan
        .service_container(name)
        .is_some_and(|own| own.is_running);
    let records = present_records(plan, name);
    let is_new = |mount: &&Mount| !records.iter().any(|record| mount.is_at(&record.path));
    records.iter().find_map(|record| {
        let MountRecord { source, path, .. } = record;
        if let Some(mount) = service.mount_of(source).filter(is_new)
            && !service.stores_at(path)
        {
            let what = format!(
                "{name} now gets {source} at {} in place of {path}",
                mount.target
            );
            return Some(
                Problem::warning(DATA_PART, what)
                    .fix("make sure that the program looks for its data at the new path"),
            );
        }
        let is_left_empty = project.scan.of(Some(source)).files == Files::None
            && project.next_source(name, record).as_ref() != Some(source);
        let what = format!(
            "{name} gets another volume at {path}, and whatever it saves on exit stays in {source}"
        );
        (is_running && is_left_empty && source.is_anonymous() && !service.saves_on_exit(name)).then(
            || {
                Problem::warning(DATA_PART, what)
                    .fix("if it keeps data in memory, stop it and copy the files first")
            },
        )
    })
}
