//! Lists the containers of Compose projects, to compare them with what a deploy placed on this
//! host.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use catalog::{Status, Timestamp};
use docker::{
    Container, ContainerInspect, ContainerState, DaemonError, DockerClient, LastContainerRun,
    short_id,
};

use discovery::docker::{
    compose, project,
    stop::{SIGKILL_EXIT_CODE, SIGNAL_EXIT_CODES},
};

#[derive(Debug, Clone, Default)]
pub struct DeployedContainer {
    pub id: String,
    pub name: String,
    /// The Compose project name.
    pub project: String,
    /// The Compose service name; empty for a stand-in.
    pub service: String,
    /// The short ID of the container's image.
    pub image: String,
    /// Whether a rollback has created the container from a snapshot.
    pub is_restored: bool,
    pub state: RunState,
    /// The status of the container's service instance. Filled in by the caller.
    pub instance: Option<Status>,
    /// Whether the container was OOM-killed.
    pub is_out_of_memory: bool,
    /// The container's restart count and last run, if Docker has restarted it or is about to. Read
    /// only as far back as the requested [`RestartHistoryLookback`].
    pub restart: Option<RestartInfo>,
    /// Time since the container last started; zero if that is outside the requested
    /// [`RestartHistoryLookback`].
    pub uptime: Duration,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RunState {
    #[default]
    Running,
    /// The container's Docker `healthcheck` is failing.
    Unhealthy,
    Paused,
    Restarting,
    /// The container is stopped. Holds the exit code, or `None` if it never started.
    Stopped(Option<i64>),
}

#[derive(Debug, Clone, Copy, Default)]
pub struct RestartInfo {
    pub count: u64,
    /// The container's run before the restart. Its duration is an estimate if Docker no longer has
    /// the start and exit events.
    pub last_run: LastContainerRun,
}

/// How far back to read the starts and restarts of containers. Reading them costs one or two Docker
/// requests per container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartHistoryLookback {
    None,
    LastMinute,
    Complete,
}

impl RestartInfo {
    pub fn ran_for(&self) -> Duration {
        self.last_run.duration.unwrap_or_default()
    }
}

impl DeployedContainer {
    pub fn is_stopped(&self) -> bool {
        matches!(self.state, RunState::Stopped(_))
    }

    /// Whether the container exited with an error, as opposed to being stopped by a signal.
    pub fn has_crashed(&self) -> bool {
        let RunState::Stopped(Some(code)) = self.state else {
            return false;
        };
        code != 0 && (self.is_out_of_memory || !SIGNAL_EXIT_CODES.contains(&code))
    }
}

/// Lists the containers of these projects, running or not. `cached_last_run` looks up a container's
/// last run by ID, in case Docker no longer has the events.
///
/// # Errors
/// Fails if the Docker daemon does not respond.
pub async fn list_deployed_containers(
    client: &DockerClient,
    projects: &[&str],
    history: RestartHistoryLookback,
    cached_last_run: &(dyn Fn(&str) -> Option<LastContainerRun> + Sync),
) -> Result<Vec<DeployedContainer>, DaemonError> {
    let mut found = Vec::new();
    for container in client.list_with_label(compose::PROJECT_LABEL).await? {
        let label = |name| container.label(name).unwrap_or_default().to_owned();
        let project = label(compose::PROJECT_LABEL);
        if compose::is_one_off(&container) || !projects.contains(&&*project) {
            continue;
        }
        let is_stand_in = container.label(project::STAND_IN_LABEL).is_some();
        let image = container.image_id.as_deref().unwrap_or_default();
        let mut deployed = DeployedContainer {
            id: short_id(&container.id).to_owned(),
            name: container.display_name().to_owned(),
            project,
            service: if is_stand_in {
                String::new()
            } else {
                label(compose::SERVICE_LABEL)
            },
            image: short_id(image.trim_start_matches("sha256:")).to_owned(),
            is_restored: container.label(project::ROLLBACK_SNAPSHOT_LABEL).is_some(),
            state: run_state(&container),
            ..DeployedContainer::default()
        };
        let needs_details = match deployed.state {
            _ if history == RestartHistoryLookback::None => false,
            RunState::Stopped(code) => code == Some(SIGKILL_EXIT_CODE),
            RunState::Restarting => true,
            _ => history == RestartHistoryLookback::Complete || container.is_up_under_a_minute(),
        };
        if needs_details
            && !is_stand_in
            && let Ok(described) = client.inspect_container(&container.id).await
        {
            if deployed.is_stopped() {
                deployed.is_out_of_memory = described.state.is_out_of_memory == Some(true);
            } else {
                let now = Timestamp::from(SystemTime::now());
                deployed.uptime = now.since(parse_timestamp(&described.state.started_at));
                deployed.restart =
                    restart_info(client, &described, cached_last_run(&container.id)).await;
            }
        }
        found.push(deployed);
    }
    Ok(found)
}

/// Returns those `projects` that still have a Docker network without containers. Such a network
/// shows that the containers were removed with `docker rm`, because `docker compose down` would
/// have removed the network too.
pub async fn projects_with_unused_network<'a>(
    client: &DockerClient,
    projects: &[&'a str],
) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    if projects.is_empty() {
        return found;
    }
    // Ignore errors, since a Docker socket proxy may deny these requests.
    for network in client.list_networks().await.unwrap_or_default() {
        if let Some(project) = projects
            .iter()
            .find(|name| network.label(compose::PROJECT_LABEL) == Some(name))
            && client
                .inspect_network(&network.name)
                .await
                .is_ok_and(|network| !network.has_containers())
        {
            found.insert(*project);
        }
    }
    found
}

fn run_state(container: &Container) -> RunState {
    if container.is_stopped() {
        RunState::Stopped(container.exit_code())
    } else if container.is_restarting() {
        RunState::Restarting
    } else if container.is_paused() {
        RunState::Paused
    } else if container.healthcheck_result() == Some(Some(false)) {
        RunState::Unhealthy
    } else {
        RunState::Running
    }
}

async fn restart_info(
    client: &DockerClient,
    container: &ContainerInspect,
    cached_last_run: Option<LastContainerRun>,
) -> Option<RestartInfo> {
    let count = Some(container.restart_count).filter(|count| *count > 0)?;
    // Prefer Docker's events, since `cached_last_run` may be out of date.
    let mut last_run = client.fetch_last_container_run(&container.id).await;
    if last_run.duration.is_none() {
        last_run = cached_last_run.unwrap_or(last_run);
    }
    if container.state.status == ContainerState::Restarting {
        last_run.exit_code = Some(container.state.exit_code);
    }
    let lifetime =
        parse_timestamp(&container.state.finished_at).since(parse_timestamp(&container.created));
    last_run
        .duration
        .get_or_insert_with(|| lifetime.div_f64(count as f64));
    Some(RestartInfo { count, last_run })
}

fn parse_timestamp(text: &str) -> Timestamp {
    text.parse().unwrap_or(Timestamp::EPOCH)
}
