//! Warnings for cases where there is too little evidence to tell whether a deploy would lose data.
//! For example, after `docker compose down`, Docker no longer knows when a service last ran.

use problem::Problem;
use routes::DATA_AT_RISK_COMPONENT;
use sys::text::format_list;

use super::{
    hazards::find_relinked_mount,
    homes::has_handed_over_data,
    local::{
        current_mount_records, empty_mount_if_none_has_data, find_empty_data_mount,
        has_files_in_data_mounts, is_temporary_or_foreign, needs_data_checks,
    },
    remote::find_data_on_other_hosts,
};
use crate::{
    plan::Plan,
    project::{
        DataMountRecord, ForeignMount, MountFilesKind, ServiceMount,
        contents::has_log_directory_name,
    },
    rules::FailedCheck,
};

/// Returns warnings about possible data loss, at most one for each service.
pub fn find_data_warnings(plan: &Plan<'_>) -> Vec<FailedCheck> {
    let names = plan
        .service_names()
        .filter(|name| needs_data_checks(plan, name) && !plan.cluster.is_guest);
    let warnings = names.filter_map(|name| {
        let warning = if !plan.local.contains(name.as_str()) {
            orphaned_files_warning(plan, name)
        } else if plan.previous.services.contains(name) {
            deleted_volume_warning(plan, name)
                .or_else(|| second_replica_warning(plan, name))
                .or_else(|| abandoned_logs_warning(plan, name))
                .or_else(|| changed_mount_warning(plan, name))
        } else {
            data_not_found_warning(plan, name)
                .or_else(|| unverified_copy_warning(plan, name))
                .or_else(|| abandoned_logs_warning(plan, name))
                .or_else(|| changed_mount_warning(plan, name))
        };
        Some(FailedCheck::data_at_risk(name, warning?))
    });
    warnings.collect()
}

/// Warns if an anonymous volume of the service is gone. `docker volume prune` deletes such volumes
/// once their container is removed.
fn deleted_volume_warning(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let mut records = plan.container_saved_by_down(name)?.records.iter();
    let record = records.find(|record| {
        record.source.is_anonymous()
            && plan.project.scan.contents_of(Some(&record.source)).files == MountFilesKind::Missing
    })?;
    let problem = Problem::warning(
        DATA_AT_RISK_COMPONENT,
        format!("{name} starts without data in {}", record.path),
    );
    Some(
        problem
            .with_cause("its anonymous volume was deleted after `sidecar down`")
            .with_remedy("restore a backup if you need that data"),
    )
}

fn abandoned_logs_warning(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let scan = &plan.project.scan;
    let directory_of = |record: &DataMountRecord| {
        if scan.log_directories.contains(&record.source) {
            return scan
                .contents_of(Some(&record.source))
                .has_files()
                .then(|| record.source.to_string());
        }
        let source = &find_relinked_mount(plan, plan.newest_container(name)?, record)?.source;
        has_log_directory_name(source.as_ref()).then(|| format!("the previous target of {source}"))
    };
    let directory = current_mount_records(plan, name)
        .iter()
        .find_map(directory_of)?;
    let what = format!("{name} leaves its logs behind in {directory}");
    let problem = Problem::warning(DATA_AT_RISK_COMPONENT, what);
    Some(problem.with_remedy("to keep all logs together, mount the same directory in every deploy"))
}

/// Warns when a service with data scales beyond one replica. Replicas may share uploads but not
/// database files, and sidecar cannot tell the two apart.
fn second_replica_warning(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let service = &plan.project.services[name];
    let is_single = plan.containers_of(name).count() == 1;
    let mount = service
        .data_mounts()
        .find(|mount| plan.project.mount_contents(mount).files == MountFilesKind::Data)?;
    (is_single && service.replicas() > 1).then(|| {
        Problem::warning(
            DATA_AT_RISK_COMPONENT,
            format!(
                "all replicas of {name} may write to {}",
                mount.display_name_with_path()
            ),
        )
        .with_remedy(format!("if {name} is a database, run only one replica"))
    })
}

fn data_not_found_warning(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let mount = empty_mount_if_none_has_data(plan, name)
        .filter(|_| find_data_on_other_hosts(plan, name).is_none())?;
    let scan = &plan.project.scan;
    let foreign = scan.foreign_mounts.iter().find(
        |ForeignMount {
             container, record, ..
         }| {
            record.service == name
                && scan.similar_containers.contains(container)
                && mount.has_similar_source_name(&record.source)
        },
    );
    // Determine whether any host's directories were left out of the search for the data. A host's
    // directories are scanned only if that host takes part in `sidecar up`.
    let has_unchecked_host = match &plan.stage {
        Some(stage) => !stage.covers_all_hosts,
        None => plan.cluster.remote_inventories().next().is_some(),
    };
    let cause = match (foreign, &plan.cluster.inventories.unanswered[..]) {
        (
            Some(ForeignMount {
                container, record, ..
            }),
            _,
        ) if plan.is_first_run() => format!(
            "the container {container} uses {}, but belongs to a project with another name",
            record.source
        ),
        (_, []) if mount.is_bind() && has_unchecked_host => {
            "no earlier data was found, but sidecar cannot find bind mounts after `docker compose \
             down`"
                .to_owned()
        }
        (_, []) => return None,
        (_, hosts) => format!(
            "cannot check {} for earlier data: the host or its Docker daemon is down",
            format_list(hosts)
        ),
    };
    let what = format!("{name} starts without data in {}", mount.display_name());
    let problem = Problem::warning(DATA_AT_RISK_COMPONENT, what);
    Some(problem.with_cause(cause).with_remedy(format!(
        "ignore this for a new service or a staging copy; if {name} should have its earlier data, \
         stop it and copy the data to {}",
        plan.cluster.hostname
    )))
}

fn unverified_copy_warning(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let from = find_data_on_other_hosts(plan, name)
        .filter(|from| !from.service.is_running && has_files_in_data_mounts(plan, name))?;
    let host = format_list(&from.hosts);
    let cause = match (from.service.last_run, find_empty_data_mount(plan, name)) {
        (None, _) => {
            format!("cannot tell when {name} last ran on {host}, because its container was removed")
        }
        (Some(_), mount) => format!("{} is empty", mount?.display_name()),
    };
    let what = format!(
        "the data that was copied for {name} to {} may be incomplete",
        plan.cluster.hostname
    );
    let problem = Problem::warning(DATA_AT_RISK_COMPONENT, what);
    Some(
        problem
            .with_cause(cause)
            .with_remedy(format!("if {host} has newer data, copy it again")),
    )
}

fn orphaned_files_warning(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    if !plan.is_first_run()
        || !plan.is_in_running_project(name)
        || has_handed_over_data(plan, name, None)
    {
        return None;
    }
    let mut mounts = plan.project.services[name].data_mounts();
    let mount = mounts.find(|mount| {
        plan.project.mount_contents(mount).files == MountFilesKind::Unwritten
            && !mount.is_source
            && !is_temporary_or_foreign(plan, name, mount)
    })?;
    let own = &plan.cluster.hostname;
    let problem = Problem::warning(
        DATA_AT_RISK_COMPONENT,
        format!(
            "{name} will not run on {own}, but {} has files on that host",
            mount.display_name()
        ),
    );
    Some(problem.with_remedy(format!(
        "if these files are data rather than configuration, {}",
        plan.fix_advice_wording().how_to_add_service(name, own)
    )))
}

/// Warns when a volume moves to another path in the container, or when an empty anonymous volume is
/// replaced. These are only warnings, since sidecar cannot know whether the application uses the
/// new path, or writes to the volume on exit.
fn changed_mount_warning(plan: &Plan<'_>, name: &str) -> Option<Problem> {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let is_running = plan
        .newest_real_container(name)
        .is_some_and(|own| own.is_running);
    let records = current_mount_records(plan, name);
    let is_new =
        |mount: &&ServiceMount| !records.iter().any(|record| mount.has_target(&record.path));
    records.iter().find_map(|record| {
        let DataMountRecord { source, path, .. } = record;
        if let Some(mount) = service.data_mount_with_source(source).filter(is_new)
            && !service.has_data_mount_at(path)
        {
            let what = format!(
                "{name} now mounts {source} at {} instead of {path}",
                mount.target
            );
            return Some(
                Problem::warning(DATA_AT_RISK_COMPONENT, what).with_remedy(format!(
                    "make sure that {name} looks for its data at the new path"
                )),
            );
        }
        let is_left_empty = project.scan.contents_of(Some(source)).files == MountFilesKind::None
            && project.next_mount_source(name, record).as_ref() != Some(source);
        let what = format!(
            "{name} gets a different volume at {path}, and whatever the old container saves on \
             exit stays in {source}"
        );
        (is_running
            && is_left_empty
            && source.is_anonymous()
            && !service.may_save_data_on_exit(name))
        .then(|| {
            Problem::warning(DATA_AT_RISK_COMPONENT, what).with_remedy(format!(
                "if {name} needs those files, stop it and copy them into the new volume"
            ))
        })
    })
}
