//! Access control for private routes, which accept only this host, its containers, and the
//! [`AllowedClient`]s. At the default bind address of a closed host, it applies to all routes.
//!
//! Without this check, any machine on the network could add a route to the proxy's bind address via
//! this host. It would reach unpublished ports and tunnels without a key, and servers whose firewall
//! admits only this host. The check is in the proxy because firewall rules need a privilege and get
//! flushed by other programs. The proxy queries the kernel rather than the agent, because it
//! outlives the agent, and a new container network must work immediately.
//!
//! The module [`rules`] makes the decision, and [`route_cache`] briefly caches the kernel's routes
//! and interfaces. A [`PortAccessControlState`] holds the state of one port.
//!
//! If the kernel query fails, the client is refused.

mod extra_clients;
mod port_gate;
mod route_cache;
mod rules;
#[cfg(test)]
mod tests;

use std::{net::IpAddr, sync::Mutex, time::Instant};

use sys::{lock, log::repeated_failure::FailureStreak};

use self::route_cache::{HostKernel, TopologyCache};
pub use self::{
    extra_clients::{AllowedClient, AllowedClientError},
    port_gate::PortAccessControlState,
    rules::{ClientAddress, DatagramIngressInfo},
};

/// The environment variable that lists additional allowed clients.
pub const PRIVATE_CLIENTS_ENV_VAR: &str = "SIDECAR_PRIVATE_CLIENTS";

/// Decides which clients may use a proxy's private routes. These routes accept only this host, its
/// containers, and explicitly allowed clients.
#[derive(Debug)]
pub struct ClientAcl {
    allowed_clients: Vec<AllowedClient>,
    topology: Mutex<TopologyCache<HostKernel>>,
    /// Rate-limits the warning about failed kernel queries.
    failure: Mutex<FailureStreak>,
}

impl ClientAcl {
    /// Creates an ACL that admits this host, its containers, and the `allowed` clients.
    pub fn new(allowed: &[AllowedClient]) -> Self {
        Self {
            allowed_clients: allowed.to_vec(),
            topology: Mutex::new(TopologyCache::new(HostKernel)),
            failure: Mutex::default(),
        }
    }

    /// Returns whether a client is admitted. `host` is the address of this host in the cluster. If
    /// the kernel query fails, the client is refused, and the next call queries again.
    pub fn admits(&self, client: ClientAddress, host: Option<IpAddr>) -> bool {
        let now = Instant::now();
        let mut topology = lock(&self.topology);
        topology.clear_if_expired(now);
        let verdict = rules::is_client_allowed(client, &self.allowed_clients, host, &mut topology);
        drop(topology);
        verdict.unwrap_or_else(|error| {
            let is_first = lock(&self.failure).record_failure(now);
            if is_first {
                tracing::warn!(client = %client.ip(), %error, "cannot find the interface of a client, so it is refused");
            }
            false
        })
    }
}
