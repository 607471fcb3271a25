//! Errors of streams, and the names of their counters.

use std::{io, time::Duration};

use crate::{
    driver::decode_errors,
    node::{IncompatibleVersionError, OtherClusterError},
    wire::{SealError, WireError, error::EncryptionProblem},
};

/// Error of a failed exchange with one peer. Nothing changed; a retry helps once the cause is gone.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct PeerRequestError {
    /// Machine-readable cause.
    pub kind: PeerRequestErrorKind,
    /// Human-readable description.
    pub reason: String,
}

/// Cause of a [`PeerRequestError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRequestErrorKind {
    /// The connection could not be opened, or broke.
    Unreachable,
    /// The host accepted the connection, and reset it.
    Reset,
    /// The peer did not respond in time. It may not have accepted the connection.
    Timeout,
    /// The peer accepted the connection, but the exchange did not finish in time.
    Stalled,
    /// The peer has too many requests at the moment.
    Busy,
    /// The peer closed the connection without responding.
    NoResponse,
    /// The peer responded with an error.
    Refused,
    /// The peer stays alone; see [`Config::refuses_peers`](crate::Config::refuses_peers).
    Closed,
    /// This node has no key that decrypts the response.
    Encryption,
    /// The response should have been encrypted.
    Plaintext,
    /// The peer has another label.
    Label,
    /// The peer has another cluster name.
    ClusterName,
    /// The peer belongs to another cluster of the same name.
    OtherCluster,
    /// The response is unreadable, or does not match the request.
    Malformed,
    /// The application did not send the request, because the peer does not support it.
    Unsupported,
    /// This node could not send the request or use the response, for example because it is busy.
    Local,
}

impl PeerRequestError {
    /// Creates an error.
    pub fn new(kind: PeerRequestErrorKind, reason: &str) -> Self {
        let reason = reason.to_owned();
        Self { kind, reason }
    }

    /// Whether the cause may be that the two nodes have no common gossip key.
    pub fn suggests_key_mismatch(&self) -> bool {
        use PeerRequestErrorKind::{Closed, Encryption, NoResponse, Plaintext, Refused};
        matches!(
            self.kind,
            Encryption | Plaintext | Refused | Closed | NoResponse
        )
    }
}

impl From<&StreamError> for PeerRequestError {
    fn from(error: &StreamError) -> Self {
        Self {
            kind: error.kind(),
            reason: error.to_string(),
        }
    }
}

/// The error reply of a node that refuses all peers. Agents recognise it, and other programs show
/// it to their operator.
pub(super) const CLOSED_REPLY: &str = "this host admits no other; set SIDECAR_SEEDS on it, or start a new cluster with `sidecar invite`";

/// Error that ended a stream.
#[derive(Debug, thiserror::Error)]
pub(in crate::driver) enum StreamError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("no progress within {0:?} while connecting")]
    ConnectTimeout(Duration),
    #[error("no progress within {0:?} while {1}")]
    Timeout(Duration, &'static str),
    #[error("closed without an answer")]
    NoResponse,
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("unexpected {0} message")]
    Unexpected(&'static str),
    #[error("peer refuses: {0:?}")]
    Refused(String),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Merge(#[from] IncompatibleVersionError),
    #[error(transparent)]
    OtherCluster(#[from] OtherClusterError),
    #[error("this is the address of this node itself")]
    Ourselves,
    #[error("stream memory used up")]
    Budget,
    /// The text is also the error reply by which peers recognise a busy member.
    #[error("too many streams")]
    Busy,
    #[error("peer is busy")]
    PeerBusy,
    #[error(
        "it has neither a key nor seeds, and admits no other host until it gets SIDECAR_SEEDS or runs `sidecar invite`"
    )]
    PeerClosed,

    #[error("shut down")]
    Stopped,
}

impl StreamError {
    /// Whether the host neither accepted nor refused the connection. `HostUnreachable` counts,
    /// because the local system or a router reports it when the host does not respond to ARP or
    /// neighbour discovery.
    pub(in crate::driver) fn is_unresponsive(&self) -> bool {
        match self {
            Self::Connect(error) => matches!(
                error.kind(),
                io::ErrorKind::HostUnreachable | io::ErrorKind::TimedOut
            ),
            Self::ConnectTimeout(_) => true,
            _ => false,
        }
    }

    /// Whether the host closed an accepted connection without reading it.
    fn is_reset(&self) -> bool {
        matches!(self, Self::Io(error) if matches!(
            error.kind(),
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
        ))
    }

    fn kind(&self) -> PeerRequestErrorKind {
        match self {
            Self::Io(_) if self.is_reset() => PeerRequestErrorKind::Reset,
            Self::Connect(_) | Self::Io(_) => PeerRequestErrorKind::Unreachable,
            Self::ConnectTimeout(_) => PeerRequestErrorKind::Timeout,
            Self::Timeout(..) => PeerRequestErrorKind::Stalled,
            Self::PeerBusy => PeerRequestErrorKind::Busy,
            Self::PeerClosed => PeerRequestErrorKind::Closed,
            Self::NoResponse => PeerRequestErrorKind::NoResponse,
            Self::Refused(_) => PeerRequestErrorKind::Refused,
            Self::Wire(WireError::Encryption(EncryptionProblem::Plaintext)) => {
                PeerRequestErrorKind::Plaintext
            }
            Self::Wire(WireError::Encryption(_)) => PeerRequestErrorKind::Encryption,
            Self::Wire(WireError::Label(_)) => PeerRequestErrorKind::Label,
            Self::Wire(WireError::ClusterMismatch { .. }) => PeerRequestErrorKind::ClusterName,
            Self::Wire(_) | Self::Unexpected(_) => PeerRequestErrorKind::Malformed,
            Self::OtherCluster(_) => PeerRequestErrorKind::OtherCluster,
            Self::Seal(_)
            | Self::Merge(_)
            | Self::Ourselves
            | Self::Budget
            | Self::Busy
            | Self::Stopped => PeerRequestErrorKind::Local,
        }
    }

    /// Returns the stable name under which this error is counted.
    pub(in crate::driver) fn counter_name(&self) -> &'static str {
        match self {
            Self::Connect(_) | Self::Io(_) => decode_errors::ERROR_KIND_IO,
            Self::ConnectTimeout(_) | Self::Timeout(..) => decode_errors::ERROR_KIND_TIMEOUT,
            Self::NoResponse => decode_errors::ERROR_KIND_NO_RESPONSE,
            Self::Wire(error) => decode_errors::error_kind(error),
            Self::Unexpected(_) => "stream_unexpected",
            Self::Refused(_) | Self::PeerClosed => "stream_refused",
            Self::Seal(_) => "seal",
            Self::Merge(_) => "merge",
            Self::OtherCluster(_) => "other_cluster",
            Self::Ourselves => "ourselves",
            Self::Budget => decode_errors::ERROR_KIND_BUDGET,
            Self::Busy | Self::PeerBusy => decode_errors::ERROR_KIND_BUSY,

            Self::Stopped => "stopped",
        }
    }
}
