//! Interface between a simulated node and its application, which plays the role of a real agent.

use std::time::Instant;

use bytes::Bytes;

use crate::node::{Event, Member, Node, StreamRequest};

/// An application on a simulated host. All times come from that host's clock.
pub trait Application {
    /// Handles an event from the node. The application queues its broadcasts directly on `node`,
    /// and returns its requests for TCP connections.
    fn handle_event(&mut self, now: Instant, event: Event, node: &mut Node) -> Vec<StreamRequest>;

    /// Time of the next call to [`Application::handle_timeout`].
    fn poll_timeout(&self) -> Option<Instant> {
        None
    }

    /// Called when the deadline from [`Application::poll_timeout`] has passed.
    fn handle_timeout(&mut self, now: Instant, node: &mut Node) -> Vec<StreamRequest> {
        let _ = (now, node);
        Vec::new()
    }

    /// Returns the application state that opens a state exchange with `peer`. `peer` is `None` if
    /// it is not in the member table, and may be a member that is considered dead.
    fn initial_state(&self, now: Instant, peer: Option<&Member>, join: bool) -> Bytes;

    /// Returns the application state to send in reply to `peer_state`. Called before `peer_state`
    /// is merged.
    fn push_pull_reply(&self, now: Instant, peer_state: &Bytes, join: bool) -> Bytes;

    /// Returns the state that opens an exchange with `peer` without member tables, or `None` for an
    /// exchange with tables. `table_digest` is the digest of the local member table. If the two
    /// sides' digests differ, the application requests a full exchange.
    fn digest_only_request(&self, now: Instant, peer: &Member, table_digest: u64) -> Option<Bytes> {
        let _ = (now, peer, table_digest);
        None
    }

    /// Returns the reply to `peer_state`, which arrived without a member table. Return `None` to
    /// reply with the local member table anyway.
    fn digest_only_reply(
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
    fn new_after_restart(&self, now: Instant) -> Self;
}
