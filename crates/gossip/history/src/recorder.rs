//! Task that records all events that this agent observes, and writes them to the state directory.

use std::{sync::Arc, time::Duration, time::SystemTime};

use catalog::{CatalogInstanceChange, Status, Timestamp};
use cluster_state::state_machine::MemberChange;
use health::{CheckResultReport, CheckStatuses};
use memberlist::NodeState;
use routes::{RoutingView, wait_for_routing};
use sys::{
    files::state_file::StateDirectory,
    journal::{Cursor, MissedEntryCount},
    task::{run_blocking_work, sleep_until_or_forever},
};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::{Event, EventKind, History, HostState, file};

/// Delay before the history file is written, so that one write covers several events.
const FILE_WRITE_DEBOUNCE: Duration = Duration::from_secs(1);

/// The task that records instance and member changes in the history, and writes them to disk.
#[derive(Debug)]
pub struct HistoryRecorder {
    /// The published view, whose catalog shows what changed while this agent was not running.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// Changes of instances.
    pub changes: Cursor<CatalogInstanceChange>,
    /// Members that have joined or are gone.
    pub members: Cursor<MemberChange>,
    /// Results of this host's checks.
    pub checks_rx: watch::Receiver<CheckStatuses>,
}

/// Returns the result of a local instance's last check, if that check failed.
pub(super) fn failed_check<'a>(
    checks: &'a CheckStatuses,
    id: &str,
) -> Option<&'a CheckResultReport> {
    let last = checks.by_instance.get(id)?.last.as_ref();
    last.filter(|last| !last.healthy)
}

fn now() -> Timestamp {
    SystemTime::now().into()
}

impl HistoryRecorder {
    /// Loads the history of the previous agent from the state directory.
    pub async fn load(directory: StateDirectory) -> Arc<History> {
        let events = run_blocking_work(move || file::load(&directory)).await;
        Arc::new(History::from_events(events, now()))
    }

    /// Records events until `shutdown`. Instances found at the start do not count as events.
    pub async fn run(
        mut self,
        history: Arc<History>,
        directory: StateDirectory,
        shutdown: CancellationToken,
    ) {
        let begun = shutdown.run_until_cancelled(wait_for_routing(&mut self.views_rx));
        if !matches!(begun.await, Some(Some(()))) {
            return;
        }
        let write = async |written| {
            let (directory, history) = (directory.clone(), history.clone());
            run_blocking_work(move || file::append_or_rewrite(&directory, &history, written)).await
        };
        let (mut written, mut write_due) = (None, None);
        self.changes.skip_unread();
        self.members.skip_unread();
        let snapshot = self.views_rx.borrow().catalog.clone();
        for event in history.events_missed_while_down(&snapshot, now()) {
            history.add(event, now());
            write_due = Some(Instant::now() + FILE_WRITE_DEBOUNCE);
        }
        loop {
            let event = tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                () = sleep_until_or_forever(write_due) => {
                    (written, write_due) = (write(written).await, None);
                    continue;
                }
                change = self.changes.next() => match change {
                    // The writer publishes a view before its changes, so the initial snapshot may
                    // already include changes that arrive only now.
                    Some(Ok(change)) if change.time <= snapshot.last_changed => continue,
                    Some(Ok(change)) => self.instance_change_to_event(&change),
                    Some(Err(MissedEntryCount(missed))) => {
                        info!(missed, "the history misses some changes: there were too many at once");
                        continue;
                    }
                    None => break,
                },
                Some(change) = self.members.next() => {
                    let Ok(change) = change else { continue };
                    let state = match change.state {
                        NodeState::Alive | NodeState::Suspect => HostState::Alive,
                        NodeState::Dead => HostState::Dead,
                        NodeState::Left => HostState::Left,
                    };
                    Event::for_host(&change.name, state, now())
                }
            };
            history.add(event, now());
            write_due.get_or_insert_with(|| Instant::now() + FILE_WRITE_DEBOUNCE);
        }
        if write_due.is_some() {
            write(written).await;
        }
    }

    fn instance_change_to_event(&self, change: &CatalogInstanceChange) -> Event {
        let record = &change.record;
        let is_own = record.hostname == *self.views_rx.borrow().catalog.hostname;
        // Look for a failed check for tombstones too: a crashed instance gets a tombstone at once
        // if its service has other instances. An instance that was simply removed has no check
        // result, and so gets no reason.
        let has_failed = is_own && matches!(record.status, Status::Unhealthy | Status::Tombstone);
        let checks = self.checks_rx.borrow();
        let failure = failed_check(&checks, &record.id).filter(|_| has_failed);
        let mut event = Event::for_instance(
            record,
            change.previous,
            failure.map(CheckResultReport::summary_with_output),
            change.address_changes.clone(),
            now(),
        );
        if let EventKind::Instance { verdict, .. } = &mut event.kind {
            *verdict = failure.map(|failure| failure.verdict.clone());
        }
        if change.derived {
            // The change was derived from a host's death or return, so the record's timestamp does
            // not tell when it happened. Use the current time.
            (event.at, event.delay_us) = (now(), None);
        }
        event
    }
}

#[cfg(test)]
mod tests {
    use sys::journal::{Journal, SharedJournal};

    use super::*;
    use crate::event::tests::{apply, record};

    #[tokio::test]
    async fn changes_in_the_first_view_are_not_recorded() {
        let mut state = catalog::CatalogState::new("a", "lab");
        let old = apply(&mut state, record("old", now(), Status::Alive));
        let view = RoutingView {
            is_routing: true,
            ..RoutingView::from_snapshot(state.snapshot().clone())
        };
        let changes = SharedJournal::new(Journal::new(8));
        let members = SharedJournal::new(Journal::new(8));
        let (_views_tx, views_rx) = watch::channel(Arc::new(view));
        let (_checks_tx, checks_rx) = watch::channel(CheckStatuses::default());
        let recorder = HistoryRecorder {
            views_rx,
            changes: Cursor::new(&changes),
            members: Cursor::new(&members),
            checks_rx,
        };
        let history = Arc::new(History::default());
        let (directory, shutdown) = (StateDirectory::default(), CancellationToken::new());
        let running = recorder.run(history.clone(), directory, shutdown);
        let publish = async move {
            // The recorder has subscribed by now.
            changes.send_modify(|journal| journal.push(old));
            let new = apply(&mut state, record("new", now(), Status::Alive));
            changes.send_modify(|journal| journal.push(new));
            // Ends the recorder.
            drop(changes);
        };
        tokio::join!(biased; running, publish);
        let events = history.events(None, Timestamp::EPOCH, 9);
        let ids: Vec<_> = events.iter().map(|event| event.instance_id()).collect();
        assert_eq!(ids, [Some("new")]);
    }
}
