//! Queries Docker about multi-host projects: the placements stored by `sidecar compose`, and the
//! aliases of one-off containers.

use std::time::Duration;

use docker::{Container, Filter, within};
use problem::Problem;
use tokio::time::Instant;

use super::{
    super::{
        choice::{LABEL, StoredChoice},
        compose, project,
    },
    DockerWatcher,
    tracked::EventOverride,
};

/// Timeout for listing volumes, which blocks the watcher. Docker queries every volume plugin for
/// this.
const READ_WITHIN: Duration = Duration::from_secs(2);

/// State of the watcher's cached placements.
#[derive(Debug)]
pub(super) enum ChoicesState {
    Due,
    Read,
    /// Reading failed. The previous placements are kept until the next listing.
    Failed(String),
}

impl DockerWatcher {
    /// Records the current state of a Compose container, even if it is not an instance, such as a
    /// stand-in.
    pub(super) async fn note_compose_container(&mut self, container: &Container) {
        let state = self.tracked.event_override(&container.id, Instant::now());
        if compose::name_in_compose(container).is_none() || state == Some(EventOverride::Ended) {
            return;
        }
        self.spread.update(container);
        self.read_choices().await;
        self.publish_projects();
    }

    /// If the container comes from `docker compose run --use-aliases`, returns it relabelled as an
    /// instance. With plain Compose it would receive its service's traffic, which in a multi-host
    /// project goes to a stand-in.
    pub(super) async fn as_called_one_off(&mut self, container: &Container) -> Option<Container> {
        if !compose::is_one_off(container) || !project::has_named_ports(container) {
            return None;
        }
        let known = &mut self.tracked.entry(&container.id).has_service_alias;
        if known.is_none() {
            // After a failure, the next listing asks again.
            let described = Box::pin(self.client.describe(&container.id)).await.ok()?;
            let aliases: Vec<_> = described.network_settings.aliases().cloned().collect();
            *known = Some(compose::has_service_alias(container, &aliases));
        }
        (*known == Some(true)).then(|| compose::called_by_name(container))
    }

    /// Reads the placements if they are due and any Compose container is running.
    pub(super) async fn read_choices(&mut self) {
        if !matches!(self.choices, ChoicesState::Due) || !self.spread.has_containers() {
            return;
        }
        let request = Box::pin(self.client.volumes(&[Filter::Label(LABEL)]));
        self.choices = match within(READ_WITHIN, request).await {
            Ok(volumes) => {
                self.spread.choices = StoredChoice::latest(&volumes);
                ChoicesState::Read
            }
            Err(error) => ChoicesState::Failed(error.to_string()),
        };
    }

    pub(super) fn unread_choices(&self) -> Option<Problem> {
        let ChoicesState::Failed(cause) = &self.choices else {
            return None;
        };
        let what = "cannot read the placement saved by `sidecar compose`, so a container on the wrong host may go unnoticed";
        let problem = Problem::warning("docker", what)
            .because(cause)
            .fix("allow the agent to list Docker volumes: GET /volumes");
        self.spread.has_spread_project().then_some(problem)
    }
}
