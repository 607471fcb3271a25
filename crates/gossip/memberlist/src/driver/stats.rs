//! Statistics of a running member.

use std::{
    collections::BTreeMap,
    fmt::Display,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::sync::watch;

use super::decode_errors::PeerErrorLog;
use crate::node::{Counters, Node, TcpOnlyMember};

/// Counters (since the start) and gauges of a running member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Datagrams received.
    pub packets_in: u64,
    /// Datagrams dropped because their source is in no allowed network.
    pub packets_not_allowed: u64,
    /// Bytes of datagrams received.
    pub bytes_in: u64,
    /// Datagrams sent.
    pub packets_out: u64,
    /// Bytes of datagrams sent.
    pub bytes_out: u64,
    /// Datagrams that could not be sent.
    pub packets_unsent: u64,
    /// Connections accepted.
    pub streams_in: u64,
    /// Connections refused because of the limits on open connections, in total and per address.
    pub streams_refused: u64,
    /// Connections closed because their source is in no allowed network.
    pub streams_not_allowed: u64,
    /// Connection attempts by this node, except those that timed out.
    pub streams_out: u64,
    /// Connections that failed: unreachable, too slow, over budget or unreadable.
    pub streams_failed: u64,
    /// Invalid entries skipped in the member tables of peers.
    pub entries_skipped: u64,
    /// TCP pings that this node has acknowledged.
    pub stream_pings_answered: u64,
    /// TCP pings that were ignored because they named another node.
    pub stream_pings_for_others: u64,
    /// Bytes written to connections.
    pub stream_bytes_out: u64,
    /// Completed state exchanges that this node initiated.
    pub exchanges_out: u64,
    /// Total duration of the state exchanges that this node initiated, in microseconds.
    pub exchange_micros: u64,
    /// Total duration of gossip rounds, including the sending of their datagrams, in microseconds.
    pub gossip_micros: u64,
    /// Completed state exchanges that peers initiated.
    pub exchanges_in: u64,
    /// Messages for the application dropped because its event channel was full.
    pub messages_dropped: u64,
    /// Remote states dropped because the application's event channel was full.
    pub states_dropped: u64,
    /// Application broadcasts dropped because the core task's command queue was full.
    pub broadcasts_dropped: u64,
    /// Number of errors in received datagrams and on streams, by error kind.
    pub malformed: BTreeMap<&'static str, u64>,
    /// Counters of the state machine.
    pub node: Counters,
    /// Local health score: 0 is healthy.
    pub health_score: u32,
    /// Members alive or suspect, including this node.
    pub members: usize,
    /// Alive, suspect and dead messages still to be transmitted.
    pub membership_queue: usize,
    /// User broadcasts still to be transmitted.
    pub user_queue: usize,
    /// Whether the node is detached.
    pub is_detached: bool,
}

/// Statistics that all tasks update and [`Handle::stats`](super::Handle::stats) reads.
#[derive(Debug, Default)]
pub(super) struct SharedStats {
    stats: Mutex<Stats>,
    error_log: PeerErrorLog,
    udp_closed: Mutex<Arc<Vec<TcpOnlyMember>>>,
    /// The last peer that was refused because of `Config::refuses_peers`.
    pub(super) refused_peer_tx: watch::Sender<Option<IpAddr>>,
}

impl SharedStats {
    pub(super) fn update(&self, change: impl FnOnce(&mut Stats)) {
        change(&mut self.stats.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub(super) fn snapshot(&self) -> Stats {
        let stats = self.stats.lock();
        stats.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Counts and logs unusable input from a peer.
    pub(super) fn record_invalid_input(
        &self,
        kind: &'static str,
        peer: SocketAddr,
        reason: &dyn Display,
    ) {
        self.update(|stats| *stats.malformed.entry(kind).or_default() += 1);
        self.error_log.record(kind, peer, reason);
    }

    /// Members reachable by TCP but not by UDP.
    pub(super) fn tcp_only_members(&self) -> Arc<Vec<TcpOnlyMember>> {
        let closed = self.udp_closed.lock();
        closed.unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn publish_tcp_only_members(&self, closed: Vec<TcpOnlyMember>) {
        let published = self.udp_closed.lock();
        *published.unwrap_or_else(PoisonError::into_inner) = Arc::new(closed);
    }

    /// Copies the node's statistics. Called after every iteration of the core's event loop.
    pub(super) fn update_from_node(&self, node: &Node, members: usize) {
        self.update(|stats| {
            stats.node = *node.counters();
            stats.is_detached = node.is_detached();
            stats.health_score = node.health_score();
            stats.members = members;
            stats.membership_queue = node.membership_queue_len();
            stats.user_queue = node.user_queue_len();
        });
    }
}

/// A duration in whole microseconds.
pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
