//! Errors of streams, and the names of their counters.

use std::io;
use std::time::Duration;

use crate::driver::decode_errors;
use crate::node::{MergeError, OtherCluster};
use crate::wire::{SealError, WireError};

/// Error that ended a stream.
#[derive(Debug, thiserror::Error)]
pub(in crate::driver) enum StreamError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("no progress within {0:?} while {1}")]
    Timeout(Duration, &'static str),
    #[error("closed without an answer")]
    NoAnswer,
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("unexpected {0} message")]
    Unexpected(&'static str),
    #[error("peer refuses: {0:?}")]
    Refused(String),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Merge(#[from] MergeError),
    #[error(transparent)]
    OtherCluster(#[from] OtherCluster),
    #[error("this is the address of this node itself")]
    Ourselves,
    #[error("stream memory used up")]
    Budget,
    #[error("too many streams")]
    Busy,
    #[error("no gossip keys")]
    NoKeys,
    #[error("shut down")]
    Stopped,
}

impl StreamError {
    /// Whether the host has neither accepted nor refused a connection request. `HostUnreachable` comes from the
    /// local system, if the host did not answer its ARP or neighbour request, or from a router for the same
    /// reason.
    pub(in crate::driver) fn is_silence(&self) -> bool {
        match self {
            Self::Connect(error) => matches!(
                error.kind(),
                io::ErrorKind::HostUnreachable | io::ErrorKind::TimedOut
            ),
            Self::Timeout(..) => true,
            _ => false,
        }
    }

    /// Whether the host closed an accepted connection without reading it.
    pub(in crate::driver) fn is_reset(&self) -> bool {
        matches!(self, Self::Io(error) if matches!(
            error.kind(),
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
        ))
    }

    pub(in crate::driver) fn kind(&self) -> &'static str {
        match self {
            Self::Connect(_) | Self::Io(_) => "stream_io",
            Self::Timeout(..) => "stream_timeout",
            Self::NoAnswer => "stream_no_answer",
            Self::Wire(error) => decode_errors::kind(error),
            Self::Unexpected(_) => "stream_unexpected",
            Self::Refused(_) => "stream_refused",
            Self::Seal(_) => "seal",
            Self::Merge(_) => "merge",
            Self::OtherCluster(_) => "other_cluster",
            Self::Ourselves => "ourselves",
            Self::Budget => "stream_budget",
            Self::Busy => "stream_busy",
            Self::NoKeys => "encryption",
            Self::Stopped => "stopped",
        }
    }
}
