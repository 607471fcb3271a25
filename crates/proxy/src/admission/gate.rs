//! Whether the route of one port is private, and the clients that it has refused.

use std::{
    net::IpAddr,
    sync::{
        Mutex,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
};

use host::lock;

/// State of admission at one port.
#[derive(Debug, Default)]
pub struct Gate {
    is_private: AtomicBool,
    refused: AtomicU64,
    last_refused: Mutex<Option<IpAddr>>,
}

impl Gate {
    /// Follows a route, whose endpoints `replace_endpoints` puts in force. The gate is private for as long as a private
    /// endpoint can be selected, so callers ask [`Self::is_private`] after their selection.
    pub fn follow(&self, is_private: bool, replace_endpoints: impl FnOnce()) {
        self.is_private.fetch_or(is_private, Release);
        replace_endpoints();
        self.is_private.store(is_private, Release);
    }

    /// Returns whether clients need admission.
    pub fn is_private(&self) -> bool {
        self.is_private.load(Acquire)
    }

    /// Counts a refusal. Returns whether it is the first one, which is to be logged.
    pub fn record_refusal(&self, client: IpAddr) -> bool {
        let previous = lock(&self.last_refused).replace(client);
        self.refused.fetch_add(1, Relaxed);
        previous.is_none()
    }

    /// Number of refused connections, requests and datagrams.
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    /// Address of the client that was refused last.
    pub fn last_refused(&self) -> Option<IpAddr> {
        *lock(&self.last_refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_is_private_while_private_endpoints_come_and_go() {
        let gate = Gate::default();
        gate.follow(false, || assert!(!gate.is_private()));
        gate.follow(true, || assert!(gate.is_private()));
        gate.follow(false, || assert!(gate.is_private()));
        assert!(!gate.is_private());
    }
}
