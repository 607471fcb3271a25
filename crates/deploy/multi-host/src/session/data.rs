//! Measures, receives and records the volumes and directories that a move copies between hosts.

use std::{
    io,
    path::{Path, PathBuf},
};

use compose::{
    errors::DockerErrorContext as _,
    files::{FailedMoveCopyState, UnfinishedDataCopy, prefix_error_with_path, relative_path},
};
use docker::{DaemonError, DockerClient};
use problem::Error;

use super::{
    backup::DataBackup,
    deployment::HostDeployment,
    machine::{MemberAgent, SessionContext},
    storage::{self, metadata_fingerprint},
};
use crate::{
    messages::{DataMount, DiskUsage},
    transport::SessionInput,
};

/// A volume or directory that this session has filled.
pub(super) struct ReceivedMountData {
    pub(super) mount: DataMount,
    path: PathBuf,
    pub(super) checksum: String,
    fingerprint: String,
}

impl ReceivedMountData {
    pub(super) fn is_unchanged(&self) -> bool {
        metadata_fingerprint(&self.path).is_ok_and(|present| present == self.fingerprint)
    }

    /// Records the state of this copy after its move was rolled back. Call this only once the
    /// containers that mount it have stopped.
    pub(super) fn record_rollback(&self, deployment: &mut HostDeployment) -> io::Result<()> {
        let fingerprint = metadata_fingerprint(&self.path).unwrap_or_default();
        let is_changed = fingerprint != self.fingerprint;
        record_data_copy_state(
            deployment,
            &self.mount,
            FailedMoveCopyState {
                fingerprint,
                is_changed,
            },
        )
    }
}

pub(super) fn measure_mount(
    deployment: &HostDeployment,
    mount: &DataMount,
    path: &Path,
) -> io::Result<DiskUsage> {
    let directory = &deployment.upload.directory;
    let root = directory
        .root
        .canonicalize()
        .unwrap_or_else(|_| directory.root.clone());
    if root.starts_with(path) {
        let name = &mount.service;
        return Err(io::Error::other(format!(
            "{name} mounts the whole project directory read-write, which cannot be moved; mount \
             it with :ro, or set `{name}: {{data: false}}` under `services` in sidecar.yaml"
        )));
    }
    let mut usage = storage::measure_disk_usage(path)?;
    let is_of_project = relative_path(&root, path)
        .is_some_and(|path| deployment.upload.has_only_project_files(&path));
    usage.is_of_project = usage.has_data && is_of_project;
    let mut left_by_move = directory.record.failed_move_copy_state(&mount.source);
    left_by_move
        .take_if(|copy| metadata_fingerprint(path).ok().as_ref() != Some(&copy.fingerprint));
    let is_unused_copy = left_by_move.as_ref().is_some_and(|copy| !copy.is_changed);
    if is_of_project || is_unused_copy {
        usage.has_data = false;
        usage.free_bytes += usage.used_bytes;
    } else if let Some(last_write) = usage.last_write {
        let backup = DataBackup::new(mount, path, &deployment.home, last_write);
        usage.backup_command = Some(backup.display_command());
        if left_by_move.is_some() {
            usage.has_data = false;
            if usage.backup.insert(backup.plan()?).free_bytes.is_some() {
                usage.free_bytes += usage.used_bytes;
            }
        }
    }
    Ok(usage)
}

pub(super) async fn receive_copy(
    context: &SessionContext<impl MemberAgent>,
    deployment: &mut HostDeployment,
    mount: DataMount,
    input: &SessionInput,
) -> Result<ReceivedMountData, Error> {
    // Write the uploaded files to the project directory first, since they may include a symlink
    // that changes where the mount points.
    deployment.install_uploaded_files()?;
    let docker = &context.docker;
    let mut path = mount_host_path(docker, &mount).await?;
    // Measure again, since builds and other deploy steps have run since the preflight check.
    let mut existing = measure_mount(deployment, &mount, &path)?;
    if existing.backup.is_some()
        && let Some(last_write) = existing.last_write
    {
        let backup = DataBackup::new(&mount, &path, &deployment.home, last_write);
        backup.run()?;
        (context.console.line)(&format!(
            "moved the earlier copy of {} to {}",
            mount.source,
            backup.path.display()
        ));
        existing = storage::measure_disk_usage(&path)?;
    }
    if existing.has_data {
        return Err(Error::msg(format!(
            "refusing to overwrite {}: files appeared in it after the preflight checks; run the \
             command again to compare both copies",
            mount.source
        )));
    }
    mark_overwritable(deployment, &mount, &path)?;
    if mount.is_volume() {
        let labels = Vec::from_iter(
            mount
                .labels
                .iter()
                .filter_map(|label| label.split_once('=')),
        );
        docker
            .create_volume(&mount.source, &labels)
            .await
            .context(format!("cannot create the volume {}", mount.source))?;
        path = mount_host_path(docker, &mount).await?;
    }
    let outcome = storage::receive_archive(&path, input);
    let recorded = mark_overwritable(deployment, &mount, &path);
    Ok(ReceivedMountData {
        mount,
        path,
        checksum: outcome?,
        fingerprint: recorded?,
    })
}

/// Records that the files at `path` are a copy that no service has used, so a later move may
/// overwrite them if they are still unchanged. Returns their fingerprint.
fn mark_overwritable(
    deployment: &mut HostDeployment,
    mount: &DataMount,
    path: &Path,
) -> io::Result<String> {
    let fingerprint = metadata_fingerprint(path).unwrap_or_default();
    record_data_copy_state(
        deployment,
        mount,
        FailedMoveCopyState {
            fingerprint: fingerprint.clone(),
            is_changed: false,
        },
    )?;
    Ok(fingerprint)
}

fn record_data_copy_state(
    deployment: &mut HostDeployment,
    mount: &DataMount,
    state: FailedMoveCopyState,
) -> io::Result<()> {
    let mut directory = deployment.install_uploaded_files()?;
    let copy = UnfinishedDataCopy {
        service: mount.service.clone(),
        source: mount.source.clone(),
    };
    directory.record.record_unfinished_copy(copy, state);
    directory.save()
}

/// Returns the host path of a mount. For a volume that does not exist yet, returns a path on the
/// disk where it would be created.
pub(super) async fn mount_host_path(
    docker: &DockerClient,
    mount: &DataMount,
) -> io::Result<PathBuf> {
    let name = &mount.source;
    if !mount.is_volume() {
        let path = Path::new(name);
        return if path.is_symlink() {
            path.canonicalize().map_err(prefix_error_with_path(path))
        } else {
            Ok(path.into())
        };
    }
    let volume = match docker.inspect_volume(name).await {
        Err(DaemonError::NotFound { .. }) => {
            let root = docker
                .daemon_info()
                .await
                .map_err(io::Error::other)?
                .docker_root_dir;
            return Ok([&root.unwrap_or_default(), "volumes", name]
                .iter()
                .collect());
        }
        volume => volume.map_err(io::Error::other)?,
    };
    let path = volume
        .mountpoint
        .as_ref()
        .map(PathBuf::from)
        .filter(|path| volume.is_plain_local() && path.is_dir());
    path.ok_or_else(|| {
        io::Error::other(format!(
            "cannot copy the volume {name}, because it has a driver or driver options; copy its \
             data yourself unless both hosts share the storage, and then use --force instead of \
             --move-data"
        ))
    })
}
