//! Finds the bridge port that leads to an IP address, from the kernel's neighbour table and the
//! bridge's forwarding database.

use std::{net::IpAddr, os::unix::net::UnixDatagram};

use catalog::BridgeMemberInterface;

use super::rtnetlink::{family_and_prefix_length, read_u32};
use crate::{
    address_ownership::bridge_port_by_index,
    linux::netlink::{
        NETLINK_ROUTE, NLM_F_DUMP, attributes::AttributeReader, parse_ip_bytes, send_request,
    },
};

/// Netlink message type that lists neighbour entries.
const RTM_GETNEIGH: u16 = 30;
/// Size of `struct ndmsg`: family, padding, index, state, flags, type.
const NDMSG_BYTES: usize = 12;
/// Attributes of a neighbour entry: its IP address, MAC address and bridge.
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NDA_MASTER: u16 = 9;
/// Address family that selects the bridges' forwarding databases.
const AF_BRIDGE: u8 = 7;

/// Returns the bridge port (an interface attached to a bridge) behind which `ip` is found. The
/// kernel learns the port once this host has tried to connect to `ip`. Needs no privilege.
pub fn bridge_port(ip: IpAddr) -> Option<BridgeMemberInterface> {
    let (family, _) = family_and_prefix_length(ip);
    let (bridge, link_address) = find_neighbour(family, |interface, neighbour| {
        let is_wanted = parse_ip_bytes(neighbour.get_bytes(NDA_DST)?)? == ip;
        let link_address = neighbour.get_bytes(NDA_LLADDR).filter(|_| is_wanted)?;
        Some((interface, link_address.to_vec()))
    })?;
    let index = find_neighbour(AF_BRIDGE, |port, entry| {
        let is_in_bridge = read_u32(entry.get_bytes(NDA_MASTER)?)? == bridge;
        (is_in_bridge && entry.get_bytes(NDA_LLADDR)? == link_address).then_some(port)
    })?;
    bridge_port_by_index(index, bridge, UnixDatagram::unbound().ok()?)
}

/// Dumps the neighbour entries of `family`, and returns the first result of `select`, which gets
/// each entry's interface index and attributes.
fn find_neighbour<T>(
    family: u8,
    select: impl Fn(u32, AttributeReader<'_>) -> Option<T>,
) -> Option<T> {
    let read = |entry: &[u8]| {
        let (header, attributes) = entry.split_first_chunk::<NDMSG_BYTES>()?;
        select(read_u32(&header[4..])?, AttributeReader::new(attributes))
    };
    let mut request = [0; NDMSG_BYTES];
    request[0] = family;
    let mut found = None;
    let outcome = send_request(
        NETLINK_ROUTE,
        (RTM_GETNEIGH, NLM_F_DUMP),
        &request,
        |entry| {
            if found.is_none() {
                found = read(entry);
            }
        },
    );
    outcome.ok().and(found)
}
