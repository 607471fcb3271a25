//! A network interface, and the way to an address through one. `linux::rtnetlink` reads them, and `interfaces` exports them.

use std::net::IpAddr;

/// Index of the loopback interface, the first one of every network namespace.
pub const LOOPBACK: u32 = 1;

/// A network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Interface {
    /// Number, in the order of creation.
    pub index: u32,
    /// Name such as `eth0`.
    pub name: String,
    /// Kind of a virtual interface, as `ip -details link` shows it: `bridge`, `veth`, `vxlan`. Empty for a
    /// physical one.
    pub kind: String,
    /// Index of the bridge or bond that this interface is a port of.
    pub master: Option<u32>,
    /// Whether it is switched on.
    pub is_up: bool,
    /// Whether it is the loopback interface.
    pub is_loopback: bool,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether one of its addresses is part of a larger network. Link-local addresses of IPv6 do not count.
    pub has_network: bool,
}

/// Way from this host to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHop {
    /// The address is one of this host.
    Own,
    /// The address is on the link of the interface with this index.
    Direct(u32),
    /// The address is behind a router on the link of the interface with this index.
    Routed(u32),
    /// There is no route to a single machine, or the system does not name its interface.
    Unknown,
}

impl NextHop {
    /// Index of the interface by which packets leave.
    pub fn interface(self) -> Option<u32> {
        match self {
            Self::Direct(index) | Self::Routed(index) => Some(index),
            Self::Own | Self::Unknown => None,
        }
    }
}
