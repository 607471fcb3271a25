//! Published TCP ports of containers, and the container endpoints behind them. Pure.
//!
//! A host port number is only meaningful together with the host address on which it is published.
//! Docker 20.10 and later may publish one container port under different numbers for IPv4 and IPv6.

use std::net::{IpAddr, SocketAddr};

pub use docker::HostAddress;

/// A published TCP port: a host port that Docker forwards to a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedTcpPort {
    /// The port inside the container.
    pub container_port: u16,
    /// The host addresses on which the port is published.
    pub host: HostAddress,
    /// The port on the host.
    pub port: u16,
    /// The container IPs that Docker forwards to; empty if Docker lists none.
    pub container_ips: Vec<IpAddr>,
}

impl PublishedTcpPort {
    /// Whether a connection to the host's `address` and `port` arrives at this published port.
    pub fn accepts(&self, address: IpAddr, port: u16) -> bool {
        self.port == port && self.host.accepts_connections_to(address)
    }

    /// The endpoints inside the container.
    pub fn container_endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        let ips = self.container_ips.iter();
        ips.map(|ip| SocketAddr::new(*ip, self.container_port))
    }
}
