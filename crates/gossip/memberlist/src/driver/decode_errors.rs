//! Classifies invalid input from peers, and logs it with a rate limit.

use std::{
    fmt::Display,
    net::SocketAddr,
    sync::Mutex,
    time::{Duration, Instant},
};

use sys::log::log_limiter::LogLimiter;

use crate::wire::{WireError, error::EncryptionProblem};

/// Errors of one kind from one address are logged once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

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

/// Logs peer errors, suppressing repeats.
#[derive(Debug)]
pub(super) struct PeerErrorLog(Mutex<LogLimiter>);

impl Default for PeerErrorLog {
    fn default() -> Self {
        Self(Mutex::new(LogLimiter::new(LOG_INTERVAL)))
    }
}

impl PeerErrorLog {
    pub(super) fn record(&self, kind: &'static str, peer: SocketAddr, reason: &dyn Display) {
        let key = format!("{kind} {}", peer.ip());
        if !sys::lock(&self.0).try_admit_message(&key, Instant::now()) {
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
