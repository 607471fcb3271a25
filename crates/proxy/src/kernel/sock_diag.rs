//! Requests of sock_diag(7), and the search for endpoints on this host where a process accepts connections.
//!
//! An endpoint on this host without an accepting process is usually a port that Docker publishes by NAT
//! alone (`userland-proxy: false`). Newer engines listen there nevertheless, to reserve the port, but
//! accept nothing. Containers of the same network do not reach such an endpoint, but the built-in proxy does. Where
//! processes are not visible, as in a container without `--pid host`, no endpoint counts as accepting:
//! this is slower, but correct.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use catalog::Protocol;
use net::{
    netlink::{
        ACK, DUMP, IPV4, IPV6, NetlinkError, exchange, ip_bytes, protocols::NETLINK_SOCK_DIAG,
        read_ip,
    },
    port_owner::{process_name, processes, socket_inodes},
};
use tracing::debug;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// Protocol number, and states of sockets as bits.
pub(super) type Selection = (u8, u32);
/// Sockets that accept connections or datagrams from anyone.
const TCP_LISTEN: Selection = (6, 1 << 10);
const UDP_UNCONNECTED: Selection = (17, 1 << 7);
/// `struct inet_diag_sockid`: two ports, two addresses, interface and cookie.
pub(super) type Identity = [u8; 48];
/// Its members for the address of the socket, and for the cookie.
const SOURCE: usize = 4;
const COOKIE: usize = 40;
/// Maximum number of sockets with one address: one for each thread group of HAProxy.
const LISTENERS_MAX: usize = 64;

/// Docker daemon. It listens on published ports only to reserve them.
const DOCKERD: &str = "dockerd";

/// Returns those of the host's `addresses` where no process is seen to accept connections.
///
/// # Errors
/// When the sock_diag query fails.
pub(super) fn unaccepted(
    protocol: Protocol,
    mut addresses: BTreeSet<SocketAddr>,
) -> Result<BTreeSet<SocketAddr>, NetlinkError> {
    if addresses.is_empty() {
        return Ok(addresses);
    }
    let listening = listening_sockets(protocol)?;
    // Inode of the socket that accepts connections to this address of the host.
    let inode = |address: &SocketAddr| {
        let any = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let mut ips = [address.ip()].into_iter().chain(any);
        ips.find_map(|ip| listening.get(&SocketAddr::new(ip, address.port())))
    };
    let accepted = accepted(addresses.iter().filter_map(inode).copied().collect());
    addresses.retain(|it| inode(it).is_none_or(|it| !accepted.contains(it)));
    Ok(addresses)
}

/// Returns those of the sockets that belong to a process other than [`DOCKERD`].
fn accepted(mut wanted: BTreeSet<u64>) -> BTreeSet<u64> {
    let mut found = BTreeSet::new();
    for process in processes().filter(|it| process_name(*it) != DOCKERD) {
        found.extend(socket_inodes(process).filter(|it| wanted.remove(it)));
        if wanted.is_empty() {
            break;
        }
    }
    found
}

/// Closes the sockets of any process that listen at exactly this address, so that another process can listen there. The
/// owner's descriptors stay, without a use.
pub fn close_listener(address: SocketAddr) {
    for _ in 0..LISTENERS_MAX {
        if let Err(error) = destroy_listener(address) {
            // The usual end: no socket is left.
            return debug!(%address, %error, "closed the listeners of a port");
        }
    }
}

/// Closes one socket that listens at exactly this address.
pub(super) fn destroy_listener(address: SocketAddr) -> Result<(), NetlinkError> {
    let family = if address.is_ipv4() { IPV4 } else { IPV6 };
    let mut identity: Identity = [0; 48];
    identity[..2].copy_from_slice(&address.port().to_be_bytes());
    let ip = ip_bytes(address.ip());
    identity[SOURCE..SOURCE + ip.len()].copy_from_slice(&ip);
    // Any cookie.
    identity[COOKIE..].fill(0xff);
    destroy(family, &identity)
}

/// Returns the inodes of all listening sockets by their addresses.
fn listening_sockets(protocol: Protocol) -> Result<BTreeMap<SocketAddr, u64>, NetlinkError> {
    let selection = match protocol {
        Protocol::Tcp => TCP_LISTEN,
        Protocol::Udp => UDP_UNCONNECTED,
    };
    let mut found = BTreeMap::new();
    list(selection, &[], |socket| found.extend(listener(socket)))?;
    Ok(found)
}

/// Passes the `inet_diag_msg` of each selected socket to `take`. `attributes` request further data.
pub(super) fn list(
    selection: Selection,
    attributes: &[u8],
    mut take: impl FnMut(&[u8]),
) -> Result<(), NetlinkError> {
    let kind = (SOCK_DIAG_BY_FAMILY, DUMP);
    for family in [IPV4, IPV6] {
        let request = [&request(family, selection, &[0; 48]), attributes].concat();
        exchange(NETLINK_SOCK_DIAG, kind, &request, &mut take)?;
    }
    Ok(())
}

/// Closes a TCP socket of any process, in any state.
pub(super) fn destroy(family: u8, identity: &Identity) -> Result<(), NetlinkError> {
    let request = request(family, (TCP_LISTEN.0, u32::MAX), identity);
    exchange(NETLINK_SOCK_DIAG, (SOCK_DESTROY, ACK), &request, |_| {})
}

/// Encodes a `struct inet_diag_req_v2`.
fn request(family: u8, (protocol, states): Selection, identity: &Identity) -> Vec<u8> {
    let head = [family, protocol, 0, 0];
    [&head[..], &states.to_ne_bytes(), identity].concat()
}

/// Parses an `inet_diag_msg`: family, three bytes, the two ports, the two addresses, interface, cookie,
/// four numbers, the inode.
fn listener(answer: &[u8]) -> Option<(SocketAddr, u64)> {
    let port = u16::from_be_bytes([*answer.get(4)?, *answer.get(5)?]);
    let ip_end = if answer.first() == Some(&IPV4) {
        12
    } else {
        24
    };
    let ip = read_ip(answer.get(8..ip_end)?)?;
    let inode = u32::from_ne_bytes(answer.get(68..72)?.try_into().ok()?);
    Some((SocketAddr::new(ip, port), inode.into()))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn closed_listener_leaves_its_port_to_others() {
        // No other test uses this address.
        let held = TcpListener::bind("127.77.0.3:0").unwrap();
        let address = held.local_addr().unwrap();
        assert!(TcpListener::bind(address).is_err());
        close_listener(address);
        TcpListener::bind(address).unwrap();
    }

    #[test]
    fn listener_is_found_at_its_address_only() {
        for (bound, found, other) in [
            ("127.0.0.1:0", "127.0.0.1", "127.0.0.2"),
            ("0.0.0.0:0", "127.0.0.2", "127.0.0.2"),
        ] {
            let listener = TcpListener::bind(bound).unwrap();
            let port = listener.local_addr().unwrap().port();
            let at = |ip: &str| SocketAddr::new(ip.parse().unwrap(), port);
            let is_accepted = |ip| {
                let left = unaccepted(Protocol::Tcp, [at(ip)].into());
                left.unwrap().is_empty()
            };
            assert!(is_accepted(found));
            assert_eq!(is_accepted(other), found == other);
            drop(listener);
            assert!(!is_accepted(found));
        }
    }
}
