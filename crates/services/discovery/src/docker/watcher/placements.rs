//! Queries Docker about multi-host projects: the placements stored by `sidecar compose`, and the
//! aliases of one-off containers.

use std::time::Duration;

use docker::{Container, Filter, with_timeout};
use problem::Problem;
use tokio::time::Instant;

use super::{
    super::{
        compose,
        placement::{PLACEMENT_LABEL, StoredPlacement},
        project,
    },
    DockerWatcher,
    tracked::EventOverride,
};

/// Timeout for listing volumes, which blocks the watcher. Docker queries every volume plugin for
/// this.
const LIST_VOLUMES_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the watcher has read the stored project placements since its last container listing.
#[derive(Debug)]
pub(super) enum PlacementsReadState {
    Due,
    Read,
    /// Reading failed. The previous placements are kept until the next listing.
    Failed(String),
}

impl DockerWatcher {
    /// Records the current state of a Compose container, even if it is not an instance, such as a
    /// stand-in.
    pub(super) async fn record_compose_container(&mut self, container: &Container) {
        let state = self.tracked.event_override(&container.id, Instant::now());
        if compose::compose_project_name(container).is_none() || state == Some(EventOverride::Ended)
        {
            return;
        }
        self.compose_projects.update(container);
        self.read_placements().await;
        self.publish_compose_projects();
    }

    /// If the container comes from `docker compose run --use-aliases`, returns it relabelled as an
    /// instance of its service. With plain Compose, the alias would give it the service's traffic.
    /// In a multi-host project that traffic goes through a stand-in, which only forwards to
    /// instances.
    pub(super) async fn relabel_aliased_one_off(
        &mut self,
        container: &Container,
    ) -> Option<Container> {
        if !compose::is_one_off(container) || !project::has_named_ports(container) {
            return None;
        }
        let known = &mut self.tracked.entry(&container.id).has_service_alias;
        if known.is_none() {
            // If the inspection fails, the next container listing retries it.
            let described = Box::pin(self.client.inspect_full(&container.id))
                .await
                .ok()?;
            let aliases: Vec<_> = described.network_settings.aliases().cloned().collect();
            *known = Some(compose::has_service_alias(container, &aliases));
        }
        (*known == Some(true)).then(|| compose::relabel_one_off_as_instance(container))
    }

    /// Reads the placements if they are due and any Compose container is running.
    pub(super) async fn read_placements(&mut self) {
        if !matches!(self.placements_state, PlacementsReadState::Due)
            || !self.compose_projects.has_containers()
        {
            return;
        }
        let request = Box::pin(self.client.volumes(&[Filter::Label(PLACEMENT_LABEL)]));
        self.placements_state = match with_timeout(LIST_VOLUMES_TIMEOUT, request).await {
            Ok(volumes) => {
                self.compose_projects.placements = StoredPlacement::latest_by_project(&volumes);
                PlacementsReadState::Read
            }
            Err(error) => PlacementsReadState::Failed(error.to_string()),
        };
    }

    pub(super) fn placement_read_problem(&self) -> Option<Problem> {
        let PlacementsReadState::Failed(cause) = &self.placements_state else {
            return None;
        };
        let what = "cannot read the placement saved by `sidecar compose`, so a container on the wrong host may go unnoticed";
        let problem = Problem::warning("docker", what)
            .because(cause)
            .fix("allow the agent to list Docker volumes: GET /volumes");
        self.compose_projects
            .has_multi_host_project()
            .then_some(problem)
    }
}
