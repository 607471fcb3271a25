//! Named invariants, checked after every step of a node. The numbers are those of the table in the
//! documentation of `sim`. Conditions that depend on the scenario (bounds on convergence, expected
//! results of a fault scenario) are checked there.
//!
//! | name | condition |
//! | --- | --- |
//! | P2 accuracy | while the rules demand it, no running host is considered suspect or dead |
//! | P4 refutation | while the rules demand it, no running host is declared dead; suspicions last their minimum |
//! | P7 resurrection | dead members return only with a newer incarnation, and those in `gone` not at all |
//! | P8 incarnation | never decreases, is never invented, and only a newer one clears a suspicion |
//! | P11 self-protection | a node considers itself alive until it leaves |
//! | P13 isolation | the table holds no member of another cluster |
//! | P14 bounds | queues, relays and datagrams per step have limits |
//! | P15 amplification | few datagrams per input, only to members, senders and addresses under the node's name |
//! | P17 timers | exactly the suspects and the relays have timers, and gossip while broadcasts are queued |
//! | P18 health | the score stays in its range |
//! | P19 takeover | a running member keeps its address |
//! | P20 Go-peer safety | the strict decoder of the Go fork accepts every datagram |

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::{Duration, Instant},
};

use super::{HostId, go_sidecar, network::NodeStepInput, stats::SimEventCounts};
use crate::{
    node::{Config, Counters, Event, MemberlistVariant, Node, Transmit},
    wire::message::{Message, NodeState},
};

/// Bytes by which a datagram may exceed the size limit that the node uses when it fills datagrams.
/// The slack allows for one length field and the checksum header.
const DATAGRAM_SLACK_BYTES: usize = 7;
/// Limit on outstanding pings relayed for other members.
const RELAYED_PINGS_MAX: usize = 1024;
/// Maximum number of parts in a compound message; Go Sidecar misreads more.
const COMPOUND_PARTS_MAX: usize = 127;
/// Maximum number of pings and relay requests that a node may answer per received datagram.
const REPLIES_PER_DATAGRAM_MAX: u64 = 4;
/// Maximum number of armed timers, not counting those for suspects, relayed pings and address
/// conflicts.
const NODE_WIDE_TIMERS_MAX: usize = 10;
/// Maximum number of armed timers that resend a suspect message to the suspect. Such a timer may
/// stay armed after the suspicion has ended.
const REMINDER_TIMERS_MAX: usize = 4;

/// Minimum suspicion timeout for an unresponsive host, in probe intervals.
const SILENT_SUSPICION_INTERVALS: f64 = 1.9;

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvariantViolation {
    /// Name of the invariant, starting with its number, such as `P2 accuracy`.
    pub invariant: &'static str,
    /// Virtual time since the start.
    pub at: Duration,
    /// Hosts involved, and the condition that failed.
    pub detail: String,
}

/// Extra invariants that a scenario can enable temporarily.
#[derive(Debug, Clone, Default)]
pub struct OptionalInvariants {
    /// Whether any suspicion is a violation.
    pub no_suspicion: bool,
    /// Whether any death is a violation.
    pub no_death: bool,
    /// Name of a member that is leaving, and is therefore exempt from `no_suspicion`. The exemption
    /// is needed because the Go Sidecar profile sends the state *left* as *dead* in state
    /// exchanges. If such an exchange arrives before the leave message, the receiver suspects the
    /// member.
    pub leaver: Option<String>,
    /// Names of the members that must not become alive again.
    pub gone: BTreeSet<String>,
}

#[derive(Debug, Clone)]
struct ObservedMemberRow {
    state: NodeState,
    incarnation: u32,
    addr: SocketAddr,
    since: Instant,
    /// The member table's size before and after the step in which the member entered this state, as
    /// (smaller, larger). The suspicion timeout depends on the table's size.
    rows: (usize, usize),
}

#[derive(Debug, Default)]
struct ObservedNodeSnapshot {
    name: String,
    rows: BTreeMap<String, ObservedMemberRow>,
    rows_len: usize,
    version: u64,
    counters: Counters,
    relays: usize,
    /// Number of address conflicts under examination before this step.
    conflicts: usize,
    /// Address of the host, while it runs.
    running_addr: Option<SocketAddr>,
    transmits: u64,
    /// Whether any broadcast was queued before this step. `gossip_at` is the deadline that the
    /// gossip timer had before this step.
    queued: bool,
    gossip_at: Option<Instant>,
    /// Consecutive gossip ticks with empty queues.
    idle_ticks: u32,
    contacts: BTreeSet<SocketAddr>,
    /// When this node last pinged each member directly for one of its own probes, by member name.
    pinged: BTreeMap<String, Duration>,
}

/// State of the invariant checks.
#[derive(Debug, Default)]
pub struct InvariantChecker {
    views: Vec<ObservedNodeSnapshot>,
    /// Whether the host is running, by host name. `clusters` holds each host's cluster name.
    running: BTreeMap<String, bool>,
    clusters: BTreeMap<String, String>,
    /// For each node name, the highest incarnation that the node has really had, or that the
    /// scenario has forged for it.
    highest_incarnations: BTreeMap<String, u32>,
    /// Whether datagrams are damaged in transit, so that their contents may match no real
    /// announcement.
    corrupts_datagrams: bool,
    /// The extra invariants currently enabled.
    pub invariants: OptionalInvariants,
    /// The first violated invariant.
    pub violation: Option<InvariantViolation>,
}

impl InvariantChecker {
    /// Creates a checker. `corrupts_datagrams` tells whether the simulated network damages
    /// datagrams.
    pub fn new(corrupts_datagrams: bool) -> Self {
        Self {
            corrupts_datagrams,
            ..Self::default()
        }
    }

    pub(super) fn has_violation(&self) -> bool {
        self.violation.is_some()
    }

    /// Records a violation, unless there is an earlier one.
    pub fn record_violation(&mut self, invariant: &'static str, at: Duration, detail: String) {
        self.violation.get_or_insert(InvariantViolation {
            invariant,
            at,
            detail,
        });
    }

    /// Records the start of a host.
    pub(super) fn record_host_start(&mut self, id: HostId, config: &Config) {
        while self.views.len() <= id {
            self.views.push(ObservedNodeSnapshot::default());
        }
        self.views[id] = ObservedNodeSnapshot {
            name: config.name.clone(),
            running_addr: Some(SocketAddr::new(config.advertise, config.advertised_port())),
            ..ObservedNodeSnapshot::default()
        };
        self.running.insert(config.name.clone(), true);
        self.clusters
            .insert(config.name.clone(), config.cluster_name.clone());
    }

    pub(super) fn record_host_stop(&mut self, id: HostId) {
        if let Some(view) = self.views.get_mut(id) {
            view.running_addr = None;
            self.running.insert(view.name.clone(), false);
        }
    }

    /// Records that a host with this name is running. Call this when two hosts share a name and
    /// only one of them has stopped.
    pub fn mark_host_running(&mut self, name: &str) {
        self.running.insert(name.to_owned(), true);
    }

    /// Records that the scenario has forged a message about `name` with this incarnation, so that
    /// the checker does not report the incarnation as invented by a node.
    pub fn record_forged_incarnation(&mut self, name: &str, incarnation: u32) {
        let highest = self
            .highest_incarnations
            .entry(name.to_owned())
            .or_default();
        *highest = (*highest).max(incarnation);
    }

    /// Finds a running host that has not pinged one of its live members directly since the time
    /// `since`. Returns the names of that host and that member.
    pub fn find_unpinged_member(&self, since: Duration) -> Option<(String, String)> {
        let running = |view: &&ObservedNodeSnapshot| self.running.get(&view.name) == Some(&true);
        for view in self.views.iter().filter(running) {
            let live = view.rows.iter().filter(|(name, row)| {
                **name != view.name && matches!(row.state, NodeState::Alive | NodeState::Suspect)
            });
            for (name, _) in live {
                if view.pinged.get(name).is_none_or(|at| *at < since) {
                    return Some((view.name.clone(), name.clone()));
                }
            }
        }
        None
    }

    /// Returns when the host last sent a direct ping for one of its own probes.
    pub fn last_direct_ping_time(&self, id: HostId) -> Option<Duration> {
        self.views.get(id)?.pinged.values().max().copied()
    }

    /// Records the state of a node before a step.
    pub(super) fn begin_step(&mut self, id: HostId, node: &Node) {
        let view = &mut self.views[id];
        view.counters = *node.counters();
        view.relays = node.relayed_ping_count();
        view.conflicts = node.address_conflict_count();
        view.transmits = 0;
        view.queued = has_queued_broadcasts(node);
        view.gossip_at = node.next_gossip_round_at();
    }

    /// Checks a datagram that a node sends.
    pub(super) fn check_outgoing_datagram(
        &mut self,
        id: HostId,
        node: &Node,
        transmit: &Transmit,
        now: Duration,
        step: NodeStepInput,
        counts: &mut SimEventCounts,
    ) {
        let config = node.config();
        let view = &mut self.views[id];
        let eager = node.counters().eager_datagrams > view.counters.eager_datagrams;
        view.transmits += u64::from(!eager);
        let messages = match go_sidecar::decode_datagram(&transmit.bytes, config) {
            Ok(messages) => messages,
            Err(problem) => {
                let detail = format!("{} emits a datagram: {problem}", view.name);
                return self.record_violation("P20 Go-peer safety", now, detail);
            }
        };
        let length = transmit.bytes.len();
        if length > config.udp_buffer_size + DATAGRAM_SLACK_BYTES {
            let detail = format!("{} emits {length} bytes", view.name);
            return self.record_violation("P20 Go-peer safety", now, detail);
        }
        let is_contact = view.contacts.contains(&transmit.to)
            || step == (NodeStepInput::Datagram { from: transmit.to })
            || node.rows().any(|row| row.addr == transmit.to)
            // Addresses in an address conflict may also be pinged.
            || node.is_disputed_addr(transmit.to);
        if !is_contact {
            let detail = format!("{} sends to a stranger, {}", view.name, transmit.to);
            return self.record_violation("P15 amplification", now, detail);
        }
        let relaying = node.relayed_ping_count() > view.relays;
        let relayed = node.relayed_ping_count() < view.relays && step != NodeStepInput::Timeout;
        let probing = messages.iter().any(is_probe_message);
        let mut lacks_suspect_message = false;
        counts.fullest_compounds += u64::from(messages.len() == COMPOUND_PARTS_MAX);
        for message in &messages {
            match message {
                Message::Ping(_) if relaying => counts.pings_relayed += 1,
                Message::Ping(ping) => {
                    let target = &ping.node;
                    view.pinged.insert(target.clone(), now);
                    // A ping to a suspect must come with the suspect message, because only the
                    // suspect can refute it.
                    let has_suspect_message = matches!(messages.get(1), Some(Message::Suspect(suspect)) if suspect.node == *target);
                    // Require the suspect message only if the member was suspect both before and
                    // after this step. Otherwise the suspicion may have started after the ping was
                    // sent.
                    let before = view.rows.get(target);
                    let was_suspect = step == NodeStepInput::Timeout
                        && before.is_some_and(|seen| seen.state == NodeState::Suspect)
                        && node.rows().any(|row| {
                            row.name == target
                                && row.addr == transmit.to
                                && row.state == NodeState::Suspect
                                && row.incarnation < u32::MAX
                        });
                    lacks_suspect_message |= was_suspect && !has_suspect_message;
                }
                Message::Ack(_) => counts.acks_relayed += u64::from(relayed),
                Message::Nack(_) => counts.nacks += 1,
                _ => {}
            }
        }
        if lacks_suspect_message {
            let detail = format!("{} pings a suspect without the accusation", view.name);
            return self.record_violation("P4 refutation", now, detail);
        }
        // Count gossip sent to suspect and dead members. Skip this on a network that corrupts
        // datagrams, where a row with a corrupted name may have the same address as the real node.
        if step == NodeStepInput::Timeout && !probing && !eager && !self.corrupts_datagrams {
            // Count the datagram only if the receiver's row has the same state before and after
            // this step. If the state changed, the datagram may have been sent while the receiver
            // still had its old state.
            let state = node
                .rows()
                .find(|row| row.addr == transmit.to)
                .and_then(|row| {
                    let before = view.rows.get(row.name)?;
                    // Do not count a datagram that holds only a suspect message about its receiver.
                    // That is not gossip, but a direct reminder that asks the receiver to refute.
                    let reminder = matches!(
                        &messages[..],
                        [Message::Suspect(suspect)] if suspect.node == row.name
                    );
                    (before.state == row.state && !reminder).then_some(row.state)
                });
            match state {
                Some(NodeState::Suspect) => counts.gossip_to_suspects += 1,
                Some(NodeState::Dead) => counts.gossip_to_dead += 1,
                _ => {}
            }
        }
    }

    /// Checks an event for a node's application. Returns whether it reports a false death.
    pub(super) fn check_event(&mut self, id: HostId, event: &Event, now: Duration) -> bool {
        let Event::Left(member) = event else {
            return false;
        };
        let false_death = member.state == NodeState::Dead
            && self.running.get(&member.name) == Some(&true)
            && member.name != self.views[id].name;
        if false_death && self.invariants.no_death {
            let detail = format!(
                "{} holds {} dead, which runs",
                self.views[id].name, member.name
            );
            self.record_violation("P4 refutation", now, detail);
        }
        false_death
    }

    /// Checks a node's invariants at the end of a step, after its datagrams have been sent.
    pub(super) fn end_step(
        &mut self,
        id: HostId,
        node: &Node,
        local_now: Instant,
        now: Duration,
        step: NodeStepInput,
        counts: &mut SimEventCounts,
    ) {
        if let NodeStepInput::Datagram { from } = step {
            self.views[id].contacts.insert(from);
        }
        let problem = self
            .check_resource_limits(id, node, step)
            .or_else(|| self.check_timers(id, node))
            .or_else(|| self.check_gossip_timer(id, node, local_now, step))
            .or_else(|| self.check_table_changes(id, node, local_now, step, counts));
        if let Some((invariant, detail)) = problem {
            let detail = format!("{}: {detail}", self.views[id].name);
            self.record_violation(invariant, now, detail);
        }
    }

    fn check_resource_limits(
        &self,
        id: HostId,
        node: &Node,
        step: NodeStepInput,
    ) -> Option<(&'static str, String)> {
        let view = &self.views[id];
        let config = node.config();
        let (queued, rows) = (node.membership_queue_len(), node.member_table_len());
        if queued > rows {
            let detail = format!("{queued} announcements queued for {rows} rows");
            return Some(("P14 bounds", detail));
        }
        if node.relayed_ping_count() > RELAYED_PINGS_MAX {
            return Some((
                "P14 bounds",
                format!("{} relays", node.relayed_ping_count()),
            ));
        }
        let score = node.health_score();
        if score >= config.awareness_max_multiplier {
            return Some(("P18 health", format!("score {score}")));
        }
        let ended = view.relays.saturating_sub(node.relayed_ping_count()) as u64;
        let repeated = node.counters().accusations_repeated - view.counters.accusations_repeated;
        let answered =
            node.counters().old_accusations_answered - view.counters.old_accusations_answered;
        let reminded = node.counters().suspects_reminded - view.counters.suspects_reminded;
        let checks = node.counters().accused_asked - view.counters.accused_asked;
        // An address change is sent directly to every member. So for each address change, allow as
        // many datagrams as the table has rows.
        let moves = (node.counters().moves - view.counters.moves) * rows as u64;
        // Datagrams allowed for probing: a direct ping, indirect ping requests, responses for
        // relayed pings, and pings to addresses with a name conflict.
        let probing = 1 + (config.indirect_checks + view.relays + view.conflicts) as u64;
        let (name, most) = match step {
            NodeStepInput::Datagram { .. } => (
                "P15 amplification",
                // The `+ 2` allows for two more pings: one that starts a queued probe round, and
                // one to a new suspect.
                REPLIES_PER_DATAGRAM_MAX + ended + repeated + checks + answered + moves + 2,
            ),
            NodeStepInput::Timeout => {
                let gossip = config.gossip_messages * config.gossip_nodes;
                let heartbeat = u64::from(config.watch_neighbour);
                (
                    "P14 bounds",
                    gossip as u64 + probing + heartbeat + reminded + moves,
                )
            }
            NodeStepInput::Exchange => ("P15 amplification", rows as u64),
            NodeStepInput::Api => return None,
        };
        let sent = view.transmits;
        (sent > most).then(|| {
            (
                name,
                format!("{sent} datagrams in one step, at most {most}"),
            )
        })
    }

    fn check_timers(&self, id: HostId, node: &Node) -> Option<(&'static str, String)> {
        let mut timers: BTreeMap<&str, Instant> = node.suspicion_timers().collect();
        let armed = timers.len();
        for row in node.rows() {
            let timer = timers.remove(row.name);
            if timer != row.suspected_until || timer.is_some() != (row.state == NodeState::Suspect)
            {
                let detail = format!(
                    "{} is {:?}, its suspicion ends at {:?}, the timer at {timer:?}",
                    row.name, row.state, row.suspected_until
                );
                return Some(("P17 timers", detail));
            }
            // Stalls and lag extend suspicions, so check the maximum duration only if the node has
            // had neither.
            if let Some(until) = timer
                && node.counters().late_wakeups == 0
                && node.counters().suspicions_stretched == 0
            {
                let view = &self.views[id];
                let seen = view.rows.get(row.name);
                let began =
                    seen.filter(|seen| (seen.state, seen.since) == (row.state, row.state_change));
                let most = began.map_or_else(
                    || view.rows_len.max(node.member_table_len()),
                    |seen| seen.rows.1,
                );
                let (_, longest) = suspicion_timeout_range(node.config(), most);
                if until > row.state_change + longest {
                    return Some(("P4 refutation", format!("{} suspect too long", row.name)));
                }
            }
        }
        if let Some((name, _)) = timers.first_key_value() {
            return Some((
                "P17 timers",
                format!("a timer for the unknown member {name}"),
            ));
        }
        if let Some(timer) = node.find_inconsistent_timer() {
            return Some(("P17 timers", format!("a timer is amiss: {timer:?}")));
        }
        let relays = node.relayed_ping_count();
        if node.relay_expiry_timer_count() != relays {
            let detail = format!(
                "{} timers for {relays} relays",
                node.relay_expiry_timer_count()
            );
            return Some(("P17 timers", detail));
        }
        let most = NODE_WIDE_TIMERS_MAX
            + REMINDER_TIMERS_MAX
            + armed
            + 2 * relays
            + node.address_conflict_count();
        (node.armed_timer_count() > most)
            .then(|| ("P17 timers", format!("{} armed", node.armed_timer_count())))
    }

    /// Checks the gossip timer. While broadcasts are queued and a receiver exists, it must be armed
    /// for at most one gossip interval ahead, unless members lag. Once the queues are empty, it may
    /// fire at most once more.
    fn check_gossip_timer(
        &mut self,
        id: HostId,
        node: &Node,
        local_now: Instant,
        step: NodeStepInput,
    ) -> Option<(&'static str, String)> {
        let view = &mut self.views[id];
        let (queued, at) = (has_queued_broadcasts(node), node.next_gossip_round_at());
        let interval = node.config().gossip_interval;
        let gossips = !interval.is_zero() && node.config().gossip_nodes > 0;
        if queued && at.is_none() && gossips && node.has_live_peer() {
            return Some(("P17 timers", "queued for no gossip round".to_owned()));
        }
        if at.is_some_and(|at| at > local_now + interval + node.gossip_round_delay()) {
            return Some(("P17 timers", "a gossip round left out".to_owned()));
        }
        let idle = !queued && !view.queued && at.is_some();
        if !idle {
            view.idle_ticks = 0;
        } else if step == NodeStepInput::Timeout && at > view.gossip_at && view.gossip_at.is_some()
        {
            // One gossip tick with empty queues is allowed, because a broadcast may have been both
            // queued and sent within the step.
            view.idle_ticks += 1;
        }
        let ticks = view.idle_ticks;
        (ticks > 1).then(|| {
            let detail = format!("{ticks} gossip rounds with nothing to say");
            ("P17 timers", detail)
        })
    }

    fn check_table_changes(
        &mut self,
        id: HostId,
        node: &Node,
        local_now: Instant,
        step: NodeStepInput,
        counts: &mut SimEventCounts,
    ) -> Option<(&'static str, String)> {
        let view = &self.views[id];
        if view.version == node.members_version() && view.rows_len == node.member_table_len() {
            return None;
        }
        let keep = node.config().gossip_to_the_dead;
        let overdue = |seen: &ObservedMemberRow| {
            !is_live(seen.state) && local_now.saturating_duration_since(seen.since) > keep
        };
        let silent_deaths = node.counters().silent_deaths > view.counters.silent_deaths;
        // Find out whether a death in this step came from this node's own suspicion. It is not
        // enough that a timer triggered the step, because timers also apply deaths that a peer
        // declared and this node has verified.
        let reported = |counters: &Counters| counters.deaths_applied - counters.deaths_declared;
        let is_own_verdict =
            step == NodeStepInput::Timeout && reported(node.counters()) == reported(&view.counters);
        let mut old = std::mem::take(&mut self.views[id].rows);
        let old_len = self.views[id].rows_len;
        let mut rows = BTreeMap::new();
        let mut problem = None;
        for row in node.rows() {
            // Ignore the previous row if the member was long dead and has changed since: it may
            // have been reaped and added again within this step.
            let before = old
                .remove(row.name)
                .filter(|seen| row.state_change == seen.since || !overdue(seen));
            // Compare the state as well as the time: after a host was frozen, several state changes
            // may share a timestamp.
            let began = before
                .as_ref()
                .filter(|seen| (seen.state, seen.since) == (row.state, row.state_change));
            let new = ObservedMemberRow {
                state: row.state,
                incarnation: row.incarnation,
                addr: row.addr,
                since: row.state_change,
                rows: began.map_or_else(
                    || {
                        (
                            old_len.min(node.member_table_len()),
                            old_len.max(node.member_table_len()),
                        )
                    },
                    |seen| seen.rows,
                ),
            };
            let own = row.name == node.config().name;
            if own {
                self.record_forged_incarnation(row.name, row.incarnation);
                problem = problem.or_else(|| check_own_row_change(node, before.as_ref(), &new));
            } else {
                problem = problem
                    .or_else(|| {
                        self.check_peer_row_change(node, row.name, before.as_ref(), &new, step)
                    })
                    .or_else(|| {
                        let before = before.as_ref().filter(|_| is_own_verdict);
                        check_suspicion_duration(
                            node,
                            row.name,
                            before,
                            &new,
                            local_now,
                            silent_deaths,
                        )
                    });
                let refuted = before.is_some_and(|seen| seen.state == NodeState::Suspect)
                    && new.state == NodeState::Alive;
                counts.suspicions_refuted += u64::from(refuted);
            }
            self.views[id].contacts.insert(row.addr);
            rows.insert(row.name.to_owned(), new);
        }
        for (name, seen) in old {
            if !overdue(&seen) {
                let detail = format!("{name} is forgotten while {:?}", seen.state);
                problem = problem.or(Some(("P14 bounds", detail)));
            }
        }
        let view = &mut self.views[id];
        view.rows = rows;
        view.rows_len = node.member_table_len();
        view.version = node.members_version();
        problem
    }

    /// Whether a host of this name runs at this address.
    fn is_host_running_at(&self, name: &str, addr: SocketAddr) -> bool {
        let mut views = self.views.iter();
        views.any(|view| view.name == name && view.running_addr == Some(addr))
    }

    /// Checks that a node's table row for another member has changed in a permitted way.
    fn check_peer_row_change(
        &self,
        node: &Node,
        name: &str,
        before: Option<&ObservedMemberRow>,
        new: &ObservedMemberRow,
        step: NodeStepInput,
    ) -> Option<(&'static str, String)> {
        let was = before.map(|seen| (seen.state, seen.incarnation));
        let is = (new.state, new.incarnation);
        let change = || format!("{name} went from {was:?} to {is:?}");
        let live = is_live(new.state);
        let runs = self.running.get(name) == Some(&true);
        let changed = before.is_none_or(|seen| seen.state != new.state);
        let left_sent_as_dead = new.state == NodeState::Suspect
            && node.config().variant == MemberlistVariant::GoSidecar
            && self.invariants.leaver.as_deref() == Some(name);
        if self.invariants.no_suspicion && changed && runs && !left_sent_as_dead {
            let is_suspect_or_dead = matches!(new.state, NodeState::Suspect | NodeState::Dead);
            if is_suspect_or_dead {
                return Some(("P2 accuracy", change()));
            }
        }
        if live
            && self.invariants.gone.contains(name)
            && before.is_none_or(|seen| !is_live(seen.state))
        {
            return Some(("P7 resurrection", change()));
        }
        if !self.corrupts_datagrams {
            let cluster = self.clusters.get(name);
            if cluster != Some(&node.config().cluster_name) {
                return Some(("P13 isolation", format!("{name} of cluster {cluster:?}")));
            }
            if new.incarnation > self.highest_incarnations.get(name).copied().unwrap_or(0) {
                return Some(("P8 incarnation", format!("{} was never its own", change())));
            }
        }
        let seen = before?;
        let moved = seen.addr != new.addr;
        let newer = new.incarnation > seen.incarnation;
        match (is_live(seen.state), live) {
            (true, _) if moved && self.is_host_running_at(name, seen.addr) => {
                Some(("P19 takeover", change()))
            }
            // A state exchange must not mark a live member as dead. It may only raise a suspicion.
            (true, false) if step == NodeStepInput::Exchange && new.state == NodeState::Dead => {
                Some(("P4 refutation", change()))
            }
            _ if new.incarnation < seen.incarnation && !moved => Some(("P8 incarnation", change())),
            (false, true) if !newer && !moved => Some(("P7 resurrection", change())),
            (false, false) if changed && !newer => Some(("P7 resurrection", change())),
            _ if seen.state == NodeState::Suspect
                && new.state == NodeState::Alive
                && !newer
                && !moved =>
            {
                Some(("P8 incarnation", change()))
            }
            _ => None,
        }
    }
}

/// Checks that a node's table row for itself has changed in a permitted way.
fn check_own_row_change(
    node: &Node,
    before: Option<&ObservedMemberRow>,
    new: &ObservedMemberRow,
) -> Option<(&'static str, String)> {
    let fitting = match new.state {
        NodeState::Alive => true,
        NodeState::Suspect => false,
        NodeState::Dead | NodeState::Left => node.is_leaving(),
    };
    if !fitting {
        return Some((
            "P11 self-protection",
            format!("holds itself {:?}", new.state),
        ));
    }
    let seen = before?;
    if new.incarnation < seen.incarnation {
        let detail = format!(
            "own incarnation {} after {}",
            new.incarnation, seen.incarnation
        );
        return Some(("P8 incarnation", detail));
    }
    None
}

/// Checks that an expired suspicion has lasted its minimum time.
fn check_suspicion_duration(
    node: &Node,
    name: &str,
    before: Option<&ObservedMemberRow>,
    new: &ObservedMemberRow,
    local_now: Instant,
    may_be_silent: bool,
) -> Option<(&'static str, String)> {
    let seen = before.filter(|seen| seen.state == NodeState::Suspect)?;
    if new.state != NodeState::Dead {
        return None;
    }
    let (mut shortest, _) = suspicion_timeout_range(node.config(), seen.rows.0);
    if may_be_silent {
        shortest = shortest.min(
            node.config()
                .probe_interval
                .mul_f64(SILENT_SUSPICION_INTERVALS),
        );
    }
    let lasted = local_now.saturating_duration_since(seen.since);
    // `shortest` depends on the size of the member table. It was computed from the smallest size
    // that the table had during the step in which the suspicion began.
    (lasted + Duration::from_millis(1) < shortest).then(|| {
        (
            "P4 refutation",
            format!("{name} dies after {lasted:?} of {shortest:?}"),
        )
    })
}

/// Returns the minimum and maximum suspicion timeout for a member table with this many rows.
pub fn suspicion_timeout_range(config: &Config, rows: usize) -> (Duration, Duration) {
    let scale = (1000.0 * (rows.max(1) as f64).log10().max(1.0)) as u32;
    let shortest = config.probe_interval * config.suspicion_mult * scale / 1000;
    (shortest, shortest * config.suspicion_max_timeout_mult)
}

fn has_queued_broadcasts(node: &Node) -> bool {
    node.membership_queue_len() + node.user_queue_len() > 0
}

fn is_live(state: NodeState) -> bool {
    matches!(state, NodeState::Alive | NodeState::Suspect)
}

/// Whether the message belongs to a probe round or its relaying, not to gossip.
pub fn is_probe_message(message: &Message) -> bool {
    use Message::{Ack, IndirectPing, Nack, Ping};
    matches!(message, Ping(_) | IndirectPing(_) | Ack(_) | Nack(_))
}
