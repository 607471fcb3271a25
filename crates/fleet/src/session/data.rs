//! The volumes and directories of a move, on the old host and on the new one.

use std::{
    env, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use compose::{
    errors::Context as _,
    files::{UnfinishedCopy, at, below},
};
use docker::{DockerClient, EngineError};
use problem::{Error, shell_word};

use super::{
    deployment::Deployment,
    storage::{self, fingerprint},
};
use crate::{
    messages::{DataMount, Extent},
    transport::Inbox,
};

/// A volume or directory that this session has filled.
pub(super) struct Received {
    pub(super) mount: DataMount,
    pub(super) path: PathBuf,
    pub(super) checksum: String,
    fingerprint: String,
}

impl Received {
    pub(super) fn is_unchanged(&self) -> bool {
        fingerprint(&self.path).is_ok_and(|present| present == self.fingerprint)
    }
}

pub(super) fn measure(
    deployment: &Deployment,
    mount: &DataMount,
    path: &Path,
) -> io::Result<Extent> {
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
    let mut extent = storage::measure(path)?;
    let is_of_project =
        below(&root, path).is_some_and(|path| deployment.upload.has_only_project(&path));
    extent.is_of_project = extent.has_data && is_of_project;
    let recorded = directory.record.fingerprints.get(&mount.source);
    let is_unused_copy = recorded.is_some() && recorded == fingerprint(path).ok().as_ref();
    if is_of_project || is_unused_copy {
        extent.has_data = false;
        extent.free_bytes += extent.used_bytes;
    }
    extent.backup_command = extent
        .last_write
        .map(|time| backup_command(mount, path, time));
    Ok(extent)
}

/// A volume's backup goes to the user's home directory, where `docker volume rm` does not reach it.
fn backup_command(mount: &DataMount, path: &Path, last_write: i64) -> String {
    let sudo = if env::var_os("SUDO_USER").is_some() {
        "sudo "
    } else {
        ""
    };
    let original = shell_word(&path.to_string_lossy());
    let backup = match mount.is_volume() {
        true => format!("~/{}.backup-{last_write}", mount.source),
        false => format!("{original}.backup-{last_write}"),
    };
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    if !path.is_dir() {
        format!("{sudo}mv -n {original} {backup}")
    } else if device(path) == path.parent().and_then(device) {
        format!("{sudo}mv -T {original} {backup} && {sudo}mkdir {original}")
    } else {
        // A mount point cannot be renamed.
        format!(
            "{sudo}mkdir {backup} && {sudo}find {original} -mindepth 1 -maxdepth 1 -exec mv -t \
             {backup} {{}} +"
        )
    }
}

pub(super) async fn receive(
    docker: &DockerClient,
    deployment: &mut Deployment,
    mount: DataMount,
    inbox: &Inbox,
) -> Result<Received, Error> {
    // First, since the project's files may include a link that changes where the mount leads.
    deployment.install()?;
    let mut path = path_of(docker, &mount).await?;
    // Builds and other releases have taken time since the check.
    if measure(deployment, &mount, &path)?.has_data {
        return Err(Error::msg(format!(
            "refusing to overwrite {}: files appeared in it after the preflight checks; run the \
             command again to compare both copies",
            mount.source
        )));
    }
    record_copy(deployment, &mount, &path)?;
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
        path = path_of(docker, &mount).await?;
    }
    let outcome = storage::receive(&path, inbox);
    let recorded = record_copy(deployment, &mount, &path);
    Ok(Received {
        mount,
        path,
        checksum: outcome?,
        fingerprint: recorded?,
    })
}

/// Records that a later move may replace the files, as long as they stay as they are now. Returns their fingerprint.
pub(super) fn record_copy(
    deployment: &mut Deployment,
    mount: &DataMount,
    path: &Path,
) -> io::Result<String> {
    let (mut directory, fingerprint) =
        (deployment.install()?, fingerprint(path).unwrap_or_default());
    let copy = UnfinishedCopy {
        service: mount.service.clone(),
        source: mount.source.clone(),
    };
    let record = &mut directory.record;
    if !record.copies.contains(&copy) {
        record.copies.push(copy);
    }
    record
        .fingerprints
        .insert(mount.source.clone(), fingerprint.clone());
    directory.save()?;
    Ok(fingerprint)
}

/// A volume that does not exist gets a path on the disk that it would be on.
pub(super) async fn path_of(docker: &DockerClient, mount: &DataMount) -> io::Result<PathBuf> {
    let name = &mount.source;
    if !mount.is_volume() {
        let path = Path::new(name);
        return if path.is_symlink() {
            path.canonicalize().map_err(at(path))
        } else {
            Ok(path.into())
        };
    }
    let volume = match docker.volume(name).await {
        Err(EngineError::NotFound { .. }) => {
            let root = docker
                .info()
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
        .filter(|path| volume.is_plain_directory() && path.is_dir());
    path.ok_or_else(|| {
        io::Error::other(format!(
            "cannot copy the volume {name}, because it has a driver or driver options; copy its \
             data yourself unless both hosts share the storage, and then use --force instead of \
             --move-data"
        ))
    })
}
