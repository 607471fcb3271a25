//! The execution of the steps, and those among them that replace no container.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use compose::{
    deploy::{
        engine::Engine,
        release::{Release, Step},
        snapshots::Snapshot,
    },
    project::container::LocalContainer,
};
use tokio::time::sleep;

use super::{Interruption, progress::Progress, report};
use crate::{
    api_client::agent::Agent,
    commands::compose::preparation::warn_if_failed,
    terminal::{Exit, Failure},
};

/// One run of the command, from its first change on.
pub(super) struct Rollout<'a, 'output> {
    pub(super) release: Release<'a>,
    pub(super) engine: Engine,
    pub(super) agent: &'a Agent,
    pub(super) progress: &'a Progress<'output>,
    pub(super) interruption: &'a Cell<Interruption>,
    /// IDs of the containers of earlier releases.
    pub(super) outdated: RefCell<BTreeSet<String>>,
    /// The snapshots that a killed run has left.
    pub(super) snapshots: Vec<Snapshot>,
    /// The flags of these names.
    pub(super) timeout: Option<Duration>,
    pub(super) watch: Option<Duration>,
    /// Whether a host has not confirmed that it routes to a new container.
    pub(super) is_unconfirmed: Cell<bool>,
}

/// The faults that a container may have before it is healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Patience {
    /// It replaces one that has worked, so it must not end.
    None,
    /// It may end and be restarted, as a program does whose database is not there yet.
    Restarts,
}

impl Rollout<'_, '_> {
    pub(super) async fn run(&self, steps: &[Step<'_>]) -> Result<Exit, Failure> {
        for step in steps {
            if let Err(failure) = self.execute(step).await {
                let failure = self.resume_orphans(steps, self.failed(failure)).await;
                self.show_versions().await;
                if failure.exit == Exit::Unhealthy {
                    self.progress.lines(&[report::UP_INSTALLS_IT.to_owned()]);
                }
                return Err(failure);
            }
            self.progress.end();
        }
        let has_step = |service: &str| {
            let mut steps = steps.iter();
            steps.any(|step| matches!(step, Step::StopFirst { services, .. } if services.contains(&service)))
        };
        // Their services have left this host.
        for snapshot in self
            .snapshots
            .iter()
            .filter(|snapshot| !has_step(&snapshot.service))
        {
            warn_if_failed(snapshot.discard(&self.engine).await);
        }
        self.progress.lines(&[report::summary(
            &self.release,
            steps,
            self.progress.began.elapsed(),
        )]);
        Ok(match self.is_unconfirmed.get() {
            true => Exit::Unrouted,
            false => Exit::Ok,
        })
    }

    async fn execute(&self, step: &Step<'_>) -> Result<(), Failure> {
        self.heed_interruption()?;
        match step {
            Step::Start(services) => self.start(services).await,
            Step::Check(services) => self.check(services).await,
            Step::Job(job) => self.run_job(job).await,
            Step::StartFirst(service) => self.start_first(service).await,
            Step::StopFirst { services, reason } => self.stop_first(services, reason).await,
            Step::Stop(service) => {
                let containers = self.engine.containers(&[service]).await?;
                self.drain(&containers).await?;
                self.stop(&containers).await
            }
            Step::Remove { service, kept } => self.remove(service, *kept).await,
        }
    }

    async fn start(&self, services: &[&str]) -> Result<(), Failure> {
        self.await_dependencies(services).await?;
        self.progress
            .begin(&report::subject(&self.release, services), "start");
        self.engine.up(&[], services).await.map_err(unhealthy)
    }

    async fn check(&self, services: &[&str]) -> Result<(), Failure> {
        let containers = self.engine.containers(services).await?;
        self.prove(&containers, Patience::Restarts).await?;
        let running = self.engine.refresh(&containers).await?;
        let running = Vec::from_iter(running.into_iter().filter(LocalContainer::is_up));
        let routed = self.guarded(&running, self.await_routes(&running)).await;
        self.tolerate_unconfirmed(routed)
    }

    /// Removes all containers of a service but the best ones.
    pub(super) async fn remove(&self, service: &str, kept: usize) -> Result<(), Failure> {
        let containers = self.engine.containers(&[service]).await?;
        let is_good =
            |container: &LocalContainer| container.is_up() && !self.is_outdated(container);
        let (good, others): (Vec<_>, Vec<_>) = containers.into_iter().partition(is_good);
        let surplus = Vec::from_iter(good.into_iter().chain(others).skip(kept));
        if surplus.is_empty() {
            return Ok(());
        }
        self.drain(&surplus).await?;
        self.stop(&surplus).await?;
        Ok(self.engine.remove(&surplus).await?)
    }

    /// Gives their ports back to the orphans that this run has stopped, unless their successors may have changed their data.
    async fn resume_orphans(&self, steps: &[Step<'_>], failure: Failure) -> Failure {
        let is_stopped = |orphan: &&LocalContainer| {
            orphan.is_up() && steps.contains(&Step::Stop(&orphan.service))
        };
        let orphans = Vec::from_iter(self.release.orphans().filter(is_stopped).cloned());
        if orphans.is_empty() || orphans.iter().any(|orphan| orphan.has_writable_mount) {
            return failure;
        }
        let names = report::services_of(&orphans);
        let undone = async {
            let earlier = self.release.plan.containers;
            let is_added = |name: &&str| earlier.iter().all(|container| container.service != *name);
            let added = Vec::from_iter(self.release.services().filter(is_added));
            let mut successors = self.engine.containers(&added).await?;
            successors.retain(|container| container.has_fixed_place);
            self.discard(&successors).await?;
            self.progress.begin(&names, "start again");
            Ok(self.engine.start(&orphans).await?)
        };
        self.with_outcome(failure, undone.await, &format!("{names} runs again"))
    }

    pub(super) async fn stop(&self, containers: &[LocalContainer]) -> Result<(), Failure> {
        // A service is listed before those that join it.
        let services = containers.chunk_by(|one, other| one.service == other.service);
        for of_service in services.rev() {
            let name = &of_service[0].service;
            self.progress
                .begin(name, &format!("stop {}", report::names(of_service)));
            self.engine
                .stop(of_service, self.release.project.services.get(name))
                .await?;
        }
        Ok(())
    }

    pub(super) fn is_outdated(&self, container: &LocalContainer) -> bool {
        self.outdated.borrow().contains(&container.id)
    }

    /// Sleeps, and then fails if the user has interrupted the command.
    pub(super) async fn pause(&self, time: Duration) -> Result<(), Failure> {
        sleep(time).await;
        self.heed_interruption()
    }

    pub(super) fn heed_interruption(&self) -> Result<(), Failure> {
        match self.interruption.get() {
            Interruption::Requested => Err(Failure::no("interrupted")),
            _ => Ok(()),
        }
    }

    /// Ends the present step as failed, and lets the waits of its undoing run. Returns the reason for the user, which is the
    /// interruption if there was one.
    pub(super) fn failed(&self, failure: Failure) -> Failure {
        self.progress.fail();
        let interruption = self.heed_interruption().err();
        if interruption.is_some() {
            self.interruption.set(Interruption::Honoured);
        }
        interruption.unwrap_or(failure)
    }

    async fn show_versions(&self) {
        let services = Vec::from_iter(self.release.services());
        let (containers, instances) =
            tokio::join!(self.engine.containers(&services), self.agent.instances());
        let instances = instances.map(|all| all.instances).unwrap_or_default();
        if let Ok(containers) = containers {
            self.progress.table(&report::versions(
                &self.release,
                &containers,
                &self.outdated.borrow(),
                &instances,
            ));
        }
    }
}

/// A container that cannot start has the exit code of one that fails later.
pub(super) fn unhealthy(failure: compose::Failure) -> Failure {
    Failure {
        exit: Exit::Unhealthy,
        ..failure.into()
    }
}
