//! Fetching of changes by a host that others cannot reach, over connections that it opens. It follows one member until that fails.
//!
//! | member | request | delay of a change |
//! |---|---|---|
//! | with a [`super::feed`] | held until there are changes, which the reply has | one round trip |
//! | older agent | a comparison of roots, and the whole state if they differ | [`HOLD`] |
//! | Go Sidecar, or a seed of unknown kind | the whole state | [`WHOLE_STATE_INTERVAL`] |
//!
//! Each reply makes the catalog current for a limited time. Times are those since the boot, which include a suspend.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use host::{backoff::Backoff, lock};
use memberlist::{Handle, JoinError};
use rand::seq::IndexedRandom as _;
use routes::View;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::sleep,
};
use tracing::debug;

use crate::{
    anti_entropy::{Message, MessageHeader, Position, TableComparison},
    attachment::Attachment,
    feed::HOLD,
    join::{KeyRenewal, Renewal},
    metadata,
    query::{failure, malformed},
    registry::{WriterCommand, now},
    suspend::boot_time,
};

/// Time for a reply beyond the hold. A silent member, or a NAT that has forgotten the connection, shows in no other way.
const REPLY_WITHIN: Duration = Duration::from_secs(3);
/// Time for a reply that may have the whole catalog.
const TRANSFER_WITHIN: Duration = Duration::from_secs(60);
/// Time to reach another member before the catalog counts as stale.
const CHANGE_WITHIN: Duration = Duration::from_secs(1);
/// Interval of requests for the whole state: half of Go's default, so that the refresh of a record arrives before it expires.
const WHOLE_STATE_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two requests for all records because the catalogs differ. They may do so for good, by limits or clocks.
const REPAIR_INTERVAL_MIN: Duration = Duration::from_secs(30);
/// Pause after a reply with changes, and its part for each member if the reply had the table.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(3);
/// Interval of the calls for keys to members that do not report changes of them, in seconds.
const KEY_INTERVAL_SECONDS: u64 = 60;
/// Pauses after failures.
const RETRIES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(3));
/// Longest sleep without a look at the time: timers stop during a suspend.
const CLOCK_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the catalog of this host current while others cannot reach it.
pub struct Follower {
    /// Gossip of this host.
    pub gossip: Handle,
    /// The catalog.
    pub view_rx: watch::Receiver<Arc<View>>,
    /// Address of this host. Connections do not survive its change.
    pub advertise_rx: watch::Receiver<IpAddr>,
    /// Relation of this host to its cluster.
    pub attachment_rx: watch::Receiver<Attachment>,
    /// Receives the fetched records.
    pub commands_tx: mpsc::Sender<WriterCommand>,
    /// Source of newer gossip keys. No member can bring them to this host.
    pub keys: Option<Box<dyn KeyRenewal>>,
    /// Receives whether the catalog is current.
    pub is_current_tx: watch::Sender<bool>,
}

impl fmt::Debug for Follower {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Follower")
    }
}

/// The kinds of members, the best one first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Protocol {
    Feed,
    Roots,
    WholeState,
}

/// A host that may be followed.
type Candidate = (SocketAddr, Protocol);

/// The followed member.
#[derive(Debug)]
struct Source {
    address: SocketAddr,
    protocol: Protocol,
    /// Without a version until the first reply, so that the first request is not held.
    position: Position,
    /// [`Position::keys`] at the last successful call for keys.
    keys_fetched: Option<u64>,
    /// Replies in a row after which the catalogs differed. One is normal: the table may be ahead of the records.
    mismatches: u32,
}

impl Follower {
    /// Follows the cluster whenever this host fails its tests, until it is dropped.
    pub async fn run(self) {
        let mut attachment_rx = self.attachment_rx.clone();
        loop {
            let is_reached = *attachment_rx.borrow_and_update() == Attachment::Member;
            self.set_current(is_reached);
            let current_until = Mutex::default();
            tokio::select! {
                changed = attachment_rx.changed() => if changed.is_err() { return },
                () = self.follow(&current_until), if !is_reached => {}
                () = self.expire(&current_until), if !is_reached => {}
            }
        }
    }

    fn is_detached(&self) -> bool {
        *self.attachment_rx.borrow() == Attachment::Detached
    }

    /// Returns the root of a member that has the same records as this host.
    fn expected_root(&self) -> u64 {
        let catalog = self.view_rx.borrow().catalog.clone();
        match self.is_detached() {
            true => catalog.root_of_others(),
            false => catalog.digest.root(),
        }
    }

    fn set_current(&self, is_current: bool) {
        self.is_current_tx
            .send_if_modified(|was| std::mem::replace(was, is_current) != is_current);
    }

    async fn expire(&self, current_until: &Mutex<Duration>) {
        loop {
            sleep(CLOCK_INTERVAL).await;
            if boot_time() >= *lock(current_until) {
                self.set_current(false);
            }
        }
    }

    async fn follow(&self, current_until: &Mutex<Duration>) {
        let (mut retries, mut failures, mut last, mut witness) = (RETRIES, 0, None, None);
        let mut repair_from = Duration::ZERO;
        loop {
            // A witness is not doubted in turn: the halves of a split cluster would alternate.
            let (chosen, mut known) = match witness.take() {
                Some(witness) => (Some(witness), Vec::new()),
                None => (self.choose(last, failures).await, self.members()),
            };
            if let Some((address, protocol)) = chosen {
                let mut source = Source::new(address, protocol, self.expected_root());
                last = Some(address);
                while witness.is_none() {
                    if let Err(error) = self
                        .step(&mut source, current_until, &mut repair_from)
                        .await
                    {
                        debug!(member = %address, %error, "cannot fetch changes");
                        if error.suggests_other_keys() {
                            self.fetch_keys(address).await;
                        }
                        break;
                    }
                    (retries, failures) = (RETRIES, 0);
                    if source.is_outdone_in(&self.suitable_members().await) {
                        break;
                    }
                    witness = witness_of_loss(&mut known, self.members());
                }
            }
            failures += 1;
            sleep(retries.next_pause()).await;
        }
    }

    /// Returns the other members with their protocols.
    fn members(&self) -> Vec<Candidate> {
        let us = self.view_rx.borrow().catalog.hostname.clone();
        let members = self.gossip.members().into_iter();
        let members = members.filter(|member| *member.name != *us);
        let members = members.filter_map(|member| {
            let protocol = match metadata::kind(&member.meta) {
                _ if metadata::serves_detached_hosts(&member.meta) => Protocol::Feed,
                metadata::Kind::Ours => Protocol::Roots,
                metadata::Kind::Go => Protocol::WholeState,
                metadata::Kind::Foreign => return None,
            };
            Some((member.addr, protocol))
        });
        members.collect()
    }

    /// Returns the members that are worth following. A host in gossip keeps to its seeds if one is a member: another member may
    /// be behind the same NAT, and follow this host.
    async fn suitable_members(&self) -> Vec<Candidate> {
        let (mut members, seeds) = (self.members(), self.gossip.seeds().await);
        let is_seed = |(address, _): &Candidate| seeds.contains(address);
        if !self.is_detached() && members.iter().any(is_seed) {
            members.retain(is_seed);
        }
        members
    }

    /// Chooses a random member of the best kind, other than the `last` one. After several `failures` in a row, all kinds and the
    /// seeds are candidates: the table may be outdated.
    async fn choose(&self, last: Option<SocketAddr>, failures: u32) -> Option<Candidate> {
        let mut candidates = self.members();
        if failures > 1 || candidates.is_empty() {
            for address in self.gossip.seeds().await.into_iter().chain(last) {
                if candidates.iter().all(|(known, _)| *known != address) {
                    candidates.push((address, Protocol::WholeState));
                }
            }
        } else {
            candidates = self.suitable_members().await;
            let best = candidates.iter().map(|(_, protocol)| *protocol).min();
            candidates.retain(|(_, protocol)| Some(*protocol) == best);
        }
        if candidates.len() > 1 {
            candidates.retain(|(address, _)| Some(*address) != last);
        }
        candidates.choose(&mut rand::rng()).copied()
    }

    /// Fetches and applies one reply, and pauses until the next request is due.
    async fn step(
        &self,
        source: &mut Source,
        current_until: &Mutex<Duration>,
        repair_from: &mut Duration,
    ) -> Result<(), JoinError> {
        let (asked_at, before) = (boot_time(), source.position);
        let state = self.fetch_in_time(source).await?;
        let is_whole = source.note_reply(&state)?;
        let is_same = self.merge(state).await;
        let interval = match source.protocol {
            Protocol::Feed | Protocol::Roots => HOLD,
            Protocol::WholeState => WHOLE_STATE_INTERVAL,
        };
        // A difference that lasts must not keep a stale host from becoming current, nor a passing one make it stale.
        if is_same || is_whole || *self.is_current_tx.borrow() {
            let answered = boot_time().min(asked_at + HOLD + REPLY_WITHIN);
            let until = answered + interval + REPLY_WITHIN + CHANGE_WITHIN;
            *lock(current_until) = until;
            self.set_current(boot_time() < until);
        }
        let keys = Some(source.position.keys);
        if source.keys_fetched != keys && self.fetch_keys(source.address).await {
            source.keys_fetched = keys;
        }
        let mut pause = PAUSE;
        if source.protocol != Protocol::Feed || source.position == before {
            // The member has not held the request, unless this time has passed.
            pause = (asked_at + interval).saturating_sub(boot_time());
        } else if source.position.members != before.members {
            pause += PAUSE_PER_MEMBER * self.gossip.members_changed().borrow().len() as u32;
        }
        source.mismatches = if is_same { 0 } else { source.mismatches + 1 };
        if source.mismatches > 1 && boot_time() >= *repair_from {
            *repair_from = boot_time() + REPAIR_INTERVAL_MIN;
            // No catalog has this root.
            (source.position.root, source.position.version) = (rand::random(), 0);
        }
        sleep_until(boot_time() + pause).await;
        Ok(())
    }

    async fn fetch_in_time(&self, source: &mut Source) -> Result<Bytes, JoinError> {
        let within = match source.position.version {
            0 => TRANSFER_WITHIN,
            _ => HOLD + REPLY_WITHIN,
        };
        let mut advertise_rx = self.advertise_rx.clone();
        advertise_rx.mark_unchanged();
        tokio::select! {
            // A reply that has waited during a pause of this host is outdated.
            biased;
            () = sleep_until(boot_time() + within) => Err(failure("stream_timeout", "no answer in time")),
            Ok(()) = advertise_rx.changed() => Err(failure("stream_io", "this host has another address")),
            state = self.fetch(source) => state,
        }
    }

    /// Returns the state of the source. Gossip applies its table.
    async fn fetch(&self, source: &mut Source) -> Result<Bytes, JoinError> {
        let catalog = self.view_rx.borrow().catalog.clone();
        let (head, position) = (MessageHeader::of(&catalog, now().wall), source.position);
        if source.protocol == Protocol::Roots {
            let (records, members) = (self.expected_root(), Some(position.members));
            let root = Message::Root { records, members }.encode(&head);
            let (reply, _) = self.gossip.fetch(source.address, root).await?;
            let members = TableComparison::Same;
            if Message::decode(&reply).is_ok_and(|(_, reply)| reply == Message::Same { members }) {
                return Ok(reply);
            }
        }
        let mut request = Bytes::new();
        if source.protocol == Protocol::Feed {
            let own = self.gossip.member(&head.from);
            let host_key = own.and_then(|own| metadata::host_key(&own.meta));
            let host_key = host_key
                .map(metadata::host_key_field)
                .unwrap_or_default()
                .into();
            request = Message::Follow { position, host_key }.encode(&head);
        }
        let (state, members) = self.gossip.fetch(source.address, request).await?;
        source.position.members = members.unwrap_or(position.members);
        Ok(state)
    }

    /// Returns whether this host has the records of the sender afterwards.
    async fn merge(&self, state: Bytes) -> bool {
        let (is_same_tx, is_same_rx) = oneshot::channel();
        let attachment = *self.attachment_rx.borrow();
        // The writer is gone only when the agent ends.
        let _ = self
            .commands_tx
            .send(WriterCommand::Fetched(state, attachment, is_same_tx))
            .await;
        is_same_rx.await.unwrap_or_default()
    }

    /// Returns whether this host has the keys of that member now.
    async fn fetch_keys(&self, member: SocketAddr) -> bool {
        match &self.keys {
            Some(keys) => matches!(keys.renew(vec![member]).await, Renewal::Renewed),
            None => true,
        }
    }
}

impl Source {
    fn new(address: SocketAddr, protocol: Protocol, root: u64) -> Self {
        Self {
            address,
            protocol,
            position: Position {
                root,
                ..Position::default()
            },
            keys_fetched: None,
            mismatches: 0,
        }
    }

    /// Whether one of the `members` suits better: it has a better protocol, or this source has left.
    fn is_outdone_in(&self, members: &[Candidate]) -> bool {
        let has_left = members.iter().all(|(address, _)| *address != self.address);
        members
            .iter()
            .any(|(_, protocol)| has_left || *protocol < self.protocol)
    }

    /// Advances the position by a reply. Returns whether the reply has all records.
    fn note_reply(&mut self, state: &Bytes) -> Result<bool, JoinError> {
        match (self.protocol, Message::decode(state)) {
            (
                Protocol::Feed,
                Ok((
                    _,
                    Message::News {
                        position, is_whole, ..
                    },
                )),
            ) => {
                let members = self.position.members;
                self.position = Position {
                    members,
                    ..position
                };
                Ok(is_whole)
            }
            // An agent that has overslept sends no state.
            (Protocol::Roots | Protocol::WholeState, _) if !state.is_empty() => {
                self.position.keys = boot_time().as_secs() / KEY_INTERVAL_SECONDS;
                Ok(true)
            }
            _ => Err(malformed()),
        }
    }
}

/// Returns a lost member once the source has lost half of the `known` ones, which are the most that it has had. The source may be
/// the one that is cut off, or expelled.
fn witness_of_loss(known: &mut Vec<Candidate>, members: Vec<Candidate>) -> Option<Candidate> {
    if 2 * members.len() <= known.len() {
        known.retain(|member| !members.contains(member));
        return known.choose(&mut rand::rng()).copied();
    }
    if members.len() >= known.len() {
        *known = members;
    }
    None
}

/// Sleeps until this time since the boot.
async fn sleep_until(time: Duration) {
    while let Some(rest) = time.checked_sub(boot_time()) {
        sleep(rest.min(CLOCK_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(count: u8) -> Vec<Candidate> {
        let member = |number| (([10, 0, 0, number], 7946).into(), Protocol::Feed);
        (0..count).map(member).collect()
    }

    #[test]
    fn source_that_loses_half_of_the_members_is_doubted() {
        let mut known = Vec::new();
        for count in [1, 4, 3] {
            assert_eq!(witness_of_loss(&mut known, members(count)), None);
        }
        let witness = witness_of_loss(&mut known, members(2)).unwrap();
        assert!(members(4)[2..].contains(&witness));
    }

    #[test]
    fn source_yields_to_a_better_protocol_and_after_it_has_left() {
        let source = |number, protocol| Source::new(([10, 0, 0, number], 7946).into(), protocol, 0);
        assert!(!source(0, Protocol::Feed).is_outdone_in(&members(2)));
        assert!(source(0, Protocol::Roots).is_outdone_in(&members(2)));
        assert!(source(9, Protocol::Feed).is_outdone_in(&members(2)));
        assert!(!source(9, Protocol::Feed).is_outdone_in(&[]));
    }
}
