//! Single actions on the containers of a project.
//!
//! Compose creates and starts each container, since it also copies secrets into it and runs its hooks. No action is cut
//! short by Ctrl-C, so the caller knows the state that it has to undo.

use std::path::PathBuf;

use docker::{DockerClient, EngineError};
use futures_util::future::join_all;

use crate::{
    Failure, engine,
    failure::{cause_of, engine_failure, failure},
    programs::{Compose, process::run_to_end},
    project::{ComposeService, container::LocalContainer},
};

/// Number of lines of a failed container's log that are shown.
const LOG_LINES: usize = 15;
/// Number of containers that stop at a time, as with `docker stop`. Each takes a connection.
const STOPS_MAX: usize = 50;

/// The engine of this host, and Compose with all files of one project.
#[derive(Debug)]
pub struct Engine {
    pub project: String,
    pub(super) docker: DockerClient,
    words: Vec<String>,
}

impl Engine {
    pub fn new(docker: &DockerClient, compose: &Compose, project: &str, files: &[PathBuf]) -> Self {
        Self {
            project: project.to_owned(),
            docker: docker.clone(),
            words: compose.with(files),
        }
    }

    pub(super) fn compose_for_user(&self, arguments: &[&str]) -> Vec<String> {
        let mut words = self.words.clone();
        words.extend(arguments.iter().map(ToString::to_string));
        words
    }

    pub(super) fn compose(&self, arguments: &[&str]) -> Vec<String> {
        self.compose_for_user(&[&["--ansi=never", "--progress=plain"], arguments].concat())
    }

    /// The containers of these services, running or not.
    pub async fn containers(&self, services: &[&str]) -> Result<Vec<LocalContainer>, Failure> {
        let mut containers = engine::containers(&self.docker, &self.project).await?;
        containers.retain(|container| services.contains(&container.service.as_str()));
        Ok(containers)
    }

    /// The present state of these containers.
    pub async fn refresh(
        &self,
        containers: &[LocalContainer],
    ) -> Result<Vec<LocalContainer>, Failure> {
        let mut present = Vec::new();
        for container in containers {
            let described = self.docker.describe(&container.id).await;
            let described = described.map_err(|error| failed_inspection(&error))?;
            present.push(LocalContainer::new(&self.project, &described));
        }
        Ok(present)
    }

    /// Whether the engine still has all these containers.
    pub async fn has_all(&self, containers: &[LocalContainer]) -> Result<bool, Failure> {
        for container in containers {
            match self.docker.describe(&container.id).await {
                Ok(_) => {}
                Err(EngineError::NotFound { .. }) => return Ok(false),
                Err(error) => return Err(failed_inspection(&error)),
            }
        }
        Ok(true)
    }

    /// Runs `up` for these services alone. `flags` say which containers it may replace.
    pub async fn up(&self, flags: &[&str], services: &[&str]) -> Result<(), Failure> {
        let up = ["up", "--detach", "--no-deps", "--no-build", "--pull=never"];
        let outcome = run_to_end(&self.compose(&[&up, flags, services].concat())).await;
        outcome.map_err(|cause| failure(&format!("cannot start {}", services.join(", ")), &cause))
    }

    /// Starts containers that have run before.
    pub async fn start(&self, containers: &[LocalContainer]) -> Result<(), Failure> {
        let mut outcomes = Vec::new();
        for container in containers {
            outcomes.push(self.docker.start(&container.id).await);
        }
        require_all("start", outcomes)
    }

    /// Stops containers as Compose does: after the hooks of their service, and with their own grace period.
    pub async fn stop(
        &self,
        containers: &[LocalContainer],
        service: Option<&ComposeService>,
    ) -> Result<(), Failure> {
        let hooks = service.map_or(&[][..], |service| &service.pre_stop);
        for container in containers
            .iter()
            .filter(|container| container.is_up() && !container.is_stand_in)
        {
            for hook in hooks {
                // The hook is that of the new release, and the old container may lack its program.
                let _ = self.docker.exec(&container.id, &hook.exec()).await;
            }
        }
        let mut outcomes = Vec::new();
        for batch in containers.chunks(STOPS_MAX) {
            let stops = batch
                .iter()
                .map(|container| self.docker.stop(&container.id));
            outcomes.extend(join_all(stops).await);
        }
        require_all("stop", outcomes)
    }

    /// Removes containers, and keeps their volumes.
    pub async fn remove(&self, containers: &[LocalContainer]) -> Result<(), Failure> {
        let mut outcomes = Vec::new();
        for container in containers {
            outcomes.push(self.docker.remove(&container.id).await);
        }
        require_all("rm", outcomes)
    }

    /// The end of a container's log; empty if its log driver has none.
    pub async fn last_lines(&self, container: &LocalContainer) -> Vec<String> {
        let log = self.docker.log(&container.id, LOG_LINES).await;
        log.unwrap_or_default().lines().map(str::to_owned).collect()
    }
}

fn failed_inspection(error: &EngineError) -> Failure {
    engine_failure("cannot inspect a container", error)
}

/// Fails if an action has failed for any container. Users know it by its command of `docker`.
fn require_all(action: &str, outcomes: Vec<Result<(), EngineError>>) -> Result<(), Failure> {
    let errors = outcomes.into_iter().filter_map(Result::err);
    let causes: Vec<_> = errors.map(|error| cause_of(&error)).collect();
    if causes.is_empty() {
        return Ok(());
    }
    Err(failure(
        &format!("`docker {action}` has failed"),
        &causes.join(" "),
    ))
}
