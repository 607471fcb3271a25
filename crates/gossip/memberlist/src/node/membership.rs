//! Applies alive, suspect and dead messages to the member table, following `aliveNode`,
//! `suspectNode` and `deadNode` in `state.go` of hashicorp/memberlist. At equal incarnations, dead
//! and left override suspect, and suspect overrides alive.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::RngExt;

use super::gossip::ImmediateBroadcast;
use super::suspicion::{Suspicion, SuspicionTimeouts};
use super::table::MemberEntry;
use super::timers::Timer;
use super::{Event, Node};
use crate::wire::encode_message;
use crate::wire::message::{
    Alive, FailureReport, Message, NodeState, ProtocolVersions, RawIp, socket_addr,
};

/// Largest plausible gap between the local incarnation and that of a suspect or dead message about
/// this node. A larger gap is counted as corrupt or forged.
const INCARNATION_GAP_MAX: u32 = 1 << 20;

/// Average number of members that probe a suspect as soon as they receive the suspect message. They
/// provide the three confirmations that a suspicion needs to reach its minimum timeout.
const PROBERS_PER_SUSPECT: f64 = 10.0;

/// A suspect whose host does not respond at all may be declared dead before its regular timeout.
/// That is allowed only while the number of unresponsive members is at most the table size divided
/// by this number, or is just one. If more are unresponsive at once, the network has probably
/// failed and the hosts will be back.
const EARLY_DEATH_LIMIT_DIVISOR: usize = 10;
/// How long a dead member still counts as unresponsive. The number of unresponsive members decides
/// whether a suspect may be declared dead before its regular timeout; see
/// `EARLY_DEATH_LIMIT_DIVISOR`.
const RECENTLY_DEAD_WINDOW: Duration = Duration::from_secs(5);

/// Maximum number of queued alive, suspect and dead messages. With the default settings, gossip
/// sends this many in half a second. A longer queue would not help: when more nodes change at once,
/// state exchanges spread the changes faster than gossip.
const MEMBERSHIP_QUEUE_MAX: usize = 512;

/// Origin of a suspect or dead report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureReportSource {
    /// The report came from a peer's message or member table.
    Peer,
    /// This node made the report, for example after a failed probe, an expired suspicion or its own
    /// leave.
    Local,
}

/// When a membership message is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BroadcastTiming {
    /// The message is sent with the next gossip round.
    NextRound,
    /// The message is sent at once to a few members, and then with the gossip rounds.
    Immediate,
}

impl From<FailureReportSource> for BroadcastTiming {
    fn from(source: FailureReportSource) -> Self {
        match source {
            FailureReportSource::Peer => Self::NextRound,
            FailureReportSource::Local => Self::Immediate,
        }
    }
}

impl Node {
    /// Inserts the local node into the member table, and announces it.
    pub(super) fn insert_local_node(&mut self, now: Instant) {
        let [min, max, current] = self.config.delegate_versions;
        let mut versions = ProtocolVersions::SUPPORTED;
        versions.0[3..].copy_from_slice(&[min, max, current]);
        self.incarnation = 1;
        let ourselves = Alive {
            incarnation: self.incarnation,
            node: self.config.name.clone(),
            addr: RawIp::from(self.config.advertise),
            port: self.config.advertised_port(),
            meta: self.config.meta.clone(),
            versions,
        };
        self.table
            .insert(MemberEntry::new(ourselves, now), &mut self.rng);
        self.queue_own_alive_message(BroadcastTiming::Immediate);
        self.emit_joined_event(&self.config.name.clone());
    }

    /// Handles an `alive` message.
    pub(super) fn handle_alive(&mut self, now: Instant, mut alive: Alive) {
        let ours = alive.node == self.config.name;
        if ours && self.leaving || alive.incarnation == 0 {
            return;
        }
        if alive.port == 0 {
            alive.port = self.config.advertised_port();
        }
        if !ours && !self.admit_or_evict(now, &alive) {
            return;
        }
        let Some(entry) = self.table.find(&alive.node) else {
            self.add_member(now, alive);
            return;
        };
        let claimed = socket_addr(alive.addr, alive.port);
        let moved = entry.addr() != claimed;
        if moved && (ours || !self.can_reclaim_name(now, entry)) {
            self.handle_address_conflict(now, &alive);
            return;
        }
        if ours {
            self.handle_alive_about_self(&alive);
        } else if alive.incarnation <= entry.incarnation && !moved {
            if self.accepts_alive_in_mass_rejoin(entry, alive.incarnation, now) {
                self.counters.believed_back += 1;
                self.apply_alive(now, alive);
                return;
            }
            self.resend_suspect(now, &alive.node);
        } else {
            self.apply_alive(now, alive);
        }
    }

    /// Whether a node at another address may take over the name of `entry`.
    fn can_reclaim_name(&self, now: Instant, entry: &MemberEntry) -> bool {
        let reclaim = self.config.dead_node_reclaim;
        match entry.state {
            NodeState::Left => true,
            NodeState::Dead => !reclaim.is_zero() && now - entry.state_change >= reclaim,
            NodeState::Alive | NodeState::Suspect => false,
        }
    }

    /// Adds an unknown node.
    fn add_member(&mut self, now: Instant, alive: Alive) {
        if self.table.len() >= self.config.members_max {
            self.counters.members_refused += 1;
            return;
        }
        self.counters.announcements_applied += 1;
        let first_peer = self.table.len() == 1;
        let name = alive.node.clone();
        self.rejoin.forget_lost_member(&name);
        self.table
            .insert(MemberEntry::new(alive.clone(), now), &mut self.rng);
        self.reschedule_push_pull(now);
        self.postpone_cluster_id(now);
        self.record_seed_hash(&alive);
        self.queue_membership_broadcast(&name, Message::Alive(alive), BroadcastTiming::NextRound);
        self.emit_joined_event(&name);
        if first_peer && !self.leaving {
            // Announce this node again, since it had no peer to send its first alive message to.
            self.queue_own_alive_message(BroadcastTiming::Immediate);
        }
    }

    /// Applies a newer announcement of a known node.
    fn apply_alive(&mut self, now: Instant, alive: Alive) {
        let name = alive.node.clone();
        let Some(entry) = self.table.find(&name) else {
            return;
        };
        if alive.incarnation > entry.incarnation && self.is_long_dead(entry, now) {
            self.conflict_checks.record_long_dead_return(now);
        }
        let Some(entry) = self.table.find_mut(&name) else {
            return;
        };
        self.counters.announcements_applied += 1;
        let was_live = entry.is_live();
        let has_just_left = entry.state == NodeState::Left && entry.state_change == now;
        let meta_changed = entry.meta != alive.meta;
        entry.update_from_alive(&alive);
        let was_suspect = entry.suspicion.take().is_some();
        if entry.state != NodeState::Alive {
            entry.state = NodeState::Alive;
            entry.state_change = now;
        }
        let member = entry.to_member();
        // This node schedules reminders (repeated suspect messages) only after its own probe of a
        // member has failed. So if one is pending, this member has missed a ping although it is up.
        if self.timers.is_armed(&Timer::Reminder(name.clone())) {
            self.udp_paths.record_missed_ping(&name);
        }
        if was_suspect {
            self.cancel_suspicion(&name);
        }
        self.queue_membership_broadcast(&name, Message::Alive(alive), BroadcastTiming::NextRound);
        self.members_version += 1;
        if !was_live {
            if has_just_left && self.retract_left_event(&name) {
                self.events.push_back(Event::Updated(member));
            } else {
                self.events.push_back(Event::Joined(member));
            }
        } else if meta_changed {
            self.events.push_back(Event::Updated(member));
        }
    }

    /// Removes a node's undelivered leave event, because a leave followed by an alive message is
    /// just an address change. Returns whether there was such an event.
    fn retract_left_event(&mut self, name: &str) -> bool {
        let is_left_event = |event: &Event| {
            matches!(event, Event::Left(member)
                if member.state == NodeState::Left && member.name == name)
        };
        let before = self.events.len();
        self.events.retain(|event| !is_left_event(event));
        self.events.len() < before
    }

    /// Handles an alive message about the local node that arrives from a peer. Refutes it if it is
    /// newer than this node's own or differs from it, as happens when the cluster remembers this
    /// node from before a restart.
    fn handle_alive_about_self(&mut self, alive: &Alive) {
        let Some(entry) = self.table.find(&self.config.name) else {
            return;
        };
        let same = alive.meta == entry.meta && alive.versions == entry.versions;
        if alive.incarnation > self.incarnation || alive.incarnation == self.incarnation && !same {
            self.refute(alive.incarnation);
        }
    }

    /// Resends the suspect message to a node that is suspect or dead in the local table, but claims
    /// to be alive without a newer incarnation. Such a node has restarted and may not know that it
    /// is suspected. Once told, it can refute.
    pub(super) fn resend_suspect(&mut self, now: Instant, name: &str) {
        let reply_interval = self.config.gossip_interval * 5;
        let Some(entry) = self.table.find(name) else {
            return;
        };
        if entry.state == NodeState::Alive || entry.incarnation == u32::MAX {
            return;
        }
        let limits = self.rate_limits.entry(name.to_owned()).or_default();
        let last_reply = &mut limits.last_reply;
        if last_reply.is_some_and(|at| now - at < reply_interval) {
            return;
        }
        *last_reply = Some(now);
        let to = entry.addr();
        let suspect = self.encode_suspect(name, entry.incarnation);
        self.send_datagram(to, &[suspect], false);
        self.counters.accusations_repeated += 1;
    }

    /// Sends this node's alive message directly to the accuser, ahead of the gossip.
    fn send_refutation(&mut self, accuser: &str) {
        let us = &self.config.name;
        let to = self.table.find(accuser).filter(|entry| entry.name != *us);
        if let (Some(to), Some(entry)) = (to.map(MemberEntry::addr), self.table.find(us)) {
            let alive = self.encode_for_own_cluster(&Message::Alive(entry.to_alive_message()));
            self.send_datagram(to, &[alive], false);
        }
    }

    /// Responds to a suspect or dead message that this node has already refuted. The accuser has
    /// missed the refutation, and its suspicion timer is still running. Go ignores such messages.
    /// This implementation resends the refutation to the accuser and gossips it, since an unknown
    /// accuser is only reachable by gossip.
    fn repeat_refutation(&mut self, now: Instant, accused: &str, accuser: &str) {
        if accused != self.config.name || accuser == accused || self.leaving {
            return;
        }
        let reply_interval = self.config.gossip_interval * 5;
        let to = self.table.find(accuser).map(MemberEntry::addr);
        let Some(entry) = self.table.find(accused) else {
            return;
        };
        let limits = self.rate_limits.entry(accused.to_owned()).or_default();
        let last_reply = &mut limits.last_reply;
        if last_reply.is_some_and(|at| now - at < reply_interval) {
            return;
        }
        *last_reply = Some(now);
        let alive = Message::Alive(entry.to_alive_message());
        let encoded = self.encode_for_own_cluster(&alive);
        if !self.membership_queue.contains(&self.config.name) {
            self.membership_queue
                .push(self.config.name.clone(), encoded.clone());
            self.ensure_gossip_timer();
        }
        if let Some(to) = to {
            self.send_datagram(to, &[encoded], false);
        }
        self.counters.old_accusations_answered += 1;
    }

    /// Handles a `suspect` message.
    pub(super) fn handle_suspect(
        &mut self,
        now: Instant,
        suspect: FailureReport,
        source: FailureReportSource,
    ) {
        if self.reject_max_incarnation(suspect.incarnation, &suspect.node, source) {
            return;
        }
        let members = self.table.len();
        let Some(entry) = self.table.find_mut(&suspect.node) else {
            return;
        };
        if suspect.incarnation < entry.incarnation {
            return self.repeat_refutation(now, &suspect.node, &suspect.from);
        }
        let timer = Timer::Suspicion(suspect.node.clone());
        if let Some(suspicion) = &mut entry.suspicion {
            if suspicion.add_confirmation(&suspect.from, now) {
                self.timers.arm(timer, suspicion.deadline());
                let name = suspect.node.clone();
                self.queue_membership_broadcast(&name, Message::Suspect(suspect), source.into());
            }
            return;
        }
        if entry.state != NodeState::Alive {
            return;
        }
        if suspect.node == self.config.name {
            self.refute(suspect.incarnation);
            self.send_refutation(&suspect.from);
            return;
        }
        let timeouts = SuspicionTimeouts::new(
            self.config.suspicion_mult,
            self.config.suspicion_max_timeout_mult,
            members,
            self.config.probe_interval + self.lag.current(),
        );
        let timeouts =
            timeouts.cap_confirmations(self.table.iter().filter(|entry| entry.is_live()));
        let Some(entry) = self.table.find_mut(&suspect.node) else {
            return;
        };
        let suspicion = Suspicion::new(timeouts, &suspect.from, now);
        self.timers.arm(timer, suspicion.deadline());
        entry.suspicion = Some(Box::new(suspicion));
        entry.incarnation = suspect.incarnation;
        entry.state = NodeState::Suspect;
        entry.state_change = now;
        self.members_version += 1;
        self.counters.suspicions += 1;
        self.counters.suspicions_stretched += u64::from(!self.lag.current().is_zero());
        let name = suspect.node.clone();
        self.queue_membership_broadcast(&name, Message::Suspect(suspect), source.into());
        let share = PROBERS_PER_SUSPECT / self.table.len() as f64;
        if source == FailureReportSource::Peer && self.rng.random_bool(share.min(1.0)) {
            // Probe the suspect now to confirm the suspicion: the regular probe order would reach
            // it much later.
            self.request_extra_probe(now, name);
        }
    }

    /// Applies `change` to a member's suspicion, if any, and re-arms its timer for the new
    /// deadline.
    pub(super) fn update_suspicion(&mut self, name: &str, change: impl FnOnce(&mut Suspicion)) {
        if let Some(entry) = self.table.find_mut(name)
            && let Some(suspicion) = &mut entry.suspicion
        {
            change(suspicion);
            let timer = Timer::Suspicion(name.to_owned());
            self.timers.arm(timer, suspicion.deadline());
        }
    }

    /// Whether a suspect with an unresponsive host may be declared dead before its regular timeout.
    /// That is allowed only while few members are unresponsive at once, and while this node is
    /// prompt enough to tell.
    fn is_early_death_allowed(&self, now: Instant) -> bool {
        let lately = |entry: &MemberEntry| {
            now.saturating_duration_since(entry.state_change) < RECENTLY_DEAD_WINDOW
        };
        let silent = self.table.iter().filter(|entry| match entry.state {
            NodeState::Suspect => true,
            NodeState::Dead => lately(entry),
            NodeState::Alive | NodeState::Left => false,
        });
        self.lag.allowance() < self.config.probe_interval
            && silent.count() <= (self.table.len() / EARLY_DEATH_LIMIT_DIVISOR).max(1)
    }

    pub(super) fn cancel_suspicion(&mut self, name: &str) {
        self.timers.cancel(&Timer::Suspicion(name.to_owned()));
        self.timers.cancel(&Timer::Reminder(name.to_owned()));
    }

    /// Handles a `dead` message: a declared death, or the leave message of a node.
    pub(super) fn handle_dead(
        &mut self,
        now: Instant,
        dead: FailureReport,
        source: FailureReportSource,
    ) {
        if self.reject_max_incarnation(dead.incarnation, &dead.node, source) {
            return;
        }
        let Some(entry) = self.table.find_mut(&dead.node) else {
            return;
        };
        if dead.incarnation < entry.incarnation {
            return self.repeat_refutation(now, &dead.node, &dead.from);
        }
        if !entry.is_live() {
            return;
        }
        let ours = dead.node == self.config.name;
        if ours && !self.leaving {
            self.refute(dead.incarnation);
            self.send_refutation(&dead.from);
            return;
        }
        let was_suspect = entry.suspicion.take().is_some();
        let leaves = dead.from == dead.node;
        entry.incarnation = dead.incarnation;
        entry.state = if leaves {
            NodeState::Left
        } else {
            NodeState::Dead
        };
        entry.state_change = now;
        let member = entry.to_member();
        self.counters.deaths_applied += 1;
        self.udp_paths.forget_member(&dead.node);
        if was_suspect {
            // Cancel only the suspicion timer. Suspect messages are still resent for a while after
            // the death, so that a member that returns can refute.
            self.timers.cancel(&Timer::Suspicion(dead.node.clone()));
        }
        self.members_version += 1;
        let name = dead.node.clone();
        // Send a leave message at once. Only the leaving node knows of it, and it must reach all
        // members before they send further requests to that node. A reported death is less urgent,
        // because many members detect it at the same time.
        let urgency = if leaves {
            BroadcastTiming::Immediate
        } else {
            source.into()
        };
        self.queue_membership_broadcast(&name, Message::Dead(dead), urgency);
        self.retry_seeds_after_leave(now, &member);
        self.events.push_back(Event::Left(member));
    }

    /// Returns `true`, and counts the rejection, if a peer reports another node as suspect or dead
    /// at the maximum incarnation. The accused node could never refute that. A report that this
    /// node makes itself is not rejected even at that incarnation: it is applied, but not gossiped.
    fn reject_max_incarnation(
        &mut self,
        incarnation: u32,
        name: &str,
        source: FailureReportSource,
    ) -> bool {
        let refused = incarnation == u32::MAX
            && name != self.config.name
            && source == FailureReportSource::Peer;
        self.counters.irrefutable_refused += u64::from(refused);
        refused
    }

    /// Handles the expiry of a suspicion.
    pub(super) fn handle_suspicion_timeout(&mut self, now: Instant, name: &str) {
        let are_few = self.is_early_death_allowed(now);
        let Some(entry) = self.table.find_mut(name) else {
            return;
        };
        if entry.state != NodeState::Suspect {
            return;
        }
        if let Some(suspicion) = &mut entry.suspicion
            && suspicion.has_expired_early(now)
        {
            if !are_few {
                return self.update_suspicion(name, Suspicion::mark_reachable);
            }
            self.counters.silent_deaths += 1;
        }
        let confirmed = entry
            .suspicion
            .as_ref()
            .is_none_or(|suspicion| suspicion.has_enough_confirmations());
        let dead = FailureReport {
            incarnation: entry.incarnation,
            node: name.to_owned(),
            from: self.config.name.clone(),
        };
        self.counters.deaths_declared += 1;
        self.counters.deaths_unconfirmed += u64::from(!confirmed);
        self.handle_dead(now, dead, FailureReportSource::Local);
    }

    /// Refutes a suspect or dead message by announcing a higher incarnation.
    fn refute(&mut self, accused_incarnation: u32) {
        if accused_incarnation.saturating_sub(self.incarnation) > INCARNATION_GAP_MAX {
            self.counters.far_accusations += 1;
        }
        // Saturate, because peers would ignore all alive messages after the incarnation wrapped
        // around.
        self.incarnation = self.incarnation.max(accused_incarnation).saturating_add(1);
        self.counters.refutations += 1;
        self.awareness.adjust_score(1);
        self.members_version += 1;
        self.queue_own_alive_message(BroadcastTiming::Immediate);
    }

    /// Queues an alive message about the local node.
    pub(super) fn queue_own_alive_message(&mut self, urgency: BroadcastTiming) {
        let incarnation = self.incarnation;
        let name = self.config.name.clone();
        let Some(entry) = self.table.find_mut(&name) else {
            return;
        };
        entry.incarnation = incarnation;
        let alive = entry.to_alive_message();
        self.queue_membership_broadcast(&name, Message::Alive(alive), urgency);
    }

    /// Queues a message about a node. It replaces an older one about the same node.
    fn queue_membership_broadcast(
        &mut self,
        name: &str,
        message: Message,
        urgency: BroadcastTiming,
    ) {
        if let Message::Suspect(report) | Message::Dead(report) = &message
            && report.incarnation == u32::MAX
        {
            return;
        }
        // The message may stay queued for long, so it is stored without spare capacity.
        let encoded: Bytes = encode_message(&message, &self.config.cluster_name)
            .into_boxed_slice()
            .into();
        if urgency == BroadcastTiming::Immediate {
            self.eager.push_front(ImmediateBroadcast {
                encoded: encoded.clone(),
                lazy_push_only: false,
            });
            self.eager_urgent += 1;
            self.truncate_immediate_queue();
        }
        self.membership_queue.push(name.to_owned(), encoded);
        if self.membership_queue.len() > MEMBERSHIP_QUEUE_MAX {
            let us = &self.config.name;
            self.membership_queue
                .drop_most_transmitted(|name| name != us);
            self.counters.announcements_overflowed += 1;
        }
        self.ensure_gossip_timer();
    }

    fn emit_joined_event(&mut self, name: &str) {
        self.members_version += 1;
        if let Some(entry) = self.table.find(name) {
            self.events.push_back(Event::Joined(entry.to_member()));
        }
    }
}
