//! The last completed run of a container. A restart erases its exit code and its start from the description.

use std::time::Duration;

use super::event::{EngineEvent, EventAction};

/// A shorter run has done no work.
const WORK_TIME_MIN: Duration = Duration::from_secs(1);

/// A field is `None` if the engine no longer has the event. Docker keeps the last 256.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LastRun {
    pub exit_code: Option<i64>,
    pub duration: Option<Duration>,
}

impl LastRun {
    pub(crate) fn of(events: impl IntoIterator<Item = EngineEvent>) -> Self {
        let (mut last, mut started) = (Self::default(), None);
        for EngineEvent { action, at } in events {
            let exit_code = match action {
                EventAction::Started(_) => {
                    started = at;
                    continue;
                }
                EventAction::Ended(_) => 0,
                EventAction::Failed { exit_code, .. } => exit_code,
                _ => continue,
            };
            let nanos = at.zip(started).map(|(end, start)| end.abs_diff(start));
            last = Self {
                exit_code: Some(exit_code),
                duration: nanos.map(Duration::from_nanos),
            };
        }
        last
    }

    /// Whether it has worked and then exited with 0, as a queue worker with a time limit does.
    pub fn is_clean(&self) -> bool {
        self.exit_code == Some(0)
            && self
                .duration
                .is_none_or(|duration| duration >= WORK_TIME_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_exit_counts_and_an_immediate_one_is_not_clean() {
        let event = |action, millis: i64| EngineEvent {
            action,
            at: Some(millis * 1_000_000),
        };
        let start = |millis| event(EventAction::Started(String::new()), millis);
        let exit = |millis| event(EventAction::Ended(String::new()), millis);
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
                LastRun::of(events.clone()).is_clean(),
                is_clean,
                "{events:?}"
            );
        }
    }
}
