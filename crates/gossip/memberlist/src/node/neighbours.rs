//! Neighbour monitoring. The live members form a ring ordered by name, and each watches the next
//! one in addition to its regular probes. So an unresponsive host is noticed within about one probe
//! interval even in the worst case.
//!
//! Pinging the neighbour in each interval would make up half of all idle traffic. Instead, each
//! member sends a heartbeat to its watcher, which probes it only when the heartbeat is late. A
//! member that sends no heartbeats is probed in each interval.

use std::net::SocketAddr;
use std::time::Instant;

use super::Node;
use super::timers::Timer;
use crate::wire::message::NodeState;

/// How long to wait for the next heartbeat before probing the neighbour, in probe intervals.
const HEARTBEAT_TIMEOUT_INTERVALS: f64 = 1.05;

/// Names of this node's predecessor and successor when the live members are ordered by name in a
/// ring.
#[derive(Debug, Default)]
pub(super) struct RingNeighbours {
    /// The `members_version` for which the neighbours were computed.
    version: Option<u64>,
    watcher: Option<String>,
    watched: Option<String>,
}

/// Returns the sequence number of the heartbeats that the named node sends. A heartbeat is an
/// unsolicited ack, which other implementations and older versions ignore. The number is derived
/// from the sender's name, so that a different node that has taken over the address is not mistaken
/// for the sender.
pub(super) fn heartbeat_seq_no(name: &str) -> u32 {
    crc32fast::hash(name.as_bytes())
}

impl Node {
    fn ring_neighbours(&mut self) -> &RingNeighbours {
        let version = Some(self.members_version);
        if self.neighbours.version != version {
            let us = &self.config.name;
            let live = self.table.iter().filter(|entry| entry.is_live());
            let others = live.map(|entry| &entry.name).filter(|name| *name != us);
            // Sort so that the ring starts right after this member.
            let places = others.map(|name| (name < us, name));
            self.neighbours = RingNeighbours {
                version,
                watcher: places.clone().max().map(|(_, name)| name.clone()),
                watched: places.min().map(|(_, name)| name.clone()),
            };
        }
        &self.neighbours
    }

    /// Probes the watched member, unless it is already suspect.
    pub(super) fn probe_neighbour(&mut self, now: Instant) {
        if let Some(name) = self.ring_neighbours().watched.clone()
            && let Some(neighbour) = self.table.find(&name)
            && neighbour.state == NodeState::Alive
        {
            self.request_extra_probe(now, name);
        }
    }

    /// Sends a heartbeat to the member that watches this node. Nothing is sent if that member runs
    /// an implementation without neighbour monitoring.
    pub(super) fn send_heartbeat(&mut self) {
        if let Some(name) = self.ring_neighbours().watcher.clone()
            && let Some(watcher) = self.table.find(&name)
            && self.supports_lazy_push(watcher)
        {
            self.send_ack(watcher.addr(), heartbeat_seq_no(&self.config.name));
        }
    }

    /// Checks whether an ack is a heartbeat from the watched neighbour, and if so postpones the
    /// next probe of that neighbour. Returns whether it was a heartbeat.
    pub(super) fn handle_heartbeat(&mut self, now: Instant, from: SocketAddr, seq_no: u32) -> bool {
        let Some(name) = self.ring_neighbours().watched.clone() else {
            return false;
        };
        let is_heartbeat = seq_no == heartbeat_seq_no(&name)
            && self.timers.is_armed(&Timer::NeighbourProbe)
            && (self.table.find(&name)).is_some_and(|entry| entry.addr() == from);
        if is_heartbeat {
            self.record_ack(now, &name);
            let timeout = self
                .config
                .probe_interval
                .mul_f64(HEARTBEAT_TIMEOUT_INTERVALS);
            self.timers.arm(Timer::NeighbourProbe, now + timeout);
        }
        is_heartbeat
    }
}
