//! Tracks whether the route of one port is private (restricted to this host, its containers and
//! explicitly allowed clients), and which clients were refused at that port.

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

use sys::lock;

/// Maximum number of refused clients that a port remembers.
const REFUSED_CLIENTS_MAX: usize = 8;

/// State of the access control at one port.
#[derive(Debug, Default)]
pub struct PortAccessControlState {
    is_private: AtomicBool,
    refused: AtomicU64,
    /// The most recently refused clients, oldest first and without duplicates.
    refused_clients: Mutex<Vec<IpAddr>>,
}

impl PortAccessControlState {
    /// Sets whether the port's route is private, meaning that its clients have to pass access
    /// control. Calls `replace_endpoints` to install the route's endpoints.
    ///
    /// The port counts as private for as long as an endpoint of a private route can be selected.
    /// Callers must therefore check [`Self::is_private`] after selecting an endpoint, not before.
    pub fn switch_route(&self, is_private: bool, replace_endpoints: impl FnOnce()) {
        self.is_private.fetch_or(is_private, Release);
        replace_endpoints();
        self.is_private.store(is_private, Release);
        if !is_private {
            // These clients are admitted now, so nothing should suggest a setting for them.
            lock(&self.refused_clients).clear();
        }
    }

    /// Returns whether the route is private, so that its clients have to pass access control.
    pub fn is_private(&self) -> bool {
        self.is_private.load(Acquire)
    }

    /// Counts a refusal. Returns whether it is the first one, which is to be logged.
    pub fn record_refusal(&self, client: IpAddr) -> bool {
        let mut clients = lock(&self.refused_clients);
        clients.retain(|other| *other != client);
        if clients.len() == REFUSED_CLIENTS_MAX {
            clients.remove(0);
        }
        clients.push(client);
        self.refused.fetch_add(1, Relaxed) == 0
    }

    /// Number of refused connections, requests and datagrams.
    pub fn refused_count(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    /// Returns the addresses of the most recently refused clients, oldest first.
    pub fn refused_clients(&self) -> Vec<IpAddr> {
        lock(&self.refused_clients).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_remembers_the_latest_clients_once_each() {
        let gate = PortAccessControlState::default();
        let client = |last| IpAddr::from([10, 0, 0, last]);
        assert!(gate.record_refusal(client(1)));
        for last in (1..=9).chain([5, 5]) {
            assert!(!gate.record_refusal(client(last)));
        }
        assert_eq!(gate.refused_clients(), [2, 3, 4, 6, 7, 8, 9, 5].map(client));
        assert_eq!(gate.refused_count(), 12);
    }

    #[test]
    fn gate_forgets_its_clients_when_it_opens() {
        let gate = PortAccessControlState::default();
        gate.record_refusal([10, 0, 0, 1].into());
        for (is_private, remembered) in [(true, 1), (false, 0)] {
            gate.switch_route(is_private, || {});
            assert_eq!(gate.refused_clients().len(), remembered);
        }
    }

    #[test]
    fn gate_is_private_while_private_endpoints_come_and_go() {
        let gate = PortAccessControlState::default();
        gate.switch_route(false, || assert!(!gate.is_private()));
        gate.switch_route(true, || assert!(gate.is_private()));
        gate.switch_route(false, || assert!(gate.is_private()));
        assert!(!gate.is_private());
    }
}
