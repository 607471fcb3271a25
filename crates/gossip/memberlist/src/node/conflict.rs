//! Address conflicts: one node name is announced from two addresses.
//!
//! Usually the node has moved: DHCP gave it another address, a new virtual machine took over the
//! name, or the agent restarted with other settings. But two live nodes may also share a name, or
//! an announcement may be forged. To find out, this node pings both addresses for
//! [`Node::address_conflict_timeout`]:
//!
//! | old address | new address | conclusion |
//! | --- | --- | --- |
//! | responds | (either) | two live nodes: [`Event::Conflict`] |
//! | silent | responds | the node has moved |
//! | silent | silent | nothing changes |
//!
//! A move is announced as a leave message followed by an alive message with the new address. The
//! leave is needed because HashiCorp's memberlist and older agents accept a new address only for a
//! node that has left. Both messages share one datagram, so peers never see the node as gone. The
//! memberlist fork in Go Sidecar keeps the old address until it reaps the node, after 30 s.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::membership::FailureReportSource;
use super::table::MemberEntry;
use super::timers::Timer;
use super::{Event, Node, StreamRequest};
use crate::wire::message::{Alive, FailureReport, Message, NodeState, Ping, RawIp, socket_addr};

/// Minimum interval between conflict events for one name.
const CONFLICT_EVENT_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// Maximum number of address conflicts examined at once. A further conflict is ignored until
/// another alive message raises it again.
const ADDRESS_CONFLICTS_MAX: usize = 16;
/// Number of pings sent to each of the two addresses in a conflict. With one third of packets lost,
/// a live node misses all eight in about one conflict out of 200.
const PINGS_PER_DISPUTED_ADDR: u32 = 8;
/// Maximum number of members that are told of an address change directly. The others learn of it by
/// gossip.
const ADDRESS_CHANGE_RECIPIENTS_MAX: usize = 1024;

/// An address conflict under examination.
#[derive(Debug)]
pub(super) struct AddressConflict {
    /// The alive message that claims the name for another address.
    claim: Alive,
    /// The node's old address. In a conflict over the local node's own name, this is instead the
    /// competing address from the alive message `claim`, and the local node's current address
    /// counts as the new one.
    old: DisputedAddr,
    /// The node's new address; `None` in a conflict over the local name.
    new: Option<DisputedAddr>,
    pings: u32,
}

/// One of the two addresses in a conflict, and the state of the pings to it.
#[derive(Debug)]
struct DisputedAddr {
    addr: SocketAddr,
    seq_no: u32,
    /// Whether a node with the disputed name has responded at this address.
    is_answered: bool,
}

impl AddressConflict {
    fn addresses(&mut self) -> impl Iterator<Item = &mut DisputedAddr> {
        std::iter::once(&mut self.old).chain(&mut self.new)
    }
}

impl Node {
    /// How long the old address has to respond before its node counts as moved: two probe
    /// intervals.
    fn address_conflict_timeout(&self) -> Duration {
        2 * self.config.probe_interval.max(self.config.probe_timeout)
    }

    /// Handles an alive message that announces a known node name from a different address.
    pub(super) fn handle_address_conflict(&mut self, now: Instant, alive: &Alive) {
        self.counters.conflicts += 1;
        if let Some(conflict) = self.address_conflicts.get_mut(&alive.node) {
            let same = (conflict.claim.addr, conflict.claim.port) == (alive.addr, alive.port);
            if same && alive.incarnation > conflict.claim.incarnation {
                conflict.claim = alive.clone();
            }
            return;
        }
        let Some(entry) = self.table.find(&alive.node) else {
            return;
        };
        let limits = self.rate_limits.get(&alive.node);
        let reported = limits.and_then(|limits| limits.last_conflict_event);
        if reported.is_some_and(|at| now - at < CONFLICT_EVENT_INTERVAL_MIN)
            || self.address_conflicts.len() >= ADDRESS_CONFLICTS_MAX
        {
            return;
        }
        let (existing, claimed) = (entry.addr(), socket_addr(alive.addr, alive.port));
        let is_own = alive.node == self.config.name;
        let is_live = entry.is_live();
        let conflict = AddressConflict {
            claim: alive.clone(),
            old: self.new_disputed_addr(if is_own { claimed } else { existing }),
            new: (!is_own).then(|| self.new_disputed_addr(claimed)),
            pings: 0,
        };
        self.address_conflicts.insert(alive.node.clone(), conflict);
        if is_own {
            self.events.push_back(Event::Contested);
        } else if is_live {
            // Forward the conflicting alive message to the member that currently has the name. The
            // other node learns of that member from any state exchange. But the member would never
            // learn of the other node, because the conflicting message is not gossiped. It would
            // then mistake the other node's records for old records of its own.
            let claim = self.encode_for_own_cluster(&Message::Alive(alive.clone()));
            self.send_datagram(existing, &[claim], false);
        }
        self.probe_disputed_addrs(now, &alive.node);
    }

    fn new_disputed_addr(&mut self, addr: SocketAddr) -> DisputedAddr {
        DisputedAddr {
            addr,
            seq_no: self.next_seq_no(),
            is_answered: false,
        }
    }

    /// Whether this address is being pinged to resolve an address conflict.
    #[cfg(feature = "sim-checker")]
    pub(crate) fn is_disputed_addr(&self, addr: SocketAddr) -> bool {
        self.address_conflicts.values().any(|conflict| {
            let new = conflict.new.as_ref();
            conflict.old.addr == addr || new.is_some_and(|new| new.addr == addr)
        })
    }

    /// Number of address conflicts under examination.
    #[cfg(feature = "sim-checker")]
    pub(crate) fn address_conflict_count(&self) -> usize {
        self.address_conflicts.len()
    }

    /// Pings the addresses that compete for `name` again, or resolves the conflict after the last
    /// ping.
    pub(super) fn probe_disputed_addrs(&mut self, now: Instant, name: &str) {
        let ping_interval = self.address_conflict_timeout() / PINGS_PER_DISPUTED_ADDR;
        let Some(conflict) = self.address_conflicts.get_mut(name) else {
            return;
        };
        if conflict.pings == PINGS_PER_DISPUTED_ADDR {
            return self.resolve_conflict(now, name);
        }
        conflict.pings += 1;
        let pings = conflict.pings;
        let is_silent = |address: &&mut DisputedAddr| !address.is_answered;
        let silent = conflict.addresses().filter(is_silent);
        let silent: Vec<_> = silent
            .map(|disputed| (disputed.addr, disputed.seq_no))
            .collect();
        self.timers
            .arm(Timer::AddressConflict(name.to_owned()), now + ping_interval);
        for (to, seq_no) in silent {
            let ping = Ping::new(seq_no, name.to_owned());
            if pings == PINGS_PER_DISPUTED_ADDR / 2 && self.config.tcp_pings {
                // Also ping by TCP, in case a firewall drops only UDP.
                self.requests.push_back(StreamRequest::Ping {
                    to,
                    ping: ping.clone(),
                    deadline: now + ping_interval * (PINGS_PER_DISPUTED_ADDR - pings),
                });
            }
            let is_suspect =
                |entry: &MemberEntry| entry.addr() == to && entry.state != NodeState::Alive;
            if self.table.find(name).is_some_and(is_suspect) {
                self.ping_suspect(seq_no, name);
            } else {
                let ping = self.encode_for_own_cluster(&Message::Ping(ping));
                self.send_datagram(to, &[ping], false);
            }
        }
    }

    /// Records an ack from one of the two addresses that announce the same node name. Returns
    /// whether such an ack was expected.
    pub(super) fn handle_disputed_addr_ack(&mut self, seq_no: u32) -> bool {
        let mut addresses = self
            .address_conflicts
            .values_mut()
            .flat_map(AddressConflict::addresses);
        let address = addresses.find(|address| address.seq_no == seq_no);
        address.is_some_and(|address| {
            address.is_answered = true;
            true
        })
    }

    /// Checks whether a received ping is one that this node sent to a disputed address of its own
    /// name. If so, that address also belongs to this host, and the conflict is resolved at once.
    /// Returns whether `seq_no` is such a ping.
    pub(super) fn detect_ping_to_self(&mut self, now: Instant, seq_no: u32) -> bool {
        let name = self.config.name.clone();
        let own = self.address_conflicts.get(&name);
        let is_own = own.is_some_and(|conflict| conflict.old.seq_no == seq_no);
        if is_own {
            self.resolve_conflict(now, &name);
        }
        is_own
    }

    /// Ends an address conflict: decides from the pings whether two live nodes share the name, or
    /// one node has moved.
    fn resolve_conflict(&mut self, now: Instant, name: &str) {
        self.timers.cancel(&Timer::AddressConflict(name.to_owned()));
        let Some(conflict) = self.address_conflicts.remove(name) else {
            return;
        };
        let claimed = socket_addr(conflict.claim.addr, conflict.claim.port);
        let Some(entry) = self.table.find(name) else {
            return;
        };
        // Do nothing in two cases. If the table already has the new address, the node has announced
        // its move in the meantime. If the local node is leaving, announcing a move would send an
        // alive message and so undo the leave.
        if entry.addr() == claimed || self.leaving {
            return;
        }
        match conflict.new {
            _ if conflict.old.is_answered => self.emit_conflict_event(now, &conflict.claim),
            None => self.announce_own_address_change(conflict.claim.incarnation),
            Some(new) if new.is_answered => self.apply_address_change(now, conflict.claim),
            Some(_) => {}
        }
    }

    /// Tells the application that two live nodes have the same name.
    fn emit_conflict_event(&mut self, now: Instant, claim: &Alive) {
        let limits = self.rate_limits.entry(claim.node.clone()).or_default();
        limits.last_conflict_event = Some(now);
        if let Some(entry) = self.table.find(&claim.node) {
            self.events.push_back(Event::Conflict {
                name: claim.node.clone(),
                existing: entry.addr(),
                claimed: socket_addr(claim.addr, claim.port),
            });
        }
    }

    /// Changes another node's address in the table to the one in the alive message `claim`, and
    /// announces the move.
    fn apply_address_change(&mut self, now: Instant, claim: Alive) {
        let name = claim.node.clone();
        let Some(entry) = self.table.find_mut(&name) else {
            return;
        };
        let incarnation = entry.incarnation;
        if entry.is_live() {
            self.handle_dead(
                now,
                FailureReport::leave(&name, incarnation),
                FailureReportSource::Local,
            );
        } else {
            entry.state = NodeState::Left;
        }
        self.handle_alive(now, claim);
        self.counters.moves += 1;
        self.announce_address_change(&name, incarnation);
    }

    /// Changes the address that peers reach us at, and announces the move.
    pub fn set_advertised_ip(&mut self, now: Instant, advertise: IpAddr) {
        self.advance_clock(now);
        if advertise == self.config.advertise || self.leaving {
            return;
        }
        self.config.advertise = advertise;
        self.addr_changed_at = now;
        let name = self.config.name.clone();
        if let Some(entry) = self.table.find_mut(&name) {
            let moved = Alive {
                addr: RawIp::from(advertise),
                ..entry.to_alive_message()
            };
            entry.update_from_alive(&moved);
        }
        self.announce_own_address_change(self.incarnation);
    }

    /// Announces this node's address change: a leave message for the old address, which was used up
    /// to `incarnation`, then an alive message for the current one.
    fn announce_own_address_change(&mut self, incarnation: u32) {
        // Stay below the maximum incarnation, because a leave message at the maximum could never be
        // refuted.
        let left_at = self.incarnation.max(incarnation).min(u32::MAX - 1);
        self.incarnation = left_at + 1;
        self.members_version += 1;
        self.counters.moves += 1;
        let name = self.config.name.clone();
        if let Some(entry) = self.table.find_mut(&name) {
            entry.incarnation = left_at + 1;
            let member = entry.to_member();
            self.events.push_back(Event::Updated(member));
        }
        if !self.is_detached {
            self.announce_address_change(&name, left_at);
        }
    }

    /// Announces that a node has a new address. Sends one datagram to every live member, with a
    /// leave message at incarnation `left_at` followed by the node's current alive message.
    fn announce_address_change(&mut self, name: &str, left_at: u32) {
        let Some(entry) = self.table.find(name) else {
            return;
        };
        let alive = self.encode_for_own_cluster(&Message::Alive(entry.to_alive_message()));
        let leave_message =
            self.encode_for_own_cluster(&Message::Dead(FailureReport::leave(name, left_at)));
        for target in self.sample_live_members(ADDRESS_CHANGE_RECIPIENTS_MAX) {
            self.send_datagram(
                target.to,
                &[leave_message.clone(), alive.clone()],
                target.crc,
            );
        }
        self.membership_queue.push(name.to_owned(), alive);
        self.ensure_gossip_timer();
    }
}
