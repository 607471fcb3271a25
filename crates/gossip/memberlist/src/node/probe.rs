//! Failure detection, based on `probeNode` in `state.go` of hashicorp/memberlist. One probe round
//! runs at a time: first direct, then through relays and by TCP. This module also acknowledges and
//! relays the pings of other members.
//!
//! A ping without an ack is repeated up to nine times within its round. Otherwise a lossy network
//! creates suspects, and each is gossiped to all members.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::datagram::CRC_PROTOCOL_VERSION_MIN;
use super::membership::FailureReportSource;
use super::suspicion::Suspicion;
use super::table::MemberEntry;
use super::timers::Timer;
use super::{Node, StreamRequest};
use crate::wire::message::{
    Ack, FailureReport, IndirectPing, Message, Nack, NodeState, Ping, ReplyAddress, socket_addr,
};

/// Lowest protocol version that supports TCP pings.
const TCP_PING_VERSION_MIN: u8 = 3;
/// Lowest protocol version in which a member that relays a ping can send a nack.
const NACK_VERSION_MIN: u8 = 4;
/// Share of the probe timeout after which a member that relays a ping sends a nack if the target
/// has not responded. It is below 1 so that the nack arrives before the prober's deadline.
const NACK_TIMEOUT_FRACTION: f64 = 0.8;
/// Maximum number of direct pings per probe round. `PINGS_BEFORE_INDIRECT_PROBE` of them are sent
/// before the indirect probes. A member that responds at once receives only one.
///
/// Go memberlist sends a single ping. With one third of packets lost, every second round then needs
/// indirect probes, and one round in 25 creates a suspect that is gossiped to all members. With ten
/// pings, only one round in a thousand gets no ack.
const PINGS_PER_PROBE_MAX: u32 = 10;
const PINGS_BEFORE_INDIRECT_PROBE: u32 = 5;
/// Maximum number of suspects that get reminders (repeated suspect messages) at once. If more
/// members than this are unreachable, the fault is probably at this node or in the network. The
/// limit also bounds the datagrams that a table full of forged members can trigger.
const REMINDED_SUSPECTS_MAX: usize = 4;
/// How long suspect messages are still resent to a member after it is declared dead. Without these
/// messages, a member that comes back may not learn that it was declared dead until its next state
/// exchange, because its own pings are acknowledged as usual. For example, a member that is
/// unreachable for 8 s comes back about 5 s after it was declared dead.
const REMINDERS_AFTER_DEATH_WINDOW: Duration = Duration::from_secs(10);
/// Number of TCP pings per probe interval to a suspect whose host seems unresponsive. Each opens a
/// new connection, since TCP retransmits a lost SYN only after a second.
const TCP_PINGS_PER_INTERVAL: u32 = 5;
/// Maximum number of members queued for an extra probe.
const EXTRA_PROBES_MAX: usize = 4;
/// Limit on outstanding pings relayed for other members.
const RELAYED_PINGS_MAX: usize = 1024;

/// Progress of a TCP ping, as the driver reports it to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpPingOutcome {
    /// The host accepted or refused the connection, or the attempt failed for a local reason. In
    /// none of these cases does the host count as unresponsive.
    Reached,
    /// The matching ack has arrived.
    Answered,
}

/// State of the running probe round.
#[derive(Debug)]
pub(super) struct Probe {
    pub(super) seq_no: u32,
    target: String,
    addr: SocketAddr,
    /// The target's incarnation at the start of the round. A failed probe accuses this incarnation,
    /// so it cannot override a refutation that arrived during the round.
    incarnation: u32,
    started: Instant,
    deadline: Instant,
    pings: u32,
    indirect: bool,
    send_failed: bool,
    nacks_expected: u32,
    nacks: u32,
    tcp: TcpPingState,
    is_extra: bool,
}

/// Progress of a probe round's TCP ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TcpPingState {
    NotSent,
    /// The host has not responded to the connection attempt: it is powered off or cut off from the
    /// network.
    Silent,
    /// The host has accepted or refused the connection, so it is up.
    Reached,
    /// The node has acknowledged the ping.
    Answered,
}

/// A ping relayed for another member.
#[derive(Debug)]
pub(super) struct RelayedPing {
    requester: SocketAddr,
    seq_no: u32,
}

impl Node {
    /// Starts a due probe round. If another round is running, the new one starts right after it.
    pub(super) fn start_regular_probe(&mut self, now: Instant) {
        if self.probe.is_some() {
            self.probe_tick_pending = true;
            return;
        }
        let keep = self.config.gossip_to_the_dead;
        let (target, reaped) =
            self.table
                .advance_probe_target(&self.config.name, &mut self.rng, |entry| {
                    !entry.is_live() && now.saturating_duration_since(entry.state_change) > keep
                });
        for entry in reaped {
            self.handle_reaped_member(&entry);
        }
        if let Some(target) = target {
            self.start_probe(now, target);
        }
    }

    /// Probes a member outside the regular order, as soon as no other probe round is running. Such
    /// an extra probe raises a suspicion only if the member's host neither accepts nor refuses a
    /// TCP connection. So an agent that was killed on a running host still has the usual time to
    /// restart.
    pub(super) fn request_extra_probe(&mut self, now: Instant, target: String) {
        if !self.timers.is_armed(&Timer::ProbeTick) {
            // Probing is disabled, or this node is detached.
            return;
        }
        if self.probe.is_none() {
            self.start_extra_probe(now, target);
        } else if self.extra_probes.len() < EXTRA_PROBES_MAX && !self.extra_probes.contains(&target)
        {
            self.extra_probes.push_back(target);
        }
    }

    fn start_extra_probe(&mut self, now: Instant, target: String) {
        self.start_probe(now, target);
        if let Some(probe) = &mut self.probe {
            probe.is_extra = true;
        }
    }

    pub(super) fn start_probe(&mut self, now: Instant, target: String) {
        let Some(entry) = self.table.find(&target).filter(|entry| entry.is_live()) else {
            return;
        };
        let (addr, incarnation, state) = (entry.addr(), entry.incarnation, entry.state);
        let seq_no = self.next_seq_no();
        let allowance = self.lag.allowance();
        let interval = self
            .awareness
            .scale_probe_interval(self.config.probe_interval);
        let deadline = now + interval + 2 * allowance;
        self.counters.probes_stretched += u64::from(self.awareness.score() > 0);
        self.timers.arm(Timer::ProbeDeadline, deadline);
        // If the member is only reachable by TCP, do not wait for a direct ack.
        let direct_ack_timeout = if self.is_tcp_only(&target) {
            Duration::ZERO
        } else {
            self.config.probe_timeout + allowance
        };
        let timeout = now + direct_ack_timeout;
        if timeout < deadline {
            self.timers.arm(Timer::ProbeTimeout, timeout);
        }
        self.probe = Some(Probe {
            seq_no,
            target: target.clone(),
            addr,
            incarnation,
            started: now,
            deadline,
            pings: 1,
            indirect: false,
            send_failed: false,
            nacks_expected: 0,
            nacks: 0,
            tcp: TcpPingState::NotSent,
            is_extra: false,
        });
        self.arm_ping_retry(now);
        if state == NodeState::Alive {
            self.send_ping(addr, seq_no, &target);
        } else {
            self.ping_suspect(seq_no, &target);
        }
    }

    /// Pings a member that is suspect or dead in the table. The datagram includes the suspect
    /// message, because only the member itself can refute the accusation.
    pub(super) fn ping_suspect(&mut self, seq_no: u32, name: &str) {
        let Some(entry) = self.table.find(name) else {
            return;
        };
        let (to, incarnation) = (entry.addr(), entry.incarnation);
        let wants_crc = entry.versions.protocol_max() >= CRC_PROTOCOL_VERSION_MIN;
        let ping = self.encode_ping(seq_no, name);
        if incarnation == u32::MAX {
            return self.send_datagram(to, &[ping], false);
        }
        let suspect = self.encode_suspect(name, incarnation);
        self.send_datagram(to, &[ping, suspect], wants_crc);
    }

    fn encode_ping(&self, seq_no: u32, name: &str) -> Bytes {
        self.encode_for_own_cluster(&Message::Ping(Ping::new(seq_no, name.to_owned())))
    }

    fn arm_ping_retry(&mut self, now: Instant) {
        let at =
            now + self.config.probe_timeout / PINGS_BEFORE_INDIRECT_PROBE + self.lag.allowance();
        self.timers.arm(Timer::PingRetry, at);
    }

    /// Repeats the ping after a missing ack. In most cases a datagram was lost.
    pub(super) fn retry_ping(&mut self, now: Instant) {
        let Some(probe) = &mut self.probe else {
            return;
        };
        if probe.pings >= PINGS_PER_PROBE_MAX {
            return;
        }
        probe.pings += 1;
        let (to, seq_no) = (probe.addr, probe.seq_no);
        let target = probe.target.clone();
        self.counters.pings_repeated += 1;
        self.arm_ping_retry(now);
        let entry = self.table.find(&target);
        if entry.is_none_or(|entry| entry.state == NodeState::Alive) {
            // Do not piggyback broadcasts on the retry. The first ping already carried some, and
            // they may have arrived even though no ack came back.
            let ping = self.encode_ping(seq_no, &target);
            self.send_datagram(to, &[ping], false);
        } else {
            self.ping_suspect(seq_no, &target);
        }
    }

    /// Handles a datagram that could not be sent. If it was the ping of the current round, indirect
    /// probes start at once instead of after the timeout for the ack.
    pub fn handle_send_error(&mut self, now: Instant, to: SocketAddr) {
        self.advance_clock(now);
        if let Some(probe) = &mut self.probe
            && probe.addr == to
            && !probe.indirect
        {
            probe.send_failed = true;
            self.start_indirect_probe(now);
        }
    }

    /// Starts the indirect probes and the TCP ping after a missing direct ack.
    pub(super) fn start_indirect_probe(&mut self, now: Instant) {
        let Some(probe) = &mut self.probe else {
            return;
        };
        if probe.indirect || now >= probe.deadline {
            return;
        }
        probe.indirect = true;
        self.timers.cancel(&Timer::ProbeTimeout);
        let (seq_no, deadline) = (probe.seq_no, probe.deadline);
        let Some(target) = self.table.find(&probe.target) else {
            return;
        };
        let us = &self.config.name;
        let relays: Vec<(SocketAddr, bool)> = self
            .table
            .random_sample(&mut self.rng, self.config.indirect_checks, |entry| {
                entry.state == NodeState::Alive && entry.name != *us && entry.name != target.name
            })
            .into_iter()
            .map(|entry| {
                (
                    entry.addr(),
                    entry.versions.protocol_max() >= NACK_VERSION_MIN,
                )
            })
            .collect();
        probe.nacks_expected = relays.iter().filter(|(_, nack)| *nack).count() as u32;
        if self.config.tcp_pings && target.versions.protocol_max() >= TCP_PING_VERSION_MIN {
            probe.tcp = TcpPingState::Silent;
            self.requests.push_back(StreamRequest::Ping {
                to: target.addr(),
                ping: Ping::new(seq_no, target.name.clone()),
                deadline,
            });
        }
        let (addr, port, name) = (target.addr, target.port, target.name.clone());
        for (relay, nack) in relays {
            let request = Message::IndirectPing(IndirectPing {
                seq_no,
                target: addr,
                port,
                node: name.as_str(),
                nack,
                source: None,
            });
            self.send_with_piggyback(relay, &request);
        }
    }

    /// Records the progress of a TCP ping. If the driver reports nothing before the deadline, the
    /// target host counts as unresponsive. Unless UDP is known to be blocked, the probe round keeps
    /// waiting for a UDP ack, and uses the TCP result only when the round ends.
    pub fn handle_tcp_ping(&mut self, seq_no: u32, outcome: TcpPingOutcome) {
        if let Some(name) = self.suspect_for_tcp_ping(seq_no) {
            self.update_suspicion(&name, Suspicion::mark_reachable);
        } else if let Some(probe) = &mut self.probe
            && probe.seq_no == seq_no
        {
            probe.tcp = match outcome {
                TcpPingOutcome::Reached => TcpPingState::Reached,
                TcpPingOutcome::Answered => TcpPingState::Answered,
            };
            let target = probe.target.clone();
            self.update_suspicion(&target, Suspicion::mark_reachable);
            if outcome == TcpPingOutcome::Answered {
                self.record_ack(self.clock, &target);
            }
            if outcome == TcpPingOutcome::Answered && self.is_tcp_only(&target) {
                // UDP to this member is known to be blocked, so end the round now instead of
                // waiting for a UDP ack. If UDP had started working again, the UDP ack would have
                // arrived before the TCP ack.
                self.handle_probe_deadline(self.clock);
            }
        } else if outcome == TcpPingOutcome::Answered
            && let Some((_, name, addr)) = self
                .relay_only_ack
                .take_if(|(relayed, ..)| *relayed == seq_no)
        {
            self.handle_tcp_only_ack(self.clock, name, addr);
        } else if outcome == TcpPingOutcome::Answered && !self.handle_rejoin_ack(seq_no) {
            self.handle_disputed_addr_ack(seq_no);
        }
    }

    /// Ends a probe round in which no UDP ack has arrived.
    pub(super) fn handle_probe_deadline(&mut self, now: Instant) {
        let Some(probe) = self.probe.take() else {
            return;
        };
        self.cancel_probe_timers();
        self.record_probe_duration(&probe, now);
        if probe.tcp == TcpPingState::Answered {
            self.counters.probes_answered_by_tcp_only += 1;
            self.awareness.adjust_score(-1);
            self.handle_tcp_only_ack(now, probe.target, probe.addr);
        } else if probe.is_extra && probe.tcp != TcpPingState::Silent {
            self.counters.probes_failed += 1;
        } else {
            self.counters.probes_failed += 1;
            let delta = match probe.nacks_expected {
                0 => 1,
                expected => expected.saturating_sub(probe.nacks) as i32,
            };
            self.awareness.adjust_score(delta);
            let suspect = FailureReport {
                incarnation: probe.incarnation,
                node: probe.target.clone(),
                from: self.config.name.clone(),
            };
            self.handle_suspect(now, suspect, FailureReportSource::Local);
            self.update_suspicion(&probe.target, |suspicion| match probe.tcp {
                TcpPingState::Silent if !probe.send_failed => {
                    suspicion.mark_unresponsive(now, probe.seq_no);
                }
                TcpPingState::Reached => suspicion.mark_reachable(),
                _ => {}
            });
            self.schedule_reminder(now, probe.target);
        }
        self.start_queued_probe(now, probe.is_extra);
    }

    /// Schedules the next reminder: a suspect message that is resent to the suspect itself, once
    /// per probe interval.
    ///
    /// Reminders are needed because only the suspect can refute, and the suspicion may expire
    /// before the next regular probe reaches it. With reminders, an outage shorter than the
    /// suspicion timeout causes no false death. After a slightly longer outage, the member becomes
    /// alive again at once.
    fn schedule_reminder(&mut self, now: Instant, name: String) {
        let has_capacity = self.reminded_suspects().count() < REMINDED_SUSPECTS_MAX;
        let entry = self.table.find(&name);
        let Some(entry) = entry.filter(|entry| has_capacity && can_still_refute(entry, now)) else {
            return;
        };
        let delay = match suspect_tcp_ping_seq_no(entry, now) {
            Some(_) => self.config.probe_interval / TCP_PINGS_PER_INTERVAL,
            None => self.config.probe_interval,
        };
        self.timers.arm(Timer::Reminder(name), now + delay);
    }

    pub(super) fn remind_suspect(&mut self, now: Instant, name: String) {
        let entry = self.table.find(&name);
        let Some(entry) = entry.filter(|entry| can_still_refute(entry, now)) else {
            return;
        };
        let to = entry.addr();
        if let Some(seq_no) = suspect_tcp_ping_seq_no(entry, now) {
            self.requests.push_back(StreamRequest::Ping {
                to,
                ping: Ping::new(seq_no, name.clone()),
                deadline: now + self.config.probe_interval,
            });
        }
        let suspect = self.encode_suspect(&name, entry.incarnation);
        self.send_datagram(to, &[suspect], false);
        self.counters.suspects_reminded += 1;
        self.schedule_reminder(now, name);
    }

    fn reminded_suspects(&self) -> impl Iterator<Item = &String> {
        self.timers.iter().filter_map(|(_, timer)| match timer {
            Timer::Reminder(name) => Some(name),
            _ => None,
        })
    }

    /// Returns the suspect whose host is being tested by TCP pings with this sequence number.
    fn suspect_for_tcp_ping(&self, seq_no: u32) -> Option<String> {
        let is_tested = |name: &&String| {
            let entry = self.table.find(name);
            entry.is_some_and(|entry| suspect_tcp_ping_seq_no(entry, self.clock) == Some(seq_no))
        };
        self.reminded_suspects().find(is_tested).cloned()
    }

    /// Records the time of a member's latest ack. Only acks prove that the member is up, because a
    /// ping names its target. Other datagrams may come from another node that has taken over the
    /// address.
    pub(super) fn record_ack(&mut self, now: Instant, name: &str) {
        let Some(entry) = self.table.find_mut(name) else {
            return;
        };
        entry.last_ack = Some(now);
        // `Member::silent_since` shows this time only for members that are not alive.
        if entry.state != NodeState::Alive {
            self.members_version += 1;
        }
    }

    fn record_probe_duration(&mut self, probe: &Probe, now: Instant) {
        let took = now.saturating_duration_since(probe.started).as_micros();
        self.counters.probe_micros += u64::try_from(took).unwrap_or(u64::MAX);
    }

    /// Starts the next waiting probe round, if any. Regular and extra rounds alternate if both
    /// wait, for example when all other members are gone.
    fn start_queued_probe(&mut self, now: Instant, after_extra_probe: bool) {
        if after_extra_probe && std::mem::take(&mut self.probe_tick_pending) {
            self.start_regular_probe(now);
        }
        while self.probe.is_none()
            && let Some(target) = self.extra_probes.pop_front()
        {
            self.start_extra_probe(now, target);
        }
        if self.probe.is_none() && std::mem::take(&mut self.probe_tick_pending) {
            self.start_regular_probe(now);
        }
    }

    /// Cancels the current and queued probe rounds without suspecting anyone.
    pub(super) fn abandon_probe(&mut self) {
        self.probe = None;
        self.probe_tick_pending = false;
        self.extra_probes.clear();
        self.cancel_probe_timers();
    }

    fn cancel_probe_timers(&mut self) {
        for timer in [Timer::PingRetry, Timer::ProbeTimeout, Timer::ProbeDeadline] {
            self.timers.cancel(&timer);
        }
    }

    pub(super) fn handle_ack(&mut self, now: Instant, from: SocketAddr, ack: &Ack<&[u8]>) {
        // A member that rejects this node as foreign acks with the inverted sequence number.
        if let Some(probe) = &self.probe
            && [probe.seq_no, !probe.seq_no].contains(&ack.seq_no)
        {
            self.exchange_if_unrecognised(now, probe.addr, ack.payload);
        }
        if let Some(probe) = self.probe.take_if(|probe| probe.seq_no == ack.seq_no) {
            self.cancel_probe_timers();
            self.record_ack(now, &probe.target);
            if !probe.send_failed {
                self.awareness.adjust_score(-1);
            }
            if from == probe.addr {
                self.udp_paths.forget_member(&probe.target);
            } else if probe.tcp == TcpPingState::Answered {
                self.handle_tcp_only_ack(now, probe.target.clone(), probe.addr);
            } else {
                if probe.indirect {
                    self.udp_paths.record_missed_ping(&probe.target);
                }
                self.relay_only_ack = Some((probe.seq_no, probe.target.clone(), probe.addr));
            }
            self.counters.probes_succeeded += 1;
            self.lag
                .record_round_trip(now.saturating_duration_since(probe.started));
            self.record_probe_duration(&probe, now);
            self.start_queued_probe(now, probe.is_extra);
        } else if let Some(relay) = self.relays.remove(&ack.seq_no) {
            self.timers.cancel(&Timer::RelayNack(ack.seq_no));
            self.timers.cancel(&Timer::RelayExpiry(ack.seq_no));
            self.send_ack(relay.requester, relay.seq_no);
        } else if !self.handle_heartbeat(now, from, ack.seq_no)
            && !self.handle_disputed_addr_ack(ack.seq_no)
        {
            self.counters.acks_unknown += 1;
        }
    }

    pub(super) fn handle_nack(&mut self, nack: Nack) {
        match &mut self.probe {
            Some(probe) if probe.seq_no == nack.seq_no => {
                probe.nacks = (probe.nacks + 1).min(probe.nacks_expected);
            }
            _ => self.counters.acks_unknown += 1,
        }
    }

    pub(super) fn handle_ping(&mut self, now: Instant, from: SocketAddr, ping: &Ping<&str>) {
        // Ignore a ping for another name: this node may have taken over that node's address.
        if !ping.node.is_empty() && ping.node != self.config.name {
            self.counters.pings_for_others += 1;
            return;
        }
        if self.detect_ping_to_self(now, ping.seq_no) {
            return;
        }
        self.counters.pings_answered += 1;
        let to = self.reply_address(from, ping.source.as_ref());
        if self.identity.own.is_some() && !self.table.has_entry_with_addr(to) {
            self.send_ack_with_cluster_id(to, ping.seq_no);
        } else {
            self.send_ack(to, ping.seq_no);
        }
    }

    pub(super) fn handle_indirect_ping(
        &mut self,
        now: Instant,
        from: SocketAddr,
        request: &IndirectPing<&str>,
    ) {
        if self.relays.len() >= RELAYED_PINGS_MAX {
            self.counters.relays_refused += 1;
            return;
        }
        let requester = self.reply_address(from, request.source.as_ref());
        let port = match request.port {
            0 => self.config.advertised_port(),
            port => port,
        };
        let target = socket_addr(request.target, port);
        let is_member = match self.table.find(request.node) {
            Some(entry) if entry.addr() == target => true,
            _ => self.table.has_entry_with_addr(target),
        };
        if !is_member {
            // Relay only to members. Otherwise any sender could make this node send datagrams to
            // any address.
            self.counters.relays_refused += 1;
            if request.nack {
                self.send_nack(requester, request.seq_no);
            }
            return;
        }
        let seq_no = self.next_seq_no();
        self.relays.insert(
            seq_no,
            RelayedPing {
                requester,
                seq_no: request.seq_no,
            },
        );
        let timeout = self.config.probe_timeout + self.lag.allowance();
        if request.nack {
            let nack_at = now + timeout.mul_f64(NACK_TIMEOUT_FRACTION);
            self.timers.arm(Timer::RelayNack(seq_no), nack_at);
        }
        self.timers.arm(Timer::RelayExpiry(seq_no), now + timeout);
        self.send_ping(target, seq_no, request.node);
    }

    fn send_ping(&mut self, to: SocketAddr, seq_no: u32, node: &str) {
        self.send_with_piggyback(to, &Message::Ping(Ping::new(seq_no, node)));
    }

    pub(super) fn send_relay_nack(&mut self, seq_no: u32) {
        if let Some(relay) = self.relays.get(&seq_no) {
            self.send_nack(relay.requester, relay.seq_no);
        }
    }

    /// Returns the address to send a reply to. The address in `source` is used only if it has the
    /// datagram's source IP, or belongs to the live member that `source` names. Otherwise the reply
    /// goes to `from`, so that an attacker cannot aim replies at a victim.
    fn reply_address(&self, from: SocketAddr, source: Option<&ReplyAddress<&str>>) -> SocketAddr {
        let Some(source) = source.filter(|source| source.port != 0) else {
            return from;
        };
        let named = socket_addr(source.addr, source.port);
        let is_member = self
            .table
            .find(source.node)
            .is_some_and(|entry| entry.is_live() && entry.addr() == named);
        if named.ip() == from.ip() || is_member {
            named
        } else {
            from
        }
    }

    pub(super) fn send_ack(&mut self, to: SocketAddr, seq_no: u32) {
        let ack = Message::Ack(Ack {
            seq_no,
            payload: &[][..],
        });
        self.send_with_piggyback(to, &ack);
    }

    fn send_nack(&mut self, to: SocketAddr, seq_no: u32) {
        self.send_with_piggyback(to, &Message::Nack(Nack { seq_no }));
    }

    pub(super) fn next_seq_no(&mut self) -> u32 {
        self.seq_no = self.seq_no.wrapping_add(1);
        self.seq_no
    }
}

/// Whether a member is suspect or was just declared dead, and can still raise its incarnation to
/// refute that.
fn can_still_refute(entry: &MemberEntry, now: Instant) -> bool {
    let is_accused = match entry.state {
        NodeState::Suspect => true,
        NodeState::Dead => {
            now.saturating_duration_since(entry.state_change) < REMINDERS_AFTER_DEATH_WINDOW
        }
        NodeState::Alive | NodeState::Left => false,
    };
    is_accused && entry.incarnation < u32::MAX
}

fn suspect_tcp_ping_seq_no(entry: &MemberEntry, now: Instant) -> Option<u32> {
    entry.suspicion.as_ref()?.pending_tcp_ping_seq_no(now)
}
