//! A project's resources in this host's Docker daemon: containers, networks, volumes, the record of
//! which services run here, and the stand-in image.

pub mod forwarder;
pub mod image;
pub(crate) mod placeholder;
pub mod store;
pub mod volumes;

use std::{net::SocketAddr, path::Path};

use api_types::StandInMountDirectory;
use discovery::docker::compose::{ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL};
use docker::{
    Container, ContainerInspect, ContainerMount, DaemonError, DockerClient, Filter, Volume,
};
use net::container_sockets::ContainerPid;
use problem::{Error, Problem};

pub use self::store::PlacementStore;
use crate::{
    compose_cli::process::COMMAND_TIMEOUT,
    errors::DockerErrorContext as _,
    project::{LocalContainer, Project, contents::resolve_symlinks, hooks::Hook},
};

/// Leaves out the containers of `docker compose run`.
const NOT_ONE_OFF_FILTER: Filter<'_> = Filter::Label(NOT_ONE_OFF_LABEL);
const NOT_ONE_OFF_LABEL: &str = "com.docker.compose.oneoff=False";

/// Creates the Docker client that a command uses for all its requests.
pub fn docker_client() -> DockerClient {
    DockerClient::via_cli(COMMAND_TIMEOUT)
}

/// Returns the `NAME=value` label that Compose puts on all resources of a project.
pub fn project_label(project: &str) -> String {
    format!("{PROJECT_LABEL}={project}")
}

/// Lists the containers of all projects, with one request.
pub async fn list_all_containers(docker: &DockerClient) -> Result<Vec<Container>, Error> {
    let listed = docker.list_with_label(NOT_ONE_OFF_LABEL).await;
    listed.context("cannot list the containers")
}

pub async fn list_project_containers(
    docker: &DockerClient,
    project: &str,
) -> Result<Vec<LocalContainer>, Error> {
    containers_with_label(docker, project, SERVICE_LABEL).await
}

/// Lists a project's containers that have `label`, given as `NAME` or `NAME=value`.
pub(crate) async fn containers_with_label(
    docker: &DockerClient,
    project: &str,
    label: &str,
) -> Result<Vec<LocalContainer>, Error> {
    let of_project = project_label(project);
    let described = inspect_containers(
        docker,
        &[
            Filter::Label(&of_project),
            Filter::Label(label),
            NOT_ONE_OFF_FILTER,
        ],
    )
    .await?;
    let local = |container| LocalContainer::new(project, container);
    Ok(described.iter().map(local).collect())
}

/// Returns the running containers of all projects that have a mount at one of these paths.
pub(crate) async fn containers_with_mounts(
    docker: &DockerClient,
    paths: &[&str],
) -> Result<Vec<LocalContainer>, Error> {
    let mut filters = vec![Filter::Running, NOT_ONE_OFF_FILTER];
    filters.extend(paths.iter().copied().map(Filter::MountAt));
    let described = inspect_containers(docker, &filters).await?;
    let local = |container| LocalContainer::new("", container);
    Ok(described.iter().map(local).collect())
}

/// Fails if `docker` connects to a different daemon than the one that the agent watches, given by
/// `identity`.
pub async fn require_matching_daemon(
    docker: &DockerClient,
    identity: &[String],
) -> Result<(), Error> {
    // Ignore an error here: if the daemon is unreachable, a later request reports it.
    let own = docker
        .daemon_info()
        .await
        .unwrap_or_default()
        .into_identity_fields();
    if own
        .iter()
        .zip(identity)
        .all(|(own, watched)| own == watched)
    {
        return Ok(());
    }
    let problem = Problem::failed(
        "compose",
        "`docker` and the sidecar agent use different Docker daemons, so nothing was changed",
    )
    .with_cause(format!(
        "`docker` connects to {}, and the agent to {}",
        own.join(" "),
        identity.join(" ")
    ))
    .with_remedy(
        "on the agent's host, unset DOCKER_HOST and DOCKER_CONTEXT, run `docker context use \
         default`, and try again",
    );
    Err(problem.into())
}

/// Adds the subnets of the external networks in which a service has a fixed address.
pub async fn add_external_subnets(docker: &DockerClient, project: &mut Project) {
    for key in project.static_external_networks() {
        // Ignore a missing network; `docker compose up` reports it.
        if let Some(network) = project.networks.get_mut(&key)
            && let Ok(described) = docker.inspect_network(&network.name).await
        {
            network.fill_from_docker_inspect(&described);
        }
    }
}

/// Returns the host path of the agent's stand-in directory, as the Docker daemon sees it.
pub async fn stand_in_dir_on_host(
    docker: &DockerClient,
    directory: &StandInMountDirectory,
) -> Result<String, Error> {
    let agent = match &directory.container {
        Some(id) => inspect_containers(docker, &[Filter::Id(id)]).await?.pop(),
        None => None,
    };
    // If Docker does not know the agent's container, the agent either runs directly on the host or
    // in the same container as the Docker daemon. In both cases the agent and the daemon see the
    // directory at the same path.
    let Some(agent) = agent else {
        return Ok(directory.path.clone());
    };
    let mounts = agent.mounts();
    let covering = mounts.iter().filter_map(|mount| {
        let rest = Path::new(&directory.path)
            .strip_prefix(&mount.destination)
            .ok()?;
        Some((Path::new(&mount.source), rest))
    });
    match covering.min_by_key(|(_, rest)| rest.as_os_str().len()) {
        Some((source, rest)) if source.is_absolute() => Ok(source.join(rest).display().to_string()),
        _ => {
            let problem = Problem::failed(
                "agent",
                "other containers cannot mount the socket of the sidecar agent, which runs in a \
                 container",
            )
            .with_cause(format!("{} is not on a volume", directory.path))
            .with_remedy(
                "start the agent with a volume for its state directory: -v \
                 sidecar:/var/lib/sidecar",
            );
            Err(problem.into())
        }
    }
}

pub async fn inspect_containers(
    docker: &DockerClient,
    filters: &[Filter<'_>],
) -> Result<Vec<ContainerInspect>, Error> {
    let described = docker.inspect_matching(filters).await;
    described.context("cannot list the containers")
}

/// Runs the `pre_stop` hooks of a service in its container, if that is running.
pub async fn run_stop_hooks(docker: &DockerClient, container: &LocalContainer, hooks: &[Hook]) {
    if container.is_up() && !container.is_stand_in {
        run_hooks(docker, &container.id, hooks).await;
    }
}

/// Starts a container, and runs these `post_start` hooks in it.
pub async fn start_with_hooks(
    docker: &DockerClient,
    id: &str,
    hooks: &[Hook],
) -> Result<(), DaemonError> {
    docker.start_container(id).await?;
    run_hooks(docker, id, hooks).await;
    Ok(())
}

/// Failures are ignored, since an old container may lack the binary of a new hook.
async fn run_hooks(docker: &DockerClient, id: &str, hooks: &[Hook]) {
    for hook in hooks {
        let _ = docker.exec_in_container(id, &hook.to_exec()).await;
    }
}

/// Whether a running container would notice its stop signal, as far as this user can see.
pub async fn reacts_to_stop_signal(docker: &DockerClient, container: &LocalContainer) -> bool {
    const SIGTERM: u8 = 15;
    let details = docker.inspect_container_or_log(&container.id).await;
    let signal = details
        .and_then(|details| details.stop_signal)
        .unwrap_or(SIGTERM);
    let process = ContainerPid::find(&container.id, container.process.map(ContainerPid));
    process.and_then(|process| process.receives_signal(signal)) != Some(false)
}

/// Names the running one-off containers that can write to this volume or path of the host: those
/// of `docker compose run` and of `docker run --rm`.
pub async fn tasks_writing_to(docker: &DockerClient, source: &str) -> Result<Vec<String>, Error> {
    let real = resolve_symlinks(source.as_ref());
    let writes_there = |mount: &ContainerMount| {
        let path = resolve_symlinks(mount.source.as_ref());
        let overlaps = real.is_absolute() && (path.starts_with(&real) || real.starts_with(&path));
        mount.is_writable && (mount.name == source || (mount.is_writable_bind() && overlaps))
    };
    let mut containers = inspect_containers(docker, &[]).await?;
    containers.retain(|container| {
        let is_task =
            container.config.label(ONE_OFF_LABEL) == Some("True") || container.removes_itself();
        is_task && container.state.running && container.mounts().iter().any(writes_there)
    });
    Ok(Vec::from_iter(
        containers
            .iter()
            .map(|container| container.name().to_owned()),
    ))
}

/// The listening TCP sockets of a running container; `None` if this user cannot see them.
pub fn listening_sockets(container: &LocalContainer) -> Option<Vec<SocketAddr>> {
    let process = ContainerPid::find(&container.id, container.process.map(ContainerPid))?;
    Some(process.bound_sockets(&container.id)?.tcp)
}

/// Lists the Docker volumes that match `filters`. They are sorted by name, so that messages about
/// them have a stable order.
pub async fn list_volumes(
    docker: &DockerClient,
    filters: &[Filter<'_>],
) -> Result<Vec<Volume>, Error> {
    let listed = docker.list_volumes(filters).await;
    let mut volumes = listed.context("cannot list the volumes")?;
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(volumes)
}
