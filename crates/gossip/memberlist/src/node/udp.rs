//! Gossip with members that respond to TCP but never to UDP, for example behind a firewall that
//! only allows TCP.
//!
//! Such a member counts as alive, but does not receive gossip. Each gossip datagram to it is
//! therefore replaced by a state exchange, at most one per [`TCP_ONLY_EXCHANGE_INTERVAL_MIN`].
//! Every kind of peer supports state exchanges, and they transfer members and messages in both
//! directions. Pings by UDP continue, and the first ack ends this state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{Node, StreamRequest, timers::Timer};

/// UDP to a member counts as blocked after this many consecutive probe rounds in which only the TCP
/// ping succeeded. Each round sends ten UDP pings.
const TCP_ONLY_PROBES_UNTIL_BLOCKED: u32 = 3;
/// Minimum time between two state exchanges with a member that is reachable only by TCP. These
/// exchanges replace the gossip datagrams to that member.
const TCP_ONLY_EXCHANGE_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Maximum number of members tracked as possibly or certainly unreachable by UDP.
const TRACKED_UDP_PATHS_MAX: usize = 1024;

/// A member that responds on its TCP port but not on its UDP port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TcpOnlyMember {
    /// The member's name.
    pub name: String,
    /// The member's gossip address.
    pub addr: SocketAddr,
    /// Whether datagrams from the member arrive here, meaning that UDP is blocked only towards it.
    pub is_heard: bool,
}

/// State of the UDP path to a member that has answered only by TCP.
#[derive(Debug)]
struct MemberUdpPath {
    addr: SocketAddr,
    rounds: u32,
    is_heard: bool,
    exchanged: Option<Instant>,
}

impl MemberUdpPath {
    fn is_blocked(&self) -> bool {
        self.rounds >= TCP_ONLY_PROBES_UNTIL_BLOCKED
    }
}

/// UDP paths that may be blocked, by member name.
#[derive(Debug, Default)]
pub(super) struct BlockedUdpPathTracker {
    paths: BTreeMap<String, MemberUdpPath>,
    version: u64,
    /// Names of the members that missed a direct ping although they are up.
    unanswered: BTreeSet<String>,
}

impl BlockedUdpPathTracker {
    /// Stops tracking the UDP path to a member, because it has responded by UDP or is dead.
    pub(super) fn forget_member(&mut self, name: &str) {
        let removed = self.paths.remove(name);
        self.version += u64::from(removed.is_some_and(|path| path.is_blocked()));
    }

    /// Records that a member missed a direct ping although it is up.
    pub(super) fn record_missed_ping(&mut self, name: &str) {
        if self.unanswered.len() < TRACKED_UDP_PATHS_MAX {
            self.unanswered.insert(name.to_owned());
        }
    }

    /// Records that a datagram has arrived from this address, so UDP works in that direction.
    pub(super) fn record_datagram_received(&mut self, from: SocketAddr) {
        for path in self.paths.values_mut().filter(|path| path.addr == from) {
            if !std::mem::replace(&mut path.is_heard, true) {
                self.version += 1;
            }
        }
    }
}

impl Node {
    /// Returns and clears the names of members that missed a direct ping although they are up, as
    /// shown by a relayed ack or a refutation.
    pub fn take_missed_pings(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.udp_paths.unanswered)
    }

    /// Members that are reachable only by TCP, ordered by name.
    pub fn tcp_only_members(&self) -> Vec<TcpOnlyMember> {
        let closed = self
            .udp_paths
            .paths
            .iter()
            .filter(|(_, path)| path.is_blocked());
        let closed = closed.map(|(name, path)| TcpOnlyMember {
            name: name.clone(),
            addr: path.addr,
            is_heard: path.is_heard,
        });
        closed.collect()
    }

    /// Returns a counter that increases whenever [`Node::tcp_only_members`] may have changed.
    pub fn tcp_only_members_version(&self) -> u64 {
        self.udp_paths.version
    }

    /// Whether the named member is reachable only by TCP.
    pub(super) fn is_tcp_only(&self, name: &str) -> bool {
        self.udp_paths
            .paths
            .get(name)
            .is_some_and(MemberUdpPath::is_blocked)
    }

    /// Handles a probe round in which only the TCP ping succeeded. Gossip to the member may have
    /// been lost too, so this starts a state exchange with it. While it is not yet certain that UDP
    /// is blocked, this also probes the member again at once.
    pub(super) fn handle_tcp_only_ack(&mut self, now: Instant, name: String, addr: SocketAddr) {
        let udp = &mut self.udp_paths;
        if udp.paths.len() >= TRACKED_UDP_PATHS_MAX && !udp.paths.contains_key(&name) {
            return;
        }
        // If UDP is already blocked for one member, it is most likely blocked for all. A single
        // probe round in which only the TCP ping succeeded is then enough evidence.
        let others = udp.paths.values().any(MemberUdpPath::is_blocked);
        let path = udp.paths.entry(name.clone()).or_insert(MemberUdpPath {
            addr,
            rounds: if others {
                TCP_ONLY_PROBES_UNTIL_BLOCKED - 1
            } else {
                0
            },
            is_heard: false,
            exchanged: None,
        });
        path.addr = addr;
        if path.is_blocked() {
            return;
        }
        path.rounds += 1;
        if path.is_blocked() {
            udp.version += 1;
            self.counters.udp_closed += 1;
        } else {
            self.request_extra_probe(now, name.clone());
        }
        self.push_pull_tcp_only(now, &name);
    }

    /// Exchanges states with a member that is reachable only by TCP. If the last exchange was too
    /// recent, the new one is delayed. It must not be skipped, because the broadcast that triggered
    /// it may leave the queue before it can trigger another.
    pub(super) fn push_pull_tcp_only(&mut self, now: Instant, name: &str) {
        let Some(path) = self.udp_paths.paths.get_mut(name) else {
            return;
        };
        let next = path.exchanged.map(|at| at + TCP_ONLY_EXCHANGE_INTERVAL_MIN);
        match next.filter(|next| now < *next) {
            Some(next) => self.timers.arm(Timer::Exchange(name.to_owned()), next),
            None => {
                path.exchanged = Some(now);
                self.requests
                    .push_back(StreamRequest::push_pull_table_optional(path.addr));
            }
        }
    }

    /// Requests a state exchange with `to` if UDP to that address may be blocked. Returns `true` if
    /// UDP is known to be blocked, in which case the caller should not send its gossip datagram.
    pub(super) fn exchange_if_udp_blocked(&mut self, to: SocketAddr) -> bool {
        let mut paths = self.udp_paths.paths.iter();
        let doubtful = paths.find(|(_, path)| path.addr == to);
        let Some((name, is_closed)) =
            doubtful.map(|(name, path)| (name.clone(), path.is_blocked()))
        else {
            return false;
        };
        self.push_pull_tcp_only(self.clock, &name);
        is_closed
    }
}
