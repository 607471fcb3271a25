//! Event counters of a node. They never decrease.

/// Event counters. All start from zero with the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Probe rounds that ended with an ack by datagram.
    pub probes_succeeded: u64,
    /// Pings repeated after a missing ack.
    pub pings_repeated: u64,
    /// UDP pings from other nodes that this node has acknowledged.
    pub pings_answered: u64,
    /// Probe rounds in which only the TCP ping succeeded, so the UDP path to that member is broken.
    pub probes_answered_by_tcp_only: u64,
    /// Members found to be reachable only by TCP.
    pub udp_closed: u64,
    /// Probe rounds without any response.
    pub probes_failed: u64,
    /// Probe rounds whose deadline was extended because this node's own health score was poor.
    pub probes_stretched: u64,
    /// Total duration of all probe rounds, until their ack or their end, in microseconds.
    pub probe_micros: u64,
    /// Acks and nacks that no request was waiting for.
    pub acks_unknown: u64,
    /// Pings that were ignored because they named another node.
    pub pings_for_others: u64,
    /// Pings and relay requests dropped because their datagram contained more than four such
    /// requests.
    pub requests_over_limit: u64,
    /// Requests to relay a ping that were rejected, because the target was not in the member table
    /// or too many relayed pings were outstanding.
    pub relays_refused: u64,
    /// Alive messages that were applied, either adding a member or updating a known one.
    pub announcements_applied: u64,
    /// Members that became suspect.
    pub suspicions: u64,
    /// Suspicions whose timeouts were extended because members lack CPU time.
    pub suspicions_stretched: u64,
    /// Suspicions that expired at this node.
    pub deaths_declared: u64,
    /// Suspicions that expired before they had enough confirmations from other members to reach the
    /// minimum timeout.
    pub deaths_unconfirmed: u64,
    /// Suspicions that ended early because the host did not respond to TCP connection attempts.
    pub silent_deaths: u64,
    /// Members that became dead or left, from any source.
    pub deaths_applied: u64,
    /// Suspect or dead messages about this node that it refuted.
    pub refutations: u64,
    /// Suspect or dead messages about this node whose incarnation was so far above this node's
    /// incarnation that they must be corrupt or forged.
    pub far_accusations: u64,
    /// Suspect or dead messages dropped because their incarnation was `u32::MAX`, which the accused
    /// node could never refute.
    pub irrefutable_refused: u64,
    /// Suspect messages resent to members that had restarted and did not know that they were
    /// suspected.
    pub accusations_repeated: u64,
    /// Members contacted directly to verify a dead message, or a peer's member table that listed
    /// them as suspect or dead.
    pub accused_asked: u64,
    /// Members that were asked directly to refute a suspect or dead report, and did so in time.
    pub accused_answered: u64,
    /// Long-dead members accepted as alive without a newer incarnation, because many members were
    /// rejoining at once.
    pub believed_back: u64,
    /// Times that this node resent its alive message in reply to a suspect or dead message that it
    /// had already refuted.
    pub old_accusations_answered: u64,
    /// Suspect messages resent to suspects that this node could not reach.
    pub suspects_reminded: u64,
    /// Alive messages that announced a known node name from a different address.
    pub conflicts: u64,
    /// Address changes that this node detected and announced, including its own.
    pub moves: u64,
    /// New members rejected because the table was full.
    pub members_refused: u64,
    /// State exchanges merged.
    pub merges: u64,
    /// State exchanges rejected because of incompatible protocol versions.
    pub merges_refused: u64,
    /// Stalls of this process that were long enough to make it extend its suspicion timeouts.
    pub late_wakeups: u64,
    /// Failed members and missing seeds that were contacted again.
    pub rejoin_attempts: u64,
    /// Queued alive, suspect and dead messages that were dropped because the queue was full.
    pub announcements_overflowed: u64,
    /// User broadcasts too long for a datagram, sent by stream instead.
    pub broadcasts_by_stream: u64,
    /// User broadcasts too long for any transport, dropped.
    pub broadcasts_too_long: u64,
    /// User broadcasts dropped because the queue was full.
    pub broadcasts_overflowed: u64,
    /// Application messages that were received again and not delivered.
    pub messages_repeated: u64,
    /// Application messages that this node lacked and requested from a peer (lazy push).
    pub messages_wanted: u64,
    /// Repeated requests for missing application messages, sent because the earlier request got no
    /// response.
    pub messages_wanted_again: u64,
    /// State exchanges started because requested messages did not arrive.
    pub messages_given_up: u64,
    /// Messages sent to members that requested them.
    pub messages_fetched: u64,
    /// Gossip rounds, including those without broadcasts.
    pub gossip_rounds: u64,
    /// Datagrams with broadcasts that were sent immediately, without waiting for the next gossip
    /// round.
    pub eager_datagrams: u64,
}
