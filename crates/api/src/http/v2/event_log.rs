//! Event log for the clients of `/api/v2/events`. Each event is encoded once and shared by all clients.
//!
//! Changes are kept individually, up to [`CHANGES_MAX`]. Of the current state (hosts, agent, traffic) only the newest
//! event is kept. A client is represented by a cursor of a few numbers, so it may read at any speed.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use catalog::{Change, Timestamp};
use tokio::{
    sync::{
        Notify,
        broadcast::{self, error::RecvError},
        watch,
    },
    time::Instant,
};

use super::hosts::{Hosts, HostsDocument};
use crate::schema::{self, Reset, encode};

/// Maximum number of changes that are kept.
pub const CHANGES_MAX: usize = 4096;
/// Shortest interval between two `hosts` events.
const HOSTS_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Delay that combines related updates: when a host leaves, gossip and the records report it one after the other.
const HOSTS_DEBOUNCE: Duration = Duration::from_millis(20);
/// Heartbeat interval, so that clients can detect a dead connection.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// Pause per client after a wake-up. To wake a client and write to it takes less than half of this, so all clients
/// together never use more than half a processor, regardless of the number of events.
const WAKEUP_PAUSE_PER_CLIENT: Duration = Duration::from_micros(20);
/// Shorter pauses are accumulated, as timers are not more precise.
const WAKEUP_PAUSE_MIN: Duration = Duration::from_millis(1);
/// Longest pause after one group.
const WAKEUP_PAUSE_MAX: Duration = Duration::from_millis(250);
/// Clients are woken in this many groups, one after the other, so that other tasks need not wait for all clients.
const CLIENT_GROUPS: usize = 16;

/// The latest changes, and the newest event of each other topic.
#[derive(Debug)]
pub struct EventLog {
    /// Start time of the agent.
    pub(super) started: Timestamp,
    epoch: String,
    content: Mutex<LogContent>,
    /// One channel per group of clients, with the number of updates.
    wakeups_tx: [watch::Sender<u64>; CLIENT_GROUPS],
    /// Number of clients so far; assigns each new client to the next group.
    readers: AtomicUsize,
    /// Number of clients that subscribe to the polled topics.
    subscribers_tx: watch::Sender<SubscriberCounts>,
    /// Notified when the event of a polled topic was replaced.
    replaced: Notify,
}

/// Number of subscribed clients by polled topic.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SubscriberCounts {
    pub(super) agent: usize,
    pub(super) traffic: usize,
    /// Number of all clients so far.
    pub(super) subscribed_total: u64,
}

#[derive(Debug, Default)]
struct LogContent {
    /// Number of the latest change; the first is 1.
    last: u64,
    /// The latest changes, up to number `last`.
    kept: VecDeque<EncodedChange>,
    hosts: LatestEvent,
    agent: LatestEvent,
    traffic: LatestEvent,
    ticks: u64,
}

/// An encoded change.
#[derive(Debug)]
struct EncodedChange {
    event: Bytes,
    /// Range of the JSON document in `event`.
    json: Range<usize>,
}

/// A topic of which only the newest event is kept.
#[derive(Debug, Default)]
struct LatestEvent {
    /// Number of events so far.
    number: u64,
    event: Bytes,
}

impl LatestEvent {
    fn replace(&mut self, name: &str, data: &str) {
        self.number += 1;
        self.event = Bytes::from(format!("event: {name}\ndata: {data}\n\n"));
    }

    /// Returns the event if its number is higher than `seen`, and updates `seen`.
    fn since(&self, seen: &mut u64) -> Option<Bytes> {
        let is_news = self.number > *seen;
        *seen = self.number;
        is_news.then(|| self.event.clone())
    }
}

/// Topics that a client subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Topics {
    pub(super) changes: bool,
    pub(super) hosts: bool,
    pub(super) agent: bool,
    pub(super) traffic: bool,
}

/// Cursor of a client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cursor {
    /// Number of the last received change.
    pub(super) change: u64,
    hosts: u64,
    agent: u64,
    traffic: u64,
    tick: u64,
}

/// A range of the kept changes.
#[derive(Debug)]
pub(super) struct ChangeRange {
    /// Number of the oldest kept change; `None` if there is none.
    pub(super) first: Option<u64>,
    /// Number of the latest change; 0 before the first.
    pub(super) last: u64,
    /// Whether no change is missing between the requested position and the first of `changes`.
    pub(super) is_complete: bool,
    /// The changes as JSON.
    pub(super) changes: Vec<Bytes>,
}

impl LogContent {
    /// Returns the number of the oldest kept change.
    fn first(&self) -> u64 {
        self.last + 1 - self.kept.len() as u64
    }

    /// Returns the changes after number `since`, oldest first; `None` if some of them are no longer kept, or if `since`
    /// is higher than the latest number.
    fn after(&self, since: u64) -> Option<impl Iterator<Item = &EncodedChange>> {
        let missing = usize::try_from(self.last.checked_sub(since)?).ok()?;
        let skip = self.kept.len().checked_sub(missing)?;
        Some(self.kept.range(skip..))
    }

    fn cursor(&self, change: u64) -> Cursor {
        Cursor {
            change,
            hosts: 0,
            agent: self.agent.number,
            traffic: self.traffic.number,
            tick: self.ticks,
        }
    }
}

impl EventLog {
    /// An empty journal for an agent that starts now.
    pub fn starting_now() -> Self {
        let started = Timestamp::from(SystemTime::now());
        Self {
            started,
            epoch: format!("{:x}", started.as_unix_nanos() / 1_000),
            content: Mutex::default(),
            wakeups_tx: std::array::from_fn(|_| watch::Sender::new(0)),
            readers: AtomicUsize::new(0),
            subscribers_tx: watch::Sender::default(),
            replaced: Notify::new(),
        }
    }

    fn content(&self) -> MutexGuard<'_, LogContent> {
        // A poisoned lock is usable: each change of the content is a single insertion.
        net::lock(&self.content)
    }

    /// Returns an identifier that is unique to this start of the agent on this host.
    pub(in crate::http) fn epoch(&self) -> &str {
        &self.epoch
    }

    /// Returns the ID of a change.
    pub(super) fn id(&self, number: u64) -> String {
        format!("{}-{number}", self.epoch)
    }

    /// Returns the number of the change with this ID; `None` if it has another epoch.
    pub(super) fn number(&self, id: &str) -> Option<u64> {
        let (epoch, number) = id.rsplit_once('-')?;
        (epoch == self.epoch).then(|| number.parse().ok())?
    }

    /// Returns the number of the latest change.
    pub(super) fn last(&self) -> u64 {
        self.content().last
    }

    /// Returns the changes after number `since`; all kept changes if `since` is unknown or some later changes are no
    /// longer kept.
    pub(super) fn changes_since(&self, since: Option<u64>) -> ChangeRange {
        let content = self.content();
        let after = since.and_then(|since| content.after(since));
        let is_complete = after.is_some();
        let json = |kept: &EncodedChange| kept.event.slice(kept.json.clone());
        let changes = match after {
            Some(after) => after.map(json).collect(),
            None => content.kept.iter().map(json).collect(),
        };
        ChangeRange {
            first: (!content.kept.is_empty()).then(|| content.first()),
            last: content.last,
            is_complete,
            changes,
        }
    }

    /// Returns the cursor of a client that has received changes up to `since` and no other event; `None` if later
    /// changes are no longer kept.
    pub(super) fn resume_cursor(&self, since: u64) -> Option<Cursor> {
        let content = self.content();
        let is_kept = content.after(since).is_some();
        is_kept.then(|| content.cursor(since))
    }

    /// Returns the cursor of a new client.
    pub(super) fn latest_cursor(&self) -> Cursor {
        let content = self.content();
        content.cursor(content.last)
    }

    /// Returns the next events of a client and advances its cursor. `most` limits the number of changes. Empty if there
    /// is nothing new.
    pub(super) fn next(&self, topics: Topics, cursor: &mut Cursor, most: usize) -> VecDeque<Bytes> {
        let content = self.content();
        let mut events = VecDeque::new();
        if topics.changes {
            match content.after(cursor.change) {
                Some(after) => events.extend(after.take(most).map(|it| it.event.clone())),
                None => {
                    events.push_back(self.reset(content.last));
                    cursor.change = content.last;
                }
            }
            let taken = events.len() as u64;
            cursor.change = (cursor.change + taken).min(content.last);
        } else {
            cursor.change = content.last;
        }
        if topics.hosts {
            events.extend(content.hosts.since(&mut cursor.hosts));
        }
        if topics.agent {
            events.extend(content.agent.since(&mut cursor.agent));
        }
        if topics.traffic {
            events.extend(content.traffic.since(&mut cursor.traffic));
        }
        if cursor.tick != content.ticks {
            cursor.tick = content.ticks;
            events.push_back(Bytes::from_static(b":\n\n"));
        }
        events
    }

    /// The event that reports missed changes and the new position of the client.
    pub(super) fn reset(&self, last: u64) -> Bytes {
        let id = self.id(last);
        let data = encode(&Reset { last: id.clone() });
        format!("id: {id}\nevent: reset\ndata: {data}\n\n").into()
    }

    /// Returns a receiver that is notified of new events.
    pub(super) fn subscribe(&self) -> watch::Receiver<u64> {
        let number = self.readers.fetch_add(1, Ordering::Relaxed);
        self.wakeups_tx[number % CLIENT_GROUPS].subscribe()
    }

    /// Registers a client's topics until the returned value is dropped.
    pub(super) fn subscribe_topics(self: &Arc<Self>, topics: Topics) -> TopicSubscription {
        self.subscribers_tx.send_modify(|subscribers| {
            subscribers.agent += usize::from(topics.agent);
            subscribers.traffic += usize::from(topics.traffic);
            subscribers.subscribed_total += 1;
        });
        TopicSubscription(self.clone(), topics)
    }

    /// Returns the number of subscribed clients, with updates.
    pub(super) fn subscribers(&self) -> watch::Receiver<SubscriberCounts> {
        self.subscribers_tx.subscribe()
    }

    /// Replaces the event about the agent's status.
    pub(super) fn publish_agent(&self, data: &str) {
        self.content().agent.replace("agent", data);
        self.replaced.notify_one();
    }

    /// Replaces the event about the data plane's traffic.
    pub(super) fn publish_traffic(&self, data: &str) {
        self.content().traffic.replace("traffic", data);
        self.replaced.notify_one();
    }

    /// Appends a change.
    pub(super) fn record(&self, change: &Change, at: Timestamp) {
        let number = self.last() + 1;
        let id = self.id(number);
        let head = format!("id: {id}\nevent: change\ndata: ");
        let latency = at.since(change.service.updated);
        let json = encode(&schema::Change {
            id,
            at: at.to_string(),
            latency_ms: (!change.derived).then(|| super::millis(latency)),
            derived: change.derived,
            previous: Some(change.previous.to_string()),
            instance: (&*change.service).into(),
        });
        let range = head.len()..head.len() + json.len();
        let kept = EncodedChange {
            event: Bytes::from(head + &json + "\n\n"),
            json: range,
        };
        let mut content = self.content();
        content.last = number;
        if content.kept.len() == CHANGES_MAX {
            content.kept.pop_front();
        }
        content.kept.push_back(kept);
    }

    /// Records that changes were lost: no client can resume from before them.
    fn record_missed(&self, missed: u64) {
        let mut content = self.content();
        content.last += missed;
        content.kept.clear();
    }

    /// Records events until the sender of changes is dropped.
    pub async fn run(
        self: Arc<Self>,
        mut changes_rx: broadcast::Receiver<Change>,
        hosts: Arc<Hosts>,
    ) {
        let (mut members_rx, mut views_rx) = (hosts.members_rx.clone(), hosts.views_rx.clone());
        let mut published: Option<Arc<HostsDocument>> = None;
        let mut hosts_due = Some(Instant::now());
        let mut next_hosts_event = Instant::now();
        let mut limiter = WakeupLimiter::new();
        let mut tick = heartbeat_timer(HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                // Timers come first, as changes may arrive without a pause.
                biased;
                () = tokio::time::sleep_until(limiter.next_wakeup), if limiter.is_due() => {
                    limiter.wake(&self.wakeups_tx);
                }
                () = net::task::until(hosts_due) => {
                    hosts_due = None;
                    next_hosts_event = Instant::now() + HOSTS_INTERVAL_MIN;
                    let document = hosts.document();
                    let before = published.replace(document.clone());
                    if !before.iter().flat_map(|before| before.liveness()).eq(document.liveness()) {
                        let list = encode(&document.list.hosts);
                        self.content().hosts.replace("hosts", &list);
                        limiter.count += 1;
                    }
                }
                _ = tick.tick() => {
                    self.content().ticks += 1;
                    limiter.count += 1;
                }
                () = self.replaced.notified() => limiter.count += 1,
                change = changes_rx.recv() => {
                    match change {
                        Ok(change) => self.record(&change, SystemTime::now().into()),
                        Err(RecvError::Lagged(missed)) => self.record_missed(missed),
                        Err(RecvError::Closed) => return,
                    }
                    limiter.count += 1;
                }
                Ok(()) = members_rx.changed() => {
                    hosts_due.get_or_insert_with(|| next_hosts_event.max(Instant::now() + HOSTS_DEBOUNCE));
                }
                Ok(()) = views_rx.changed() => {
                    hosts_due.get_or_insert_with(|| next_hosts_event.max(Instant::now() + HOSTS_DEBOUNCE));
                }
            }
        }
    }
}

/// Rate limit for waking clients.
#[derive(Debug)]
struct WakeupLimiter {
    /// Number of updates so far.
    count: u64,
    /// Number of updates last sent to each group.
    told: [u64; CLIENT_GROUPS],
    /// The next group to wake.
    turn: usize,
    /// Earliest time of the next wake-up.
    next_wakeup: Instant,
}

impl WakeupLimiter {
    fn new() -> Self {
        Self {
            count: 0,
            told: [0; CLIENT_GROUPS],
            turn: 0,
            next_wakeup: Instant::now(),
        }
    }

    fn is_due(&self) -> bool {
        self.told[self.turn] != self.count
    }

    /// Wakes one group after the other until a pause is due, or all groups are up to date.
    fn wake(&mut self, wakeups_tx: &[watch::Sender<u64>; CLIENT_GROUPS]) {
        let now = Instant::now();
        self.next_wakeup = self.next_wakeup.max(now);
        while self.is_due() && self.next_wakeup < now + WAKEUP_PAUSE_MIN {
            let group = &wakeups_tx[self.turn];
            self.told[self.turn] = self.count;
            self.turn = (self.turn + 1) % CLIENT_GROUPS;
            // Groups without clients are skipped.
            let readers = u32::try_from(group.receiver_count()).unwrap_or(u32::MAX);
            if readers > 0 {
                group.send_replace(self.count);
            }
            self.next_wakeup += WAKEUP_PAUSE_PER_CLIENT
                .saturating_mul(readers)
                .min(WAKEUP_PAUSE_MAX);
        }
    }
}

fn heartbeat_timer(period: Duration) -> tokio::time::Interval {
    let mut interval = tokio::time::interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    interval
}

/// Subscription of a client to its topics; dropping it ends the subscription.
#[derive(Debug)]
pub(super) struct TopicSubscription(Arc<EventLog>, Topics);

impl Drop for TopicSubscription {
    fn drop(&mut self) {
        self.0.subscribers_tx.send_modify(|subscribers| {
            subscribers.agent -= usize::from(self.1.agent);
            subscribers.traffic -= usize::from(self.1.traffic);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the time it takes to wake this many clients, and the most that are woken at once.
    async fn woken(readers: usize) -> (Duration, usize) {
        let journal = EventLog::starting_now();
        let seats: Vec<_> = (0..readers).map(|_| journal.subscribe()).collect();
        let mut limiter = WakeupLimiter::new();
        limiter.count += 1;
        let started = Instant::now();
        let (mut before, mut most) = (0, 0);
        while limiter.is_due() {
            tokio::time::sleep_until(limiter.next_wakeup).await;
            limiter.wake(&journal.wakeups_tx);
            let told = seats.iter().filter(|it| it.has_changed().unwrap()).count();
            most = most.max(told - before);
            before = told;
        }
        assert_eq!(before, readers);
        (started.elapsed(), most)
    }

    #[tokio::test(start_paused = true)]
    async fn clients_are_woken_in_groups_with_pauses() {
        assert_eq!(woken(0).await, (Duration::ZERO, 0));
        assert_eq!(woken(3).await, (Duration::ZERO, 3));
        let (took, most) = woken(1_600).await;
        assert!((25..=40).contains(&took.as_millis()), "{took:?}");
        assert!(most <= 200, "{most}");
        let (took, most) = woken(16_000).await;
        assert!((250..=400).contains(&took.as_millis()), "{took:?}");
        assert!(most <= 1_000, "{most}");
    }
}
