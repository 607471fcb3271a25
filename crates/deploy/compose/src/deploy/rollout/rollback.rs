//! Takes old containers out of service, and restores them in a rollback.
//!
//! An old container (a *predecessor*) is kept until its replacement passes its checks. If the
//! container itself must be removed, it is kept as a snapshot. So a rollback works after a failure
//! at any point, even if an earlier run stopped the old container.

use std::{collections::BTreeMap, slice};

use futures_util::future::join_all;
use problem::{CommandExitCode, Error, printable};

use super::{health::RestartTolerance, task::RolloutTask};
use crate::{
    deploy::{
        effects::{ActionOutcome, AgentApi, DaemonApi},
        own_files::KeptFiles,
        snapshots::ContainerSnapshot,
        version::{
            ReplacementStrategy, ServiceReplacement, containers_label, format_container_names,
        },
    },
    files::MountedFileUpdatePhase,
    project::{LocalContainer, hooks::ServiceHooks},
};

/// Maximum number of a service's containers stopped in parallel, as in `docker stop`. Each needs a
/// connection.
const PARALLEL_STOPS_MAX: usize = 50;

/// Whether to snapshot an old container after stopping it, so that a rollback can recreate it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotPolicy {
    Yes,
    No,
}

/// An old container that a rollback can restore.
#[derive(Clone)]
struct Predecessor {
    container: LocalContainer,
    /// The snapshot from which to recreate the container; set only if it has been removed.
    snapshot: Option<ContainerSnapshot>,
}

impl Predecessor {
    fn is_running(&self) -> bool {
        self.snapshot.is_none() && self.container.is_running
    }
}

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Decides whether to snapshot the services' old containers before they are removed. Even a
    /// stateful service returns to them if its `pre_start` fails.
    pub(super) fn snapshot_policy_for(&self, services: &[&str]) -> SnapshotPolicy {
        let has_pre_start = services.iter().any(|name| self.version.has_pre_start(name));
        if self.version.can_roll_back(services) || has_pre_start {
            SnapshotPolicy::Yes
        } else {
            SnapshotPolicy::No
        }
    }

    /// Drains and stops `containers`, and then snapshots those that a rollback may need to restore.
    /// Snapshots are taken after the stop, because a snapshot of a running container could contain
    /// a stale PID file that blocks the restart. Fails if one of the `successors` (the new
    /// containers) exits meanwhile.
    pub(super) async fn drain_and_stop(
        &self,
        containers: &[LocalContainer],
        successors: &[LocalContainer],
        snapshot_policy: SnapshotPolicy,
    ) -> Result<(), Error> {
        let mut saved = containers.to_vec();
        saved.retain(|container| {
            snapshot_policy == SnapshotPolicy::Yes && self.is_kept_for_rollback(container)
        });
        for container in &saved {
            // If the container's image is gone, the snapshot may fail. Try it now, while the
            // container is still serving and the deploy can stop without harm.
            if !self.daemon.has_image_of(container).await
                && let Err(mut error) = self.save_snapshot(container).await
            {
                error.problem.what += ", whose image was removed by a build or prune";
                return Err(error);
            }
        }
        let drained = self
            .run_unless_exited(successors, self.drain(containers))
            .await;
        if self.is_rolling_back() {
            self.warn_if_failed(drained);
        } else {
            drained?;
        }
        self.stop(containers).await?;
        for container in &saved {
            self.save_snapshot(container).await?;
        }
        self.require_running(successors).await
    }

    async fn stop(&self, containers: &[LocalContainer]) -> Result<(), Error> {
        let mut running = containers.to_vec();
        running.retain(|container| container.is_running);
        // Stop in reverse order, so that a container stops before the service whose namespaces or
        // volumes it shares.
        let services = running
            .chunk_by(|one, other| one.service == other.service)
            .rev();
        for batch in services.flat_map(|of_service| of_service.chunks(PARALLEL_STOPS_MAX)) {
            self.begin_progress_action(
                &containers_label(batch),
                &format!("stop {}", format_container_names(batch)),
            );
            let hooks = self.hooks_of(&batch[0]).pre_stop;
            for stopped in join_all(
                batch
                    .iter()
                    .map(|container| self.daemon.stop(container, &hooks)),
            )
            .await
            {
                stopped?;
            }
        }
        Ok(())
    }

    async fn save_snapshot(&self, container: &LocalContainer) -> Result<ContainerSnapshot, Error> {
        let name = &container.name;
        self.begin_progress_action(
            &containers_label(slice::from_ref(container)),
            &format!("snapshot {name}"),
        );
        let snapshot = self
            .daemon
            .take_snapshot(container)
            .await
            .map_err(|error| {
                error.with_remedy(format!(
                "to deploy without the option to roll back, first run `docker stop {name}` on {}",
                self.version.plan.cluster.hostname
            ))
            })?;
        let snapshots = &mut self.deploy_changes_mut().snapshots;
        snapshots.retain(|earlier| earlier.container.id != container.id);
        snapshots.push(snapshot.clone());
        Ok(snapshot)
    }

    pub(super) async fn remove_containers(
        &self,
        containers: &[LocalContainer],
    ) -> Result<(), Error> {
        for container in containers {
            self.keep_own_files(container).await?;
            self.daemon.remove(&container.id).await?;
        }
        Ok(())
    }

    /// Keeps the files of a container of plain Compose that is about to be removed.
    pub(super) async fn keep_own_files(&self, container: &LocalContainer) -> Result<(), Error> {
        let service = self.version.plan.project.services.get(&container.service);
        if let Some(service) = service.filter(|_| container.is_unmanaged())
            && let Some(KeptFiles { image, example }) =
                self.daemon.keep_own_files(container, service).await?
        {
            self.warn(&format!(
                "{} has files outside its volumes, such as {}, which a new container lacks; they \
                 are kept in the image {image}. To remove it, run this on the host: docker image rm \
                 {image}",
container.name,
printable::escape_message(&example)
));
        }
        Ok(())
    }

    fn hooks_of(&self, container: &LocalContainer) -> ServiceHooks {
        let record = &self.deploy_changes().record;
        self.version
            .hooks_of(&container.service, Some(container), record)
    }

    /// Drains, stops and removes containers, without a snapshot.
    pub(super) async fn drain_and_remove(
        &self,
        containers: &[LocalContainer],
    ) -> Result<(), Error> {
        Box::pin(self.drain_and_stop(containers, &[], SnapshotPolicy::No)).await?;
        self.remove_containers(containers).await
    }

    /// Stops an orphan (a service removed from the Compose file) to free its port, data or
    /// container name.
    pub(super) async fn stop_orphaned_service(&self, name: &str) -> Result<(), Error> {
        let containers = self.daemon.containers(name).await?;
        if !containers
            .iter()
            .any(|orphan| self.version.is_orphan_name_needed(orphan))
        {
            return self
                .drain_and_stop(&containers, &[], SnapshotPolicy::No)
                .await;
        }
        self.drain_and_stop(&containers, &[], self.snapshot_policy_for(&[name]))
            .await?;
        self.remove_containers(&containers).await
    }

    /// Rolls back a failed replacement, and adds the outcome of the rollback to `error`.
    pub(super) async fn roll_back(
        &self,
        replacement: &ServiceReplacement<'_>,
        error: Error,
    ) -> Error {
        self.begin_rollback();
        let undone = self.try_roll_back(replacement).await;
        self.add_rollback_outcome(error, undone)
    }

    /// Rolls back a replacement if possible, and returns a sentence that says which version now
    /// runs.
    async fn try_roll_back(
        &self,
        ServiceReplacement { services, strategy }: &ServiceReplacement<'_>,
    ) -> Result<String, Error> {
        let (name, label) = (services[0], self.version.progress_label(services));
        let mut others = self.list_service_containers(services).await?;
        let old = self.restorable_containers(services, &others);
        others.retain(|container| !self.is_kept_for_rollback(container));
        let starts_first = !matches!(strategy, ReplacementStrategy::StopFirst(_));
        let has_run = others.iter().any(|container| {
            !self.is_marked_for_replacement(container) && container.last_run.is_some()
        });
        if !starts_first && !self.version.can_roll_back(services) && (has_run || old.is_empty()) {
            self.warn(&format!("keeping the new version of the stateful {label}"));
            return Ok(format!(
                "{name} was not rolled back, because the new version may have changed its data; \
                 to roll back, deploy the previous version \
                 (`deploy.update_config.failure_action: rollback` makes this automatic)"
            ));
        }
        if !old.iter().any(|old| old.container.service == name) {
            // Remove the failed containers, or each retry of the deploy would leave one more
            // behind.
            let (earlier, failed): (Vec<_>, Vec<_>) = others
                .into_iter()
                .partition(|one| self.is_marked_for_replacement(one));
            if starts_first && earlier.iter().any(LocalContainer::is_up) {
                self.drain_and_remove(&failed).await?;
            }
            return Ok(format!(
                "{name} has no working container to roll back to; deploy a version that works"
            ));
        }
        self.warn(&format!("rolling back {label}"));
        let has_old_address = |new: &LocalContainer| {
            *strategy == ReplacementStrategy::ViaTemporary && self.has_caller_cached_ip(new)
        };
        // Remove first only the new containers that conflict with the old ones. The other new
        // containers keep serving until the old ones are restored.
        let (conflicting, beside): (Vec<_>, Vec<_>) = others.into_iter().partition(|new| {
            !starts_first || has_old_address(new) || conflicts_with_predecessors(new, &old)
        });
        self.drain_and_remove(&conflicting).await?;
        self.warn_if_failed(
            self.daemon
                .update_mounted_files(services, MountedFileUpdatePhase::Rollback),
        );
        self.restore_predecessors(&old).await?;
        self.drain_and_remove(&beside).await?;
        self.record_mut()
            .unfinished
            .retain(|name, _| !services.contains(&name.as_str()));
        self.record_mut().pending_addresses.remove(name);
        let was_away = !old.iter().any(Predecessor::is_running);
        Ok(format!(
            "rolled back: the old {name} is running{}",
            if was_away { " again" } else { "" }
        ))
    }

    /// Restores the stopped containers of services that were removed from the Compose file, and
    /// adds the outcome to `error`.
    pub(super) async fn restore_orphans(&self, mut error: Error) -> Error {
        self.begin_rollback();
        let unfinished: Vec<_> = self.record_mut().unfinished.keys().cloned().collect();
        for orphan in unfinished
            .iter()
            .filter(|name| !self.version.project.services.contains_key(*name))
        {
            if let Some(undone) = self.restore_orphan(orphan).await.transpose() {
                error = self.add_rollback_outcome(error, undone);
            }
        }
        error
    }

    /// Restores a service that was removed from the Compose file. Returns `None` if its containers
    /// are gone, or if the service that replaces it has passed its checks.
    async fn restore_orphan(&self, name: &str) -> Result<Option<String>, Error> {
        let old = self.restorable_containers(&[name], &self.daemon.containers(name).await?);
        let services: Vec<_> = self.version.services().collect();
        let mut successors = self.list_service_containers(&services).await?;
        successors.retain(|new| conflicts_with_predecessors(new, &old));
        let has_passed = |new: &LocalContainer| {
            !new.is_stand_in && !self.record_mut().unfinished.contains_key(&new.service)
        };
        let returns = !old.is_empty() && !successors.iter().any(has_passed);
        if returns {
            self.drain_and_remove(&successors).await?;
            self.restore_predecessors(&old).await?;
        }
        self.record_mut().unfinished.remove(name);
        Ok(returns.then(|| format!("rolled back: {name} is running again")))
    }

    /// Returns the old containers that a rollback can restore, because they still exist or have a
    /// snapshot. They are in the order of `services`, which is the reverse of the stop order.
    fn restorable_containers(
        &self,
        services: &[&str],
        present: &[LocalContainer],
    ) -> Vec<Predecessor> {
        let changes = self.deploy_changes();
        let find = |id: &String| {
            if let Some(container) = present.iter().find(|container| container.id == *id) {
                return Some(Predecessor {
                    container: container.clone(),
                    snapshot: None,
                });
            }
            let snapshot = changes
                .snapshots
                .iter()
                .find(|snapshot| snapshot.container.id == *id)?;
            Some(Predecessor {
                container: snapshot.container.clone(),
                snapshot: Some(snapshot.clone()),
            })
        };
        services
            .iter()
            .flat_map(|name| changes.record.rollback_container_ids(name))
            .filter_map(find)
            .collect()
    }

    /// Puts old containers back into service in a rollback, whether they were drained, stopped or
    /// removed.
    async fn restore_predecessors(&self, old: &[Predecessor]) -> Result<(), Error> {
        let (drained, stopped): (Vec<_>, Vec<_>) =
            old.iter().cloned().partition(Predecessor::is_running);
        for predecessor in &drained {
            self.undrain_unless_user_drained(&predecessor.container)
                .await?;
        }
        if stopped.is_empty() {
            return Ok(());
        }
        let mut started = self.restart_predecessors(&stopped).await?;
        // The service was already failing before the deploy, so waiting for it would only delay the
        // others.
        if self.fetch_baseline(&started[0].service).await.was_failing() {
            return self.resume_traffic(&started).await;
        }
        match self
            .await_health(&started, RestartTolerance::None, self.health_deadline())
            .await
        {
            Ok(_) => {}
            Err(error) if error.exit == CommandExitCode::Unhealthy => {
                self.warn(&format!("{error}; recreating the container from its image"));
                started = self.recreate_from_image(stopped, &started).await?;
                self.await_health(&started, RestartTolerance::Restarts, self.health_deadline())
                    .await?;
            }
            Err(error) => return Err(error),
        }
        self.resume_traffic(&started).await?;
        self.warn_if_unconfirmed(self.await_routes(&started).await)
    }

    async fn resume_traffic(&self, containers: &[LocalContainer]) -> Result<(), Error> {
        for container in containers {
            self.undrain_unless_user_drained(container).await?;
            self.stop_withholding_traffic(&[&container.service]).await?;
        }
        Ok(())
    }

    /// Starts the stopped or removed old containers again in a rollback, and returns them.
    async fn restart_predecessors(
        &self,
        stopped: &[Predecessor],
    ) -> Result<Vec<LocalContainer>, Error> {
        let (mut returned, mut started) = (BTreeMap::new(), Vec::new());
        for Predecessor {
            container,
            snapshot,
        } in stopped
        {
            self.begin_progress_action(
                &containers_label(slice::from_ref(container)),
                &format!("restore {}", container.name),
            );
            let id = match snapshot {
                Some(snapshot) => {
                    self.daemon
                        .restore_snapshot(snapshot, &mut returned)
                        .await?
                }
                None => container.id.clone(),
            };
            self.deploy_changes_mut().outdated.insert(id.clone());
            let hooks = self.hooks_of(container).post_start;
            self.daemon.start(&id, &hooks).await?;
            started.push(self.daemon.inspect(&id).await?);
        }
        self.begin_progress_action(&containers_label(&started), "wait until healthy");
        Ok(started)
    }

    /// Recreates the old containers from their original images. A process that was killed leaves
    /// its PID file behind, and may then only start in a fresh container. This is only a fallback,
    /// because the fresh container lacks the secrets that Compose copied into the old one.
    async fn recreate_from_image(
        &self,
        mut stopped: Vec<Predecessor>,
        failed: &[LocalContainer],
    ) -> Result<Vec<LocalContainer>, Error> {
        for predecessor in &mut stopped {
            let snapshot = match predecessor.snapshot.take() {
                Some(snapshot) => snapshot,
                None => self.save_snapshot(&predecessor.container).await?,
            };
            predecessor.snapshot = Some(snapshot.with_original_image());
        }
        self.drain_and_remove(failed).await?;
        self.restart_predecessors(&stopped).await
    }

    pub(super) fn add_rollback_outcome(
        &self,
        error: Error,
        undone: Result<String, Error>,
    ) -> Error {
        self.end_action(ActionOutcome::from_result(&undone));
        match undone {
            Ok(outcome) => error.prepend_to_remedy(&outcome),
            Err(second) => error.with_remedy(format!(
                "the rollback failed too ({second}); run the command again"
            )),
        }
    }
}

fn conflicts_with_predecessors(new: &LocalContainer, old: &[Predecessor]) -> bool {
    old.iter()
        .any(|old| old.container.shares_name_port_or_static_ip(new))
}
