//! Access control for private routes: only this host, its containers, and the [`NamedClient`]s.
//!
//! Any machine of the network can route the bind address through this host, and would reach unpublished ports and
//! tunnels without a key. The check is in the proxy and not in a firewall, which needs a privilege and is flushed by other
//! programs. The proxy asks the kernel and not the agent: it outlives the agent, and a new network of containers must work
//! at once.
//!
//! [`rules`] decides, [`route_cache`] keeps the kernel's answers for a moment, and a [`Gate`] has the state of one port.
//!
//! If the kernel cannot be asked, the client is refused.

mod extra_clients;
mod port_gate;
mod route_cache;
mod rules;
#[cfg(test)]
mod tests;

use std::{net::IpAddr, sync::Mutex, time::Instant};

use sys::{lock, log::repeated_failure::RepeatedFailure};

use self::route_cache::{System, Topology};
pub use self::{
    extra_clients::{NamedClient, NamedClientError},
    port_gate::Gate,
    rules::{Arrival, ClientAddress},
};

/// The setting that names further clients.
pub const SETTING: &str = "SIDECAR_PRIVATE_CLIENTS";

/// Decides which clients the private routes of one proxy accept.
#[derive(Debug)]
pub struct ClientAcl {
    named: Vec<NamedClient>,
    topology: Mutex<Topology<System>>,
    /// Failures to ask the kernel, for the log.
    failure: Mutex<RepeatedFailure>,
}

impl ClientAcl {
    /// Admits the `named` clients besides this host and its containers.
    pub fn new(named: &[NamedClient]) -> Self {
        Self {
            named: named.to_vec(),
            topology: Mutex::new(Topology::new(System)),
            failure: Mutex::default(),
        }
    }

    /// Returns whether a client is admitted. `host` is the address of this host in the cluster. If the kernel cannot be
    /// asked, the client is refused, and the next call asks again.
    pub fn admits(&self, client: ClientAddress, host: Option<IpAddr>) -> bool {
        let now = Instant::now();
        let mut topology = lock(&self.topology);
        topology.forget_stale(now);
        let verdict = rules::admits(client, &self.named, host, &mut topology);
        drop(topology);
        verdict.unwrap_or_else(|error| {
            let is_first = lock(&self.failure).begins(now);
            if is_first {
                tracing::warn!(client = %client.ip(), %error, "cannot find the interface of a client; private services refuse it");
            }
            false
        })
    }
}
