//! Executes the steps of a deploy.
//!
//! Each step runs as one task, or as one task per replaced service. The modules are:
//! - `task`: progress output and polling for one task.
//! - `replacement` and `job`: the actions that replace a service or run a job.
//! - `pre_start`: runs those steps of a service beside its old containers.
//! - `rollback`: stops old containers and restores them. No other module does that.
//! - `health` and `traffic_watch`: check the health and error rate of new containers.
//! - `crash_loop`: ends the wait for a moved service that keeps crashing.
//! - `addresses`: gives new containers the old IP addresses.
//! - `forwarding`: keeps the IP addresses of temporary containers working.
//! - `routing`: makes the requests to the agent.
//! - `verify`: rechecks services that have already passed.
//! - `newcomers`: checks services that move here from other hosts.

mod addresses;
mod crash_loop;
mod forwarding;
mod health;
mod job;
mod newcomers;
mod pre_start;
mod predecessors;
mod replacement;
mod rollback;
mod routing;
mod task;
mod traffic_watch;
mod verify;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
};

use futures_util::future::{LocalBoxFuture, join_all};
use problem::{CommandExitCode, Error};

use self::{health::RestartTolerance, task::RolloutTask};
use super::{
    changes::DeployChanges,
    effects::{ActionOutcome, AgentApi, DaemonApi, ProgressReporter, RecreatePolicy},
    logs,
    version::{DeployStep, ProjectVersion, ServiceReplacement},
};
use crate::{
    files::MountedFileUpdatePhase, project::LocalContainer, rules::verification::VerificationScope,
};

/// The state of one deploy on this host, from its first change onwards.
#[derive(derive_more::Debug)]
#[debug("Rollout")]
pub struct Rollout<'a, E, A> {
    pub version: ProjectVersion<'a>,
    pub daemon: &'a E,
    pub agent: &'a A,
    pub progress: &'a dyn ProgressReporter,
    /// The outdated containers, the state to store for the next deploy, and the snapshots of old
    /// containers. The steps update them as they run.
    pub changes: RefCell<DeployChanges>,
    /// Set by Ctrl-C. The next wait then returns an error, which rolls back the current step.
    pub is_interrupted: &'a Cell<bool>,
    /// Whether a host has not confirmed that it routes to a new container.
    pub has_unconfirmed_route: Cell<bool>,
    /// Whether the agent has recorded this deploy's desired state. Guests do not.
    pub is_tracked: bool,
}

impl<E: DaemonApi, A: AgentApi> Rollout<'_, E, A> {
    pub async fn run(&self, steps: &[DeployStep<'_>]) -> Result<(), Error> {
        let task = RolloutTask::new(self, 0);
        task.refresh_recorded_ports();
        task.record_container_ips(self.version.plan.containers);
        let outcome = match Box::pin(task.execute_steps(steps)).await {
            Ok(()) => {
                task.forget_departed_services();
                Ok(())
            }
            Err(error) => {
                let error = Box::pin(task.remove_failed_incoming(error)).await;
                task.record_portless_services().await;
                Err(Box::pin(task.restore_orphans(error)).await)
            }
        };
        task.warn_if_failed(task.save_record().await);
        let concluded = async {
            outcome?;
            task.finish_successful_run().await
        };
        let Err(error) = concluded.await else {
            return Ok(());
        };
        task.end_action(ActionOutcome::Failed);
        Err(task.report_failed_deploy(error).await)
    }

    /// Runs the replacements in parallel. Each succeeds or is rolled back independently. The first
    /// failure is returned, and the others are shown.
    async fn replace_all(&self, replacements: &[ServiceReplacement<'_>]) -> Result<(), Error> {
        let replace = async |(number, replacement)| {
            let task = RolloutTask::new(self, number);
            let outcome = task.replace(replacement).await;
            task.end_action(ActionOutcome::from_result(&outcome));
            outcome
        };
        let outcomes = join_all(replacements.iter().enumerate().map(replace)).await;
        let mut errors = outcomes.into_iter().filter_map(Result::err);
        let first = errors.next();
        for other in errors {
            self.progress.warn(&other.to_string());
        }
        first.map_or(Ok(()), Err)
    }
}

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    async fn execute_steps(&self, steps: &[DeployStep<'_>]) -> Result<(), Error> {
        for (position, step) in steps.iter().enumerate() {
            self.check_interrupted()?;
            if position > 0 && matches!(step, DeployStep::Replace(_) | DeployStep::Remove { .. }) {
                self.verify_stable(VerificationScope::Crashes).await?;
            }
            self.record_step_start(step).await?;
            match step {
                DeployStep::Start(services) => {
                    self.run_and_keep_traffic_withheld(
                        &self.incoming_services(),
                        &[],
                        Box::pin(self.start_services(services)),
                    )
                    .await?;
                }
                DeployStep::Check(services) => self.check_health(services).await?,
                DeployStep::Job(job) => self.run_job(job).await?,
                DeployStep::Replace(replacements) => self.rollout.replace_all(replacements).await?,
                DeployStep::Retire(orphan) => self.stop_orphaned_service(orphan).await?,
                DeployStep::Remove { service, kept } => self.scale_down(service, *kept).await?,
            }
            self.end_action(ActionOutcome::Done);
        }
        Ok(())
    }

    async fn start_services(&self, services: &[&str]) -> Result<(), Error> {
        self.await_dependencies(services).await?;
        let start = async {
            self.begin_progress_action(&self.version.progress_label(services), "start");
            self.compose_up(services, RecreatePolicy::ReplaceOutdated)
                .await
        };
        // When a service moves between hosts, its container replaces its stand-in or the reverse,
        // and should get the same IP address.
        let mut start: LocalBoxFuture<'_, _> =
            Box::pin(self.with_ips_preserved(services, Box::pin(start)));
        // Hosts start a new service at the same time, but must take turns with its `pre_start`. All
        // take the locks in the same order.
        for name in BTreeSet::from_iter(services) {
            if self.version.has_pre_start(name) {
                start = Box::pin(self.with_deploy_lock(name, start));
            }
        }
        let outcome = start.await;
        for name in services
            .iter()
            .filter(|name| self.version.runs_real_service(name))
        {
            self.warn_of_lost_addresses(name).await;
        }
        outcome
    }

    /// Runs `docker compose up`. A failed start gets the same exit code as a container that turns
    /// unhealthy.
    async fn compose_up(&self, services: &[&str], existing: RecreatePolicy) -> Result<(), Error> {
        if matches!(
            existing,
            RecreatePolicy::ReplaceOutdated | RecreatePolicy::ReplaceAll
        ) {
            let old = services
                .iter()
                .flat_map(|name| self.version.containers_before_deploy(name));
            for container in old.filter(|container| self.is_marked_for_replacement(container)) {
                self.keep_own_files(container).await?;
            }
        }
        self.daemon
            .update_mounted_files(services, MountedFileUpdatePhase::Start)?;
        let started = self.daemon.compose_up(services, existing).await;
        for name in services {
            self.warn_if_failed(self.restore_container_names(name).await);
        }
        started.map_err(|mut error| {
            // Compose quotes the output of a failed hook.
            let secrets = logs::collect_secrets(self.version.plan.project);
            let cause = vec![std::mem::take(&mut error.problem.cause)];
            error.problem.cause = logs::redact_secrets(cause, &secrets).concat();
            error.with_exit_code(CommandExitCode::Unhealthy)
        })
    }

    async fn check_health(&self, services: &[&str]) -> Result<(), Error> {
        let containers = self.list_service_containers(services).await?;
        let stable = Box::pin(self.wait_until_stable(&containers, RestartTolerance::Restarts));
        self.with_traffic_withheld(&self.incoming_services(), &[], stable)
            .await?;
        let mut running = self.reinspect_containers(&containers).await?;
        running.retain(LocalContainer::is_up);
        let routed = self
            .run_unless_exited(&running, self.await_routes(&running))
            .await;
        self.warn_if_unconfirmed(routed)?;
        self.watch_incoming_errors(&running).await?;
        self.record_passed(services, &running).await;
        Ok(())
    }

    /// Scales a service down to `kept` containers. It prefers to keep containers that are running
    /// and up to date, and among those, the ones whose IP address a caller may have cached.
    async fn scale_down(&self, service: &str, kept: usize) -> Result<(), Error> {
        let mut containers = self.daemon.containers(service).await?;
        containers.sort_by_key(|container| {
            let is_good = container.is_up() && !self.is_marked_for_replacement(container);
            (!is_good, !self.has_caller_cached_ip(container))
        });
        self.drain_and_remove(containers.get(kept..).unwrap_or_default())
            .await
    }
}
