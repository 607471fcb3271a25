//! Tracks what the traffic on a port in http mode shows about its service's real protocol: see
//! [`crate::builtin::http`].

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

/// How long a new client may stay silent before the proxy assumes that the server may speak first.
/// HTTP clients send their request immediately, and people hardly notice this delay.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(200);

/// What a service's traffic has shown about its protocol: whether it is HTTP, or the server speaks
/// first.
#[derive(Debug, Default)]
pub(in crate::builtin) struct ObservedServiceProtocol {
    is_http: AtomicBool,
    pub(in crate::builtin) speaks_first: AtomicBool,
}

impl ObservedServiceProtocol {
    /// Returns how long a new client may stay silent before the proxy assumes that the server may
    /// speak first; `None` if the service is known to speak HTTP.
    pub(in crate::builtin) fn client_first_byte_timeout(&self) -> Option<Duration> {
        if self.is_http.load(Relaxed) {
            None
        } else if self.speaks_first.load(Relaxed) {
            Some(Duration::ZERO)
        } else {
            Some(FIRST_BYTE_TIMEOUT)
        }
    }

    /// Records that the service has sent an HTTP response.
    pub(in crate::builtin) fn record_http(&self) {
        // Write the flag only once, since all threads read it for every request.
        if !self.is_http.load(Relaxed) {
            self.is_http.store(true, Relaxed);
        }
    }

    /// Forgets what was observed about the protocol. Called when another service takes over the
    /// port.
    pub(in crate::builtin) fn reset(&self) {
        self.is_http.store(false, Relaxed);
        self.speaks_first.store(false, Relaxed);
    }
}
