//! Open TCP connections to the instances of this host, from the kernel's tables of sockets. These cover the clients of all
//! hosts, versions and data planes. Linux only; elsewhere nothing is known.
//!
//! The host has no socket for a connection to a port that an engine publishes by NAT. It is only in the table of the
//! container, which needs a visible process of that container.

#[cfg(target_os = "linux")]
mod tables;

use std::net::{IpAddr, SocketAddr};

#[cfg(target_os = "linux")]
pub use crate::linux::sock_diag::control_group_of;

#[cfg(target_os = "linux")]
pub use self::tables::of_process;

/// Only Linux has control groups.
#[cfg(not(target_os = "linux"))]
pub fn control_group_of(
    _protocol: catalog::Protocol,
    _from: SocketAddr,
    _to: SocketAddr,
) -> Option<u64> {
    None
}

/// A TCP port of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstancePort {
    /// ID of the instance. That of a container is the beginning of the container's ID.
    pub id: String,
    /// Address at which this host reaches it.
    pub address: SocketAddr,
    /// Whether all its connections begin in the network of this host, at the proxy.
    pub is_relayed: bool,
}

/// Finds the connections of a list of ports, again and again.
#[derive(Debug)]
pub struct Observer(
    #[cfg(target_os = "linux")] Vec<Option<tables::Filter>>,
    #[cfg(not(target_os = "linux"))] usize,
);

impl Observer {
    /// Finds the table for each port. Blocks: it inspects all processes.
    pub fn new(ports: &[InstancePort]) -> Self {
        #[cfg(target_os = "linux")]
        return Self(tables::filters(ports));
        #[cfg(not(target_os = "linux"))]
        return Self(ports.len());
    }

    /// Returns the connections of each port, in their order; `None` where they are not visible. Blocks.
    pub fn connections(&self) -> Vec<Option<Vec<Connection>>> {
        #[cfg(target_os = "linux")]
        return tables::connections(&self.0);
        #[cfg(not(target_os = "linux"))]
        return vec![None; self.0];
    }
}

/// An open connection to an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection {
    /// Address of the client, as the instance sees it.
    pub client: IpAddr,
    ports: (u16, u16),
}
