//! Connection limits. Requests and streaming watchers have separate limits, so that neither can
//! starve the other.

use sys::process::descriptors;

/// Maximum number of non-streaming connections; further ones wait in the listener's backlog.
pub const NON_STREAMING_CONNECTIONS_MAX: usize = 1024;
/// Maximum number of watchers (clients of a streaming response); further ones are rejected.
pub const STREAMING_CLIENTS_MAX: usize = 16_384;

/// Connection limits of one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ConnectionLimits {
    pub(super) connections: usize,
    pub(super) watchers: usize,
}

impl ConnectionLimits {
    /// Derives the limits from the file descriptor limit of this process.
    pub(super) fn for_this_process() -> Self {
        Self::from_fd_limit(descriptors::open_files_limit())
    }

    /// Derives the limits from the file descriptor limit `limit`.
    ///
    /// Streaming clients may use at most a quarter of the descriptors, and other API connections an
    /// eighth. The rest is left for gossip, health checks and DNS, and for the proxy if it runs in
    /// this process.
    fn from_fd_limit(limit: usize) -> Self {
        Self {
            connections: NON_STREAMING_CONNECTIONS_MAX.min(limit / 8).max(1),
            watchers: STREAMING_CLIENTS_MAX.min(limit / 4).max(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchers_never_take_all_descriptors() {
        for (descriptors, connections, watchers) in [
            (usize::MAX, 1024, 16_384),
            (1 << 20, 1024, 16_384),
            (20_000, 1024, 5_000),
            (1024, 128, 256),
            (64, 8, 16),
            (1, 1, 1),
        ] {
            let limits = ConnectionLimits {
                connections,
                watchers,
            };
            assert_eq!(ConnectionLimits::from_fd_limit(descriptors), limits);
        }
    }
}
