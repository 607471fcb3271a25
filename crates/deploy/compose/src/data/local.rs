//! Locates each service's data on this host, from its containers and from the mounts that the
//! previous run recorded.

use crate::{
    plan::Plan,
    project::{
        DataMountRecord, MountFilesKind, MountRole, MountSource, Project, ServiceMount,
        servers::RemovedService, storage::upsert_record,
    },
};

/// Maximum number of stored records for mount sources that are no longer in use. Such records
/// accumulate if each version is deployed from a new directory.
const FORMER_MOUNT_RECORDS_MAX: usize = 32;

impl Project {
    /// Returns the mount source that the service's next container will have at the container path
    /// of `record`. Returns `None` if that container will start with no files at that path.
    pub(crate) fn next_mount_source(
        &self,
        name: &str,
        record: &DataMountRecord,
    ) -> Option<MountSource> {
        let service = self.services.get(name)?;
        let named = service
            .volumes
            .iter()
            .find(|mount| mount.has_target(&record.path) && !mount.is_anonymous());
        let is_inherited = record.source.is_anonymous() && record.service == name;
        match named {
            Some(mount) => mount.real_source.clone(),
            // Treat the source as unchanged if it is the service's own anonymous volume, or if the
            // service uses `volumes_from`. In the second case, the service that owns the volume is
            // checked instead.
            None if is_inherited || !service.volumes_from.is_empty() => Some(record.source.clone()),
            None if service.data_mount_with_source(&record.source).is_some() => {
                Some(record.source.clone())
            }
            None => {
                let above = service.volumes.iter().filter_map(|mount| {
                    Some((mount.target.len(), mount.host_source_of_path(&record.path)?))
                });
                above
                    .max_by_key(|(length, _)| *length)
                    .map(|(_, source)| source)
            }
        }
    }
}

/// Returns records of the mount sources (volumes or directories) that hold a service's data now,
/// including those recorded under an earlier name of the service.
pub fn current_mount_records(plan: &Plan<'_>, name: &str) -> Vec<DataMountRecord> {
    let present = plan.records.iter().filter(|record| !record.is_former);
    let own =
        present.filter(|record| record.service == name || looks_like_rename(plan, name, record));
    let matters = |record: &&DataMountRecord| {
        !is_orphaned_volume(plan, record)
            || plan
                .project
                .scan
                .contents_of(Some(&record.source))
                .has_files()
    };
    own.filter(matters)
        .cloned()
        .chain(guess_former_data_volume(plan, name))
        .collect()
}

/// Whether the record is for an anonymous volume whose container was removed, so that Compose will
/// not mount it again.
pub(crate) fn is_orphaned_volume(plan: &Plan<'_>, record: &DataMountRecord) -> bool {
    record.source.is_anonymous() && plan.container_saved_by_down(&record.service).is_some()
}

/// Whether the new service `name` looks like a rename of the removed service in `record`.
fn looks_like_rename(plan: &Plan<'_>, name: &str, record: &DataMountRecord) -> bool {
    let service = &plan.project.services[name];
    let is_new = !plan.previous.services.contains(name)
        && !plan.previous.stand_ins.contains_key(name)
        && !plan.runs_elsewhere(name);
    let orphan = plan.last_container(&record.service);
    let removed = RemovedService {
        path: &record.path,
        image: orphan.and_then(|orphan| orphan.image.as_deref()),
        is_recent: orphan.is_some() || plan.previous.services.contains(&record.service),
    };
    // Also compare the images: a volume that the image declares is not in the Compose file, so
    // there is no mount to compare.
    let has_same_image = record.source.is_anonymous()
        && removed.image.is_some()
        && service.image.as_deref() == removed.image;
    let has_same_mount = service.has_data_mount_at(&record.path)
        && service.data_mount_with_source(&record.source).is_some();
    is_new
        && !plan.project.services.contains_key(&record.service)
        && (has_same_mount || has_same_image || service.may_be_rename_of(&removed))
}

/// Guesses which leftover volume held the service's data. After `docker compose down`, nothing
/// links a volume to its service. So if the service's named volume is empty, and a volume that no
/// service mounts has data, that volume is assumed to be the service's.
fn guess_former_data_volume(plan: &Plan<'_>, name: &str) -> Option<DataMountRecord> {
    if !plan.is_first_run() || !plan.containers.is_empty() {
        return None;
    }
    let (project, scan) = (plan.project, &plan.project.scan);
    let mut mounts = project.services[name].data_mounts();
    let new = mounts
        .find(|mount| mount.is_named_volume() && !project.mount_contents(mount).has_files())?;
    let (spare, _) = scan.contents.iter().find(|(source, contents)| {
        contents.shows_use && contents.files == MountFilesKind::Data && !project.is_mounted(source)
    })?;
    Some(new.to_mount_record(name, spare, scan.at?))
}

/// Whether a container has already run with this mount source. If so, that container may have
/// written the files in it, so they do not prove that data was copied there.
pub(super) fn was_mount_source_used(plan: &Plan<'_>, source: &MountSource) -> bool {
    let is_there = |record: &DataMountRecord| record.source == *source;
    // Detect a container that mounts this source but has never run. That is not a use of the
    // source: some users run `docker compose create` before they copy data in.
    let is_prepared = plan
        .containers
        .iter()
        .any(|container| container.last_run.is_none() && container.records.iter().any(is_there));
    // The previous run may have recorded a mount source that no container has used yet. That is the
    // case if the service's container is older than the record and does not mount the source.
    let is_pending = |record: &DataMountRecord| {
        let earlier = plan
            .newest_container(&record.service)
            .map_or(&[][..], |container| &container.records);
        !record.is_former
            && earlier.iter().any(|other| other.since < record.since)
            && !earlier.iter().any(is_there)
    };
    plan.records
        .iter()
        .any(|record| is_there(record) && !is_pending(record))
        || (plan.project.scan.contents_of(Some(source)).shows_use && !is_prepared)
}

/// Whether the deploy switches a local service's existing data to a different volume or directory.
pub fn switches_mount_source(plan: &Plan<'_>, name: &str) -> bool {
    plan.local.contains(name)
        && current_mount_records(plan, name).iter().any(|record| {
            let source = Some(&record.source);
            plan.project.scan.contents_of(source).files == MountFilesKind::Data
                && !plan.project.scan.log_directories.contains(&record.source)
                && plan.project.next_mount_source(name, record).as_ref() != source
        })
}

/// Returns a data mount that would be empty when the local service starts. Ignores the mounts of a
/// running container, and anonymous volumes that the existing container keeps.
pub fn find_empty_data_mount<'a>(plan: &Plan<'a>, name: &str) -> Option<&'a ServiceMount> {
    let container = plan.newest_real_container(name);
    plan.project.services[name].data_mounts().find(|mount| {
        let is_kept = container.is_some_and(|own| {
            own.is_running || (mount.is_anonymous() && own.anonymous_volume.is_some())
        });
        !plan.project.mount_contents(mount).has_files()
            && !is_kept
            && mount.role != MountRole::Logs
            && !was_empty_at_down(plan, name, mount)
    })
}

/// Whether an empty mount was already empty when `sidecar down` ran, rather than having been
/// deleted or recreated since.
fn was_empty_at_down(plan: &Plan<'_>, name: &str, mount: &ServiceMount) -> bool {
    let mut saved = plan
        .previous
        .saved_containers
        .iter()
        .filter(|saved| saved.service == name);
    saved.any(|saved| {
        let Some(record) = saved
            .records
            .iter()
            .find(|record| mount.has_target(&record.path))
        else {
            return false;
        };
        let contents = plan.project.scan.contents_of(Some(&record.source));
        match record.source {
            MountSource::Path(_) => saved.empty_binds.contains(&record.source),
            _ => contents.files == MountFilesKind::None && contents.filled_at <= saved.last_run,
        }
    })
}

/// Like [`find_empty_data_mount`], but returns `None` if another mount has data, because the empty
/// one may then be unused.
pub(crate) fn empty_mount_if_none_has_data<'a>(
    plan: &Plan<'a>,
    name: &str,
) -> Option<&'a ServiceMount> {
    let mut mounts = plan.project.services[name].data_mounts();
    let has_data =
        mounts.any(|mount| plan.project.mount_contents(mount).files == MountFilesKind::Data);
    find_empty_data_mount(plan, name).filter(|_| !has_data)
}

/// Whether this host has files in any mount of a service.
pub fn has_files_in_data_mounts(plan: &Plan<'_>, name: &str) -> bool {
    let mut mounts = plan.project.services[name].data_mounts();
    mounts.any(|mount| plan.project.mount_contents(mount).has_files())
}

/// Records which volumes and directories will hold each service's data once the plan is applied.
/// The records go into the plan's placement (the decisions that are stored for the next run).
pub fn record_mounts(plan: &mut Plan<'_>) {
    let (project, mut records) = (plan.project, plan.records.clone());
    records.retain(|record| !record.source.is_anonymous());
    for record in &mut records {
        // Keep the mount records of a removed service current for as long as the cluster lists this
        // host as holding its data, since the service may return under a new name.
        let is_waiting = !project.services.contains_key(&record.service)
            && plan.recorded_home_hostname(&record.service) == Some(&plan.cluster.hostname)
            && !project
                .services
                .keys()
                .any(|name| looks_like_rename(plan, name, record));
        record.is_former |= !is_waiting;
    }
    for name in plan
        .local
        .iter()
        .filter(|name| needs_data_checks(plan, name))
    {
        for mount in project.services[*name].data_mounts() {
            if let Some((source, now)) = mount.real_source.as_ref().zip(project.scan.at) {
                upsert_record(&mut records, &mount.to_mount_record(name, source, now));
            }
        }
    }
    let surplus = records
        .iter()
        .filter(|record| record.is_former)
        .count()
        .saturating_sub(FORMER_MOUNT_RECORDS_MAX);
    records
        .extract_if(.., |record| record.is_former)
        .take(surplus)
        .for_each(drop);
    plan.placement.records = records;
    let changed = project.scan.changed_mounts.iter();
    plan.placement.changed_mounts = changed
        .filter(|mount| plan.runs_here(&mount.service))
        .cloned()
        .collect();
    let mut saved = plan.previous.saved_containers.clone();
    saved.retain(|saved| {
        plan.local.contains(&*saved.service) && !saved.is_superseded_by(plan.containers)
    });
    plan.placement.saved_containers = saved;
}

/// Whether the data-loss checks apply to a service. Jobs and one-off tools are exempt, because they
/// have no clients.
pub fn needs_data_checks(plan: &Plan<'_>, name: &str) -> bool {
    plan.project.services[name].stores_data_label_value() != Some(false)
        && !plan.project.is_job(name)
        && !plan.tools.contains(name)
}

/// Whether a mount's files are not the service's own data. That is the case for a temporary
/// directory of the host, and for files that an inactive service shares with an active one.
pub(super) fn is_temporary_or_foreign(plan: &Plan<'_>, name: &str, mount: &ServiceMount) -> bool {
    let active = plan
        .service_names()
        .filter(|other| plan.is_in_running_project(other));
    let mut mounts = active.flat_map(|other| plan.project.services[other].data_mounts());
    mount.is_temporary_directory()
        || (!plan.is_in_running_project(name)
            && mounts.any(|theirs| plan.project.mounts_share_local_files(mount, theirs)))
}
