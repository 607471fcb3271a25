//! The containers of Compose projects, for the comparison with what a deploy has placed on this host.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use catalog::{Status, Timestamp};
use docker::{Container, DockerClient, EngineError, short_id};

use super::{compose, project};

#[derive(Debug, Clone, Default)]
pub struct DeployedContainer {
    pub id: String,
    pub name: String,
    /// The name that its project has in Compose.
    pub project: String,
    /// Empty for a stand-in.
    pub service: String,
    /// Short ID of its image.
    pub image: String,
    /// Whether a rollback has created it from a snapshot.
    pub is_restored: bool,
    pub state: RunState,
    /// The status of its instance, which the caller fills in.
    pub instance: Option<Status>,
    /// Set if the engine has restarted it within the last minute, or is about to.
    pub restart: Option<Restart>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RunState {
    #[default]
    Running,
    /// Its `healthcheck` fails.
    Unhealthy,
    Paused,
    Restarting,
    /// With the exit code, unless it never started.
    Stopped(Option<i64>),
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Restart {
    pub count: u64,
    pub exit_code: Option<i64>,
    /// See [`docker::LastRun::is_clean`].
    pub was_clean: bool,
    /// Duration of the run before the restart.
    pub ran_for: Duration,
    pub uptime: Duration,
}

impl DeployedContainer {
    pub fn is_stopped(&self) -> bool {
        matches!(self.state, RunState::Stopped(_))
    }
}

/// Lists the containers of these projects, running or not.
///
/// # Errors
/// When the engine does not answer.
pub async fn containers(
    client: &DockerClient,
    projects: &[&str],
) -> Result<Vec<DeployedContainer>, EngineError> {
    let mut found = Vec::new();
    for container in client.list_labelled(compose::PROJECT).await? {
        let label = |name| container.label(name).unwrap_or_default().to_owned();
        let project = label(compose::PROJECT);
        if compose::is_one_off(&container) || !projects.contains(&&*project) {
            continue;
        }
        let is_stand_in = container.label(project::STAND_IN).is_some();
        let may_have_restarted = !is_stand_in && (container.is_new() || container.is_restarting());
        let image = container.image_id.as_deref().unwrap_or_default();
        found.push(DeployedContainer {
            id: short_id(&container.id).to_owned(),
            name: container.display_name().to_owned(),
            project,
            service: if is_stand_in {
                String::new()
            } else {
                label(compose::SERVICE)
            },
            image: short_id(image.trim_start_matches("sha256:")).to_owned(),
            is_restored: container.label(project::SNAPSHOT).is_some(),
            state: run_state(&container),
            instance: None,
            restart: if may_have_restarted {
                restart(client, &container).await
            } else {
                None
            },
        });
    }
    Ok(found)
}

/// Returns those of these projects that have an unused network. `down` would have removed it, unlike `docker rm`.
pub async fn with_unused_network<'a>(
    client: &DockerClient,
    projects: &[&'a str],
) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    if projects.is_empty() {
        return found;
    }
    // A filter in front of the socket may refuse these requests.
    for network in client.networks().await.unwrap_or_default() {
        if let Some(project) = projects
            .iter()
            .find(|name| network.label(compose::PROJECT) == Some(name))
            && client
                .network(&network.name)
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
    } else if container.health() == Some(Some(false)) {
        RunState::Unhealthy
    } else {
        RunState::Running
    }
}

async fn restart(client: &DockerClient, container: &Container) -> Option<Restart> {
    let described = client.describe(&container.id).await.ok()?;
    let count = Some(described.restart_count).filter(|count| *count > 0)?;
    let last = client.last_run(&container.id).await;
    let time = |text: &str| text.parse().unwrap_or(Timestamp::EPOCH);
    let lifetime = time(&described.state.finished_at).since(time(&described.created));
    Some(Restart {
        count,
        exit_code: last.exit_code,
        was_clean: last.is_clean(),
        ran_for: last
            .duration
            .unwrap_or_else(|| lifetime.div_f64(count as f64)),
        uptime: Timestamp::from(SystemTime::now()).since(time(&described.state.started_at)),
    })
}
