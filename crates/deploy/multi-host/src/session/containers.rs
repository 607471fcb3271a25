//! Stops, starts and inspects the containers of services that move to another host or are taken
//! down.

use std::{collections::BTreeMap, time::Duration};

use compose::{
    daemon,
    errors::DockerErrorContext as _,
    image_check,
    plan::Plan,
    project::{LocalContainer, hooks::ServiceHooks},
};
use docker::DockerClient;
use futures_util::future::join_all;
use problem::{Error, Problem};

use crate::messages::ServiceImage;

/// The exit code after `SIGKILL`.
const SIGKILL_EXIT_CODE: i64 = 137;

/// How long a move waits for a service that is shutting down, unless it has a `stop_grace_period`.
/// A database may take far longer than Docker's 10 s to save what it has in memory.
const MOVE_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// Runs the `pre_stop` hooks of these containers, and stops them like [`stop_containers`].
pub(super) async fn stop_for_move(
    docker: &DockerClient,
    containers: &[LocalContainer],
    hooks: &BTreeMap<String, ServiceHooks>,
) -> Result<Vec<Problem>, Error> {
    for container in containers {
        if let Some(hooks) = hooks.get(&container.service) {
            daemon::run_stop_hooks(docker, container, &hooks.pre_stop).await;
        }
    }
    let info = docker.daemon_info().await.unwrap_or_default();
    let of_daemon = info.daemon_variant().stop_timeout.unwrap_or_default();
    stop_containers(docker, containers, Some(MOVE_GRACE_PERIOD.max(of_daemon))).await
}

/// Stops containers concurrently. Those that have no grace period of their own, and that react to
/// their stop signal, get `grace`. Returns a warning for each stateful container that had to be
/// killed.
pub(super) async fn stop_containers(
    docker: &DockerClient,
    containers: &[LocalContainer],
    grace: Option<Duration>,
) -> Result<Vec<Problem>, Error> {
    let stop = async |container: &LocalContainer| {
        let (id, name) = (&container.id, &container.name);
        let stopped = match grace.filter(|_| container.stop_timeout.is_none()) {
            Some(grace) if daemon::reacts_to_stop_signal(docker, container).await => {
                docker.stop_container_within(id, grace).await
            }
            _ => docker.stop_container(id).await,
        };
        stopped.context(format!("cannot stop {name}"))?;
        // Ignore errors: a container of `docker compose run --rm` is removed as soon as it stops.
        let stopped = docker.inspect_container_json(id).await.unwrap_or_default();
        let is_intended = matches!(
            stopped["Config"]["StopSignal"].as_str(),
            Some("SIGKILL" | "KILL" | "9")
        );
        let was_killed = stopped["State"]["ExitCode"] == SIGKILL_EXIT_CODE && !is_intended;
        Ok((was_killed && container.has_writable_mount).then(|| {
            Problem::warning("data", format!("{name} did not stop in time and was killed (exit code {SIGKILL_EXIT_CODE})"))
                .with_cause("writes that it had not saved to disk are lost")
                .with_remedy("raise its `stop_grace_period`; if a shell starts the server, use `exec` so that it gets the signal")
        }))
    };
    let running = containers.iter().filter(|container| container.is_running);
    join_all(running.map(stop))
        .await
        .into_iter()
        .filter_map(Result::transpose)
        .collect()
}

/// Starts containers in order of creation, because a container may join the namespaces of an older
/// one.
pub(super) async fn start_containers(
    docker: &DockerClient,
    containers: &[LocalContainer],
    hooks: &BTreeMap<String, ServiceHooks>,
) -> Result<(), Error> {
    let mut containers = Vec::from_iter(containers);
    containers.sort_by_key(|container| &container.created);
    let mut outcome = Ok(());
    for LocalContainer {
        id, name, service, ..
    } in containers
    {
        let hooks = hooks
            .get(service)
            .map_or(&[][..], |hooks| &hooks.post_start);
        let started = daemon::start_with_hooks(docker, id, hooks).await;
        outcome = started.context(format!("cannot start {name}")).and(outcome);
    }
    outcome
}

/// Whether passing the agent's health check shows that this container works. It does not for a
/// background worker, which counts as healthy as soon as it starts.
pub(super) fn has_conclusive_check(container: &LocalContainer) -> bool {
    container.health != docker::HealthState::Unchecked
        || container
            .check_label
            .as_ref()
            .map_or(!container.exposed.is_empty(), |check| {
                check != "AlwaysSuccessful"
            })
}

/// Whether the container accepts connections that bypass the proxy, as on a published port. Such
/// calls appear in no call count.
pub(super) fn accepts_unproxied_calls(container: &LocalContainer) -> bool {
    let is_reachable =
        !container.published.is_empty() || container.is_direct || container.has_host_network;
    // The sockets are always visible here, because a session that moves data runs as root.
    let listens = daemon::listening_sockets(container)
        .is_some_and(|sockets| sockets.iter().any(|socket| !socket.ip().is_loopback()));
    container.is_up() && is_reachable && listens
}

/// Returns the services that move to or from this host. Each service that leaves is paired with its
/// current container.
fn moving_services<'a>(
    plan: &'a Plan<'_>,
) -> impl Iterator<Item = (&'a String, Option<&'a LocalContainer>)> {
    let all = plan
        .service_names()
        .map(|name| (name, plan.last_container(name)));
    all.filter(|(name, container)| plan.local.contains(name.as_str()) == container.is_none())
}

/// Returns the pulled images of the services that come to this host or leave it.
pub(super) async fn moving_images(docker: &DockerClient, plan: &Plan<'_>) -> Vec<ServiceImage> {
    let mut images = Vec::new();
    for (name, container) in moving_services(plan) {
        let service = &plan.project.services[name];
        let (reference, id) = match container {
            _ if service.build.is_some() => continue,
            None => (&service.image, None),
            Some(container) => (&container.image, Some(&container.image_id)),
        };
        let Some(reference) = reference.clone() else {
            continue;
        };
        let mut digests = Vec::from_iter(id.cloned());
        if let Ok(image) = docker.inspect_image(id.unwrap_or(&reference)).await {
            digests.push(image.id);
            digests.extend(image.repo_digests.unwrap_or_default());
        }
        images.push(ServiceImage {
            service: name.clone(),
            reference,
            digests,
        });
    }
    images
}

/// The variables such as `PGDATA` of the services that leave this host or come to it.
pub(super) async fn moving_data_variables(
    docker: &DockerClient,
    plan: &Plan<'_>,
) -> BTreeMap<String, BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for (name, container) in moving_services(plan) {
        let variables = match container {
            None => image_check::data_directory_env_vars(docker, plan.project, name).await,
            Some(container) => container.path_variables.clone(),
        };
        all.insert(name.clone(), variables.into_iter().collect());
    }
    all
}
