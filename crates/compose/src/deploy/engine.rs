//! Single actions on the containers of a project.
//!
//! Compose creates and starts each container, since it also copies secrets into it and runs its hooks. No action is cut
//! short by Ctrl-C, so the caller knows the state that it has to undo.

use std::path::PathBuf;

use serde_json::Value;

use crate::{
    Failure,
    process::{run_for_messages, run_to_end},
    programs::{self, Compose, LocalContainer, failure},
    project::ComposeService,
};

/// Number of lines of a failed container's log that are shown.
const LOG_LINES: usize = 15;

/// The engine of this host, and Compose with all files of one project.
#[derive(Debug)]
pub struct Engine {
    pub project: String,
    words: Vec<String>,
}

impl Engine {
    pub fn new(compose: &Compose, project: &str, files: &[PathBuf]) -> Self {
        Self {
            project: project.to_owned(),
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
        let mut containers = programs::containers(&self.project).await?;
        containers.retain(|container| services.contains(&container.service.as_str()));
        Ok(containers)
    }

    /// The present state of these containers.
    pub async fn refresh(
        &self,
        containers: &[LocalContainer],
    ) -> Result<Vec<LocalContainer>, Failure> {
        programs::describe(&self.project, &ids(containers)).await
    }

    /// Runs `up` for these services alone. `flags` say which containers it may replace.
    pub async fn up(&self, flags: &[&str], services: &[&str]) -> Result<(), Failure> {
        let up = ["up", "--detach", "--no-deps", "--no-build", "--pull=never"];
        let outcome = run_to_end(&self.compose(&[&up, flags, services].concat())).await;
        outcome.map_err(|cause| failure(&format!("cannot start {}", services.join(", ")), &cause))
    }
}

/// Starts containers that have run before.
pub async fn start(containers: &[LocalContainer]) -> Result<(), Failure> {
    act(&["start"], containers).await
}

/// Stops containers as Compose does: after the hooks of their service, and with their own grace period.
pub async fn stop(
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
            let _ = run_to_end(&hook_command(hook, &container.id)).await;
        }
    }
    act(&["stop"], containers).await
}

/// Removes containers, and keeps their volumes.
pub async fn remove(containers: &[LocalContainer]) -> Result<(), Failure> {
    act(&["rm", "--force"], containers).await
}

async fn act(action: &[&str], containers: &[LocalContainer]) -> Result<(), Failure> {
    if containers.is_empty() {
        return Ok(());
    }
    let outcome = run_to_end(&[&["docker"], action, &ids(containers)].concat()).await;
    outcome.map_err(|cause| failure(&format!("`docker {}` has failed", action[0]), &cause))
}

/// The end of a container's log; empty if its log driver has none.
pub async fn last_lines(container: &LocalContainer) -> Vec<String> {
    let tail = format!("--tail={LOG_LINES}");
    let log = run_for_messages(&["docker", "logs", &tail, &container.id]).await;
    log.unwrap_or_default().lines().map(str::to_owned).collect()
}

fn ids(containers: &[LocalContainer]) -> Vec<&str> {
    Vec::from_iter(containers.iter().map(|container| container.id.as_str()))
}

pub(crate) fn hook_command(hook: &Value, container: &str) -> Vec<String> {
    let text = |value: &Value| value.as_str().map(|text| text.replace("$$", "$"));
    let mut words = vec!["docker".to_owned(), "exec".to_owned()];
    words.extend(text(&hook["user"]).map(|user| format!("--user={user}")));
    words.extend(text(&hook["working_dir"]).map(|directory| format!("--workdir={directory}")));
    words.extend((hook["privileged"] == true).then(|| "--privileged".to_owned()));
    for (name, value) in hook["environment"].as_object().into_iter().flatten() {
        words.extend(text(value).map(|value| format!("--env={name}={value}")));
    }
    words.push(container.to_owned());
    words.extend(
        hook["command"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(text),
    );
    words
}
