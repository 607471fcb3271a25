//! Tracks the last exit of each deployed container from Docker's events.
//!
//! Docker cannot be asked afterwards: a restart erases the exit code, and health checks soon push
//! the event out of its buffer. Container listings are not used, since a listing may be older or
//! newer than an event.

use std::{collections::HashMap, convert::Infallible, sync::Mutex, time::Duration};

use discovery::docker::{compose::ONE_OFF_LABEL, project};
use docker::{
    ContainerRunTracker, DaemonError, DaemonEvent, DockerClient, EventAction, LastContainerRun,
    short_id,
};
use sys::lock;
use tokio::time::sleep;

/// Delay before the next subscription after a failure.
const RESUBSCRIBE_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of tracked containers. Only reached if removal events are lost.
const TRACKED_CONTAINERS_MAX: usize = 16_384;

/// The last run of each deployed container, keyed by short container ID.
#[derive(Debug, Default)]
pub(super) struct ExitTracker(Mutex<HashMap<String, ContainerRunTracker>>);

impl ExitTracker {
    pub(super) fn last_run(&self, id: &str) -> Option<LastContainerRun> {
        let last_run = lock(&self.0).get(short_id(id))?.last;
        last_run.exit_code.is_some().then_some(last_run)
    }

    /// Follows Docker's events forever. Calls `finished` with the name of each service whose
    /// container exits with code 0 on its own.
    pub(super) async fn follow_events<F: Future<Output = ()>>(
        &self,
        mut client: DockerClient,
        finished: impl Fn(String) -> F,
    ) -> Infallible {
        let mut since = None;
        loop {
            let Err(error) = self
                .process_events(&mut client, &mut since, &finished)
                .await;
            tracing::debug!(%error, "cannot follow the exits of deployed containers");
            sleep(RESUBSCRIBE_DELAY).await;
        }
    }

    async fn process_events<F: Future<Output = ()>>(
        &self,
        client: &mut DockerClient,
        since: &mut Option<i64>,
        finished: &impl Fn(String) -> F,
    ) -> Result<Infallible, DaemonError> {
        client.negotiate_api_version().await?;
        let mut events = client
            .watch_run_events_by_label(project::SERVICE_NAME_LABEL, *since)
            .await?;
        loop {
            let event = events.next().await?;
            *since = event.at.map(|at| at.saturating_add(1)).max(*since);
            if let Some(id) = self.record_event(&event)
                && let Ok(container) = client.inspect_container(id).await
                && container.config.label(ONE_OFF_LABEL) != Some("True")
                && let Some(service) = container.config.label(project::SERVICE_NAME_LABEL)
            {
                finished(service.to_owned()).await;
            }
        }
    }

    /// Records an event. Returns the container's ID if it has just exited with code 0 on its own.
    fn record_event<'event>(&self, event: &'event DaemonEvent) -> Option<&'event str> {
        let mut trackers = lock(&self.0);
        let id = match &event.action {
            EventAction::Started(id)
            | EventAction::Signalled { id, .. }
            | EventAction::OutOfMemory(id)
            | EventAction::Exited(id)
            | EventAction::Failed { id, .. } => id,
            EventAction::Removed(id) => {
                trackers.remove(short_id(id));
                return None;
            }
            _ => return None,
        };
        if trackers.len() >= TRACKED_CONTAINERS_MAX {
            trackers.clear();
        }
        let tracker = trackers.entry(short_id(id).to_owned()).or_default();
        let has_exited = tracker.apply_container_event(event);
        (has_exited && tracker.last.exit_code == Some(0) && !tracker.last.was_signalled)
            .then_some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_outlasts_the_restart_and_only_one_without_a_signal_finishes_a_service() {
        let exits = ExitTracker::default();
        let finishes = |action, seconds: i64| {
            let at = Some(seconds * 1_000_000_000);
            exits.record_event(&DaemonEvent { action, at }).is_some()
        };
        let id = || "a".to_owned();
        assert!(!finishes(EventAction::Started(id()), 0));
        assert_eq!(exits.last_run("a"), None);
        assert!(finishes(EventAction::Exited(id()), 28));
        assert!(!finishes(EventAction::Started(id()), 29));
        let last_run = exits.last_run("a").unwrap();
        assert!(
            last_run.succeeded_after_min_duration()
                && last_run.duration == Some(Duration::from_secs(28))
        );

        let signal = Some(15);
        assert!(!finishes(EventAction::Signalled { id: id(), signal }, 30));
        assert!(!finishes(EventAction::Exited(id()), 31));
        assert!(!finishes(EventAction::Removed(id()), 32));
        assert_eq!(exits.last_run("a"), None);
    }
}
