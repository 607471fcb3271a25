//! Task that records all events that this agent observes, and writes them to the state directory.

use std::{sync::Arc, time::Duration, time::SystemTime};

use catalog::{Change, Status, Timestamp};
use cluster::state_machine::MemberChange;
use health::{CheckEvidence, Checks};
use memberlist::NodeState;
use net::{
    state_file::StateDirectory,
    task::{blocking, until},
};
use routes::{View, routing_begins};
use tokio::{
    sync::{
        broadcast::{self, error::RecvError},
        watch,
    },
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{
    event::{Event, HostState},
    file,
    journal::{History, Journal},
};

/// Delay before a write, to collect events.
const WRITE_DELAY: Duration = Duration::from_secs(1);

/// Inputs of the recorder.
#[derive(Debug)]
pub struct Recorder {
    /// The catalog, to find what has changed while no agent ran.
    pub views_rx: watch::Receiver<Arc<View>>,
    /// Changes of instances.
    pub changes_rx: broadcast::Receiver<Change>,
    /// Members that have joined or are gone.
    pub members_rx: broadcast::Receiver<MemberChange>,
    /// Results of this host's checks.
    pub checks_rx: watch::Receiver<Checks>,
}

/// Returns the evidence of the last check of an instance of this host, if it has failed.
pub(super) fn failure(checks: &Checks, id: &str) -> Option<String> {
    let last = checks.by_instance.get(id)?.last.as_ref()?;
    (!last.healthy).then(|| evidence_text(last))
}

/// The evidence of a failed check in one line: its summary, and the beginning of the output.
fn evidence_text(evidence: &CheckEvidence) -> String {
    let output = evidence.output.lines().map(str::trim);
    let output = output.filter(|line| !line.is_empty());
    let output: Vec<&str> = output.collect();
    match output.join(" ") {
        output if output.is_empty() => evidence.summary.clone(),
        output => format!("{}: {output}", evidence.summary),
    }
}

fn now() -> Timestamp {
    SystemTime::now().into()
}

/// Events that are not on disk yet.
#[derive(Default)]
struct Writer {
    directory: StateDirectory,
    /// See [`file::write`].
    lines: Option<usize>,
    pending: Vec<Arc<Event>>,
    due: Option<Instant>,
}

impl Recorder {
    /// Loads the history of the previous agent from the state directory.
    pub async fn load(directory: StateDirectory) -> Arc<History> {
        let events = blocking(move || file::load(&directory)).await;
        Arc::new(History::new(Journal::of(events, now())))
    }

    /// Records events until `shutdown`. Instances found at the start are no events.
    pub async fn run(
        mut self,
        history: Arc<History>,
        directory: StateDirectory,
        shutdown: CancellationToken,
    ) {
        let begun = shutdown.run_until_cancelled(routing_begins(&mut self.views_rx));
        if !matches!(begun.await, Some(Some(()))) {
            return;
        }
        let mut writer = Writer {
            directory,
            ..Writer::default()
        };
        self.changes_rx = self.changes_rx.resubscribe();
        self.members_rx = self.members_rx.resubscribe();
        let snapshot = self.views_rx.borrow().catalog.clone();
        let missed = history.journal().missed(&snapshot, now());
        for event in missed {
            writer.add(&history, event);
        }
        loop {
            let event = tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                () = until(writer.due) => {
                    writer.write(&history).await;
                    continue;
                }
                change = self.changes_rx.recv() => match change {
                    // The writer publishes a view before its changes, so the snapshot has some that only now arrive.
                    Ok(change) if change.time <= snapshot.last_changed => continue,
                    Ok(change) => self.event_of(&change),
                    Err(RecvError::Lagged(missed)) => {
                        info!(missed, "the history misses some changes: there were too many at once");
                        continue;
                    }
                    Err(RecvError::Closed) => break,
                },
                Ok(change) = self.members_rx.recv() => {
                    let state = match change.state {
                        NodeState::Alive | NodeState::Suspect => HostState::Alive,
                        NodeState::Dead => HostState::Dead,
                        NodeState::Left => HostState::Left,
                    };
                    Event::of_host(&change.name, state, now())
                }
            };
            writer.add(&history, event);
        }
        writer.write(&history).await;
    }

    fn event_of(&self, change: &Change) -> Event {
        let service = &change.service;
        let is_own = service.hostname == *self.views_rx.borrow().catalog.hostname;
        let has_failed = is_own && service.status == Status::Unhealthy;
        let reason = has_failed.then(|| failure(&self.checks_rx.borrow(), &service.id));
        let event = Event::of_instance(service, change.previous, reason.flatten(), now());
        if change.derived {
            // The stamp is that of the last record and not of the change.
            let (at, delay_us) = (now(), None);
            return Event {
                at,
                delay_us,
                ..event
            };
        }
        event
    }
}

impl Writer {
    fn add(&mut self, history: &History, event: Event) {
        let mut journal = history.journal();
        journal.add(event, now());
        if self.directory.path().is_some() {
            self.pending.extend(journal.events().next_back().cloned());
            self.due.get_or_insert_with(|| Instant::now() + WRITE_DELAY);
        }
    }

    /// Writes the pending events.
    async fn write(&mut self, history: &History) {
        self.due = None;
        let new = std::mem::take(&mut self.pending);
        if !new.is_empty() {
            let all: Vec<_> = history.journal().events().cloned().collect();
            let (directory, lines) = (self.directory.clone(), self.lines);
            self.lines = blocking(move || file::write(&directory, lines, &new, &all)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use catalog::{Author, Now, Service, State};

    use super::*;

    /// Applies a new instance, and returns its change.
    fn start(state: &mut State, id: &str) -> Change {
        // Old events would be dropped.
        let wall = now();
        let record = Service {
            id: id.into(),
            name: "web".into(),
            image: "web:1.4".into(),
            created: wall,
            hostname: "b".into(),
            ports: None,
            updated: wall,
            proxy_mode: String::new(),
            status: Status::Alive,
            weight: None,
            locality: None,
        };
        let now = Now {
            wall,
            monotonic: std::time::Instant::now(),
        };
        let applied = state.apply(Arc::new(record), Author::Peer, now);
        match applied.expect("it is newer") {
            catalog::Applied::New(Some(change)) => change,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn changes_that_the_first_view_contains_are_no_events() {
        let mut state = State::new("a", "lab");
        let found = start(&mut state, "found");
        let view = View {
            is_routing: true,
            ..View::of(state.snapshot().clone())
        };
        let (changes_tx, changes_rx) = broadcast::channel(8);
        let (_members_tx, members_rx) = broadcast::channel(8);
        let (_views_tx, views_rx) = watch::channel(Arc::new(view));
        let (_checks_tx, checks_rx) = watch::channel(Checks::default());
        let recorder = Recorder {
            views_rx,
            changes_rx,
            members_rx,
            checks_rx,
        };
        let history = Arc::new(History::default());
        let running = recorder.run(
            history.clone(),
            StateDirectory::default(),
            CancellationToken::new(),
        );
        let publish = async move {
            // The recorder has subscribed by now.
            changes_tx.send(found).expect("it is received");
            let new = start(&mut state, "new");
            changes_tx.send(new).expect("it is received");
            // Ends the recorder.
            drop(changes_tx);
        };
        tokio::join!(biased; running, publish);
        let events = history.events(None, Timestamp::EPOCH, 9);
        let ids: Vec<_> = events.iter().map(|it| it.instance()).collect();
        assert_eq!(ids, [Some("new")]);
    }
}
