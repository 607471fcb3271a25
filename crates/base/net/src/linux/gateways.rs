//! Finds the gateways in this host's routing tables.

use std::net::IpAddr;

use super::{
    netlink::{
        NETLINK_ROUTE, NLM_F_DUMP, NetlinkError, attributes::AttributeReader, parse_ip_bytes,
        send_request,
    },
    rtnetlink::{
        ROUTE_HEADER_BYTES, RTA_GATEWAY, RTA_OIF, RTM_GETROUTE, family_and_prefix_length, read_u32,
    },
};
use crate::interface::LOOPBACK_INDEX;

/// Route attribute with several next hops.
const RTA_MULTIPATH: u16 = 9;
/// Size of `struct rtnexthop`: length, flags, weight, interface index.
const NEXT_HOP_HEADER_BYTES: usize = 8;

/// Returns whether a route of any table leaves this host through the gateway `address`. Reads all
/// routes of its family, and needs no privilege.
pub(crate) fn is_gateway(address: IpAddr) -> Result<bool, NetlinkError> {
    let mut request = [0; ROUTE_HEADER_BYTES];
    (request[0], _) = family_and_prefix_length(address);
    let mut is_found = false;
    let take = |route: &[u8]| is_found |= uses_gateway(route, address);
    send_request(NETLINK_ROUTE, (RTM_GETROUTE, NLM_F_DUMP), &request, take)?;
    Ok(is_found)
}

fn uses_gateway(route: &[u8], address: IpAddr) -> bool {
    // A route through an address of the loopback interface does not leave this host.
    let is_wanted = |interface: Option<u32>, hop: &AttributeReader<'_>| {
        interface != Some(LOOPBACK_INDEX)
            && hop.get_bytes(RTA_GATEWAY).and_then(parse_ip_bytes) == Some(address)
    };
    let attributes = AttributeReader::new(route.get(ROUTE_HEADER_BYTES..).unwrap_or_default());
    let mut hops = attributes.get_bytes(RTA_MULTIPATH).unwrap_or_default();
    while let Some(length) = hops.first_chunk().copied().map(u16::from_ne_bytes)
        && let Some((hop, rest)) = hops.split_at_checked(length.into())
        && let Some((header, hop)) = hop.split_first_chunk::<NEXT_HOP_HEADER_BYTES>()
    {
        if is_wanted(read_u32(&header[4..]), &AttributeReader::new(hop)) {
            return true;
        }
        hops = rest;
    }
    is_wanted(
        attributes.get_bytes(RTA_OIF).and_then(read_u32),
        &attributes,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::netlink::attributes::AttributeWriter;

    const ROUTER: [u8; 4] = [192, 168, 168, 168];
    const OTHER: [u8; 4] = [192, 168, 168, 1];

    fn with(mut bytes: Vec<u8>, kind: u16, value: &[u8]) -> Vec<u8> {
        AttributeWriter::new(&mut bytes).put_bytes(kind, value);
        bytes
    }

    #[test]
    fn gateway_is_found_in_single_and_multipath_routes_unless_they_stay_on_the_host() {
        let header = || vec![0; ROUTE_HEADER_BYTES];
        let single = |interface: u32, gateway: [u8; 4]| {
            let route = with(header(), RTA_OIF, &interface.to_ne_bytes());
            with(route, RTA_GATEWAY, &gateway)
        };
        let hop = |gateway: [u8; 4]| {
            let header = [&16_u16.to_ne_bytes()[..], &[0, 0], &2_u32.to_ne_bytes()];
            with(header.concat(), RTA_GATEWAY, &gateway)
        };
        let multipath = |hops: &[u8]| with(header(), RTA_MULTIPATH, hops);
        for (route, expected) in [
            (single(2, ROUTER), true),
            (single(2, OTHER), false),
            (single(LOOPBACK_INDEX, ROUTER), false),
            (multipath(&[hop(OTHER), hop(ROUTER)].concat()), true),
            (multipath(&[hop(OTHER), hop(OTHER)].concat()), false),
            (multipath(&[0; 16]), false),
            (Vec::new(), false),
        ] {
            assert_eq!(uses_gateway(&route, ROUTER.into()), expected, "{route:?}");
        }
    }
}
