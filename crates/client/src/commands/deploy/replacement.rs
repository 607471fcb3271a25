//! The two ways to replace the containers of a service, and the way back from each.

use std::collections::BTreeMap;

use compose::{deploy::snapshots::Snapshot, project::container::LocalContainer};
use docker::ContainerState;
use documents::selection::short_id;

use super::{
    report,
    rollout::{Patience, Rollout, unhealthy},
};
use crate::terminal::Failure;

impl Rollout<'_, '_> {
    pub(super) async fn start_first(&self, name: &str) -> Result<(), Failure> {
        self.await_dependencies(&[name]).await?;
        let service = self.release.service(name);
        let mut containers = self.engine.containers(&[name]).await?;
        // Compose would start them.
        let stopped = Vec::from_iter(containers.extract_if(.., |container| !container.is_up()));
        self.engine.remove(&stopped).await?;
        let (mut old, mut current): (Vec<_>, Vec<_>) = containers
            .into_iter()
            .partition(|container| self.is_outdated(container));
        loop {
            let before = [&old[..], &current].concat();
            let batch = Vec::from_iter(old.drain(..old.len().min(service.parallelism())));
            let wanted = service
                .replicas()
                .saturating_sub(old.len())
                .max(current.len())
                .max(1);
            let scale = format!("--scale={name}={}", batch.len() + old.len() + wanted);
            current = match self.swap(name, &scale, &batch, &before).await {
                Ok(new) => new,
                Err(failure) => {
                    let failure = self.failed(failure);
                    let undone = self.keep_old(name, &batch, &before).await;
                    return Err(self.with_outcome(
                        failure,
                        undone,
                        &format!("the old {name} serves"),
                    ));
                }
            };
            self.engine.remove(&batch).await?;
            if old.is_empty() {
                break;
            }
        }
        if current.len() > service.replicas() {
            self.remove(name, service.replicas()).await?;
        }
        Ok(())
    }

    /// Starts new containers, and stops old ones. Returns all of the release.
    async fn swap(
        &self,
        name: &str,
        scale: &str,
        old: &[LocalContainer],
        before: &[LocalContainer],
    ) -> Result<Vec<LocalContainer>, Failure> {
        let new = self
            .launch(&[name], &["--no-recreate", scale], before)
            .await?;
        let takeover = async {
            self.await_routes(&new).await?;
            self.watch_calls(&new).await?;
            self.drain(old).await
        };
        self.guarded(&new, takeover).await?;
        self.stop(old).await?;
        self.require_running(&new).await?;
        Ok(new)
    }

    /// Starts the containers of the release, and lets calls reach them once they have stayed healthy.
    async fn launch(
        &self,
        services: &[&str],
        flags: &[&str],
        before: &[LocalContainer],
    ) -> Result<Vec<LocalContainer>, Failure> {
        self.progress
            .begin(&services.join(", "), "start the new release");
        let proof = async {
            let started = self.engine.up(flags, services).await;
            let mut new = self.engine.containers(services).await?;
            new.retain(|container| !self.is_outdated(container));
            if let Err(failure) = started {
                // A container cannot join one that has ended, whose own failure says more.
                new.retain(|container| container.status != ContainerState::Created);
                self.require_running(&new).await?;
                return Err(unhealthy(failure));
            }
            for container in &mut new {
                // It may have crashed already.
                container.restarts =
                    earlier(before, container).map_or(0, |earlier| earlier.restarts);
            }
            self.prove(&new, Patience::None).await?;
            Ok::<_, Failure>(new)
        };
        let new = tokio::select! {
            new = proof => new?,
            never = self.hold_back(services, before) => match never {},
        };
        self.undrain(&new).await?;
        Ok(new)
    }

    /// Undoes a [`Self::swap`]. Containers of the release that served before it stay, unless they have ended.
    async fn keep_old(
        &self,
        name: &str,
        old: &[LocalContainer],
        before: &[LocalContainer],
    ) -> Result<(), Failure> {
        let resumed = self.resume(old).await;
        let was_held = |container: &LocalContainer| {
            self.release
                .instance(container)
                .is_some_and(|instance| !instance.is_alive())
        };
        let has_served = |container: &LocalContainer| {
            container.is_up()
                && !was_held(container)
                && earlier(before, container)
                    .is_some_and(|earlier| earlier.restarts >= container.restarts)
        };
        let mut failed = self.engine.containers(&[name]).await?;
        failed.retain(|container| !self.is_outdated(container) && !has_served(container));
        self.discard(&failed).await?;
        resumed
    }

    /// Lets old containers serve again that were drained, and perhaps stopped.
    async fn resume(&self, old: &[LocalContainer]) -> Result<(), Failure> {
        let mut stopped = self.engine.refresh(old).await?;
        stopped.retain(|container| !container.is_running);
        if !stopped.is_empty() {
            self.progress.begin(
                &report::services_of(&stopped),
                &format!("start {} again", report::names(&stopped)),
            );
            self.engine.start(&stopped).await?;
            self.await_health(&stopped, Patience::Restarts, self.deadline())
                .await?;
        }
        self.undrain(old).await
    }

    /// Removes the containers of a failed release. They may have calls.
    pub(super) async fn discard(&self, failed: &[LocalContainer]) -> Result<(), Failure> {
        if let Err(failure) = self.drain(failed).await {
            self.progress.fail();
            self.progress.note(&failure.to_string());
        }
        self.stop(failed).await?;
        Ok(self.engine.remove(failed).await?)
    }

    pub(super) async fn stop_first(&self, services: &[&str], reason: &str) -> Result<(), Failure> {
        self.await_dependencies(services).await?;
        self.progress.end();
        self.progress
            .note(&format!("{} stops first: {reason}", services[0]));
        self.in_turn(services[0], Box::pin(self.recreate(services)))
            .await
    }

    async fn recreate(&self, services: &[&str]) -> Result<(), Failure> {
        let containers = self.engine.containers(services).await?;
        // A container starts after the one that it joins.
        let of = |name| {
            containers
                .iter()
                .filter(move |container| container.service == name)
        };
        let before = Vec::from_iter(services.iter().copied().flat_map(of).cloned());
        let old = Vec::from_iter(
            before
                .iter()
                .filter(|container| container.is_up() && self.is_outdated(container))
                .cloned(),
        );
        let snapshots = self.save(services, &old).await;
        let replacement = async {
            self.heed_interruption()?;
            self.guarded(&[], self.drain(&old)).await?;
            self.stop(&old).await?;
            self.heed_interruption()?;
            let is_outdated = before.iter().any(|container| self.is_outdated(container));
            let flag = if is_outdated {
                "--force-recreate"
            } else {
                "--no-recreate"
            };
            let new = self.launch(services, &[flag], &before).await?;
            let routed = self.guarded(&new, self.await_routes(&new)).await;
            self.tolerate_unconfirmed(routed)?;
            if services.iter().any(|name| self.release.has_port(name)) {
                self.guarded(&new, self.watch_calls(&new)).await?;
            }
            self.require_running(&new).await
        };
        let Err(failure) = replacement.await else {
            self.forget(&snapshots).await;
            return Ok(());
        };
        let failure = self.failed(failure);
        let name = services[0];
        let undone = match self.engine.has_all(&old).await {
            Err(second) => Err(second.into()),
            // Compose has not replaced them, so the release has not touched their data.
            Ok(true) if !old.is_empty() => self.resume(&old).await,
            Ok(_) if !snapshots.is_empty() => self.bring_back(services, &snapshots).await,
            Ok(_) => {
                let mut problem = failure.problem;
                problem.remedy = report::no_way_back(
                    name,
                    services.iter().any(|name| self.release.has_data(name)),
                );
                return Err(Failure { problem, ..failure });
            }
        };
        if undone.is_ok() {
            self.forget(&snapshots).await;
        }
        Err(self.with_outcome(failure, undone, &format!("the old {name} serves again")))
    }

    /// Returns the snapshots by which the services can return; none for services with data.
    async fn save(&self, services: &[&str], old: &[LocalContainer]) -> Vec<Snapshot> {
        let of = |name| {
            self.snapshots
                .iter()
                .filter(move |snapshot| snapshot.service == name)
        };
        let left = Vec::from_iter(services.iter().copied().flat_map(of).cloned());
        let has_data = services.iter().any(|name| self.release.has_data(name));
        let works = !old.is_empty()
            && old
                .iter()
                .all(|container| self.release.is_well(&container.service, container));
        // A killed run has left the release that worked, unless the present one does.
        if !left.is_empty() && !works && !has_data {
            return left;
        }
        self.forget(&left).await;
        let mut snapshots = Vec::new();
        for container in old.iter().filter(|_| !has_data) {
            self.progress
                .begin(&container.service, &format!("save {}", container.name));
            match Snapshot::take(&self.engine, container).await {
                Ok(snapshot) => snapshots.push(snapshot),
                Err(failure) => {
                    self.progress.fail();
                    self.progress.note(&format!(
                        "it cannot return if the release fails: {}",
                        Failure::from(failure)
                    ));
                    self.forget(&snapshots).await;
                    return Vec::new();
                }
            }
        }
        snapshots
    }

    async fn bring_back(&self, services: &[&str], snapshots: &[Snapshot]) -> Result<(), Failure> {
        self.discard(&self.engine.containers(services).await?)
            .await?;
        self.progress
            .begin(&services.join(", "), "bring back the old release");
        let mut returned = BTreeMap::new();
        for snapshot in snapshots {
            snapshot.restore(&self.engine, &mut returned).await?;
        }
        let ids = returned.values().map(|id| short_id(id).to_owned());
        self.outdated.borrow_mut().extend(ids);
        let containers = self.engine.containers(services).await?;
        self.await_health(&containers, Patience::Restarts, self.deadline())
            .await
            .map(drop)
    }

    async fn forget(&self, snapshots: &[Snapshot]) {
        for snapshot in snapshots {
            if let Err(failure) = snapshot.discard(&self.engine).await {
                self.progress.note(&Failure::from(failure).to_string());
            }
        }
    }

    /// Adds the outcome of the way back to the failure of a release.
    pub(super) fn with_outcome(
        &self,
        mut failure: Failure,
        undone: Result<(), Failure>,
        success: &str,
    ) -> Failure {
        failure.problem.remedy = match undone {
            Ok(()) => {
                self.progress.end();
                [success, &failure.problem.remedy]
                    .join("; ")
                    .trim_end_matches("; ")
                    .to_owned()
            }
            Err(second) => format!("the way back has failed too, so repeat the command: {second}"),
        };
        failure
    }
}

fn earlier<'a>(
    before: &'a [LocalContainer],
    container: &LocalContainer,
) -> Option<&'a LocalContainer> {
    before.iter().find(|earlier| earlier.id == container.id)
}
