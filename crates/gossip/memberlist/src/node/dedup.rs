//! Early filter for received messages that would change nothing. In a stable cluster, nearly every
//! alive message is already known, and this filter drops it before it is copied out of the
//! datagram. The `membership` module has the rules for applying messages.

use super::Node;
use super::queue::transmit_limit;
use crate::wire::message::{FailureReport, MessageRef, NodeState, socket_addr};

/// Number of datagrams that the queued membership messages must fill before duplicates count as
/// transmits. That is about ten alive messages.
const LONG_QUEUE_DATAGRAMS: usize = 2;

impl Node {
    /// If a received message is also in the local broadcast queue, counts it as one transmit of the
    /// queued copy, so that the queue drains faster. A member then receives about nine copies
    /// instead of 36, and more if the network loses some.
    ///
    /// This applies only while the queue is long. Go memberlist has no such rule, so many
    /// simultaneous joins in a large cluster fill all its queues for minutes.
    pub(super) fn count_as_transmit(&mut self, message: &MessageRef<'_>) {
        if self.membership_queue.total_bytes() <= LONG_QUEUE_DATAGRAMS * self.packet_budget {
            return;
        }
        let (name, incarnation) = match message {
            MessageRef::Alive(alive) => (alive.node, alive.incarnation),
            MessageRef::Dead(dead) => (dead.node, dead.incarnation),
            _ => return,
        };
        // The queued message about a node always matches its table entry, so compare with the
        // entry.
        let same = self.table.find(name).is_some_and(|entry| {
            let alive = matches!(message, MessageRef::Alive(_));
            entry.incarnation == incarnation && alive == (entry.state == NodeState::Alive)
        });
        if same {
            let limit = transmit_limit(self.config.retransmit_mult, self.table.len());
            self.membership_queue.count_as_transmit(name, limit);
        }
    }

    /// Whether the message is certain to change nothing and needs no reply.
    pub(super) fn is_redundant_message(&self, message: &MessageRef<'_>) -> bool {
        match message {
            MessageRef::Alive(alive) => {
                let port = match alive.port {
                    0 => self.config.advertised_port(),
                    port => port,
                };
                alive.node != self.config.name
                    && self.table.find(alive.node).is_some_and(|entry| {
                        entry.state == NodeState::Alive
                            && alive.incarnation <= entry.incarnation
                            && entry.addr() == socket_addr(alive.addr, port)
                    })
            }
            MessageRef::Suspect(report) => self.is_redundant_report(report, true),
            MessageRef::Dead(report) => self.is_redundant_report(report, false),
            _ => false,
        }
    }

    fn is_redundant_report(&self, report: &FailureReport<&str>, merely_suspect: bool) -> bool {
        // Never filter out these two kinds of report. One about this node may need a refutation.
        // One at the maximum incarnation must reach the code that rejects and counts it.
        if report.node == self.config.name || report.incarnation == u32::MAX {
            return false;
        }
        self.table.find(report.node).is_none_or(|entry| {
            let is_old_suspicion = || match &entry.suspicion {
                Some(suspicion) => !suspicion.is_new_accuser(report.from),
                None => entry.state != NodeState::Alive,
            };
            report.incarnation < entry.incarnation
                || !entry.is_live()
                || merely_suspect && is_old_suspicion()
        })
    }
}
