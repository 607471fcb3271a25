//! Network profiles: interfaces and addresses of the hosts of a lab.
//!
//! Hosts reach each other over one interface only, at [`Host::address`](crate::Host::address). Gateways exist only as
//! routes and do not respond: no packet leaves the lab.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Docker's default bridge and its address.
const DOCKER_BRIDGE: (&str, Ipv4Addr) = ("docker0", Ipv4Addr::new(172, 17, 0, 1));

/// Network of the hosts of a lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// One private IPv4 address in this /24, on `eth0`, without a gateway.
    Private([u8; 3]),
    /// One private IPv4 address on `eth0`, which [`Lab::change_address`](crate::Lab::change_address) replaces.
    Leased,
    /// One public IPv4 address on `eth0`, as on cloud hosts. Only Docker's bridge has a private one.
    Public,
    /// 10.0.2.15 on the `eth0` of every host, each behind its own NAT, as with Vagrant. The cluster network is on
    /// `eth1`.
    SameNat,
    /// A separate LAN on each `eth0`, and the cluster network on `wg0`, a VPN.
    Vpn,
    /// One private IPv4 address on `eth0`, which was created after Docker's bridge.
    LateNetwork,
    /// No IPv4 address, except those of the loopback interface and of Docker's bridge.
    Ipv6Only,
    /// An IPv4 and an IPv6 address on `eth0`.
    DualStack,
}

/// Network that an interface is connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    /// The cluster network, which connects all hosts.
    Cluster,
    /// A network without any other host of the lab.
    Separate,
    /// None: it is a bridge.
    Bridge,
}

/// A network interface of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Interface {
    pub(crate) name: &'static str,
    pub(crate) link: Link,
    /// With their prefix lengths.
    pub(crate) addresses: Vec<(IpAddr, u8)>,
    pub(crate) gateways: Vec<IpAddr>,
    /// Bytes.
    pub(crate) mtu: u16,
}

impl Interface {
    fn new(name: &'static str, link: Link) -> Self {
        Self {
            name,
            link,
            addresses: Vec::new(),
            gateways: Vec::new(),
            mtu: 1500,
        }
    }

    fn address(mut self, ip: impl Into<IpAddr>, prefix: u8) -> Self {
        self.addresses.push((ip.into(), prefix));
        self
    }

    fn gateway(mut self, ip: impl Into<IpAddr>) -> Self {
        self.gateways.push(ip.into());
        self
    }
}

impl Profile {
    /// The interfaces of a host by its number, from 1, in the order in which they are created.
    pub(crate) fn interfaces(self, number: u8) -> Vec<Interface> {
        let eth0 = |link| Interface::new("eth0", link);
        let private = || {
            eth0(Link::Cluster)
                .address([10, 0, 0, number], 24)
                .gateway([10, 0, 0, 254])
        };
        let ipv6 = |last: u8| Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, last.into());
        match self {
            Self::Private([a, b, c]) => vec![eth0(Link::Cluster).address([a, b, c, number], 24)],
            Self::Leased => vec![private()],
            Self::Public => {
                // TEST-NET-3 of RFC 5737.
                let public = eth0(Link::Cluster).address([203, 0, 113, number], 24);
                vec![public.gateway([203, 0, 113, 254])]
            }
            Self::SameNat => {
                let nat = eth0(Link::Separate).address([10, 0, 2, 15], 24);
                let cluster = Interface::new("eth1", Link::Cluster);
                vec![
                    nat.gateway([10, 0, 2, 2]),
                    cluster.address([192, 168, 56, 10 + number], 24),
                ]
            }
            Self::Vpn => {
                let lan = eth0(Link::Separate).address([192, 168, 1, 10 + number], 24);
                let mut vpn = Interface::new("wg0", Link::Cluster).address([10, 8, 0, number], 24);
                // WireGuard's default.
                vpn.mtu = 1420;
                vec![lan.gateway([192, 168, 1, 1]), vpn]
            }
            Self::LateNetwork => {
                let (name, ip) = DOCKER_BRIDGE;
                let bridge = Interface::new(name, Link::Bridge).address(ip, 16);
                vec![bridge, private()]
            }
            Self::Ipv6Only => {
                let only = eth0(Link::Cluster).address(ipv6(number), 64);
                vec![only.gateway(ipv6(254))]
            }
            Self::DualStack => vec![private().address(ipv6(number), 64).gateway(ipv6(254))],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_have_one_cluster_interface_with_unique_addresses() {
        for profile in [
            Profile::Private([10, 88, 0]),
            Profile::Leased,
            Profile::Public,
            Profile::SameNat,
            Profile::Vpn,
            Profile::LateNetwork,
            Profile::Ipv6Only,
            Profile::DualStack,
        ] {
            let cluster = |number| {
                let mut interfaces = profile.interfaces(number);
                interfaces.retain(|interface| interface.link == Link::Cluster);
                interfaces
            };
            let (first, second) = (cluster(1), cluster(2));
            assert_eq!((first.len(), second.len()), (1, 1), "{profile:?}");
            let pairs = first[0].addresses.iter().zip(&second[0].addresses);
            assert!(pairs.clone().count() > 0, "{profile:?}");
            for (one, other) in pairs {
                assert_ne!(one, other, "{profile:?}");
            }
        }
    }
}
