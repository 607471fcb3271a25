//! The strategies for replacing a service's containers.

use docker::ContainerState;
use problem::Error;

use super::{health::RestartTolerance, rollback::SnapshotPolicy, task::RolloutTask};
use crate::{
    deploy::{
        effects::{ActionOutcome, AgentApi, DaemonApi, RecreatePolicy},
        version::{ReplacementStrategy, ServiceReplacement},
    },
    output::StopFirstNotice,
    project::LocalContainer,
    rules::verification::VerificationScope,
};

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    pub(super) async fn replace(&self, replacement: &ServiceReplacement<'_>) -> Result<(), Error> {
        let name = replacement.services[0];
        self.await_dependencies(&replacement.services).await?;
        self.end_action(ActionOutcome::Done);
        let attempt = Box::pin(async {
            let attempt = Box::pin(self.replace_or_roll_back(replacement));
            if replacement.strategy == ReplacementStrategy::ViaTemporary {
                self.with_address_forwarding(name, attempt).await
            } else {
                attempt.await
            }
        });
        self.print_stop_first_notice(replacement);
        let outcome = if replacement.strategy == ReplacementStrategy::StartFirst {
            match self.version.has_pre_start(name) {
                true => self.with_deploy_lock(name, attempt).await,
                false => attempt.await,
            }
        } else {
            let attempt = Box::pin(self.with_ips_preserved(&replacement.services, attempt));
            self.with_deploy_lock(name, attempt).await
        };
        if outcome.is_ok() {
            self.record_mut().pending_addresses.remove(name);
        }
        self.warn_of_lost_addresses(name).await;
        outcome
    }

    async fn replace_or_roll_back(
        &self,
        replacement: &ServiceReplacement<'_>,
    ) -> Result<(), Error> {
        let (services, name) = (&replacement.services, replacement.services[0]);
        let outcome = match replacement.strategy {
            ReplacementStrategy::StartFirst | ReplacementStrategy::ViaTemporary => {
                self.replace_start_first(name).await
            }
            ReplacementStrategy::StopFirst(_) => self.replace_stop_first(services).await,
        };
        match outcome {
            Ok(new) => {
                self.record_passed(services, &new).await;
                if replacement.strategy == ReplacementStrategy::ViaTemporary {
                    Box::pin(self.replace_temporary_containers(name)).await?;
                }
                self.scale_down(name, self.version.replica_count(name))
                    .await
            }
            Err(error) => Err(self.roll_back(replacement, error).await),
        }
    }

    /// Starts new containers alongside the old ones, then retires the old ones in batches. Returns
    /// the new containers.
    async fn replace_start_first(&self, name: &str) -> Result<Vec<LocalContainer>, Error> {
        let service = self.version.service(name);
        loop {
            let containers = self.daemon.containers(name).await?;
            let (running, stopped): (Vec<_>, Vec<_>) =
                containers.into_iter().partition(LocalContainer::is_up);
            // Remove stopped containers, including the previous batch, or Compose would start them
            // again.
            self.drain_and_stop(&stopped, &[], SnapshotPolicy::Yes)
                .await?;
            self.remove_containers(&stopped).await?;

            let old: Vec<_> = running
                .iter()
                .filter(|container| self.is_marked_for_replacement(container))
                .cloned()
                .collect();
            let (batch, later) = old.split_at(old.len().min(service.update_parallelism()));
            let wanted = service.replicas().saturating_sub(later.len()).max(1);
            let scale = running.len().max(old.len() + wanted);
            // With no running container, Compose runs the steps. With a new one, they have run.
            if self.version.has_pre_start(name) && !old.is_empty() && old.len() == running.len() {
                let steps = Box::pin(self.run_pre_start(name, scale));
                steps.await?;
            }
            let new = self
                .start_and_verify(&[name], RecreatePolicy::ScaleTo(scale), &running)
                .await?;
            self.run_unless_exited(&new, self.await_routes(&new))
                .await?;
            self.watch_error_rate(&new).await?;
            self.run_unless_exited(&new, self.verify_stable(VerificationScope::Peers(&[name])))
                .await?;
            self.drain_and_stop(batch, &new, SnapshotPolicy::No).await?;
            if later.is_empty() {
                return Ok(new);
            }
        }
    }

    /// Stops the old containers, then starts and checks the new ones. Returns the new containers.
    async fn replace_stop_first(&self, services: &[&str]) -> Result<Vec<LocalContainer>, Error> {
        self.verify_stable(VerificationScope::Peers(services))
            .await?;
        let before = self.list_service_containers(services).await?;
        self.check_interrupted()?;
        let existing = if before
            .iter()
            .any(|container| self.is_marked_for_replacement(container))
        {
            self.drain_and_stop(&before, &[], self.snapshot_policy_for(services))
                .await?;
            RecreatePolicy::ReplaceAll
        } else {
            // An earlier run has already replaced the containers.
            RecreatePolicy::Keep
        };
        self.check_interrupted()?;
        let new = self.start_and_verify(services, existing, &before).await?;
        let routed = self.run_unless_exited(&new, self.await_routes(&new)).await;
        self.warn_if_unconfirmed(routed)?;
        self.watch_error_rate(&new).await?;
        self.run_unless_exited(&new, self.verify_stable(VerificationScope::Peers(services)))
            .await?;
        self.require_running(&new).await?;
        Ok(new)
    }

    /// Starts the new containers of `services`, and lets calls reach them once they have stayed
    /// healthy.
    async fn start_and_verify(
        &self,
        services: &[&str],
        existing: RecreatePolicy,
        before: &[LocalContainer],
    ) -> Result<Vec<LocalContainer>, Error> {
        self.begin_progress_action(
            &self.version.progress_label(services),
            "start the new container",
        );
        let proof = async {
            let started = self.compose_up(services, existing).await;
            let mut new = self.list_service_containers(services).await?;
            self.record_temporary_ips(&new);
            new.retain(|container| !self.is_marked_for_replacement(container));
            if let Err(error) = started {
                // Prefer to report an exited container: its failure may be why another container
                // could not join its namespaces.
                new.retain(|container| container.status != ContainerState::Created);
                self.require_running(&new).await?;
                return Err(error);
            }
            for container in &mut new {
                // Count restarts from the value before the start, since the container may have
                // crashed already.
                let earlier = before.iter().find(|earlier| earlier.id == container.id);
                container.restarts = earlier.map_or(0, |earlier| earlier.restarts);
            }
            self.wait_until_stable(&new, RestartTolerance::None).await?;
            Ok(new)
        };
        let new = self
            .with_traffic_withheld(services, before, Box::pin(proof))
            .await?;
        // If an earlier deploy was killed, it may have left an existing container drained, so
        // undrain those containers.
        for container in new
            .iter()
            .filter(|container| self.version.catalog_instance(container).is_some())
        {
            self.undrain(container).await?;
        }
        Ok(new)
    }

    /// Replaces the temporary containers with permanent ones, which get the IP addresses of the old
    /// containers. If the permanent containers fail, the temporary ones keep serving.
    async fn replace_temporary_containers(&self, name: &str) -> Result<(), Error> {
        self.enter_irreversible_phase();
        let containers = self.daemon.containers(name).await?;
        let (serving, stopped): (Vec<_>, Vec<_>) =
            containers.into_iter().partition(LocalContainer::is_up);
        // Remove the stopped containers: Compose would start them, and their names are needed.
        self.remove_containers(&stopped).await?;
        let missing = self.vacant_cached_ip_count(name, &serving);
        if missing == 0 {
            self.transfer_container_names(name, &[], &serving).await;
            return Ok(());
        }
        let Err(error) = self.scale_up(name, &serving, missing).await else {
            return Ok(());
        };
        self.begin_rollback();
        self.drain_and_remove(&self.added_containers(name, &serving).await?)
            .await?;
        Err(error.with_remedy(format!(
            "{name} runs the new version; run the command again to give it its old IP address"
        )))
    }

    /// Starts `count` more containers of a service. Their version has already passed its checks, so
    /// the deploy skips the usual period of watching that they stay healthy.
    async fn scale_up(
        &self,
        name: &str,
        serving: &[LocalContainer],
        count: usize,
    ) -> Result<(), Error> {
        self.begin_progress_action(name, "start again at the old IP address");
        let start = async {
            self.daemon
                .compose_up(&[name], RecreatePolicy::ScaleTo(serving.len() + count))
                .await?;
            let added = self.added_containers(name, serving).await?;
            self.await_health(&added, RestartTolerance::None, self.health_deadline())
                .await
        };
        let added = self
            .with_traffic_withheld(&[name], serving, Box::pin(start))
            .await?;
        self.transfer_container_names(name, &added, serving).await;
        self.warn_if_unconfirmed(
            self.run_unless_exited(&added, self.await_routes(&added))
                .await,
        )
    }

    /// Gives the new containers the names of the old ones, since other containers may call them by
    /// a name such as `shop-web-1`. Renaming does not confuse Compose, which keeps the replica
    /// number in a label.
    async fn transfer_container_names(
        &self,
        service: &str,
        added: &[LocalContainer],
        serving: &[LocalContainer],
    ) {
        let names = self.record_mut().pending_names.get(service).cloned();
        let names = names.unwrap_or_default();
        let is_vacant = |name: &&String| added.iter().chain(serving).all(|one| one.name != **name);
        // A temporary container that got one of the old IP addresses is kept, so it needs one of
        // the old names too.
        let staying = serving.iter().filter(|one| self.has_caller_cached_ip(one));
        let unnamed = staying
            .chain(added)
            .filter(|one| !names.contains(&one.name));
        for (container, name) in unnamed.zip(names.iter().filter(is_vacant)) {
            self.warn_if_failed(self.daemon.rename(&container.id, name).await);
        }
    }

    /// Gives recreated containers the names that [`RolloutTask::transfer_container_names`] gave
    /// their predecessors. Compose would otherwise name each one after its replica number.
    pub(super) async fn restore_container_names(&self, service: &str) -> Result<(), Error> {
        let stem = |name: &str| name.rsplit_once('-').map(|(stem, _)| stem.to_owned());
        let is_renamed = |old: &&LocalContainer| !old.name.ends_with(&format!("-{}", old.number));
        let renamed = Vec::from_iter(
            self.version
                .containers_before_deploy(service)
                .filter(is_renamed),
        );
        if renamed.is_empty() || self.version.service(service).container_name.is_some() {
            return Ok(());
        }
        let present = self.daemon.containers(service).await?;
        for old in renamed {
            let is_successor = |new: &&LocalContainer| {
                new.number == old.number && stem(&new.name) == stem(&old.name)
            };
            if present.iter().all(|other| other.name != old.name)
                && let Some(successor) = present.iter().find(is_successor)
            {
                self.daemon.rename(&successor.id, &old.name).await?;
            }
        }
        Ok(())
    }

    async fn added_containers(
        &self,
        name: &str,
        before: &[LocalContainer],
    ) -> Result<Vec<LocalContainer>, Error> {
        let mut containers = self.daemon.containers(name).await?;
        containers.retain(|container| before.iter().all(|earlier| earlier.id != container.id));
        Ok(containers)
    }

    /// Tells the user that a service will stop before it is replaced, unless the command already
    /// said so. The notice is only needed under `sidecar up`, where a host may discover such a
    /// service after the deploy has begun.
    fn print_stop_first_notice(&self, replacement: &ServiceReplacement<'_>) {
        let Some(stage) = &self.version.plan.stage else {
            return;
        };
        let stop = self.version.stop_first_notice(replacement);
        let unannounced = stop.filter(|stop| !stage.announced_stops.contains(&stop.service));
        for (_, text) in StopFirstNotice::summarize_by_reason(&unannounced) {
            self.info(&text);
        }
    }
}
