//! Scans a project's volumes and bind-mounted directories on this host for data.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::SystemTime,
};

use catalog::Timestamp;
use discovery::docker::{
    compose::{PROJECT_LABEL, SERVICE_LABEL},
    project::STAND_IN_LABEL,
};
use docker::{Container, DaemonError, DockerClient, with_timeout};
use problem::{Error, Problem};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{
    compose_cli::process::COMMAND_TIMEOUT,
    daemon::{self, image},
    errors::describe_daemon_error,
    options::DeployStage,
    plan::{self, Placement},
    project::{
        DataMountRecord, ForeignMount, LocalContainer, MountFilesKind, MountScanResults,
        MountSource, Project, ScannedMountSummary,
        changed_mounts::find_changed_mounts,
        contents::{self, archive_has_data, has_log_directory_name, has_only_logs},
    },
};

/// The path at which a temporary container mounts the volume that is being scanned.
const VOLUME_SCAN_MOUNT_PATH: &str = "/volume";

/// Fills in `project.scan`. Returns a warning for each unreadable volume, which is assumed to have
/// data.
pub async fn scan_mounts_for_data(
    docker: &DockerClient,
    project: &mut Project,
    chosen: &BTreeSet<String>,
    previous: Option<&Placement>,
    containers: &[LocalContainer],
    stage: Option<&DeployStage>,
) -> Result<Vec<Problem>, Error> {
    let records = plan::known_data_mount_records(previous, containers);
    let removed = previous.map(|previous| previous.saved_missing_from(containers));
    let all = Vec::from_iter(containers.iter().chain(removed.iter().flatten()));
    let earlier = previous
        .iter()
        .flat_map(|previous| &previous.changed_mounts);
    let moved = stage.iter().flat_map(|stage| &stage.changed_mounts);
    let known = Vec::from_iter(earlier.chain(moved).cloned());
    let mut scan = MountScanResults {
        changed_mounts: find_changed_mounts(project, &known, &all),
        at: Some(SystemTime::now().into()),
        contents: Vec::new(),
        log_directories: unmounted_log_dirs(project, &records),
        foreign_mounts: mounts_of_other_projects(docker, project, chosen, containers).await,
        similar_containers: Vec::new(),
    };
    if !scan.foreign_mounts.is_empty() {
        scan.similar_containers = similar_container_names(docker, project).await;
    }
    let mut volumes_to_scan = Vec::new();
    for source in mount_sources_to_scan(project, chosen, previous, &records) {
        match &source {
            MountSource::Path(_) => scan_bind_source(project, source, &records, &mut scan),
            // Scanning a volume needs a temporary container. So if a volume stays mounted as
            // before, just assume that it has data.
            _ if is_source_still_mounted(project, &source, containers) => {
                scan.contents.push((source, MountFilesKind::Data.into()));
            }
            _ => volumes_to_scan.push(source),
        }
    }
    let include_undeclared = previous.is_none() && containers.is_empty();
    let warnings = scan_volumes(
        docker,
        &project.name,
        volumes_to_scan,
        include_undeclared,
        &mut scan,
    )
    .await?;
    project.scan = scan;
    Ok(warnings)
}

/// Lists the volumes and directories that the data-loss checks need to know about: first those in
/// use now, then those in the Compose file.
pub(crate) fn mount_sources_to_scan(
    project: &Project,
    chosen: &BTreeSet<String>,
    previous: Option<&Placement>,
    records: &[DataMountRecord],
) -> Vec<MountSource> {
    let is_concerned = |name: &String| {
        chosen.contains(name) || previous.is_none_or(|previous| previous.services.contains(name))
    };
    let services = project
        .services
        .iter()
        .filter(|(name, _)| is_concerned(name));
    let planned = services
        .flat_map(|(_, service)| service.data_mounts())
        .filter_map(|mount| mount.real_source.clone());
    let present = records.iter().filter(|record| !record.is_former);
    let next = present
        .clone()
        .filter_map(|record| project.next_mount_source(&record.service, record));
    let mut sources = Vec::new();
    for source in present
        .map(|record| record.source.clone())
        .chain(next)
        .chain(planned)
    {
        if !sources.contains(&source) {
            sources.push(source);
        }
    }
    sources
}

/// Finds the directories that services stop mounting in this run, and that contain only logs. This
/// happens, for example, when each version is deployed from its own directory.
fn unmounted_log_dirs(project: &Project, records: &[DataMountRecord]) -> Vec<MountSource> {
    let is_left_with_logs = |record: &&DataMountRecord| {
        let MountSource::Path(path) = &record.source else {
            return false;
        };
        !record.is_former
            && project.next_mount_source(&record.service, record).as_ref() != Some(&record.source)
            && (has_log_directory_name(path) || has_log_directory_name(record.path.as_ref()))
            && has_only_logs(path)
    };
    records
        .iter()
        .filter(is_left_with_logs)
        .map(|record| record.source.clone())
        .collect()
}

/// Whether existing containers mount `source`, and all their services will still mount it after
/// this run.
fn is_source_still_mounted(
    project: &Project,
    source: &MountSource,
    containers: &[LocalContainer],
) -> bool {
    let mut records = plan::known_data_mount_records(None, containers);
    records.retain(|record| record.source == *source);
    !records.is_empty()
        && records.iter().all(|record| {
            project.next_mount_source(&record.service, record).as_ref() == Some(source)
        })
}

/// Returns the data mounts of other projects' containers that may conflict with the `chosen`
/// services, because they use a volume or directory that one of those services is about to start
/// mounting.
async fn mounts_of_other_projects(
    docker: &DockerClient,
    project: &Project,
    chosen: &BTreeSet<String>,
    containers: &[LocalContainer],
) -> Vec<ForeignMount> {
    let mounts = chosen
        .iter()
        .flat_map(|name| project.services[name].data_mounts());
    let new = mounts.filter(|mount| {
        mount
            .real_source
            .as_ref()
            .is_some_and(|source| !is_source_still_mounted(project, source, containers))
    });
    let paths: Vec<_> = new
        .map(|mount| mount.target.trim_end_matches('/'))
        .collect();
    let mut foreign_mounts = Vec::new();
    if paths.is_empty() {
        return foreign_mounts;
    }
    // A failure to inspect other projects' containers must not block this project.
    for other in daemon::containers_with_mounts(docker, &paths)
        .await
        .unwrap_or_default()
    {
        if containers.iter().all(|own| own.id != other.id) {
            foreign_mounts.extend(other.records.into_iter().map(|record| ForeignMount {
                project: other.project.clone(),
                container: other.name.clone(),
                record,
            }));
        }
    }
    foreign_mounts
}

/// Names the containers of projects that may be this project under an earlier name, because the two
/// have most services in common.
async fn similar_container_names(docker: &DockerClient, project: &Project) -> Vec<String> {
    let mut containers = daemon::list_all_containers(docker)
        .await
        .unwrap_or_default();
    containers.retain(|container| container.label(STAND_IN_LABEL).is_none());
    let services = project
        .services
        .iter()
        .filter(|(_, service)| service.profiles.is_empty());
    let own = BTreeSet::from_iter(services.map(|(name, _)| name.as_str()));
    let is_similar = |container: &&Container| {
        let siblings = containers
            .iter()
            .filter(|other| other.label(PROJECT_LABEL) == container.label(PROJECT_LABEL));
        let theirs = BTreeSet::from_iter(siblings.filter_map(|other| other.label(SERVICE_LABEL)));
        2 * own.intersection(&theirs).count() > own.len().max(theirs.len())
    };
    containers
        .iter()
        .filter(is_similar)
        .map(|container| container.display_name().to_owned())
        .collect()
}

/// Scans the host directory or file behind a bind mount, and adds the result to `scan`.
///
/// A service may be about to mount a different directory instead of `source`. If the new directory
/// lacks a file that a container wrote to `source`, the new directory is recorded as empty, even if
/// a checkout put other files in it. This "empty" entry is added first, so it takes precedence over
/// the later scan of the new directory.
fn scan_bind_source(
    project: &Project,
    source: MountSource,
    records: &[DataMountRecord],
    scan: &mut MountScanResults,
) {
    let MountSource::Path(path) = &source else {
        return;
    };
    let own = records.iter().filter(|record| record.source == source);
    let others = scan
        .foreign_mounts
        .iter()
        .map(|foreign| &foreign.record)
        .filter(|record| record.source == source);
    let (contents, written) = contents::scan_host_path(
        path,
        own.clone().chain(others).map(|record| record.since).min(),
    );
    for next in own
        .filter(|record| !record.is_former)
        .filter_map(|record| project.next_mount_source(&record.service, record))
    {
        if let (MountSource::Path(directory), Some(file)) = (&next, &written)
            && directory != path
            && directory.is_dir()
            && matches!(directory.join(file).try_exists(), Ok(false))
        {
            scan.contents.push((next, MountFilesKind::None.into()));
        }
    }
    scan.contents.push((source, contents));
}

/// Scans the `wanted` volumes for data, and adds the results to `scan`. With `include_undeclared`,
/// it also scans the project's volumes that are no longer in the Compose file.
async fn scan_volumes(
    docker: &DockerClient,
    project: &str,
    wanted: Vec<MountSource>,
    include_undeclared: bool,
    scan: &mut MountScanResults,
) -> Result<Vec<Problem>, Error> {
    let mut warnings = Vec::new();
    if wanted.is_empty() {
        return Ok(warnings);
    }
    let mut has_image = false;
    for volume in &daemon::list_volumes(docker, &[]).await? {
        let (name, shows_use) = (&volume.name, volume.label(PROJECT_LABEL) == Some(project));
        let source = match wanted.iter().find(|source| source.volume() == Some(name)) {
            Some(source) => source.clone(),
            None if shows_use && include_undeclared => MountSource::Volume(name.to_owned()),
            None => continue,
        };
        if !has_image {
            image::ensure_stand_in_image(docker).await?;
            has_image = true;
        }
        let made = volume_first_filled_at(docker, name).await;
        let has_data = volume_has_data(docker, name).await;
        let files = if has_data == Ok(false) {
            MountFilesKind::None
        } else {
            MountFilesKind::Data
        };
        warnings.extend(has_data.err().map(|cause| {
            Problem::warning("compose", format!("cannot check whether {source} is empty"))
                .with_cause(cause)
                .with_remedy("check that it has the expected data; sidecar assumes that it does")
        }));
        scan.contents.push((
            source,
            ScannedMountSummary {
                files,
                shows_use,
                filled_at: made,
            },
        ));
    }
    Ok(warnings)
}

/// Returns the time at which a volume got its files. Falls back to the volume's creation time if
/// this user cannot read the files.
async fn volume_first_filled_at(docker: &DockerClient, name: &str) -> Option<Timestamp> {
    let volume = docker.inspect_volume(name).await.ok()?;
    let created = volume.created_at.filter(|time| !time.is_empty())?;
    let path = volume.mountpoint.filter(|path| !path.is_empty())?;
    let (contents, _) = contents::scan_host_path(path.as_ref(), None);
    contents.filled_at.or_else(|| created.parse().ok())
}

async fn volume_has_data(docker: &DockerClient, volume: &str) -> Result<bool, String> {
    source_has_files_at(
        docker,
        &MountSource::Volume(volume.to_owned()),
        Path::new(""),
    )
    .await
}

/// Whether an existing mount source has files at a relative path. Reads through a temporary
/// container, since only root can open Docker's files directly.
pub(crate) async fn source_has_files_at(
    docker: &DockerClient,
    source: &MountSource,
    path: &Path,
) -> Result<bool, String> {
    let options = if source.volume().is_some() {
        "ro,nocopy"
    } else {
        "ro"
    };
    let settings = json!({
        "Image": image::STAND_IN_IMAGE,
        "Cmd": [image::BINARY_PATH_IN_IMAGE],
        "Labels": { "SidecarDiscover": "false" },
        "HostConfig": { "NetworkMode": "none", "Binds": [format!("{}:{VOLUME_SCAN_MOUNT_PATH}:{options}", source.name())] },
    });
    let path = PathBuf::from_iter(Path::new(VOLUME_SCAN_MOUNT_PATH).join(path).components());
    container_has_files_at(
        docker,
        settings,
        &path.to_string_lossy(),
        VolumeCleanup::Keep,
    )
    .await
}

/// Whether a volume has files that a newly created volume would lack. A new volume is not always
/// empty: Docker fills it with the files that `image` has at the mount path `target`.
pub async fn volume_has_own_files(
    docker: &DockerClient,
    volume: &str,
    image: Option<&str>,
    target: &str,
) -> bool {
    if docker.inspect_volume(volume).await.is_err()
        || image::ensure_stand_in_image(docker).await.is_err()
        || volume_has_data(docker, volume).await == Ok(false)
    {
        return false;
    }
    let settings = json!({ "Image": image, "Cmd": ["none"], "Labels": { "SidecarDiscover": "false" }, "HostConfig": { "NetworkMode": "none" } });
    image.is_none()
        || container_has_files_at(docker, settings, target, VolumeCleanup::RemoveAnonymous).await
            != Ok(true)
}

/// What happens to the volumes of a temporary container.
enum VolumeCleanup {
    /// Keeps the volumes, since the container mounts a user's volume, which may be anonymous.
    Keep,
    /// Removes the anonymous volumes, which all come from the image.
    RemoveAnonymous,
}

/// Whether `path` has files in a temporary container, which is created but never started.
async fn container_has_files_at(
    docker: &DockerClient,
    settings: Value,
    path: &str,
    volumes: VolumeCleanup,
) -> Result<bool, String> {
    let cause = |error| describe_daemon_error(&error);
    let id = with_timeout(COMMAND_TIMEOUT, docker.create_container("", settings))
        .await
        .map_err(cause)?;
    // Stop reading the archive at the first file.
    let copy = async {
        let archive = match docker.download_archive(&id, path).await {
            Err(DaemonError::NotFound { .. }) => return Ok(false),
            archive => archive.map_err(cause)?,
        };
        archive_has_data(archive)
            .await
            .map_err(|error| error.to_string())
    };
    let outcome = timeout(COMMAND_TIMEOUT, copy).await;
    let removed = match volumes {
        VolumeCleanup::Keep => with_timeout(COMMAND_TIMEOUT, docker.remove_container(&id)).await,
        VolumeCleanup::RemoveAnonymous => {
            with_timeout(COMMAND_TIMEOUT, docker.remove_with_anonymous_volumes(&id)).await
        }
    };
    removed.map_err(cause)?;
    let outcome =
        outcome.map_err(|_| format!("`docker cp` timed out after {COMMAND_TIMEOUT:?}"))?;
    outcome.map_err(|error| format!("`docker cp` failed: {error}"))
}
