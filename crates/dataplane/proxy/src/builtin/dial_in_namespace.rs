//! Network namespaces of the containers that the proxy reaches only from inside: see [`routes::Tunnels::namespaces`].

use std::{collections::BTreeMap, net::IpAddr, sync::Mutex};

use catalog::Namespace;

use crate::lock;

/// Namespaces by the address of their container.
#[derive(Debug)]
pub(super) struct ContainerNamespaces(Mutex<BTreeMap<IpAddr, Namespace>>);

impl ContainerNamespaces {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Applies the namespaces of new routes.
    pub(super) fn follow(&self, namespaces: &BTreeMap<IpAddr, Namespace>) {
        let mut current = lock(&self.0);
        if *current != *namespaces {
            current.clone_from(namespaces);
        }
    }

    /// Returns the namespace in which to open a socket for `ip`; `None` for that of the proxy.
    pub(super) fn get(&self, ip: IpAddr) -> Option<Namespace> {
        lock(&self.0).get(&ip).copied()
    }
}
