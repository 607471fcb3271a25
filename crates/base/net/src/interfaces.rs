//! Network interfaces of this host, and which of them lead to other hosts.

mod next_hop;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

pub use self::next_hop::next_hop_to;
pub use crate::interface::{Interface, LOOPBACK_INDEX, NextHop};
#[cfg(target_os = "linux")]
pub use crate::linux::bridge_port::bridge_port;
#[cfg(target_os = "linux")]
use crate::linux::rtnetlink;

/// Returns `None`, as only Linux has bridges with containers.
#[cfg(not(target_os = "linux"))]
pub fn bridge_port(_: IpAddr) -> Option<catalog::BridgeMemberInterface> {
    None
}

/// Likelihood that other hosts reach the addresses of an interface, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum InterfaceReachability {
    /// A physical network card, or a virtual interface that serves as the host's uplink.
    Network,
    /// An overlay, dummy or loopback interface. Its addresses mostly belong to Kubernetes pods or
    /// services, rather than to the host.
    Overlay,
    /// A host-internal bridge for containers or virtual machines, with the same address on every
    /// host.
    HostOnly,
}

/// Kinds of virtual interfaces that overlay networks for containers use.
const OVERLAY_INTERFACE_KINDS: [&str; 8] = [
    "dummy", "geneve", "gre", "gretap", "ip6tnl", "ipip", "sit", "vxlan",
];
/// Kinds of bridge ports that are uplinks to the host's own network. The empty kind is a physical
/// network card.
const UPLINK_INTERFACE_KINDS: [&str; 4] = ["", "bond", "team", "vlan"];
/// Name prefixes of the host-only interfaces of VirtualBox and VMware, which report no kind.
const HOST_ONLY_PREFIXES: [&str; 2] = ["vboxnet", "vmnet"];
/// Interface kinds that come in pairs and connect two network namespaces.
const VETH_KINDS: [&str; 2] = ["netkit", "veth"];

/// Classifies how likely other hosts are to reach the addresses of `interface`. `all` lists this
/// host's interfaces.
///
/// A bridge that has a network card, bond or VLAN as a port (such as `br0` or `vmbr0`) counts as
/// the host's uplink, not as a container bridge.
pub fn reachability(interface: &Interface, all: &[Interface]) -> InterfaceReachability {
    let has_uplink = || {
        member_interfaces(interface, all)
            .any(|port| UPLINK_INTERFACE_KINDS.contains(&port.kind.as_str()))
    };
    let name = &interface.name;
    let is_host_only = HOST_ONLY_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix));
    if is_host_only || (interface.kind == "bridge" && !has_uplink()) {
        InterfaceReachability::HostOnly
    } else if interface.is_loopback || OVERLAY_INTERFACE_KINDS.contains(&interface.kind.as_str()) {
        InterfaceReachability::Overlay
    } else {
        InterfaceReachability::Network
    }
}

/// Returns whether `interface` leads only to containers on this host. `all` lists the host's
/// interfaces, and `host` is the host's address in the cluster.
///
/// Container runtimes attach containers with veth pairs, either on a bridge or with a route to each
/// pair (Calico, Cilium). If the host is itself a container, however, its own link to the network
/// is a veth pair too. That link is recognised because it has the address `host`, or an address
/// with a subnet.
pub fn leads_only_to_local_containers(
    interface: &Interface,
    all: &[Interface],
    host: Option<IpAddr>,
) -> bool {
    let is_pair = |interface: &Interface| VETH_KINDS.contains(&interface.kind.as_str());
    if host.is_some_and(|host| interface.addresses.contains(&host)) {
        false
    } else if interface.kind == "bridge" {
        member_interfaces(interface, all).all(is_pair)
    } else {
        is_pair(interface) && !interface.has_subnet
    }
}

/// Returns the subnets of the bridges that lead only to this host's containers. `host` is the
/// host's address in the cluster.
#[cfg(target_os = "linux")]
pub fn container_subnets(host: Option<IpAddr>) -> Vec<ipnet::IpNet> {
    let all = interfaces();
    let has_containers = |index: u32| {
        let mut interfaces = all.iter().filter(|interface| interface.index == index);
        interfaces.any(|interface| leads_only_to_local_containers(interface, &all, host))
    };
    let subnets = rtnetlink::subnets().unwrap_or_default().into_iter();
    Vec::from_iter(subnets.filter_map(|(index, subnet)| has_containers(index).then_some(subnet)))
}

/// Returns no subnet, as only Linux has bridges with containers.
#[cfg(not(target_os = "linux"))]
pub fn container_subnets(_: Option<IpAddr>) -> Vec<ipnet::IpNet> {
    Vec::new()
}

/// Returns the interfaces in `all` that are attached to the bridge or bond `master`.
pub fn member_interfaces<'a>(
    master: &Interface,
    all: &'a [Interface],
) -> impl Iterator<Item = &'a Interface> {
    let index = Some(master.index);
    all.iter().filter(move |port| port.master == index)
}

/// Lists this host's interfaces. If netlink fails, returns a single placeholder with the default
/// route's source address.
#[cfg(target_os = "linux")]
pub fn interfaces() -> Vec<Interface> {
    rtnetlink::interfaces().unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot list interfaces; using the default route's address");
        placeholder_interfaces()
    })
}

/// Returns a single placeholder interface with the source address of the default route. Interfaces
/// can only be listed on Linux.
#[cfg(not(target_os = "linux"))]
pub fn interfaces() -> Vec<Interface> {
    placeholder_interfaces()
}

fn placeholder_interfaces() -> Vec<Interface> {
    // Look up the route to an arbitrary external address, which selects the default route.
    // 192.0.2.1 is reserved for documentation.
    let address = source_address_for(Ipv4Addr::new(192, 0, 2, 1).into());
    let interface = Interface {
        is_up: true,
        addresses: address.into_iter().collect(),
        ..Interface::default()
    };
    vec![interface]
}

/// Local address for a socket that sends to `destination`: any address of its family, and any port.
pub fn wildcard_address_for(destination: IpAddr) -> SocketAddr {
    match destination {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        IpAddr::V6(_) => (std::net::Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// The source address of packets to `destination`; `None` without a route. Connecting a UDP socket
/// only looks up the route and sends nothing.
pub fn source_address_for(destination: IpAddr) -> Option<IpAddr> {
    let socket = match UdpSocket::bind(wildcard_address_for(destination)) {
        // All UDP ports are in use, so ask the kernel for the route through netlink instead.
        #[cfg(target_os = "linux")]
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            return rtnetlink::source_address_for(destination);
        }
        socket => socket.ok()?,
    };
    // Any port will do; 9 is `discard`.
    socket.connect(SocketAddr::new(destination, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|ip| !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(index: u32, name: &str, kind: &str, master: Option<u32>) -> Interface {
        Interface {
            index,
            name: name.to_owned(),
            kind: kind.to_owned(),
            master,
            is_up: true,
            ..Interface::default()
        }
    }

    #[test]
    fn bridge_needs_an_uplink_to_reach_other_hosts() {
        let all = [
            interface(1, "lo", "", None),
            interface(2, "eno1", "", Some(3)),
            interface(3, "br0", "bridge", None),
            interface(4, "docker0", "bridge", None),
            interface(5, "veth1", "veth", Some(4)),
            interface(6, "virbr0", "bridge", None),
            interface(7, "vnet0", "tun", Some(6)),
            interface(8, "bond0.7", "vlan", Some(9)),
            interface(9, "vmbr7", "bridge", None),
            interface(10, "flannel.1", "vxlan", None),
            interface(11, "wg0", "wireguard", None),
            interface(12, "eth0", "veth", None),
            interface(13, "vboxnet0", "", None),
        ];
        for (name, expected) in [
            ("eno1", InterfaceReachability::Network),
            ("br0", InterfaceReachability::Network),
            ("docker0", InterfaceReachability::HostOnly),
            ("virbr0", InterfaceReachability::HostOnly),
            ("vmbr7", InterfaceReachability::Network),
            ("flannel.1", InterfaceReachability::Overlay),
            ("wg0", InterfaceReachability::Network),
            ("eth0", InterfaceReachability::Network),
            ("vboxnet0", InterfaceReachability::HostOnly),
        ] {
            let interface = all.iter().find(|interface| interface.name == name).unwrap();
            assert_eq!(reachability(interface, &all), expected, "{name}");
        }
    }

    #[test]
    fn containers_are_behind_bridges_of_pairs_and_pairs_without_a_network() {
        let host: IpAddr = [10, 0, 0, 1].into();
        // Kind, kinds of its ports, whether it has a network and the host's address, and the
        // expected result.
        for (kind, ports, has_network, has_host, expected) in [
            ("bridge", &["veth", "veth"][..], true, false, true),
            ("bridge", &["veth", ""], true, false, false),
            ("bridge", &["veth", "tun"], true, false, false),
            ("bridge", &["veth", "vxlan"], true, false, false),
            ("bridge", &["veth"], true, true, false),
            ("veth", &[], false, false, true),
            ("netkit", &[], false, false, true),
            ("veth", &[], true, false, false),
            ("veth", &[], false, true, false),
            ("", &[], false, false, false),
            ("tun", &[], false, false, false),
            ("wireguard", &[], false, false, false),
            ("bond", &["veth"], false, false, false),
        ] {
            let subject = Interface {
                has_subnet: has_network,
                addresses: Vec::from_iter(has_host.then_some(host)),
                ..interface(2, "subject", kind, None)
            };
            let port = |(index, kind): (u32, &&str)| interface(index, "port", kind, Some(2));
            let mut all = Vec::from_iter((4..).zip(ports).map(port));
            all.push(interface(3, "eno1", "", None));
            let actual = leads_only_to_local_containers(&subject, &all, Some(host));
            assert_eq!(actual, expected, "{subject:?} with {ports:?}");
        }
    }

    #[test]
    fn source_address_towards_loopback_is_loopback() {
        let loopback: IpAddr = Ipv4Addr::LOCALHOST.into();
        assert_eq!(source_address_for(loopback), Some(loopback));
        #[cfg(target_os = "linux")]
        assert_eq!(rtnetlink::source_address_for(loopback), Some(loopback));
    }
}
