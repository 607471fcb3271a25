//! Keeps the files that a container of plain Compose has outside its volumes.
//!
//! The first deploy replaces every container, even one that `docker compose up -d` would leave
//! alone. Its owner may never have noticed that the service stores files there.

use std::{collections::BTreeSet, path::Path};

use docker::{DaemonError, DockerClient, is_for_logs_or_sockets, with_timeout};
use problem::{Error, Problem};

use super::{DeployChanges, ProjectVersion};
use crate::{
    compose_cli::process::COMMAND_TIMEOUT,
    errors::DockerErrorContext as _,
    output::format_size,
    project::{
        ComposeService, LocalContainer,
        contents::{archive_is_directory, is_log_or_runtime_file},
    },
};

/// The repository of the images. Their tags begin with the container's name.
const KEPT_REPOSITORY: &str = "sidecar-kept";
/// Leaves room for an ID in Docker's limit of 128 characters.
const TAG_NAME_CHARS_MAX: usize = 100;
/// Maximum number of paths that are looked at. A container with more counts as having files.
const CHECKED_PATHS_MAX: usize = 100;
/// Trees with temporary files and caches, and with what Docker itself adds.
const DISPOSABLE_TREES: [&str; 7] = [
    "/dev",
    "/sbin/docker-init",
    "/tmp",
    "/usr/sbin/docker-init",
    "/var/cache",
    "/var/lib/apt/lists",
    "/var/tmp",
];
/// Names of such files and directories, anywhere.
const DISPOSABLE_NAMES: [&str; 8] = [
    ".ash_history",
    ".bash_history",
    ".cache",
    ".npm",
    "__pycache__",
    "cache",
    "temp",
    "tmp",
];
/// Where the containerd image store keeps its layers, whatever Docker's data directory is.
const CONTAINERD_ROOT: &str = "/var/lib/containerd";

/// The image with a container's files.
#[derive(Debug)]
pub struct KeptFiles {
    pub image: String,
    /// One of the files.
    pub example: String,
}

/// Fails if the disk has no room for the images that this deploy would make.
pub async fn require_room(
    docker: &DockerClient,
    version: &ProjectVersion<'_>,
    changes: &DeployChanges,
) -> Result<(), Error> {
    let (plan, mut names, mut bytes) = (version.plan, Vec::new(), 0);
    for container in plan.containers.iter().filter(|one| one.is_unmanaged()) {
        if let Some(service) = plan.project.services.get(&container.service)
            && (changes.outdated.contains(&container.id) || !plan.runs_here(&container.service))
            && find_own_file(docker, container, service).await.is_some()
        {
            let size = docker.container_size(&container.id).await;
            bytes += size.context(format!("cannot measure the files of {}", container.name))?;
            names.push(&*container.name);
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    let info = docker.daemon_info().await.unwrap_or_default();
    let mut directories = Vec::from_iter(info.docker_root_dir.as_deref());
    if info.has_containerd_store() {
        // That store has each layer twice: packed and unpacked.
        bytes *= 2;
        directories.push(CONTAINERD_ROOT);
    }
    for directory in directories {
        if let Ok(disk) = rustix::fs::statvfs(directory)
            && let free = disk.f_bavail * disk.f_frsize
            && free < bytes
        {
            let what = format!(
                "there is no room to keep the files that {} has outside its volumes",
                names.join(", ")
            );
            let problem = Problem::failed("data", what).with_cause(format!(
                "an image of them needs {}, but the disk of {directory} has only {} free",
                format_size(bytes),
                format_size(free)
            ));
            let remedy = "free up disk space; or, if you do not need the files that `docker diff` \
                          lists, discard them with `docker compose up -d --force-recreate` on the host";
            return Err(problem.with_remedy(remedy).into());
        }
    }
    Ok(())
}

/// Makes an image of a container, if it has files of its own.
pub(super) async fn keep(
    docker: &DockerClient,
    container: &LocalContainer,
    service: &ComposeService,
) -> Result<Option<KeptFiles>, Error> {
    let Some(example) = find_own_file(docker, container, service).await else {
        return Ok(None);
    };
    let (id, name) = (&container.id, &container.name);
    let tag = format!("{name:.TAG_NAME_CHARS_MAX$}-{id}");
    // Compose would take a container of this image for one of the service.
    let label = (discovery::docker::compose::PROJECT_LABEL, "");
    let committed = docker.commit_container(id, KEPT_REPOSITORY, &tag, label);
    committed.await.context(format!(
        "cannot keep the files that {name} has outside its volumes, such as {example}"
    ))?;
    let image = format!("{KEPT_REPOSITORY}:{tag}");
    Ok(Some(KeptFiles { image, example }))
}

/// Returns the path of a file that the container has written, and that may matter. If Docker does
/// not tell, that is `/`.
async fn find_own_file(
    docker: &DockerClient,
    container: &LocalContainer,
    service: &ComposeService,
) -> Option<String> {
    let written = match docker.written_paths(&container.id).await {
        Err(DaemonError::NotFound { .. }) => return None,
        Err(_) => return Some("/".to_owned()),
        Ok(written) => written,
    };
    let mount_points = container.mount_points.iter().cloned();
    let provided = Vec::from_iter(mount_points.chain(service.secret_and_config_paths()));
    let candidates = paths_that_may_matter(&written, &provided);
    for path in candidates.iter().take(CHECKED_PATHS_MAX) {
        let read = async {
            let archive = docker.download_archive(&container.id, path).await?;
            Ok(archive_is_directory(archive).await.unwrap_or(false))
        };
        match with_timeout(COMMAND_TIMEOUT, read).await {
            Ok(true) | Err(DaemonError::NotFound { .. }) => {}
            Ok(false) | Err(_) => return Some((*path).to_owned()),
        }
    }
    let more = candidates.get(CHECKED_PATHS_MAX);
    more.map(|path| (*path).to_owned())
}

/// Drops the directories above other paths, the `provided` paths, logs, caches and temporary files.
fn paths_that_may_matter<'a>(written: &'a [String], provided: &[String]) -> Vec<&'a str> {
    let parents = BTreeSet::from_iter(written.iter().filter_map(|path| Path::new(path).parent()));
    let may_matter = |text: &&str| {
        let path = Path::new(text);
        let mut trees = provided.iter().map(String::as_str).chain(DISPOSABLE_TREES);
        let mut names = path.iter().filter_map(|name| name.to_str());
        !(parents.contains(path)
            || is_for_logs_or_sockets(text)
            || is_log_or_runtime_file(path)
            || trees.any(|tree| path.starts_with(tree))
            || names.any(|name| DISPOSABLE_NAMES.contains(&name)))
    };
    let paths = written.iter().map(String::as_str);
    paths.filter(may_matter).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_logs_caches_and_temporary_files_do_not_matter() {
        let written = "/app /app/__pycache__ /app/__pycache__/a.pyc /app/storage /app/storage/logs \
            /app/storage/logs/today /app/server.pid /app/error.log /deep /deep/data /etc /etc/app.conf \
            /motd /root /root/.cache /root/.cache/pip /run /run/secrets /run/secrets/key /sbin \
            /sbin/docker-init /tmp /tmp/session /uploads /uploads/1 /var /var/cache /var/cache/nginx \
            /var/log /var/log/app";
        let written = Vec::from_iter(written.split(' ').map(str::to_owned));
        let provided = ["/deep/data", "/motd"].map(str::to_owned);
        assert_eq!(
            paths_that_may_matter(&written, &provided),
            ["/etc/app.conf", "/uploads/1"]
        );
    }
}
