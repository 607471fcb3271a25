//! The run of a job, such as a migration. Its lock container makes the hosts take turns.

use std::time::Duration;

use compose::project::container::LocalContainer;
use docker::ContainerState;
use tokio::time::Instant;

use super::{
    health::LOOK_INTERVAL,
    rollout::{Rollout, unhealthy},
};
use crate::terminal::Failure;

/// Pause between two looks at the log of the lock container.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

impl Rollout<'_, '_> {
    pub(super) async fn run_job(&self, job: &str) -> Result<(), Failure> {
        self.await_dependencies(&[job]).await?;
        let earlier = self.engine.containers(&[job]).await?;
        if earlier.iter().any(LocalContainer::is_up) {
            // Compose would kill it in the middle of its work.
            self.progress
                .begin(job, "wait for the end of its earlier run");
            self.await_end(earlier).await?;
        }
        self.start_job(job).await?;
        self.progress.begin(job, "run");
        let ended = self
            .await_end(self.engine.containers(&[job]).await?)
            .await?;
        match ended.iter().find(|container| !container.has_succeeded()) {
            Some(failed) => Err(self
                .blame(
                    failed,
                    &format!("it has ended with code {}", failed.exit_code),
                )
                .await),
            None => Ok(()),
        }
    }

    async fn start_job(&self, job: &str) -> Result<(), Failure> {
        let Some(lock) = self.release.lock_of(job) else {
            self.progress.begin(job, "start");
            return self.engine.up(&[], &[job]).await.map_err(unhealthy);
        };
        self.progress.begin(job, "wait for this host's turn");
        let services = [&*lock, job];
        let started = tokio::select! {
            started = self.engine.up(&[], &services) => started.map_err(unhealthy),
            interrupted = self.follow_log(&lock) => interrupted,
        };
        let Err(failure) = started else {
            return Ok(());
        };
        let containers = self.engine.containers(&[&lock]).await?;
        // It would go on asking, and then keep the lock from the other hosts.
        self.engine.stop(&containers, None).await?;
        Err(
            match containers
                .iter()
                .find(|lock| lock.status == ContainerState::Exited && lock.exit_code != 0)
            {
                Some(lock) => Failure::no(
                    self.engine
                        .last_lines(lock)
                        .await
                        .pop()
                        .unwrap_or_else(|| failure.to_string()),
                ),
                None => failure,
            },
        )
    }

    /// Shows the last line of a service's log, until the user interrupts the command.
    async fn follow_log(&self, service: &str) -> Result<(), Failure> {
        loop {
            self.pause(LOG_INTERVAL).await?;
            // Compose may be replacing the container.
            let containers = self.engine.containers(&[service]).await.unwrap_or_default();
            if let Some(container) = containers.iter().find(|container| container.is_up()) {
                let line = self
                    .engine
                    .last_lines(container)
                    .await
                    .pop()
                    .unwrap_or_default();
                self.progress.detail(line.trim_start_matches("sidecar: "));
            }
        }
    }

    /// A job may take any time, and goes on if the command is interrupted. Only its restarts have a limit.
    async fn await_end(
        &self,
        mut containers: Vec<LocalContainer>,
    ) -> Result<Vec<LocalContainer>, Failure> {
        let deadline = self.deadline();
        let is_in_time =
            |container: &LocalContainer| container.is_up() || Instant::now() < deadline;
        while containers
            .iter()
            .any(|container| container.is_running && is_in_time(container))
        {
            self.pause(LOOK_INTERVAL).await?;
            containers = self.engine.refresh(&containers).await?;
        }
        Ok(containers)
    }
}
