//! A container's last completed run. It is reconstructed from events, because a restart overwrites
//! the exit code and start time that `docker inspect` shows.

use std::time::Duration;

use super::event::{DaemonEvent, EventAction};

/// A container that exits sooner than this after its start is assumed to have done no work.
const PRODUCTIVE_RUN_DURATION_MIN: Duration = Duration::from_secs(1);

/// How a container's last completed run ended, reconstructed from Docker events. A field is `None`
/// if its event was not seen. That is common: Docker keeps only its last 256 events, and each
/// health check produces three.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LastContainerRun {
    pub exit_code: Option<i64>,
    pub duration: Option<Duration>,
    /// Whether the kernel killed one of the container's processes for lack of memory.
    pub is_out_of_memory: bool,
    /// Whether the container was sent a signal through Docker, as by `docker stop`.
    pub was_signalled: bool,
}

/// Derives the last run of one container from its events.
#[derive(Debug, Clone, Copy, Default)]
pub struct ContainerRunTracker {
    pub last: LastContainerRun,
    current: LastContainerRun,
    started_at: Option<i64>,
    has_exited: bool,
}

impl ContainerRunTracker {
    /// Applies one of the container's events, and returns whether it ends a run.
    pub fn apply_container_event(&mut self, event: &DaemonEvent) -> bool {
        match event.action {
            EventAction::Started(_) => {
                *self = Self {
                    last: self.last,
                    started_at: event.at,
                    ..Self::default()
                };
            }
            EventAction::Signalled { .. } => self.current.was_signalled = true,
            // The OOM event may arrive after the exit event.
            EventAction::OutOfMemory(_) if self.has_exited => self.last.is_out_of_memory = true,
            EventAction::OutOfMemory(_) => self.current.is_out_of_memory = true,
            EventAction::Exited(_) => return self.record_exit(0, event.at),
            EventAction::Failed { exit_code, .. } => return self.record_exit(exit_code, event.at),
            _ => {}
        }
        false
    }

    fn record_exit(&mut self, exit_code: i64, at: Option<i64>) -> bool {
        if std::mem::replace(&mut self.has_exited, true) {
            return false;
        }
        let nanos = at
            .zip(self.started_at)
            .map(|(end, start)| end.abs_diff(start));
        self.last = LastContainerRun {
            exit_code: Some(exit_code),
            duration: nanos.map(Duration::from_nanos),
            ..self.current
        };
        true
    }
}

impl LastContainerRun {
    pub(crate) fn from_events(events: impl IntoIterator<Item = DaemonEvent>) -> Self {
        let mut tracker = ContainerRunTracker::default();
        for event in events {
            tracker.apply_container_event(&event);
        }
        tracker.last
    }

    /// Whether the run exited with 0 after lasting long enough to have done some work. A queue
    /// worker with a time limit ends this way. A run of unknown duration counts as long enough.
    pub fn succeeded_after_min_duration(&self) -> bool {
        self.exit_code == Some(0)
            && self
                .duration
                .is_none_or(|duration| duration >= PRODUCTIVE_RUN_DURATION_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_exit_counts_and_an_immediate_one_is_not_clean() {
        let event = |action, millis: i64| DaemonEvent {
            action,
            at: Some(millis * 1_000_000),
        };
        let start = |millis| event(EventAction::Started(String::new()), millis);
        let exit = |millis| event(EventAction::Exited(String::new()), millis);
        let crash = |millis| {
            event(
                EventAction::Failed {
                    id: String::new(),
                    exit_code: 1,
                    name: None,
                },
                millis,
            )
        };
        for (events, is_clean) in [
            (vec![crash(0), start(100), exit(5000), start(5100)], true),
            (vec![exit(5000)], true),
            (vec![exit(0), start(100), crash(5000)], false),
            (vec![start(100), exit(200)], false),
            (vec![], false),
        ] {
            assert_eq!(
                LastContainerRun::from_events(events.clone()).succeeded_after_min_duration(),
                is_clean,
                "{events:?}"
            );
        }
    }

    #[test]
    fn signal_and_lack_of_memory_belong_to_one_run() {
        let last_run = |actions: &str| {
            let event = |action: &str| {
                let (action, code) = action.split_once('=').unwrap_or((action, "0"));
                let line = serde_json::json!({
                    "Type": "container",
                    "Action": action,
                    "Actor": { "ID": "a", "Attributes": { "exitCode": code } },
                });
                crate::types::parse_event(line.to_string().as_bytes())
            };
            let run = LastContainerRun::from_events(actions.split(' ').map(event));
            (run.exit_code, run.is_out_of_memory, run.was_signalled)
        };
        assert_eq!(
            last_run("start oom die=137 start"),
            (Some(137), true, false)
        );
        assert_eq!(
            last_run("start die=137 oom start"),
            (Some(137), true, false)
        );
        assert_eq!(
            last_run("start kill die=143 stop"),
            (Some(143), false, true)
        );
        assert_eq!(
            last_run("oom kill die=137 start die"),
            (Some(0), false, false)
        );
    }
}
