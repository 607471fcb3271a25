//! Handles *newcomers*: services that start on this host while another host serves them, as in a
//! move.
//!
//! They take traffic from a working version, so they are checked like a replacement. Rolling them
//! back only removes them.

use api_types::Instance;
use problem::Error;

use super::task::RolloutTask;
use crate::{
    deploy::{
        effects::{AgentApi, DaemonApi},
        version::format_service_names,
    },
    options::DeployStageKind,
    project::LocalContainer,
};

impl<'a, E: DaemonApi, A: AgentApi> RolloutTask<'a, E, A> {
    /// Returns the services that the current part of the deploy starts on this host while another
    /// host serves them.
    pub(super) fn incoming_services(&self) -> Vec<&'a str> {
        let (version, changes) = (self.version, self.deploy_changes());
        let Some(stage) = changes
            .stage
            .as_ref()
            .filter(|stage| stage.kind == DeployStageKind::Rollout)
        else {
            return Vec::new();
        };
        let is_newcomer = |name: &&str| {
            stage.subjects.iter().any(|subject| subject == name)
                && !version.is_job(name)
                && version.can_roll_back(&[name])
                && version
                    .containers_before_deploy(name)
                    .all(|container| container.is_stand_in)
                && version.plan.remote_instances(name).any(Instance::is_alive)
        };
        version.services().filter(is_newcomer).collect()
    }

    /// Watches the error rate of services that start here while another host serves them, and of
    /// services that moved here with their data.
    pub(super) async fn watch_incoming_errors(
        &self,
        running: &[LocalContainer],
    ) -> Result<(), Error> {
        let (newcomers, moving) = (
            self.incoming_services(),
            self.deploy_changes()
                .stage
                .clone()
                .unwrap_or_default()
                .moving,
        );
        let mut watched = running.to_vec();
        watched.retain(|container| {
            let name = &container.service;
            (newcomers.contains(&&**name) || moving.contains(name))
                && !self.listens_on_no_port(container)
        });
        Box::pin(self.watch_error_rate(&watched)).await
    }

    /// Removes the services that were moving to this host but did not pass their checks. Adds the
    /// outcome to `error`.
    pub(super) async fn remove_failed_incoming(&self, error: Error) -> Error {
        self.begin_rollback();
        let mut failed = self.incoming_services();
        failed.retain(|name| self.record_mut().unfinished.contains_key(*name));
        let mut containers = self
            .list_service_containers(&failed)
            .await
            .unwrap_or_default();
        containers.retain(|container| !container.is_stand_in);
        if containers.is_empty() {
            return error;
        }
        let removed = self.drain_and_remove(&containers).await;
        let outcome = format!(
            "the new container was removed, and the other hosts still serve {}",
            format_service_names(&containers)
        );
        self.add_rollback_outcome(error, removed.map(|()| outcome))
    }
}
