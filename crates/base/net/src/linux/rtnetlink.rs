//! Reads and changes this host's interfaces, addresses and routes through rtnetlink(7), so that
//! container images need no `ip` program.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;

use super::netlink::{
    AF_INET, AF_INET6, NETLINK_ROUTE, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL,
    NetlinkError,
    attributes::{AttributeReader, AttributeWriter},
    encode_ip_bytes, parse_ip_bytes, send_request,
};
use crate::interface::{Interface, LOOPBACK_INDEX, NextHop};

/// An interface index that no interface has. The kernel assigns indexes from 1 up, and never gets
/// this high in practice.
const UNUSED_INTERFACE_INDEX: u32 = i32::MAX as u32;
/// Message types that create, delete and list interfaces.
pub(super) const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
/// Size of `struct ifinfomsg`: family, type, index, flags, change.
const LINK_HEADER_BYTES: usize = 16;
/// Interface flags: `IFF_UP` means administratively up, and `IFF_LOOPBACK` marks the loopback
/// interface.
pub(super) const IFF_UP: u32 = 1;
const IFF_LOOPBACK: u32 = 8;
/// Netlink attributes of an interface: its name, the bridge or bond that it belongs to, and its
/// link info, in which the interface's kind is nested.
const IFLA_IFNAME: u16 = 3;
pub(super) const IFLA_MASTER: u16 = 10;
pub(super) const IFLA_LINKINFO: u16 = 18;
pub(super) const IFLA_INFO_KIND: u16 = 1;
/// Message types that add, delete and list addresses.
pub(super) const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTM_GETADDR: u16 = 22;
/// Size of `struct ifaddrmsg`: family, prefix length, flags, scope, index.
const ADDRESS_HEADER_BYTES: usize = 8;
/// Netlink attributes that hold an interface's IP address. They differ only on point-to-point
/// links, where `IFA_ADDRESS` is the peer's address.
pub(super) const IFA_ADDRESS: u16 = 1;
pub(super) const IFA_LOCAL: u16 = 2;
/// Address flag that skips duplicate address detection.
const IFA_F_NODAD: u8 = 0x02;
/// Flags of IPv6 addresses that other hosts cannot rely on: `IFA_F_TEMPORARY`, `_DADFAILED`,
/// `_DEPRECATED` and `_TENTATIVE`.
const UNSTABLE_ADDRESS_FLAGS: u8 = 0x01 | 0x08 | 0x20 | 0x40;
/// Message type that looks up a route.
pub(super) const RTM_GETROUTE: u16 = 26;
/// Size of `struct rtmsg`: family, lengths of the prefixes, type of service, table, origin, scope,
/// type, flags.
pub(super) const ROUTE_HEADER_BYTES: usize = 12;
/// Route attributes: destination, output interface, gateway, and gateway of the other address
/// family.
const RTA_DST: u16 = 1;
pub(super) const RTA_OIF: u16 = 4;
pub(super) const RTA_GATEWAY: u16 = 5;
const RTA_VIA: u16 = 18;
/// Route attribute with the preferred source address.
const RTA_PREFSRC: u16 = 7;
/// Route types: `RTN_UNICAST` leads to another machine, and `RTN_LOCAL` to an address of this host.
pub(super) const RTN_UNICAST: u8 = 1;
const RTN_LOCAL: u8 = 2;

/// Lists all interfaces by index, up or down, with their addresses: IPv4 first, each family in the
/// kernel's order. Unstable IPv6 addresses, which other hosts cannot rely on, are left out.
///
/// # Errors
/// If the netlink request fails.
pub fn interfaces() -> Result<Vec<Interface>, NetlinkError> {
    let mut interfaces = BTreeMap::new();
    let every = [0; LINK_HEADER_BYTES];
    send_request(NETLINK_ROUTE, (RTM_GETLINK, NLM_F_DUMP), &every, |link| {
        interfaces.extend(parse_link_message(link));
    })?;
    for address in dump_interface_addresses()? {
        let Some(interface) = interfaces.get_mut(&address.interface) else {
            continue;
        };
        interface.has_subnet |= address.has_routable_subnet();
        if address.is_stable {
            interface.addresses.push(address.ip);
        }
    }
    Ok(interfaces.into_values().collect())
}

/// Lists the addresses of all interfaces, up or down.
///
/// # Errors
/// If the netlink request fails.
pub fn addresses() -> Result<Vec<IpAddr>, NetlinkError> {
    Ok(dump_interface_addresses()?
        .iter()
        .map(|address| address.ip)
        .collect())
}

/// Lists the addresses of all interfaces with their prefix lengths, each after the index of its
/// interface.
pub(crate) fn subnets() -> Result<Vec<(u32, IpNet)>, NetlinkError> {
    let subnet = |address: InterfaceAddress| {
        let subnet = IpNet::new(address.ip, address.prefix_bits).ok()?;
        Some((address.interface, subnet.trunc()))
    };
    Ok(Vec::from_iter(
        dump_interface_addresses()?.into_iter().filter_map(subnet),
    ))
}

/// Asks for the route to `destination`, as `ip route get` does.
pub(crate) fn next_hop_to(destination: SocketAddr) -> Result<NextHop, NetlinkError> {
    Ok(query_route(destination, parse_next_hop)?.unwrap_or(NextHop::Unknown))
}

/// Returns the source address of the route to `destination`.
pub(crate) fn source_address_for(destination: IpAddr) -> Option<IpAddr> {
    let read = |route: &[u8]| {
        parse_ip_bytes(
            AttributeReader::new(route.get(ROUTE_HEADER_BYTES..)?).get_bytes(RTA_PREFSRC)?,
        )
    };
    query_route((destination, 0).into(), read).ok()?
}

/// Looks up the route to `destination`, and parses the kernel's reply with `read`. Returns `None`
/// if there is no route.
fn query_route<T>(
    destination: SocketAddr,
    read: impl Fn(&[u8]) -> Option<T>,
) -> Result<Option<T>, NetlinkError> {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable};
    let ip = destination.ip().to_canonical();
    let (family, prefix_bits) = family_and_prefix_length(ip);
    let mut request = vec![family, prefix_bits];
    request.resize(ROUTE_HEADER_BYTES, 0);
    let mut attributes = AttributeWriter::new(&mut request);
    attributes.put_bytes(RTA_DST, &encode_ip_bytes(ip));
    // An IPv6 link-local address is ambiguous, because every interface has a route to it. Pass its
    // scope ID as the output interface.
    if let SocketAddr::V6(scoped) = destination
        && scoped.scope_id() != 0
    {
        attributes.put_bytes(RTA_OIF, &scoped.scope_id().to_ne_bytes());
    }
    let mut parsed = None;
    let outcome = send_request(
        NETLINK_ROUTE,
        (RTM_GETROUTE, NLM_F_ACK),
        &request,
        |route| {
            parsed = read(route);
        },
    );
    match outcome {
        Err(NetlinkError::Refused(error))
            if matches!(error.kind(), HostUnreachable | NetworkUnreachable) =>
        {
            Ok(None)
        }
        outcome => outcome.map(|()| parsed),
    }
}

fn parse_next_hop(route: &[u8]) -> Option<NextHop> {
    let (header, attributes) = route.split_first_chunk::<ROUTE_HEADER_BYTES>()?;
    let attributes = AttributeReader::new(attributes);
    let interface = attributes.get_bytes(RTA_OIF).and_then(read_u32);
    let gateway = attributes.get_bytes(RTA_GATEWAY);
    let gateway = gateway.or_else(|| attributes.get_bytes(RTA_VIA));
    match (header[7], gateway) {
        (RTN_LOCAL, _) => Some(NextHop::Own),
        (RTN_UNICAST, None) => interface.map(NextHop::Direct),
        (RTN_UNICAST, Some(_)) => interface.map(NextHop::Routed),
        _ => None,
    }
}

struct InterfaceAddress {
    /// Index of the interface.
    interface: u32,
    ip: IpAddr,
    prefix_bits: u8,
    /// Whether other hosts can rely on the address. Temporary (RFC 8981), deprecated, tentative and
    /// duplicate IPv6 addresses are not stable.
    is_stable: bool,
}

impl InterfaceAddress {
    fn has_routable_subnet(&self) -> bool {
        let is_link_local = matches!(self.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let (_, all_bits) = family_and_prefix_length(self.ip);
        self.prefix_bits < all_bits && !is_link_local
    }
}

fn dump_interface_addresses() -> Result<Vec<InterfaceAddress>, NetlinkError> {
    let mut addresses = Vec::new();
    let every = [0; ADDRESS_HEADER_BYTES];
    send_request(
        NETLINK_ROUTE,
        (RTM_GETADDR, NLM_F_DUMP),
        &every,
        |address| {
            addresses.extend(parse_address_message(address));
        },
    )?;
    Ok(addresses)
}

fn parse_address_message(message: &[u8]) -> Option<InterfaceAddress> {
    let (header, attributes) = message.split_first_chunk::<ADDRESS_HEADER_BYTES>()?;
    let attributes = AttributeReader::new(attributes);
    // On a point-to-point link, `IFA_LOCAL` is this host's address and `IFA_ADDRESS` is the peer's.
    let ip = attributes.get_bytes(IFA_LOCAL);
    let ip = parse_ip_bytes(ip.or_else(|| attributes.get_bytes(IFA_ADDRESS))?)?;
    Some(InterfaceAddress {
        interface: read_u32(&header[4..])?,
        ip,
        prefix_bits: header[1],
        // IPv4 addresses always count as stable. Their flags cannot be tested with this mask,
        // because the bit of `IFA_F_TEMPORARY` means `IFA_F_SECONDARY` for IPv4.
        is_stable: ip.is_ipv4() || header[2] & UNSTABLE_ADDRESS_FLAGS == 0,
    })
}

/// Parses a netlink link message into an interface, with its index, flags, name, kind and bridge.
fn parse_link_message(link: &[u8]) -> Option<(u32, Interface)> {
    let (header, attributes) = link.split_first_chunk::<LINK_HEADER_BYTES>()?;
    let attributes = AttributeReader::new(attributes);
    let text = |bytes: Option<&[u8]>| {
        let text = String::from_utf8_lossy(bytes.unwrap_or_default());
        text.trim_end_matches('\0').to_owned()
    };
    let info = attributes.get_nested(IFLA_LINKINFO);
    let index = read_u32(&header[4..])?;
    let flags = read_u32(&header[8..])?;
    let interface = Interface {
        index,
        name: text(attributes.get_bytes(IFLA_IFNAME)),
        kind: text(info.and_then(|info| info.get_bytes(IFLA_INFO_KIND))),
        master: attributes.get_bytes(IFLA_MASTER).and_then(read_u32),
        is_up: flags & IFF_UP != 0,
        is_loopback: flags & IFF_LOOPBACK != 0,
        addresses: Vec::new(),
        has_subnet: false,
    };
    Some((index, interface))
}

pub(super) fn read_u32(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}

/// Adds a single address (`/32` or `/128`) to the loopback interface. Succeeds if the interface
/// already has it.
///
/// # Errors
/// Usually missing privileges: this process needs the capability `NET_ADMIN`.
pub fn add_to_loopback(address: IpAddr) -> Result<(), NetlinkError> {
    add_address(address, LOOPBACK_INDEX)
}

/// Removes an address that [`add_to_loopback`] has added.
pub(crate) fn remove_from_loopback(address: IpAddr) -> Result<(), NetlinkError> {
    let message = encode_address_message(address, LOOPBACK_INDEX);
    send_change_request(RTM_DELADDR, 0, &message)
}

/// Creates a dummy interface with this address, unless it exists.
pub(crate) fn add_dummy_interface(
    name: &str,
    index: u32,
    address: IpAddr,
) -> Result<(), NetlinkError> {
    let add = |kind| {
        let mut message = encode_link_header(index, IFF_UP);
        let mut attributes = AttributeWriter::new(&mut message);
        attributes.put_string(IFLA_IFNAME, name);
        attributes.put_nested(IFLA_LINKINFO, |info| info.put_string(IFLA_INFO_KIND, kind));
        create_if_missing(RTM_NEWLINK, &message)
    };
    // Minimal kernels lack the dummy driver, so fall back to an empty bridge.
    add("dummy").or_else(|_| add("bridge"))?;
    add_address(address, index)
}

/// Removes an interface.
pub(crate) fn delete_link(index: u32) -> Result<(), NetlinkError> {
    send_change_request(RTM_DELLINK, 0, &encode_link_header(index, 0))
}

/// Sends a modifying request, and waits for the kernel's acknowledgement.
pub(super) fn send_change_request(
    kind: u16,
    flags: u16,
    message: &[u8],
) -> Result<(), NetlinkError> {
    send_request(NETLINK_ROUTE, (kind, NLM_F_ACK | flags), message, |_| {})
}

/// Encodes a `struct ifinfomsg` that sets `flags` on the interface `index`. If `index` is 0, the
/// kernel assigns an index to the new interface.
pub(super) fn encode_link_header(index: u32, flags: u32) -> Vec<u8> {
    [0, index, flags, flags].map(u32::to_ne_bytes).concat()
}

fn add_address(address: IpAddr, index: u32) -> Result<(), NetlinkError> {
    create_if_missing(RTM_NEWADDR, &encode_address_message(address, index))
}

fn encode_address_message(address: IpAddr, index: u32) -> Vec<u8> {
    // Skips duplicate address detection, which would delay binding an IPv6 address for a moment.
    let mut message = encode_address_header(address, IFA_F_NODAD, index);
    let mut attributes = AttributeWriter::new(&mut message);
    attributes.put_bytes(IFA_ADDRESS, &encode_ip_bytes(address));
    attributes.put_bytes(IFA_LOCAL, &encode_ip_bytes(address));
    message
}

/// Sends a request that creates an interface or address. Succeeds if it already exists.
fn create_if_missing(kind: u16, message: &[u8]) -> Result<(), NetlinkError> {
    match send_change_request(kind, NLM_F_EXCL | NLM_F_CREATE, message) {
        Err(NetlinkError::Refused(error)) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Checks that this process may change IP addresses. The test asks the kernel to remove an address
/// from an interface that does not exist. That changes nothing, but the kernel checks privileges
/// before it looks for the interface.
///
/// # Errors
/// If the kernel denies the request.
pub fn check_may_change_ips() -> Result<(), NetlinkError> {
    use io::ErrorKind::{PermissionDenied, Unsupported};
    let message = encode_address_header(IpAddr::from([127, 0, 0, 1]), 0, UNUSED_INTERFACE_INDEX);
    match send_change_request(RTM_DELADDR, 0, &message) {
        // The request got past the privilege check, and only failed because the interface does not
        // exist.
        Err(NetlinkError::Refused(error))
            if !matches!(error.kind(), PermissionDenied | Unsupported) =>
        {
            Ok(())
        }
        result => result,
    }
}

pub(super) fn family_and_prefix_length(address: IpAddr) -> (u8, u8) {
    match address {
        IpAddr::V4(_) => (AF_INET, 32),
        IpAddr::V6(_) => (AF_INET6, 128),
    }
}

fn encode_address_header(address: IpAddr, flags: u8, interface: u32) -> Vec<u8> {
    let (family, prefix_bits) = family_and_prefix_length(address);
    let mut header = vec![family, prefix_bits, flags, 0];
    header.extend(interface.to_ne_bytes());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_of_a_point_to_point_link_is_the_local_one() {
        let (local, peer) = ("10.8.0.2".parse().unwrap(), "10.8.0.1".parse().unwrap());
        let mut message = encode_address_header(local, 0, 7);
        let address = |message: &[u8]| parse_address_message(message).map(|address| address.ip);
        assert_eq!(address(&message), None);
        AttributeWriter::new(&mut message).put_bytes(IFA_ADDRESS, &encode_ip_bytes(peer));
        assert_eq!(address(&message), Some(peer));
        AttributeWriter::new(&mut message).put_bytes(IFA_LOCAL, &encode_ip_bytes(local));
        assert_eq!(address(&message), Some(local));
    }

    #[test]
    fn kernel_lists_the_address_of_a_bound_socket() {
        // The source address that the system chooses is one of its own, wherever this test runs.
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect("127.0.0.1:9").unwrap();
        let own = socket.local_addr().unwrap().ip();
        assert!(addresses().unwrap().contains(&own));
        let interfaces = interfaces().unwrap();
        let owner = interfaces
            .iter()
            .find(|interface| interface.addresses.contains(&own));
        let owner = owner.expect("an interface has the address");
        assert!(
            owner.is_loopback && owner.is_up && owner.name == "lo",
            "{owner:?}"
        );
    }
}
