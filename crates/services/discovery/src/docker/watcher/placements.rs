//! Queries Docker about multi-host projects. It reads the placements, in which `sidecar compose`
//! records which services run on this host, and the network aliases of one-off containers.

use std::time::Duration;

use docker::{Container, Filter, with_timeout};
use problem::Problem;
use tokio::time::Instant;

use super::{
    super::{
        compose,
        placement::{PLACEMENT_LABEL, StoredProjectPlacement},
        project,
    },
    DockerWatcher,
    tracked::ReportedState,
};

/// Timeout for listing Docker's volumes. The watcher is blocked during the listing, which can be
/// slow because Docker queries every volume plugin.
const LIST_VOLUMES_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the watcher has read the stored project placements (the records of which services run on
/// this host) since its last container listing.
#[derive(Debug)]
pub(super) enum PlacementsReadState {
    Due,
    Read,
    /// The placements (the records of which services run on this host) could not be read, for this
    /// reason. The watcher keeps the previous placements, and tries again at the next container
    /// listing.
    Failed(String),
}

impl DockerWatcher {
    /// Records the current state of a Compose container. This includes containers that are not
    /// service instances, such as stand-ins.
    pub(super) async fn record_compose_container(&mut self, container: &Container) {
        let state = self
            .tracked
            .unexpired_event_state(&container.id, Instant::now());
        if compose::compose_project_name(container).is_none() || state == Some(ReportedState::Ended)
        {
            return;
        }
        self.compose_projects.record_container(container);
        self.load_placements_if_due().await;
        self.publish_compose_projects();
    }

    /// If the container comes from `docker compose run --use-aliases`, returns a copy that is
    /// relabelled as an instance of its service.
    ///
    /// With plain Compose, the network alias makes such a container receive the service's traffic.
    /// In a multi-host project, that traffic goes through a stand-in, which only forwards to
    /// instances. The container therefore has to become an instance to receive it.
    pub(super) async fn relabel_aliased_one_off(
        &mut self,
        container: &Container,
    ) -> Option<Container> {
        if !compose::is_one_off(container) || !project::is_reachable_via_stand_ins(container) {
            return None;
        }
        let known = &mut self.tracked.entry(&container.id).has_service_alias;
        if known.is_none() {
            // If the inspection fails, the next container listing retries it.
            let described = Box::pin(self.client.inspect_container(&container.id))
                .await
                .ok()?;
            let aliases: Vec<_> = described.network_settings.aliases().cloned().collect();
            *known = Some(compose::has_service_alias(container, &aliases));
        }
        (*known == Some(true)).then(|| compose::relabel_one_off(container))
    }

    /// Reads the project placements (the records of which services run on this host) from Docker's
    /// volumes. Does nothing if they were already requested since the last container listing, or if
    /// no Compose container is running.
    pub(super) async fn load_placements_if_due(&mut self) {
        if !matches!(self.placements_state, PlacementsReadState::Due)
            || !self.compose_projects.has_containers()
        {
            return;
        }
        let request = Box::pin(self.client.list_volumes(&[Filter::Label(PLACEMENT_LABEL)]));
        self.placements_state = match with_timeout(LIST_VOLUMES_TIMEOUT, request).await {
            Ok(volumes) => {
                self.compose_projects.placements =
                    StoredProjectPlacement::latest_by_project(&volumes);
                PlacementsReadState::Read
            }
            Err(error) => PlacementsReadState::Failed(error.to_string()),
        };
    }

    pub(super) fn unreadable_placement_problem(&self) -> Option<Problem> {
        let PlacementsReadState::Failed(cause) = &self.placements_state else {
            return None;
        };
        let what = "cannot read the placement saved by `sidecar compose`, so a container on the wrong host may go unnoticed";
        let problem = Problem::warning("docker", what)
            .with_cause(cause)
            .with_remedy("allow the agent to list Docker volumes: GET /volumes");
        self.compose_projects
            .has_multi_host_project()
            .then_some(problem)
    }
}
