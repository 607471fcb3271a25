//! Entries of netfilter's connection tracking. Source: `linux/netfilter/nfnetlink_conntrack.h`.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use super::batch::NFGENMSG_BYTES;
use crate::linux::netlink::{
    AF_INET, AF_INET6, NETLINK_NETFILTER, NLM_F_ACK, NLM_F_DUMP, NetlinkError,
    attributes::{AttributeReader, AttributeWriter},
    encode_ip_bytes, parse_ip_bytes, send_request,
};

/// Numbers of the transport protocols.
pub const IPPROTO_TCP: u8 = 6;
pub const IPPROTO_UDP: u8 = 17;
/// Message types that list and delete entries: `IPCTNL_MSG_CT_GET` and `_DELETE`, with the
/// conntrack subsystem in the high byte.
const GET_ENTRY_MESSAGE_TYPE: u16 = 0x101;
const DELETE_ENTRY_MESSAGE_TYPE: u16 = 0x102;
/// Attributes of an entry: its addresses in the original and reply directions.
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;

/// An entry of the connection tracking table.
#[derive(Debug)]
pub struct ConntrackEntry {
    /// Number of the transport protocol.
    pub protocol: u8,
    /// Source and destination as the client sees them.
    pub original: (SocketAddr, SocketAddr),
    /// Source and destination as the server sees them.
    pub translated: (SocketAddr, SocketAddr),

    /// The netlink message that described the entry; it is sent back to delete the entry. It
    /// contains the entry's ID, so it never matches a later connection with the same ports.
    message: Vec<u8>,
}

impl ConntrackEntry {
    /// Lists the selected connections of all address families.
    pub fn list(is_selected: impl Fn(&Self) -> bool) -> Result<Vec<Self>, NetlinkError> {
        let (mut connections, request) = (Vec::new(), [0; NFGENMSG_BYTES]);
        send_request(
            NETLINK_NETFILTER,
            (GET_ENTRY_MESSAGE_TYPE, NLM_F_DUMP),
            &request,
            |message| {
                connections.extend(Self::parse(message).filter(&is_selected));
            },
        )?;
        Ok(connections)
    }

    /// Deletes the entry, and with it the NAT mapping. A TCP client's next packet gets a reset; a
    /// UDP client's next packet is translated afresh.
    pub fn delete(&self) {
        // Ignore errors, as the entry may already have expired.
        let _ = send_request(
            NETLINK_NETFILTER,
            (DELETE_ENTRY_MESSAGE_TYPE, NLM_F_ACK),
            &self.message,
            |_| {},
        );
    }

    fn parse(message: &[u8]) -> Option<Self> {
        let attributes = AttributeReader::new(message.get(NFGENMSG_BYTES..)?);

        let original = attributes.get_nested(CTA_TUPLE_ORIG)?;
        let (server, client) = parse_address_tuple(&attributes.get_nested(CTA_TUPLE_REPLY)?)?;
        Some(Self {
            // Read the protocol number: `CTA_TUPLE_PROTO` (2), and in it `CTA_PROTO_NUM` (1).
            protocol: *original.get_nested(2)?.get_bytes(1)?.first()?,
            original: parse_address_tuple(&original)?,
            translated: (client, server),

            message: message.to_vec(),
        })
    }
}

/// Returns whether packets that this host sends to its own address `ip` are known to bypass
/// conntrack, and therefore NAT.
///
/// The test sends a datagram from a socket to itself, and then looks for its conntrack entry. If
/// the datagram is tracked, that entry exists by the time the send returns.
pub fn bypasses_conntrack(ip: IpAddr) -> bool {
    let send = || {
        let socket = UdpSocket::bind((ip, 0))?;
        let address = socket.local_addr()?;
        socket.send_to(&[], address)?;
        Ok::<_, io::Error>(address)
    };
    let Ok(address) = send() else {
        return false;
    };
    let (family, source, destination) = if ip.is_ipv4() {
        (AF_INET, 1, 2)
    } else {
        (AF_INET6, 3, 4)
    };
    let mut request = vec![family, 0, 0, 0];
    AttributeWriter::new(&mut request).put_nested(CTA_TUPLE_ORIG, |tuple| {
        tuple.put_nested(1, |ips| {
            ips.put_bytes(source, &encode_ip_bytes(ip));
            ips.put_bytes(destination, &encode_ip_bytes(ip));
        });
        tuple.put_nested(2, |ports| {
            ports.put_bytes(1, &[IPPROTO_UDP]);
            ports.put_bytes(2, &address.port().to_be_bytes());
            ports.put_bytes(3, &address.port().to_be_bytes());
        });
    });
    let deleted = send_request(
        NETLINK_NETFILTER,
        (DELETE_ENTRY_MESSAGE_TYPE, NLM_F_ACK),
        &request,
        |_| {},
    );
    matches!(deleted, Err(NetlinkError::Refused(error)) if error.kind() == io::ErrorKind::NotFound)
}

/// Parses the source and destination of a conntrack tuple from its attributes `CTA_TUPLE_IP` and
/// `CTA_TUPLE_PROTO`.
fn parse_address_tuple(attributes: &AttributeReader<'_>) -> Option<(SocketAddr, SocketAddr)> {
    let (ips, ports) = (attributes.get_nested(1)?, attributes.get_nested(2)?);
    let address = |ipv4, ipv6, port| {
        let ip = parse_ip_bytes(ips.get_bytes(ipv4).or_else(|| ips.get_bytes(ipv6))?)?;
        let port = u16::from_be_bytes(*ports.get_bytes(port)?.first_chunk()?);
        Some(SocketAddr::new(ip, port))
    };
    address(1, 3, 2).zip(address(2, 4, 3))
}
