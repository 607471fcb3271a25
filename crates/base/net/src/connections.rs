//! Lists the open TCP connections to this host's instances from the kernel's socket tables. This
//! finds all clients, whatever their host, agent version or data plane. It works only on Linux.
//!
//! If Docker publishes a port by NAT, the host has no socket for connections to it. They appear
//! only in the container's socket table, which can be read only if a process of that container is
//! visible.

#[cfg(target_os = "linux")]
mod tables;

use std::net::{IpAddr, SocketAddr};

#[cfg(target_os = "linux")]
pub use crate::linux::sock_diag::socket_cgroup_id;

#[cfg(target_os = "linux")]
pub use self::tables::connection_ports;

/// Always returns `None`: only Linux has cgroups.
#[cfg(not(target_os = "linux"))]
pub fn socket_cgroup_id(
    _protocol: catalog::Protocol,
    _from: SocketAddr,
    _to: SocketAddr,
) -> Option<u64> {
    None
}

/// A TCP port of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstancePort {
    /// Instance ID. For a container, this is the short container ID.
    pub id: String,
    /// Address at which this host reaches the port.
    pub address: SocketAddr,
    /// Whether all connections to the port come from the proxy, in this host's network namespace.
    pub is_reached_only_via_proxy: bool,
}

/// Lists the open connections of a fixed set of ports; meant to be polled repeatedly.
#[derive(Debug)]
pub struct OpenConnectionLister(
    #[cfg(target_os = "linux")] Vec<Option<tables::ConnectionSocketFilter>>,
    #[cfg(not(target_os = "linux"))] usize,
);

impl OpenConnectionLister {
    /// Finds the socket table to read for each port. Blocks, as it scans all processes.
    pub fn new(ports: &[InstancePort]) -> Self {
        #[cfg(target_os = "linux")]
        return Self(tables::socket_filters_for_ports(ports));
        #[cfg(not(target_os = "linux"))]
        return Self(ports.len());
    }

    /// Returns the open connections of each port, in the order given to [`Self::new`]; `None` for a
    /// port whose sockets are not visible. Blocks.
    pub fn connections(&self) -> Vec<Option<Vec<OpenConnection>>> {
        #[cfg(target_os = "linux")]
        return tables::read_connections(&self.0);
        #[cfg(not(target_os = "linux"))]
        return vec![None; self.0];
    }
}

/// An open connection to an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenConnection {
    /// Address of the client, as the instance sees it.
    pub client: IpAddr,
    ports: (u16, u16),
}
