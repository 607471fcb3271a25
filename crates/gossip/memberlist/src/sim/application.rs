//! Interface between a simulated node and its application, which plays the role of a real agent.

use std::time::Instant;

use bytes::Bytes;

use crate::node::{Event, Member, Node, StreamRequest};

/// An application on a simulated host. All times come from that host's clock.
pub trait Application {
    /// Handles an event of the node. Broadcasts go into `node`; requests for connections are
    /// returned.
    fn handle_event(&mut self, now: Instant, event: Event, node: &mut Node) -> Vec<StreamRequest>;

    /// Time of the next call to [`Application::handle_timeout`].
    fn poll_timeout(&self) -> Option<Instant> {
        None
    }

    /// Handles the expiry of the deadline.
    fn handle_timeout(&mut self, now: Instant, node: &mut Node) -> Vec<StreamRequest> {
        let _ = (now, node);
        Vec::new()
    }

    /// Returns the state that opens a state exchange with `peer`. The peer is `None` if unknown,
    /// and may be considered dead.
    fn initial_state(&self, now: Instant, peer: Option<&Member>, join: bool) -> Bytes;

    /// Returns the reply to the peer's state `theirs`. Called before that state is merged.
    fn reply(&self, now: Instant, peer_state: &Bytes, join: bool) -> Bytes;

    /// Returns the state that opens an exchange with `peer` without tables, where `members` is the
    /// digest of the local table. `None` requests an exchange with tables. If the digests differ,
    /// the application requests a full exchange.
    fn initial_state_without_table(
        &self,
        now: Instant,
        peer: &Member,
        table_digest: u64,
    ) -> Option<Bytes> {
        let _ = (now, peer, table_digest);
        None
    }

    /// Returns the reply to the peer's state `theirs`, which arrived without a member table. Return
    /// `None` to reply with the local member table anyway.
    fn reply_without_table(
        &self,
        now: Instant,
        peer_state: &Bytes,
        table_digest: u64,
    ) -> Option<Bytes> {
        let _ = (now, peer_state, table_digest);
        None
    }

    /// Returns the application as it is after a restart, with its in-memory state lost.
    #[must_use]
    fn restarted(&self, now: Instant) -> Self;
}
