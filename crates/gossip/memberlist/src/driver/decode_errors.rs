//! Classifies invalid input from peers, and logs it with a rate limit.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::wire::WireError;
use crate::wire::error::EncryptionProblem;

/// Repeated errors of one kind from one address are logged again only after this long without such
/// an error.
const LOG_SUPPRESSION_PERIOD: Duration = Duration::from_secs(3600);
/// Maximum number of remembered (error kind, address) pairs. Beyond it, errors for new pairs are
/// not logged until old pairs expire.
const HISTORY_ENTRIES_MAX: usize = 1024;

/// Error kind for input that none of the local keys decrypts.
const ERROR_KIND_ENCRYPTION: &str = "encryption";
/// Error kind for input that should have been encrypted.
const ERROR_KIND_PLAINTEXT: &str = "plaintext";
/// Error kinds for a connection that stalled, and for one that broke. They say nothing about the
/// peer's input or settings.
pub(super) const ERROR_KIND_TIMEOUT: &str = "stream_timeout";
pub(super) const ERROR_KIND_IO: &str = "stream_io";
/// Error kind for a request that a peer closed without a response.
pub(super) const ERROR_KIND_NO_RESPONSE: &str = "stream_no_answer";
/// Error kind for a request that was rejected because of too many others.
pub(super) const ERROR_KIND_BUSY: &str = "stream_busy";
/// Error kind for a message that found the memory of all streams in use.
pub(super) const ERROR_KIND_BUDGET: &str = "stream_budget";

#[derive(Debug, Default)]
struct LastErrorTimesByPeer {
    /// Time of the latest error, by kind and address.
    latest: HashMap<(&'static str, IpAddr), Instant>,
}

impl LastErrorTimesByPeer {
    /// Records an error. Returns whether it is new and should be logged.
    fn record_and_should_log(&mut self, kind: &'static str, peer: IpAddr, now: Instant) -> bool {
        let lasts = |at: &Instant| now.duration_since(*at) < LOG_SUPPRESSION_PERIOD;
        if let Some(latest) = self.latest.get_mut(&(kind, peer)) {
            let lasted = lasts(latest);
            *latest = now;
            return !lasted;
        }
        if self.latest.len() >= HISTORY_ENTRIES_MAX {
            self.latest.retain(|_, at| lasts(at));
            if self.latest.len() >= HISTORY_ENTRIES_MAX {
                return false;
            }
        }
        self.latest.insert((kind, peer), now);
        true
    }
}

/// Logs peer errors, suppressing repeats.
#[derive(Debug, Default)]
pub(super) struct ThrottledErrorLog {
    history: Mutex<LastErrorTimesByPeer>,
}

impl ThrottledErrorLog {
    /// Logs an error, unless this peer caused one of the same kind within the last
    /// [`LOG_SUPPRESSION_PERIOD`].
    pub(super) fn record(&self, kind: &'static str, peer: SocketAddr, reason: &dyn Display) {
        let history = self.history.lock();
        let mut history = history.unwrap_or_else(PoisonError::into_inner);
        let is_new = history.record_and_should_log(kind, peer.ip(), Instant::now());
        drop(history);
        if !is_new {
            return;
        }
        match kind {
            ERROR_KIND_ENCRYPTION => tracing::warn!(
                "{peer} has no gossip key in common with this host, so they ignore each other \
                 ({reason})"
            ),
            ERROR_KIND_PLAINTEXT => tracing::warn!(
                "{peer} does not encrypt its gossip, so this host ignores it ({reason})"
            ),
            ERROR_KIND_TIMEOUT => {
                tracing::warn!(%peer, %reason, remedy = "if this repeats, check the load of the peer and of the network", "a gossip connection timed out");
            }
            ERROR_KIND_IO => tracing::warn!(%peer, %reason, "a gossip connection broke"),
            ERROR_KIND_BUSY => tracing::debug!(%peer, %reason, "too busy for a request"),
            ERROR_KIND_BUDGET => {
                tracing::warn!(%peer, %reason, remedy = "if this repeats, check the load of this host", "too busy for a message of a peer");
            }
            // The peer rejected a request from this host, so omit the usual advice to set an allow
            // list.
            ERROR_KIND_NO_RESPONSE => tracing::warn!(%peer, %reason, "a peer did not respond"),
            "stream_refused" => tracing::warn!(%peer, %reason, "a peer refuses this host"),
            _ => {
                tracing::warn!(%peer, kind, %reason, remedy = "set SIDECAR_GOSSIP_ALLOW to the networks of your hosts", "dropped input of a peer");
            }
        }
    }
}

/// Stable name of an error, for counters.
pub(super) fn error_kind(error: &WireError) -> &'static str {
    match error {
        WireError::Framing(_) => "framing",
        WireError::Label(_) => "label",
        WireError::Encryption(EncryptionProblem::Plaintext) => ERROR_KIND_PLAINTEXT,
        WireError::Encryption(_) => ERROR_KIND_ENCRYPTION,
        WireError::UnknownType { .. } => "unknown_type",
        WireError::EmptyMessage => "empty_message",
        WireError::CompoundTable { .. } => "compound_table",
        WireError::CompoundTruncated { .. } => "compound_truncated",
        WireError::Compression(_) => "compression",
        WireError::Nesting => "nesting",
        WireError::Msgpack { .. } => "msgpack",
        WireError::FieldInvalid { .. } => "field",
        WireError::ClusterMismatch { .. } => "cluster",
        WireError::TooManyMessages => "too_many_messages",
        WireError::Stream(_) => "stream",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_errors_of_a_peer_are_logged_once() {
        let mut history = LastErrorTimesByPeer::default();
        let begin = Instant::now();
        let [one, other] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let mut is_new = |kind, peer, minutes: u64| {
            history.record_and_should_log(kind, peer, begin + Duration::from_secs(60 * minutes))
        };
        assert!(is_new(ERROR_KIND_ENCRYPTION, one, 0) && is_new("msgpack", one, 0));
        assert!(is_new(ERROR_KIND_ENCRYPTION, other, 1));
        for minutes in 1..600 {
            assert!(
                !is_new(ERROR_KIND_ENCRYPTION, one, minutes),
                "after {minutes} min"
            );
        }
        assert!(is_new("msgpack", one, 600), "it had been over for long");
    }

    #[test]
    fn flood_of_peers_costs_bounded_memory() {
        let mut history = LastErrorTimesByPeer::default();
        let begin = Instant::now();
        for peer in 0..5000_u32 {
            history.record_and_should_log("msgpack", IpAddr::from(peer.to_be_bytes()), begin);
        }
        assert_eq!(history.latest.len(), HISTORY_ENTRIES_MAX);
        let later = begin + LOG_SUPPRESSION_PERIOD;
        assert!(history.record_and_should_log("msgpack", IpAddr::from([1, 1, 1, 1]), later));
    }
}
