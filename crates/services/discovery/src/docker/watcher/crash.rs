//! Containers that have crashed: announced with their last known ports until they start again or
//! are removed.
//!
//! A container has crashed if it exited with an error without having received a stop signal.
//! Docker's events report signals. With Podman, or if the exit was not observed, only the exit code
//! is known, and a code that indicates a signal counts as a stop.
//!
//! Docker removes a `--rm` container immediately, which would hide the outage of its service. Its
//! crash therefore stays announced until another instance replaces the container. A time limit also
//! applies, because no command can clear the crash of a removed container.

use std::time::Duration;

use catalog::{Port, Timestamp};
use docker::{Container, DaemonError, short_id};
use tokio::time::Instant;

use super::{
    super::{
        labels, project,
        stop::{SIGKILL_EXIT_CODE, SIGNAL_EXIT_CODES},
    },
    DockerWatcher, SessionEnd,
};
use crate::{Crash, Instance, SourceEvent};

/// How long a crashed `--rm` container stays announced after Docker has removed it.
const AUTO_REMOVED_CRASH_TTL: Duration = Duration::from_secs(3600);
const KEPT_CRASHES_MAX: usize = 256;

impl DockerWatcher {
    /// Describes the crash of a container that has just exited with this code; `None` if it was
    /// stopped, or is not announced as a service.
    pub(super) fn crash_from_exit(
        &self,
        id: &str,
        exit_code: i64,
        name: Option<String>,
        at: Option<i64>,
    ) -> Option<Crash> {
        let short = short_id(id);
        // Check both the stopping and the stopped state, because some container runtimes send the
        // stop event before the exit event.
        if self.is_stopping(id) || self.was_stopped_deliberately(id) {
            return None;
        }
        // A failing `docker compose run` command is not a crash, even if `--use-aliases` made its
        // container an instance of the service.
        let tracked = self.tracked.get(id);
        if tracked.is_some_and(|tracked| tracked.has_service_alias == Some(true)) {
            return None;
        }
        let announced = self.announced.get(short);
        announced.filter(|instance| labels::has_service_name_or_port(instance))?;
        Some(Crash {
            exit_code,
            is_out_of_memory: tracked.is_some_and(|tracked| tracked.is_out_of_memory),
            container: name.unwrap_or_else(|| short.to_owned()),
            ended: timestamp_or_now(at),
            kept_until: None,
        })
    }

    /// Whether a container that has just exited with this code was stopped by a signal that no
    /// event reported.
    pub(super) async fn had_unreported_signal(&mut self, id: &str, exit_code: i64) -> bool {
        if self.client.emits_stop_signal_events() || !SIGNAL_EXIT_CODES.contains(&exit_code) {
            return false;
        }
        // A SIGKILL may come from the OOM killer, which only an inspection shows. For other
        // signals, skip the inspection, because it delays the removal of the container's routes.
        if exit_code != SIGKILL_EXIT_CODE {
            return true;
        }
        let inspected = self.client.inspect_container_or_log(id).await;
        let is_out_of_memory = inspected.is_some_and(|container| container.is_out_of_memory);
        self.tracked.entry(id).is_out_of_memory |= is_out_of_memory;
        !is_out_of_memory
    }

    /// Records that a process of the container was OOM-killed. This event may arrive after the exit
    /// event.
    pub(super) async fn handle_oom_event(&mut self, id: &str) -> Result<(), SessionEnd> {
        self.tracked.entry(id).is_out_of_memory = true;
        let announced = self.announced.get_mut(short_id(id));
        tracing::warn!(
            service = announced
                .as_ref()
                .map_or("", |instance| &instance.record.name),
            instance = short_id(id),
            "a process of the container was killed: the container is out of memory"
        );
        if let Some(instance) = announced
            && let Some(crash) = &mut instance.crash
        {
            crash.is_out_of_memory = true;
            let instance = instance.clone();
            self.publish_exit_problems();
            self.send(SourceEvent::Apply(instance)).await?;
        }
        Ok(())
    }

    /// Returns the container's announced instance, if it is marked as crashed.
    pub(super) fn announced_crash(&self, id: &str) -> Option<&Instance> {
        let announced = self.announced.get(id);
        announced.filter(|instance| instance.crash.is_some())
    }

    /// Keeps the crash of a `--rm` container announced after Docker removes it. Containers that
    /// offer no port are skipped, as they are most likely failed one-off commands.
    pub(super) async fn keep_crash_if_auto_removed(&mut self, id: &str) -> Result<(), SessionEnd> {
        let crashed = self.announced_crash(short_id(id));
        if !crashed.is_some_and(|crashed| crashed.record.port_list().iter().any(Port::is_routable))
        {
            return Ok(());
        }
        let removes_itself = match self.client.inspect_container_details(id).await {
            Ok(container) => container.removes_itself,
            // A container that is already gone so soon after its exit must have been started with
            // `--rm`. This conclusion is invalid if the exit event is a replay, since the exit may
            // then be long past.
            Err(error) => {
                matches!(error, DaemonError::NotFound { .. }) && !self.may_be_replaying_events()
            }
        };
        let Some(instance) = self
            .announced
            .get_mut(short_id(id))
            .filter(|_| removes_itself)
        else {
            return Ok(());
        };
        if let Some(crash) = &mut instance.crash {
            crash.kept_until = Some(Instant::now() + AUTO_REMOVED_CRASH_TTL);
        }
        let instance = instance.clone();
        self.publish_exit_problems();
        self.send(SourceEvent::Apply(instance)).await
    }

    /// Whether the instance is a crashed `--rm` container, which stays announced after Docker
    /// removes it.
    pub(super) fn is_kept_crash(&self, id: &str) -> bool {
        self.announced.get(id).and_then(crash_expiry).is_some()
    }

    /// Returns the crashed `--rm` containers that stay announced although Docker has removed them.
    /// Skips those that have expired, or that one of the `listed` instances replaces.
    pub(super) fn kept_crashes(&self, listed: &[Instance]) -> Vec<Instance> {
        let all = self.announced.values();
        let kept = all.filter(|instance| is_crash_stale(instance, listed.iter()) == Some(false));
        kept.take(KEPT_CRASHES_MAX).cloned().collect()
    }

    /// Withdraws each crashed `--rm` container that has been announced for long enough, or whose
    /// service has a running instance again.
    pub(super) async fn withdraw_stale_crashes(&mut self) -> Result<(), SessionEnd> {
        let mut outdated = Vec::new();
        for (id, instance) in &self.announced {
            if is_crash_stale(instance, self.announced.values()) == Some(true) {
                outdated.push(id.clone());
            }
        }
        for id in outdated {
            self.delete_instance(&id).await?;
        }
        Ok(())
    }

    pub(super) fn is_stopping(&self, id: &str) -> bool {
        self.tracked
            .get(id)
            .is_some_and(|tracked| tracked.is_stopping(Instant::now()))
    }

    pub(super) fn was_stopped_deliberately(&self, id: &str) -> bool {
        self.tracked
            .get(id)
            .is_some_and(|tracked| tracked.is_stopped)
    }

    /// Whether the container has a service name or a service port, and is not hidden.
    pub(super) fn is_discoverable_service(&self, container: &Container) -> bool {
        let is_named = self.config.naming.service_name(container) != container.image();
        (is_named || container.has_service_port_labels())
            && !labels::is_hidden_from_discovery(container)
    }

    /// Returns the exit code of a container of a multi-host project if Docker could not start it,
    /// e.g. because a port is in use. Only an inspection shows this code.
    ///
    /// Stateful containers are skipped. Announcing one would make this host the service's home (the
    /// host that holds its data), although the data was never on this host.
    async fn failed_start_code(&self, container: &Container) -> Option<i64> {
        if !container.is_unstarted() {
            return None;
        }
        let tags = project::service_record_tags(container, &[]);
        if !tags.is_in_compose_project() || tags.stores_local_data() {
            return None;
        }
        let described = Box::pin(self.client.inspect_container(&container.id))
            .await
            .ok()?;
        Some(described.state.exit_code)
    }

    /// Returns the instance to announce for a listed container that is not running; `None` unless
    /// it has crashed.
    pub(super) async fn find_crashed_instance(
        &mut self,
        container: &Container,
    ) -> Option<Instance> {
        let id = short_id(&container.id);
        if self.was_stopped_deliberately(id) {
            return None;
        }
        if let Some(crashed) = self.announced_crash(id) {
            let mut instance = crashed.clone();
            if let Some(crash) = &mut instance.crash {
                // The container may have been renamed.
                container.display_name().clone_into(&mut crash.container);
            }
            return Some(instance);
        }
        let exit_code = match container.exit_code() {
            Some(code) => code,
            None => self.failed_start_code(container).await?,
        };
        if exit_code == 0 || !self.is_discoverable_service(container) {
            return None;
        }
        let inspected = self.client.inspect_container_or_log(&container.id).await?;
        let is_signal = SIGNAL_EXIT_CODES.contains(&exit_code) && !inspected.is_out_of_memory;
        let mut described = container.as_running_with_ports(inspected.ports);
        if let Some(image) = inspected.image {
            described.set_image(image);
        }
        let mapped = labels::to_instance(&described, self.config.conversion_context()).instance;
        let Some(mut instance) = mapped.filter(|_| !is_signal) else {
            self.tracked.entry(id).is_stopped = true;
            return None;
        };
        let crash = Crash {
            exit_code,
            is_out_of_memory: inspected.is_out_of_memory,
            container: container.display_name().to_owned(),
            ended: timestamp_or_now(inspected.ended_at),
            kept_until: None,
        };
        mark_as_crashed(&mut instance, crash);
        Some(instance)
    }
}

/// Marks an instance as crashed, and removes its event listener.
pub(super) fn mark_as_crashed(instance: &mut Instance, crash: Crash) {
    instance.crash = Some(crash);
    instance.is_leaving = false;
    instance.listener = None;
}

fn crash_expiry(instance: &Instance) -> Option<Instant> {
    instance.crash.as_ref()?.kept_until
}

/// Returns whether to stop announcing a crashed `--rm` container, because its announcement has
/// expired or one of `others` runs the same service. Returns `None` if `instance` is not such a
/// container.
fn is_crash_stale<'a>(
    instance: &Instance,
    mut others: impl Iterator<Item = &'a Instance>,
) -> Option<bool> {
    let replaces =
        |other: &Instance| other.crash.is_none() && other.record.name == instance.record.name;
    Some(crash_expiry(instance)? <= Instant::now() || others.any(replaces))
}

/// Converts Unix nanoseconds to a timestamp, defaulting to now.
fn timestamp_or_now(at: Option<i64>) -> Timestamp {
    at.map_or_else(
        || std::time::SystemTime::now().into(),
        |at| Timestamp::from_unix_nanos(at.into()),
    )
}
