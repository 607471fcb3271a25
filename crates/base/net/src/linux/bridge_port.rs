//! Finds the bridge port that leads to an IP address, from the kernel's neighbour table and the
//! bridge's forwarding database.

use std::{net::IpAddr, os::unix::net::UnixDatagram};

use catalog::BridgePort;

use super::rtnetlink::{family_and_bits, read_number};
use crate::{
    address_ownership::port_at,
    linux::netlink::{
        DUMP, attributes::AttributeReader, exchange, protocols::NETLINK_ROUTE, read_ip,
    },
};

/// `RTM_GETNEIGH`.
const GET_NEIGHBOUR: u16 = 30;
/// `struct ndmsg`: family, padding, index, state, flags, type.
const HEADER_BYTES: usize = 12;
/// `NDA_DST`, `NDA_LLADDR` and `NDA_MASTER`.
const DESTINATION: u16 = 1;
const LINK_ADDRESS: u16 = 2;
const MASTER: u16 = 9;
/// `AF_BRIDGE`.
const BRIDGE: u8 = 7;

/// Returns the port by which packets for `ip` leave their bridge. The kernel knows it once this
/// host has tried to connect to that address. Needs no privilege.
pub fn bridge_port(ip: IpAddr) -> Option<BridgePort> {
    let (family, _) = family_and_bits(ip);
    let (bridge, link_address) = find_neighbour(family, |interface, neighbour| {
        let is_wanted = read_ip(neighbour.value(DESTINATION)?)? == ip;
        let link_address = neighbour.value(LINK_ADDRESS).filter(|_| is_wanted)?;
        Some((interface, link_address.to_vec()))
    })?;
    let index = find_neighbour(BRIDGE, |port, entry| {
        let is_in_bridge = read_number(entry.value(MASTER)?)? == bridge;
        (is_in_bridge && entry.value(LINK_ADDRESS)? == link_address).then_some(port)
    })?;
    port_at(index, bridge, UnixDatagram::unbound().ok()?)
}

/// Dumps the neighbour entries of `family`, and returns the first result of `select`, which gets
/// each entry's interface index and attributes.
fn find_neighbour<T>(
    family: u8,
    select: impl Fn(u32, AttributeReader<'_>) -> Option<T>,
) -> Option<T> {
    let read = |entry: &[u8]| {
        let (header, attributes) = entry.split_first_chunk::<HEADER_BYTES>()?;
        select(read_number(&header[4..])?, AttributeReader::new(attributes))
    };
    let mut request = [0; HEADER_BYTES];
    request[0] = family;
    let mut found = None;
    let outcome = exchange(NETLINK_ROUTE, (GET_NEIGHBOUR, DUMP), &request, |entry| {
        if found.is_none() {
            found = read(entry);
        }
    });
    outcome.ok().and(found)
}
