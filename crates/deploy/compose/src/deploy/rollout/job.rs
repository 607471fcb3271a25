//! Runs a job, such as a migration. The job's lock container ensures that only one host runs it at
//! a time.

use std::time::Duration;

use discovery::describe_exit;
use docker::ContainerState;
use problem::Error;
use tokio::time::Instant;

use super::task::{CONTAINER_POLL_INTERVAL, RolloutTask};
use crate::{
    deploy::effects::{AgentApi, DaemonApi, RecreatePolicy},
    files::MountedFileUpdatePhase,
    project::LocalContainer,
};

/// Interval between polls of the lock container's log.
const LOG_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    pub(super) async fn run_job(&self, job: &str) -> Result<(), Error> {
        self.await_dependencies(&[job]).await?;
        let earlier = self.list_service_containers(&[job]).await?;
        if earlier.iter().any(LocalContainer::is_up) {
            // Wait for the job's earlier run, because Compose would kill a job that is still
            // running.
            self.begin_progress_action(job, "wait for the previous run to finish");
            self.await_job_exit(job).await?;
        }
        self.start_job(job).await?;
        self.begin_progress_action(job, "run");
        let ended = self.await_job_exit(job).await?;
        let Some(failed) = ended.iter().find(|container| !container.has_succeeded()) else {
            return self
                .daemon
                .update_mounted_files(&[job], MountedFileUpdatePhase::Success);
        };
        // Restore the previous bind-mounted files, which the old containers may mount too.
        self.warn_if_failed(
            self.daemon
                .update_mounted_files(&[job], MountedFileUpdatePhase::Rollback),
        );
        let exit = describe_exit(failed.exit_code, failed.is_out_of_memory);
        let mut error = self
            .fail_with_logs(failed, &format!("the container {exit}"))
            .await;
        error.problem.remedy =
            "the deploy cannot continue until this job succeeds; see its log above".to_owned();
        Err(error)
    }

    async fn start_job(&self, job: &str) -> Result<(), Error> {
        let Some(lock) = self.version.job_lock_helper_name(job) else {
            self.begin_progress_action(job, "start");
            return self
                .compose_up(&[job], RecreatePolicy::ReplaceOutdated)
                .await;
        };
        self.begin_progress_action(job, "acquire the job lock");
        let services = [&*lock, job];
        let started = tokio::select! {
            started = self.compose_up(&services, RecreatePolicy::ReplaceOutdated) => started,
            interrupted = self.follow_log(&lock) => interrupted,
        };
        let Err(error) = started else {
            return Ok(());
        };
        for container in self.daemon.containers(&lock).await? {
            // A lock container left running would keep requesting the lock, and then block the
            // other hosts.
            self.daemon.stop(&container, &[]).await?;
            if container.status == ContainerState::Exited && container.exit_code != 0 {
                let reason = self.daemon.last_log_lines(&container.id).await.pop();
                let reason = reason.unwrap_or_else(|| error.to_string());
                return Err(Error::msg(reason.trim_start_matches("sidecar: ")));
            }
        }
        Err(error)
    }

    /// Shows the last line of a service's log, until the user interrupts the command.
    async fn follow_log(&self, service: &str) -> Result<(), Error> {
        let show = async || {
            // Ignore errors, since Compose may be replacing the container at this moment.
            let containers = self.daemon.containers(service).await.unwrap_or_default();
            if let Some(container) = containers.iter().find(|container| container.is_up()) {
                let line = self
                    .daemon
                    .last_log_lines(&container.id)
                    .await
                    .pop()
                    .unwrap_or_default();
                self.show_progress_detail(line.trim_start_matches("sidecar: "));
            }
            Ok(None)
        };
        self.poll_until_some(LOG_POLL_INTERVAL, show).await
    }

    /// Waits for a job to exit. A job may run for any length of time, and continues if the command
    /// is interrupted. There is a deadline only for a job that Docker keeps restarting.
    async fn await_job_exit(&self, job: &str) -> Result<Vec<LocalContainer>, Error> {
        let deadline = self.health_deadline();
        let is_unfinished = |container: &LocalContainer| {
            container.is_up() || (container.is_running && Instant::now() < deadline)
        };
        let ended = async || {
            let containers = self.daemon.containers(job).await?;
            Ok((!containers.iter().any(is_unfinished)).then_some(containers))
        };
        self.poll_until_some(CONTAINER_POLL_INTERVAL, ended).await
    }
}
