//! Event log for the clients of `/api/v2/events`, with one [`Journal`] per topic.
//!
//! The journal of instance changes keeps [`RETAINED_CHANGES_MAX`] events. The other topics describe
//! a current state, so their journals keep only the newest event. Each client has one cursor per
//! topic, so it may read at any speed.
//!
//! The changes are copied from the catalog writer's own journal, which holds unencoded records for
//! the history and the webhooks. This log stores each event already encoded, with its ID and
//! arrival time. So nothing is encoded per client, and a client that resumes gets the same bytes as
//! the others.

use std::{
    array,
    collections::VecDeque,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use catalog::{CatalogInstanceChange, Timestamp};
use serde_json::value::RawValue;
use sys::journal::{Cursor, Journal, MissedEntryCount};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::{
    http::streaming::ChunkSource,
    schema::{self, InstanceChanges, MissedChangesEvent, encode},
};

/// Maximum number of instance changes that the event log keeps for clients that resume or lag
/// behind.
pub const RETAINED_CHANGES_MAX: usize = 4096;
/// Maximum number of changes that a client takes from the journal at a time.
const CHANGES_PER_READ_MAX: usize = 16;
/// How long the event log sleeps after it has woken a group of clients, for each client in that
/// group.
///
/// The sleep limits the CPU time spent on clients. Waking a client and writing to it takes less
/// than half of this delay, so all clients together use at most half a CPU, however many events
/// there are.
const WAKEUP_DELAY_PER_CLIENT: Duration = Duration::from_micros(20);
/// Minimum time that the event log sleeps after waking clients. Timers are no more precise than
/// this, so shorter delays are accumulated until their sum reaches it.
const WAKEUP_DELAY_MIN: Duration = Duration::from_millis(1);
/// Number of groups into which clients are divided. The groups are woken one after the other, so
/// that other tasks can run in between.
const CLIENT_WAKEUP_GROUP_COUNT: usize = 16;

/// A category of events. When several topics have pending events, a client receives them in the
/// order of these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EventTopic {
    Changes,
    Hosts,
    Agent,
    Traffic,
    /// SSE comment lines, by which clients can detect a dead connection.
    Heartbeat,
}

const TOPIC_COUNT: usize = EventTopic::Heartbeat as usize + 1;
const CHANGES_TOPIC_INDEX: usize = EventTopic::Changes as usize;

/// The latest changes, and the newest event of each other topic.
#[derive(Debug)]
pub struct EventLog {
    /// Start time of the agent.
    pub(super) started: Timestamp,
    /// Identifier that is unique to this start of the agent on this host.
    pub(in crate::http) epoch: String,
    /// One journal per topic. Clients wait on `wakeups_tx` instead of on this channel, which would
    /// wake all of them at once.
    journals_tx: watch::Sender<[Journal<Bytes>; TOPIC_COUNT]>,
    /// The channels that wake clients when there are new events, one for each group of clients.
    wakeups_tx: [watch::Sender<()>; CLIENT_WAKEUP_GROUP_COUNT],
    /// Number of clients that have subscribed since the agent started.
    pub(super) clients_tx: watch::Sender<usize>,
    /// One `Arc` per topic, whose reference count shows whether the topic has subscribers. Each
    /// subscribed client holds a clone.
    subscriptions: [Arc<()>; TOPIC_COUNT],
}

/// A client of the event log. It takes further events only when its connection can accept them. If
/// the journal has already dropped the next change by then, the client receives a `reset` event.
pub(super) struct Subscriber {
    log: Arc<EventLog>,
    /// For each subscribed topic: the topic, this client's position in its journal, and a clone of
    /// the topic's entry in `EventLog::subscriptions`, which marks the topic as subscribed.
    cursors: Vec<(EventTopic, u64, Arc<()>)>,
    /// Events taken from the journals but not yet sent.
    pending: VecDeque<Bytes>,
    wakeups_rx: watch::Receiver<()>,
}

impl EventLog {
    /// An empty log for an agent that starts now.
    pub fn starting_now() -> Self {
        let started = Timestamp::from(SystemTime::now());
        let journal = |topic| {
            Journal::new(if topic == CHANGES_TOPIC_INDEX {
                RETAINED_CHANGES_MAX
            } else {
                1
            })
        };
        Self {
            started,
            epoch: format!("{:x}", started.as_unix_nanos() / 1_000),
            journals_tx: watch::Sender::new(array::from_fn(journal)),
            wakeups_tx: Default::default(),
            clients_tx: watch::Sender::new(0),
            subscriptions: Default::default(),
        }
    }

    /// Records changes and wakes clients until the catalog writer drops its journal.
    pub async fn follow_journal(self: Arc<Self>, changes: Cursor<CatalogInstanceChange>) {
        tokio::select! {
            () = self.record_changes(changes) => {}
            () = self.wake_clients() => {}
        }
    }

    /// Appends an encoded event.
    pub(super) fn publish(&self, topic: EventTopic, event: String) {
        self.journals_tx
            .send_modify(|journals| journals[topic as usize].push(event.into()));
    }

    /// Waits until a client subscribes to the topic.
    pub(super) async fn wait_for_subscriber(&self, topic: EventTopic) {
        let has_client = |_: &usize| Arc::strong_count(&self.subscriptions[topic as usize]) > 1;
        // Waiting cannot fail, because `self` owns the sender.
        let _ = self.clients_tx.subscribe().wait_for(has_client).await;
    }

    /// Adds a client, which resumes after the change with the ID `resume`. `hello` is called with
    /// the ID of the latest change, and returns the data of the client's first event.
    pub(super) fn add_subscriber(
        self: &Arc<Self>,
        topics: impl IntoIterator<Item = EventTopic>,
        resume: Option<&str>,
        hello: impl FnOnce(String) -> String,
    ) -> Subscriber {
        let wakeups_rx =
            self.wakeups_tx[*self.clients_tx.borrow() % CLIENT_WAKEUP_GROUP_COUNT].subscribe();
        let journals = self.journals_tx.borrow();
        let resumed = resume.and_then(|id| self.parse_change_id(id));
        let resumed = resumed.filter(|cursor| {
            journals[CHANGES_TOPIC_INDEX]
                .entries_after(*cursor)
                .is_some()
        });
        let lasts = journals.each_ref().map(Journal::last_entry_number);
        drop(journals);
        let from = resumed.unwrap_or(lasts[CHANGES_TOPIC_INDEX]);
        // The hello event's ID is the client's starting position. A client that reconnects right
        // after this event therefore resumes from there, and misses no change.
        let hello = self.encode_event(
            from,
            "hello",
            &hello(self.format_change_id(lasts[CHANGES_TOPIC_INDEX])),
        );
        let reset = (resume.is_some() && resumed.is_none()).then(|| self.encode_reset_event(from));
        let cursors = topics.into_iter().map(|topic| {
            let cursor = match topic {
                EventTopic::Changes => from,
                // Start the cursor at 0, so that a new client receives the latest `hosts` event.
                // The caller has brought that event up to date. The latest status and traffic
                // events may be stale, so they are not replayed.
                EventTopic::Hosts => 0,
                _ => lasts[topic as usize],
            };
            (topic, cursor, self.subscriptions[topic as usize].clone())
        });
        let cursors = cursors.collect();
        self.clients_tx.send_modify(|clients| *clients += 1);
        Subscriber {
            log: self.clone(),
            cursors,
            pending: [hello].into_iter().chain(reset).map(Bytes::from).collect(),
            wakeups_rx,
        }
    }

    /// Returns, as JSON, the changes that follow the change with the ID `since`.
    ///
    /// Returns all retained changes instead in two cases: the ID is unknown, or some of the changes
    /// after it have already been dropped.
    pub(in crate::http) fn changes_since_as_json(&self, since: Option<&str>) -> String {
        let journals = self.journals_tx.borrow();
        let (journal, since) = (
            &journals[CHANGES_TOPIC_INDEX],
            since.map_or(Some(0), |id| self.parse_change_id(id)),
        );
        let after = since.and_then(|cursor| journal.entries_after(cursor));
        let (last, kept, complete) = (
            journal.last_entry_number(),
            journal.entries().len(),
            after.is_some(),
        );
        let events = Vec::from_iter(after.unwrap_or_else(|| journal.entries()).cloned());
        drop(journals);
        let changes = events.iter().filter_map(|event| {
            let (_, data) = str::from_utf8(event).ok()?.split_once("\ndata: ")?;
            sys::json::decode(data).ok()
        });
        encode(&InstanceChanges::<&RawValue> {
            first: (kept > 0).then(|| self.format_change_id(last + 1 - kept as u64)),
            last: self.format_change_id(last),
            complete,
            changes: changes.collect(),
        })
    }

    /// Returns the ID of the change with this sequence number.
    fn format_change_id(&self, number: u64) -> String {
        format!("{}-{number}", self.epoch)
    }

    /// Returns the sequence number in a change ID; `None` if the ID is from another run of the
    /// agent (another epoch).
    fn parse_change_id(&self, id: &str) -> Option<u64> {
        id.strip_prefix(&self.epoch)?
            .strip_prefix('-')?
            .parse()
            .ok()
    }

    /// Encodes a server-sent event. Its event ID is the ID of the change with the sequence number
    /// `number`.
    fn encode_event(&self, number: u64, name: &str, data: &str) -> String {
        format!(
            "id: {}\nevent: {name}\ndata: {data}\n\n",
            self.format_change_id(number)
        )
    }

    /// Encodes the `reset` event, which tells a client that it has missed changes and where the
    /// stream continues.
    fn encode_reset_event(&self, number: u64) -> String {
        let last = self.format_change_id(number);
        self.encode_event(number, "reset", &encode(&MissedChangesEvent { last }))
    }

    async fn record_changes(&self, mut changes: Cursor<CatalogInstanceChange>) {
        while let Some(next) = changes.next().await {
            match next {
                Ok(change) => self.append_change(&change, SystemTime::now().into()),
                Err(MissedEntryCount(lost)) => self.journals_tx.send_modify(|journals| {
                    journals[CHANGES_TOPIC_INDEX].record_lost_entries(lost);
                }),
            }
        }
    }

    fn append_change(&self, change: &CatalogInstanceChange, at: Timestamp) {
        let number = self.journals_tx.borrow()[CHANGES_TOPIC_INDEX].last_entry_number() + 1;
        let latency = at.since(change.record.updated);
        let data = encode(&schema::InstanceChange {
            id: self.format_change_id(number),
            at: at.to_string(),
            latency_ms: (!change.derived).then(|| super::to_millis(latency)),
            derived: change.derived,
            previous: Some(change.previous.into()),
            instance: (&*change.record).into(),
        });
        self.publish(
            EventTopic::Changes,
            self.encode_event(number, "change", &data),
        );
    }

    /// Wakes the client groups round-robin, each only if there are events since its last wake-up.
    async fn wake_clients(&self) {
        let mut journals_rx =
            [(); CLIENT_WAKEUP_GROUP_COUNT].map(|()| self.journals_tx.subscribe());
        // Mark each receiver as changed, because events may have been published before this task
        // began.
        journals_rx
            .iter_mut()
            .for_each(watch::Receiver::mark_changed);
        let mut next_wakeup = Instant::now();
        for group in (0..CLIENT_WAKEUP_GROUP_COUNT).cycle() {
            // Waiting cannot fail, because `self` owns the sender.
            let _ = journals_rx[group].changed().await;
            self.wakeups_tx[group].send_replace(());
            let (now, clients) = (Instant::now(), self.wakeups_tx[group].receiver_count());
            next_wakeup = next_wakeup.max(now) + WAKEUP_DELAY_PER_CLIENT.mul_f64(clients as f64);
            if next_wakeup >= now + WAKEUP_DELAY_MIN {
                sleep_until(next_wakeup).await;
            }
        }
    }
}

impl Subscriber {
    /// Moves the next events of each subscribed topic into `pending`, and advances the cursors.
    fn queue_next_events(&mut self) {
        // Mark the wake-up as seen before reading the journals, so that any event published
        // afterwards wakes this task again.
        self.wakeups_rx.mark_unchanged();
        let journals = self.log.journals_tx.borrow();
        for (topic, cursor, _) in &mut self.cursors {
            let journal = &journals[*topic as usize];
            if let Some(events) = journal.entries_after(*cursor) {
                let events = events.take(CHANGES_PER_READ_MAX);
                *cursor += events.len() as u64;
                self.pending.extend(events.cloned());
                continue;
            }
            *cursor = journal.last_entry_number();
            match topic {
                EventTopic::Changes => self
                    .pending
                    .push_back(self.log.encode_reset_event(*cursor).into()),
                _ => self.pending.extend(journal.entries().cloned()),
            }
        }
    }
}

impl ChunkSource for Subscriber {
    async fn next(&mut self) -> Option<Bytes> {
        while self.pending.is_empty() {
            self.queue_next_events();
            if self.pending.is_empty() {
                self.wakeups_rx.changed().await.ok()?;
            }
        }
        self.pending.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds it takes to wake this many clients, and the most that are woken at
    /// once.
    async fn woken(clients: usize) -> (u128, usize) {
        let log = Arc::new(EventLog::starting_now());
        let clients =
            Vec::from_iter((0..clients).map(|_| log.add_subscriber([], None, |last| last)));
        let is_woken = |client: &&Subscriber| client.wakeups_rx.has_changed().unwrap();
        let (started, mut waking) = (Instant::now(), std::pin::pin!(log.wake_clients()));
        let (mut before, mut most) = (0, 0);
        loop {
            let _ = tokio::time::timeout(Duration::ZERO, &mut waking).await;
            let woken = clients.iter().filter(is_woken).count();
            (before, most) = (woken, most.max(woken - before));
            if woken == clients.len() {
                return (started.elapsed().as_millis(), most);
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clients_are_woken_in_groups_with_pauses() {
        assert_eq!(woken(3).await, (0, 3));
        let (took, most) = woken(1_600).await;
        assert!((25..=40).contains(&took) && most <= 200, "{took} {most}");
        let (took, most) = woken(16_000).await;
        assert!(
            (250..=400).contains(&took) && most <= 1_000,
            "{took} {most}"
        );
    }
}
