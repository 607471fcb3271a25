//! Protocol of the service at a port in http mode, as far as its traffic has shown it: see [`crate::builtin::http`].

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

/// Time without a word from a new client after which the server may be the one to begin. HTTP clients send their
/// request at once, and people hardly notice it.
const SILENCE_MAX: Duration = Duration::from_millis(200);

/// Observations of the protocol of a service.
#[derive(Debug, Default)]
pub(in crate::builtin) struct ObservedProtocol {
    is_http: AtomicBool,
    pub(in crate::builtin) speaks_first: AtomicBool,
}

impl ObservedProtocol {
    /// Time without a word from a new client after which the server may be the one to begin; `None` if it speaks HTTP.
    pub(in crate::builtin) fn silence_max(&self) -> Option<Duration> {
        if self.is_http.load(Relaxed) {
            None
        } else if self.speaks_first.load(Relaxed) {
            Some(Duration::ZERO)
        } else {
            Some(SILENCE_MAX)
        }
    }

    /// Records a response.
    pub(in crate::builtin) fn record_http(&self) {
        // All requests read this, so it is written only once.
        if !self.is_http.load(Relaxed) {
            self.is_http.store(true, Relaxed);
        }
    }

    /// Forgets what is known, for another service at the port.
    pub(in crate::builtin) fn forget(&self) {
        self.is_http.store(false, Relaxed);
        self.speaks_first.store(false, Relaxed);
    }
}
