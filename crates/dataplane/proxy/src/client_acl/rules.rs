//! Rules for which clients are admitted. No I/O, except for the queries to a [`TopologyCache`].
//!
//! The source address of a TCP client is genuine, since the client has received the SYN-ACK. The
//! kernel's route to that address therefore shows where the client is. The source of a datagram can
//! be spoofed, so it must also match the interface on which the datagram arrived.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use net::interfaces::{LOOPBACK_INDEX, NextHop};

use super::{
    AllowedClient,
    route_cache::{TopologyCache, TopologySource},
};

/// Source address of a connection or datagram, with the arrival details needed to detect spoofing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientAddress {
    /// Source address.
    pub address: SocketAddr,
    /// The interface and destination address of a datagram, if the system reports them. `None` for
    /// TCP.
    pub ingress: Option<DatagramIngressInfo>,
}

/// The interface and destination address at which a datagram reached this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatagramIngressInfo {
    /// Index of the network interface on which the datagram arrived.
    pub interface: u32,
    /// Destination address.
    pub destination: IpAddr,
}

impl ClientAddress {
    /// Returns the source IP, with an IPv4-mapped address converted to IPv4.
    pub fn ip(self) -> IpAddr {
        self.address.ip().to_canonical()
    }

    /// Returns whether the client's IP address alone shows that it is a process on this host, so
    /// that no system call is needed. That is true for most clients that connect to the proxy's
    /// `bind` address.
    pub fn is_evidently_local(self, bind: IpAddr) -> bool {
        let ip = self.ip();
        let is_own = ip == bind || ip.is_loopback();
        is_own && (self.ingress).is_none_or(|ingress| ingress.interface == LOOPBACK_INDEX)
    }
}

/// Returns whether a client is admitted. `host` is the address of this host in the cluster.
///
/// # Errors
/// When a kernel query fails.
pub(super) fn is_client_allowed(
    client: ClientAddress,
    allowed: &[AllowedClient],
    host: Option<IpAddr>,
    topology: &mut TopologyCache<impl TopologySource>,
) -> io::Result<bool> {
    let mut rules = ClientAclEvaluator {
        client,
        allowed,
        host,
        topology,
    };
    match client.ingress {
        Some(ingress) => rules.admits_datagram(ingress),
        None => rules.admits_address(),
    }
}

struct ClientAclEvaluator<'a, K> {
    client: ClientAddress,
    allowed: &'a [AllowedClient],
    host: Option<IpAddr>,
    topology: &'a mut TopologyCache<K>,
}

impl<K: TopologySource> ClientAclEvaluator<'_, K> {
    fn admits_address(&mut self) -> io::Result<bool> {
        if self.is_in_allowed_network() {
            return Ok(true);
        }
        match self.next_hop()? {
            NextHop::Own => Ok(true),
            NextHop::Direct(index) => {
                Ok(self.is_container_interface(index)? || self.is_allowed_interface(index)?)
            }
            // Clients behind a router are other machines, even if the router is a container, such
            // as a VPN server.
            NextHop::Routed(index) => self.is_allowed_interface(index),
            NextHop::Unknown => Ok(false),
        }
    }

    /// Returns whether the sender of a datagram is admitted. Checks the arrival interface before
    /// the source address, so that a flood from many sources causes few kernel queries.
    fn admits_datagram(&mut self, ingress: DatagramIngressInfo) -> io::Result<bool> {
        let index = ingress.interface;
        if index == LOOPBACK_INDEX || self.is_allowed_interface(index)? {
            return Ok(true);
        }
        // Do not require the route back to a container to use the arrival interface: Cilium
        // receives on the pod's interface, but sends through a shared one.
        if self.is_container_interface(index)? {
            return self.admits_address();
        }
        if self.is_in_allowed_network() && self.next_hop()?.interface_index() == Some(index) {
            return Ok(true);
        }
        // If this host sends a datagram to itself, the kernel reports that it arrived on the
        // interface that has the destination address.
        let destination = ingress.destination.to_canonical();
        let interface = self.topology.interface(index, self.host)?;
        let has_destination =
            interface.is_some_and(|interface| interface.addresses.contains(&destination));
        Ok(has_destination && self.next_hop()? == NextHop::Own)
    }

    fn next_hop(&mut self) -> io::Result<NextHop> {
        self.topology.next_hop(self.client.address)
    }

    fn is_in_allowed_network(&self) -> bool {
        let ip = self.client.ip();
        self.allowed
            .iter()
            .any(|allowed| allowed.matches_address(ip))
    }

    fn is_allowed_interface(&mut self, index: u32) -> io::Result<bool> {
        let Some(interface) = self.topology.interface(index, self.host)? else {
            return Ok(false);
        };
        let mut allowed = self.allowed.iter();
        Ok(interface.is_pod_gateway
            || allowed.any(|allowed| allowed.matches_interface(&interface.name)))
    }

    fn is_container_interface(&mut self, index: u32) -> io::Result<bool> {
        let interface = self.topology.interface(index, self.host)?;
        Ok(interface.is_some_and(|interface| interface.leads_to_containers))
    }
}
