//! Types for a network interface and for the next hop to an address. `linux::rtnetlink` reads them
//! from the kernel, and `interfaces` re-exports them.

use std::net::IpAddr;

/// Index of the loopback interface, which is the first interface in every network namespace.
pub const LOOPBACK_INDEX: u32 = 1;

/// A network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Interface {
    /// Interface index, assigned in order of creation.
    pub index: u32,
    /// Name such as `eth0`.
    pub name: String,
    /// Kind of a virtual interface, as `ip -details link` shows it: `bridge`, `veth`, `vxlan`.
    /// Empty for a physical one.
    pub kind: String,
    /// Index of the bridge or bond that this interface is a port of.
    pub master: Option<u32>,
    /// Whether the interface is administratively up.
    pub is_up: bool,
    /// Whether it is the loopback interface.
    pub is_loopback: bool,
    /// The IP addresses assigned to the interface.
    pub addresses: Vec<IpAddr>,
    /// Whether the interface has an address with a subnet, rather than only `/32` or `/128`
    /// addresses. IPv6 link-local addresses do not count.
    pub has_subnet: bool,
}

/// How packets from this host are routed to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHop {
    /// The address belongs to this host.
    Own,
    /// The address is on the link of the interface with this index.
    Direct(u32),
    /// The address is behind a router on the link of the interface with this index.
    Routed(u32),
    /// There is no unicast route, or the system does not report its interface.
    Unknown,
}

impl NextHop {
    /// Index of the interface by which packets leave.
    pub fn interface_index(self) -> Option<u32> {
        match self {
            Self::Direct(index) | Self::Routed(index) => Some(index),
            Self::Own | Self::Unknown => None,
        }
    }
}
