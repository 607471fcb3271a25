//! What a host knows before it has the upload: its cluster, its containers, and the project's
//! directory.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use compose::{
    daemon::{self, PlacementStore, project_label},
    files::{Manifest, UploadParentDirectory, git, names::DEFAULT_COMPOSE_FILES},
};
use discovery::docker::{
    compose::{PROJECT_LABEL, SERVICE_LABEL, WORKING_DIRECTORY_LABEL},
    project::{SERVICE_NAME_LABEL, STAND_IN_LABEL, STATEFUL_LABEL, STATEFUL_LABEL_COPY_VALUE},
};
use docker::{DockerClient, Filter};
use problem::{CommandExitCode, Error, Problem};

use super::machine::{MemberAgent, SessionContext};
use crate::messages::{Container, HostDescription, ProtocolRevision, SessionOptions};

/// The subdirectory of the user's home directory in which new projects are created. A project that
/// already runs in another directory on the host stays there.
pub(super) const PROJECTS_DIRECTORY: &str = "sidecar-projects";

pub(super) async fn describe_host(
    context: &SessionContext<impl MemberAgent>,
) -> Result<HostDescription, Error> {
    let (options, docker, agent) = (&context.options, &context.docker, &context.agent);
    let mut listed = daemon::list_all_containers(docker).await?;

    let programs = listed
        .iter()
        .filter(|container| container.label(STAND_IN_LABEL).is_none());
    let mut host = HostDescription {
        revision: ProtocolRevision::CURRENT,
        containers: programs
            .map(|container| summarize_container(container, &listed))
            .collect(),
        ..HostDescription::default()
    };
    // Ignore errors: `logs` and `exec` are needed most when the agent is down.
    let _ = add_remote_homes(&mut host.containers, &listed, agent).await;
    if !options.writes_files {
        return Ok(host);
    }
    listed.retain(|container| container.label(PROJECT_LABEL) == Some(&options.project));
    let store = PlacementStore::open(docker, &options.project).await?;
    let placement = store.placement()?;
    let running = host
        .containers
        .iter()
        .filter(|container| container.project == options.project && container.is_running);
    host.services = match &placement {
        Some(placement) => placement.services.iter().cloned().collect(),
        None => running.map(|container| container.service.clone()).collect(),
    };
    if placement.is_none() && listed.is_empty() {
        let filter = Filter::Label(&project_label(&options.project));
        host.was_taken_down = !daemon::list_volumes(docker, &[filter]).await?.is_empty();
        host.unused_directory = find_leftover_directory(options);
    }
    let newest = listed.iter().max_by_key(|container| container.created);
    let of_placement = placement
        .as_ref()
        .and_then(|placement| placement.directory.as_deref());
    host.directory = project_directory(
        options,
        of_placement.or_else(|| newest?.label(WORKING_DIRECTORY_LABEL)),
    )?
    .display()
    .to_string();
    match agent.describe_membership(&mut host).await {
        Err(error) if options.is_agent_optional && error.exit == CommandExitCode::Unreachable => {
            host.name = sys::hostname();
        }
        outcome => outcome?,
    }
    Ok(host)
}

/// Summarises a container for the laptop. `all` is searched for an ingress container that publishes
/// ports on this container's behalf.
fn summarize_container(container: &docker::Container, all: &[docker::Container]) -> Container {
    let label = |name| container.label(name).unwrap_or_default().to_owned();
    let qualified = format!("{}/{}", label(PROJECT_LABEL), label(SERVICE_LABEL));
    let publishers = all.iter().filter(|other| {
        other.id == container.id || other.label(STAND_IN_LABEL) == Some(&qualified)
    });
    let mut ports = Vec::new();
    for port in publishers.flat_map(docker::Container::ports) {
        ports.extend(format_port_binding(port).filter(|text| !ports.contains(text)));
    }
    Container {
        project: label(PROJECT_LABEL),
        service: label(SERVICE_LABEL),
        name: container.display_name().to_owned(),
        image: if container.is_image_listed_by_id() {
            docker::short_id(container.image().trim_start_matches("sha256:"))
        } else {
            container.image()
        }
        .to_owned(),
        is_running: !container.is_stopped(),
        status: container.status_text().to_owned(),
        ports: ports.join(","),
        other_home: None,
    }
}

/// Formats a published port. The host's IP address is omitted if the port is published on all
/// addresses.
fn format_port_binding(port: &docker::PublishedPort) -> Option<String> {
    let public = port.host_port()?;
    let outer = match port.ip().parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => SocketAddr::new(address, public).to_string(),
        _ => public.to_string(),
    };
    Some(format!(
        "{outer}->{}/{}",
        port.container_port(),
        port.protocol_name()
    ))
}

/// Returns the project's directory on this host. It is derived from `present`, the recorded
/// directory of the first Compose file. The default directory is used if there is no such record,
/// or if the recorded path does not exist here. The path may refer to another machine, for example
/// if the project was deployed through `DOCKER_HOST`.
fn project_directory(options: &SessionOptions, present: Option<&str>) -> Result<PathBuf, Error> {
    let Some(present) = present
        .map(Path::new)
        .filter(|present| present.try_exists().unwrap_or(true))
    else {
        return Ok(default_project_directory(options));
    };
    let root = present
        .ancestors()
        .nth(Path::new(&options.base).components().count());
    let root = root
        .filter(|root| root.join(&options.base) == present)
        .ok_or_else(|| {
            Problem::failed(
                "files",
                format!(
                    "the project runs in {} on the host, but your checkout has its Compose file \
                     in {}",
                    present.display(),
                    options.base
                ),
            )
            .with_remedy("put sidecar.yaml next to the Compose file")
        })?;
    Ok(root.to_owned())
}

/// Looks for the project's directory in the usual places, since Docker has no record of it after
/// `docker compose down`.
fn find_leftover_directory(options: &SessionOptions) -> Option<String> {
    let parents = [&options.home, "/srv", "/opt", "/var/www"].into_iter();
    let mut candidates = parents.map(|parent| Path::new(parent).join(&options.project));
    let found = candidates.find(|directory| {
        DEFAULT_COMPOSE_FILES
            .iter()
            .any(|name| directory.join(&options.base).join(name).is_file())
    })?;
    Some(found.display().to_string())
}

pub(super) fn default_project_directory(options: &SessionOptions) -> PathBuf {
    [&options.home, PROJECTS_DIRECTORY, &options.project]
        .iter()
        .collect()
}

/// Fails if the upload would write into a directory above the project's Compose file that may hold
/// other projects, such as `/srv`.
pub(super) async fn check_upload_root(
    options: &SessionOptions,
    host: &HostDescription,
    manifest: &Manifest,
    docker: &DockerClient,
) -> Result<(), Error> {
    let root = Path::new(&host.directory);
    if options.base.is_empty() || root == default_project_directory(options) {
        return Ok(());
    }
    let mut containers = daemon::list_all_containers(docker).await?;
    containers.retain(|container| container.label(PROJECT_LABEL) == Some(&options.project));
    let mounts = containers.iter().flat_map(docker::Container::mounts);
    let parent = UploadParentDirectory {
        root,
        base: &options.base,
        // If Git is missing or cannot read the repository, a `.git` entry counts as evidence of a
        // clone.
        is_tracked: git::tracked_files_at(root, &options.base)
            .map_or_else(|| root.join(".git").exists(), |files| !files.is_empty()),
        mounts: mounts.map(|mount| mount.source.into()).collect(),
    };
    parent
        .unrelated_directory_error(manifest)
        .map_or(Ok(()), |problem| Err(problem.into()))
}

async fn add_remote_homes(
    containers: &mut [Container],
    listed: &[docker::Container],
    agent: &impl MemberAgent,
) -> Result<(), Error> {
    let (own, homes) = (agent.hostname().await?, agent.homes().await?);
    let other_home = |name: &str| {
        let container = listed
            .iter()
            .find(|container| container.display_name() == name)?;
        let has_data = container.label(STATEFUL_LABEL).map_or_else(
            || container.has_data_volume(),
            |label| {
                label != STATEFUL_LABEL_COPY_VALUE && discovery::parse_bool(label) == Some(true)
            },
        );
        let home = homes.for_service(container.label(SERVICE_NAME_LABEL)?)?;
        (has_data && home.host != own).then(|| home.host.clone())
    };
    for container in containers {
        container.other_home = other_home(&container.name);
    }
    Ok(())
}
