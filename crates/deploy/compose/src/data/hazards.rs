//! Finds risks of data loss by comparing where a service's data is now with where the plan puts it.
//! A *mount source* is a volume or a bind-mounted host path.
//!
//! A plan can move a service in three ways:
//! - From another host to this one. [`find_data_copy_defect`] checks that the data was copied here.
//! - Between two mount sources on this host. [`find_data_copy_defect`] checks the new source.
//! - Away from this host. The receiving host checks its own copy, and then becomes the service's
//!   home (the host recorded as holding its data).

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use catalog::Timestamp;
use docker::is_for_logs_or_sockets;

use super::{
    homes::{has_handed_over_data, is_former_home},
    local::{
        current_mount_records, empty_mount_if_none_has_data, is_orphaned_volume,
        is_temporary_or_foreign, needs_data_checks, was_mount_source_used,
    },
    remote::{ServiceDataOnOtherHosts, find_data_on_other_hosts},
};
use crate::{
    plan::Plan,
    project::{
        ComposeService, DataMountRecord, LocalContainer, MountFilesKind, MountRole, MountSource,
        ScannedMountSummary, ServiceMount, contents::has_log_directory_name,
    },
    rules::ServiceDataPresence,
};

/// Slack for comparing timestamps: Docker reports volume times in whole seconds, and host clocks
/// differ slightly.
const DATA_TIMESTAMP_SKEW_MAX: Duration = Duration::from_secs(2);

/// Why a mount source does not count as an up-to-date copy of the original data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InvalidDataCopyReason {
    Empty,
    /// The original container is still running and may write more data.
    Running,
    /// A container has already used the mount source, so its files may not be a copy of the
    /// original.
    Used,
    /// The original container ran after the data was copied.
    Older,
}

/// A way in which the plan could lose a service's data, or split it into diverging copies.
#[derive(Debug)]
pub(crate) enum DataHazard<'a> {
    /// The service moves to this host without its data. `mount` is the mount that lacks the data,
    /// or `None` for a volume that the image declares.
    MovedWithoutData {
        from: ServiceDataOnOtherHosts,
        mount: Option<&'a ServiceMount>,
        defect: InvalidDataCopyReason,
    },
    /// The service switches to another mount source on this host.
    ChangedMountSource {
        from: DataMountRecord,
        to: Option<MountSource>,
        defect: InvalidDataCopyReason,
    },
    /// The mounts are unchanged, but the variable or symlink named by `display_name` no longer
    /// points to the data at `path`.
    ChangedDataPath { display_name: String, path: String },
    /// The service leaves this host, although it has data in the named mount source.
    DataLeftBehind(String),
    /// The service would write to a mount source that another running container still uses.
    SecondWriter {
        /// The container's project, unless it is an orphan of this one.
        other_project: Option<&'a str>,
        container: &'a str,
        record: &'a DataMountRecord,
    },
    /// This host is the service's home, but has neither its data nor a record of having run it, as
    /// after a reinstall.
    LostHome(&'a ServiceMount),
}

/// Whether the container that wrote the original data is running, and when it last ran. A copy of
/// that data is up to date only if it was made afterwards.
#[derive(Debug, Clone, Copy)]
struct SourceContainerRunState {
    is_running: bool,
    last_run: Option<Timestamp>,
}

/// Checks whether `copy` is up to date: it must be non-empty, unused, and made after the original
/// container last ran.
fn find_data_copy_defect(
    original: SourceContainerRunState,
    copy: ScannedMountSummary,
    was_used: bool,
) -> Option<InvalidDataCopyReason> {
    let is_older = copy
        .filled_at
        .zip(original.last_run)
        .is_some_and(|(made, last_run)| made.plus(DATA_TIMESTAMP_SKEW_MAX) < last_run);
    if !copy.has_files() {
        Some(InvalidDataCopyReason::Empty)
    } else if was_used {
        Some(InvalidDataCopyReason::Used)
    } else if original.is_running {
        Some(InvalidDataCopyReason::Running)
    } else {
        is_older.then_some(InvalidDataCopyReason::Older)
    }
}

/// Reports whether this host has the data that a service's clients use.
pub fn local_data_state(plan: &Plan<'_>, name: &str) -> ServiceDataPresence {
    let (service, container) = (
        &plan.project.services[name],
        plan.newest_real_container(name),
    );
    if plan.unfinished_copies.contains(&name) && service.is_stateful() {
        ServiceDataPresence::Declared
    } else if !needs_data_checks(plan, name) || service.is_hidden_from_discovery() {
        // A hidden service (one that is not announced to the cluster) has only local clients.
        ServiceDataPresence::None
    } else if has_handed_over_data(plan, name, container) {
        ServiceDataPresence::HandedOver
    } else if describe_data_left_behind(plan, name, container).is_some() {
        ServiceDataPresence::Here
    } else if service.is_stateful() {
        ServiceDataPresence::Declared
    } else {
        ServiceDataPresence::None
    }
}

/// Returns the ways in which the plan endangers the data of one service. `containers` are the
/// existing containers that the plan keeps or replaces.
pub(crate) fn find_hazards<'a>(
    plan: &Plan<'a>,
    name: &str,
    containers: &'a [LocalContainer],
) -> Vec<DataHazard<'a>> {
    let container = containers
        .iter()
        .find(|container| container.service == name && !container.is_stand_in);
    let mut hazards = Vec::new();
    if !needs_data_checks(plan, name) {
        return hazards;
    }
    if !plan.local.contains(name) {
        hazards.extend(
            describe_data_left_behind(plan, name, container).map(DataHazard::DataLeftBehind),
        );
    } else if !plan.cluster.is_guest {
        // These checks are skipped on a guest, since no client in the cluster uses a guest's
        // services.
        match find_data_on_other_hosts(plan, name) {
            Some(from) => hazards.extend(moved_without_data_hazard(plan, name, from)),
            None => {
                hazards.extend(
                    current_mount_records(plan, name)
                        .into_iter()
                        .filter_map(|from| changed_source_hazard(plan, name, from)),
                );
                hazards.extend(
                    emptied_home_mount(plan, name)
                        .filter(|_| container.is_none())
                        .map(DataHazard::LostHome),
                );
            }
        }
        let last = container.or_else(|| plan.container_saved_by_down(name));
        hazards.extend(last.and_then(|container| changed_data_path_hazard(plan, container)));
        hazards.extend(second_writer_hazard(plan, name, containers));
    }
    hazards
}

fn moved_without_data_hazard<'a>(
    plan: &Plan<'a>,
    name: &str,
    from: ServiceDataOnOtherHosts,
) -> Option<DataHazard<'a>> {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let original = SourceContainerRunState {
        is_running: from.service.is_running,
        last_run: from.service.last_run,
    };
    let was_here = plan.previous.services.contains(name) || is_former_home(plan, name);
    let defect_of = |mount: &ServiceMount| {
        let was_used = was_here
            || mount
                .real_source
                .as_ref()
                .is_some_and(|source| was_mount_source_used(plan, source));
        find_data_copy_defect(original, project.mount_contents(mount), was_used)
    };
    // Find out what was copied to this host: real data, or only files that the service never
    // modified. `MountFilesKind` is ordered with real data last, so take the maximum over the
    // mounts that hold a valid copy.
    let copies = service
        .data_mounts()
        .filter(|mount| defect_of(mount).is_none());
    let copied = copies
        .map(|mount| project.mount_contents(mount).files)
        .max();
    // Decide which mounts need no valid copy from the old host. That host's mounts cannot be
    // inspected from here. So if one local mount holds copied data, assume that the mounts without
    // data hold configuration or were empty on the old host too.
    let is_excused = |mount: &ServiceMount| match project.mount_contents(mount).files {
        _ if mount.role == MountRole::Logs => copied.is_some(),
        MountFilesKind::Missing => mount.is_anonymous() && copied == Some(MountFilesKind::Data),
        MountFilesKind::None => copied == Some(MountFilesKind::Data),
        MountFilesKind::Unwritten => copied.is_some(),
        MountFilesKind::Data => false,
    };
    let lacking = service.data_mounts().filter(|mount| !is_excused(mount));
    let lacking = lacking.filter_map(|mount| Some((mount, defect_of(mount)?)));
    if let Some((mount, defect)) = lacking
        .min_by_key(|(mount, _)| project.mount_contents(mount).files == MountFilesKind::Unwritten)
    {
        return Some(DataHazard::MovedWithoutData {
            from,
            mount: Some(mount),
            defect,
        });
    }
    let has_image_volume = from
        .service
        .volume_paths
        .iter()
        .any(|path| !service.has_data_mount_at(path));
    let needed = if has_image_volume {
        MountFilesKind::Data
    } else {
        MountFilesKind::Unwritten
    };
    (copied < Some(needed)).then_some(DataHazard::MovedWithoutData {
        from,
        mount: None,
        defect: InvalidDataCopyReason::Empty,
    })
}

fn changed_source_hazard<'a>(
    plan: &Plan<'a>,
    name: &str,
    from: DataMountRecord,
) -> Option<DataHazard<'a>> {
    let scan = &plan.project.scan;
    let mut to = plan.project.next_mount_source(name, &from);
    to.take_if(|to| *to == from.source && is_orphaned_volume(plan, &from));
    let copy = scan.contents_of(to.as_ref());
    let container = plan.last_container(&from.service);
    let is_running = container.is_some_and(|container| container.is_running);
    let is_at_stake = match scan.contents_of(Some(&from.source)).files {
        _ if to.as_ref() == Some(&from.source) || is_for_logs_or_sockets(&from.path) => false,
        _ if scan.log_directories.contains(&from.source) => false,
        MountFilesKind::Missing => false,
        MountFilesKind::None => {
            is_running && plan.project.services[name].may_save_data_on_exit(name)
        }
        // Files that the service never modified count as configuration rather than data, so a
        // version may replace or drop them. They matter only if the mount switches to a source that
        // has no files.
        MountFilesKind::Unwritten => to.is_some() && !copy.has_files(),
        MountFilesKind::Data => true,
    };
    let original = SourceContainerRunState {
        is_running,
        last_run: container.and_then(|container| container.last_run),
    };
    let defect = find_data_copy_defect(
        original,
        copy,
        to.as_ref()
            .is_some_and(|source| was_mount_source_used(plan, source)),
    )?;
    is_at_stake.then_some(DataHazard::ChangedMountSource { from, to, defect })
}

fn changed_data_path_hazard<'a>(
    plan: &Plan<'a>,
    container: &LocalContainer,
) -> Option<DataHazard<'a>> {
    let (project, service) = (plan.project, &plan.project.services[&container.service]);
    for record in &container.records {
        let files = project.scan.contents_of(Some(&record.source)).files;
        // Report a mount whose symlink has changed, unless it held only logs. The symlink's old
        // target cannot be scanned, so only the directory's name can show that.
        let relinked = find_relinked_mount(plan, container, record);
        if let Some(mount) = relinked.filter(|mount| !has_log_directory_name(mount.source.as_ref()))
        {
            return Some(DataHazard::ChangedDataPath {
                display_name: mount.display_name(),
                path: record.path.clone(),
            });
        }
        for (variable, path) in &container.path_variables {
            let next = service
                .environment
                .get(variable)
                .and_then(|value| value.as_str());
            let is_changed = next.is_some_and(|next| {
                locate_changed_data_path(service, record, path, next).is_some()
            });
            if is_changed && files == MountFilesKind::Data {
                return Some(DataHazard::ChangedDataPath {
                    display_name: variable.clone(),
                    path: path.clone(),
                });
            }
        }
    }
    None
}

/// Where a variable such as `PGDATA` points after it stops pointing to the existing data.
pub(crate) enum ChangedDataPathTarget {
    /// The variable now points to another directory in the same mount. Holds that directory's path
    /// in the current container.
    Sibling(PathBuf),
    OutsideOfMount,
}

/// Compares the `old` and `new` values of a path variable such as `PGDATA`, and returns where `new`
/// points. Returns `None` if both values point to the same files, or if `old` is outside the mount
/// of `record`. Takes into account that the mount may have moved to another path in the container.
pub(crate) fn locate_changed_data_path(
    service: &ComposeService,
    record: &DataMountRecord,
    old: &str,
    new: &str,
) -> Option<ChangedDataPathTarget> {
    let subdirectory = Path::new(old).strip_prefix(&record.path).ok()?;
    let moved = service
        .data_mount_with_source(&record.source)
        .filter(|_| !service.has_data_mount_at(&record.path));
    match Path::new(new).strip_prefix(moved.map_or(&record.path, |mount| &mount.target)) {
        Ok(next) if next == subdirectory => None,
        Ok(next) => Some(ChangedDataPathTarget::Sibling(
            Path::new(&record.path).join(next),
        )),
        Err(_) => Some(ChangedDataPathTarget::OutsideOfMount),
    }
}

/// Finds a bind mount whose host path contains a symlink, such as `current`, that has been pointed
/// elsewhere since the container started. This check is only for the case that no earlier run has
/// recorded where the symlink pointed.
pub(super) fn find_relinked_mount<'a>(
    plan: &Plan<'a>,
    container: &LocalContainer,
    record: &DataMountRecord,
) -> Option<&'a ServiceMount> {
    // Docker creates a missing bind source when it starts a container. So if the source is missing
    // now, a symlink in its path must have changed.
    let is_missing =
        plan.project.scan.contents_of(Some(&record.source)).files == MountFilesKind::Missing;
    let mut mounts = plan.project.services[&container.service].data_mounts();
    mounts
        .find(|mount| mount.is_symlink_to(&record.source))
        .filter(|_| is_missing && container.is_running && plan.previous.records.is_empty())
}

/// Returns the display name of the mount source whose data clients would lose if the service left
/// this host.
fn describe_data_left_behind(
    plan: &Plan<'_>,
    name: &str,
    container: Option<&LocalContainer>,
) -> Option<String> {
    let (project, service) = (plan.project, &plan.project.services[name]);
    // An anonymous volume is always at risk: Compose does not mount it again once its container is
    // removed, wherever the service moves.
    if let Some(id) = container.and_then(|container| container.anonymous_volume.as_ref()) {
        return Some(format!(
            "the anonymous volume {id}, which Compose will not use again"
        ));
    }
    if has_handed_over_data(plan, name, container) || plan.unfinished_copies.contains(&name) {
        return None;
    }
    let was_chosen = plan.previous.services.contains(name);
    let had_plain_compose = plan.is_first_run() && !plan.cluster.is_guest;
    let was_taken_down = was_chosen && plan.container_saved_by_down(name).is_some();
    let is_in_use = |mount: &&ServiceMount| {
        let contents = project.mount_contents(mount);
        container.is_some()
            || (was_taken_down && contents.files != MountFilesKind::Missing)
            || (was_chosen && contents.has_files())
            || (had_plain_compose
                && contents.files == MountFilesKind::Data
                && !is_temporary_or_foreign(plan, name, mount))
    };
    if let Some(mount) = service
        .data_mounts()
        .filter(is_in_use)
        .max_by_key(|mount| project.mount_contents(mount).files)
    {
        return Some(mount.display_name_with_path());
    }
    // Also look for data in the mount sources that were recorded earlier, since the Compose file
    // may have switched to another source or renamed the service.
    let is_left = |record: &DataMountRecord| {
        let is_called = if record.service == name {
            was_chosen
        } else {
            plan.recorded_home_hostname(&record.service)
                .is_none_or(|home| *home == plan.cluster.hostname)
        };
        (is_called || had_plain_compose)
            && project.scan.contents_of(Some(&record.source)).files == MountFilesKind::Data
    };
    match current_mount_records(plan, name).into_iter().find(is_left) {
        Some(record) => Some(format!("{} at {}", record.source, record.path)),
        None => container
            .and_then(|_| service.stores_data_label_value())
            .map(|_| "its container".to_owned()),
    }
}

/// Finds a running container that already uses a mount source which this service is about to start
/// using. Only orphan containers and the same service in another project count. Other services in
/// this Compose file are ignored, since they may share a mount on purpose.
fn second_writer_hazard<'a>(
    plan: &Plan<'a>,
    name: &str,
    containers: &'a [LocalContainer],
) -> Option<DataHazard<'a>> {
    let project = plan.project;
    let running = containers.iter().filter(|container| container.is_running);
    let writers = running.flat_map(|container| {
        container
            .records
            .iter()
            .map(|record| (&*container.name, record))
    });
    let is_new = |source: &MountSource| {
        project.services[name]
            .data_mount_with_source(source)
            .is_some()
            && !writers
                .clone()
                .any(|(_, own)| own.service == name && own.source == *source)
    };
    let orphans = writers
        .clone()
        .filter(|(_, record)| !project.services.contains_key(&record.service))
        .map(|(container, record)| (None, container, record));
    let foreign_mounts = project
        .scan
        .foreign_mounts
        .iter()
        .map(|other| (Some(&*other.project), &*other.container, &other.record));
    let mut others = orphans.chain(foreign_mounts.filter(|(.., record)| record.service == name));
    let (other_project, container, record) = others.find(|(.., record)| {
        is_new(&record.source)
            && project.scan.contents_of(Some(&record.source)).files == MountFilesKind::Data
    })?;
    Some(DataHazard::SecondWriter {
        other_project,
        container,
        record,
    })
}

/// Detects that this host has lost a service's data, and returns the empty mount. That is the case
/// if this host is the service's home (the host recorded as holding its data) but has no data. It
/// does not count as a loss if the previous run already placed the service here, since the user may
/// have run `down -v`.
fn emptied_home_mount<'a>(plan: &Plan<'a>, name: &str) -> Option<&'a ServiceMount> {
    let has_callers = plan.service_names().any(|other| plan.runs_elsewhere(other));
    let is_unexpected = has_callers
        && plan.home_if_stateful(name).is_some()
        && !plan.previous.services.contains(name);
    empty_mount_if_none_has_data(plan, name).filter(|_| is_unexpected)
}
