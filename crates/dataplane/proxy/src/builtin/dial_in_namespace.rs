//! Network namespaces of containers that the proxy can reach only by opening its socket inside the
//! container's namespace: see [`routes::TunnelProxyConfig::namespaces`].

use std::{collections::BTreeMap, net::IpAddr, sync::Mutex};

use catalog::NetworkNamespace;

use crate::lock;

/// Network namespaces of containers, keyed by the container's IP address.
#[derive(Debug)]
pub(super) struct ContainerNamespaces(Mutex<BTreeMap<IpAddr, NetworkNamespace>>);

impl ContainerNamespaces {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Replaces the stored namespaces with those of the newest routes.
    pub(super) fn update(&self, namespaces: &BTreeMap<IpAddr, NetworkNamespace>) {
        let mut current = lock(&self.0);
        if *current != *namespaces {
            current.clone_from(namespaces);
        }
    }

    /// Returns the namespace in which to open a socket for `ip`; `None` for that of the proxy.
    pub(super) fn get(&self, ip: IpAddr) -> Option<NetworkNamespace> {
        lock(&self.0).get(&ip).copied()
    }
}
