//! Queries the kernel about sockets through sock_diag(7), and finds the local addresses at which a
//! process accepts connections.
//!
//! A local address without an accepting process is usually a port that Docker publishes by NAT
//! alone (`userland-proxy: false`). Newer Docker daemons still listen there to reserve the port,
//! but accept nothing. Containers on the same network cannot reach such an address, but the
//! built-in proxy can.
//!
//! If other processes are not visible, as in a container without `--pid host`, every address is
//! treated as having no accepting process. Connections are then slower, but still work.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use crate::{
    linux::netlink::{
        AF_INET, AF_INET6, Messages, NETLINK_SOCK_DIAG, NLM_F_ACK, NLM_F_DUMP, NetlinkError,
        Socket, attributes::AttributeReader, connect, encode_ip_bytes, parse_ip_bytes, receive,
        send_request, write_message,
    },
    port_owner::{process_ids, process_name, socket_inodes},
};
use catalog::Protocol;
use socket2::SockRef;
use tokio::net::TcpStream;
use tracing::debug;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// Socket filter of a request: protocol number, bitmask of extensions, and bitmask of socket
/// states.
pub type SocketQueryFilter = (u8, u8, u32);
/// Filters for listening TCP sockets and unconnected UDP sockets.
const LISTENING_TCP_SOCKETS: SocketQueryFilter = (6, 0, 1 << 10);
const UNCONNECTED_UDP_SOCKETS: SocketQueryFilter = (17, 0, 1 << 7);
/// TCP sockets in the ESTABLISHED or SYN_RECV state.
const TCP_ESTABLISHED_OR_SYN_RECV: SocketQueryFilter = (6, 0, (1 << 1) | (1 << 3));
/// `struct inet_diag_sockid`: two ports, two addresses, interface and cookie.
pub type SocketId = [u8; 48];
/// Offsets in `inet_diag_sockid`: source address, destination address, interface and cookie.
const SOURCE_ADDRESS_OFFSET: usize = 4;
const DESTINATION_ADDRESS_OFFSET: usize = 20;
const INTERFACE_OFFSET: usize = 36;
const COOKIE_OFFSET: usize = 40;
/// Size of `struct inet_diag_msg`, and the offsets of its socket ID and inode. Attributes follow
/// the struct.
const INET_DIAG_MSG_BYTES: usize = 72;
const SOCKET_ID_OFFSET: usize = 4;
const USER_OFFSET: usize = 64;
const INODE_OFFSET: usize = 68;
/// Attribute with the ID of a socket's cgroup. Available since Linux 5.8.
const INET_DIAG_CGROUP_ID: u16 = 21;
/// Attribute of a request with a program that selects sockets; its operation that compares the local
/// address; and the port that matches all.
const INET_DIAG_REQ_BYTECODE: u16 = 1;
const INET_DIAG_BC_S_COND: u8 = 7;
const ANY_PORT: i32 = -1;
/// Size of the buffer for the kernel's response about one socket, which takes about 150 bytes.
const DIAG_RESPONSE_BYTES_MAX: usize = 1024;
/// Maximum number of listeners to close at one address. There can be several, because HAProxy opens
/// one per thread group.
const LISTENERS_PER_ADDRESS_MAX: usize = 64;

/// Process name of the Docker daemon, which listens on published ports only to reserve them.
const DOCKERD_PROCESS_NAME: &str = "dockerd";

/// Returns those of the local `addresses` at which no process accepts connections. The Docker
/// daemon does not count, because it listens only to reserve a port. Neither do processes that this
/// one cannot see.
///
/// # Errors
/// When the sock_diag query fails.
pub fn unserved_addresses(
    protocol: Protocol,
    mut addresses: BTreeSet<SocketAddr>,
) -> Result<BTreeSet<SocketAddr>, NetlinkError> {
    if addresses.is_empty() {
        return Ok(addresses);
    }
    let listening = listener_inodes_by_address(protocol)?;
    // Inode of the socket that accepts connections to this address of the host.
    let inode = |address: &SocketAddr| {
        let any = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let mut ips = [address.ip()].into_iter().chain(any);
        ips.find_map(|ip| listening.get(&SocketAddr::new(ip, address.port())))
    };
    let accepted =
        inodes_open_outside_dockerd(addresses.iter().filter_map(inode).copied().collect());
    addresses.retain(|address| inode(address).is_none_or(|inode| !accepted.contains(inode)));
    Ok(addresses)
}

/// Returns the subset of the `wanted` socket inodes that are open in a process other than
/// [`DOCKERD_PROCESS_NAME`].
fn inodes_open_outside_dockerd(mut wanted: BTreeSet<u64>) -> BTreeSet<u64> {
    let mut owned = BTreeSet::new();
    for process in process_ids().filter(|process| process_name(*process) != DOCKERD_PROCESS_NAME) {
        owned.extend(socket_inodes(process).filter(|inode| wanted.remove(inode)));
        if wanted.is_empty() {
            break;
        }
    }
    owned
}

/// Closes all sockets that listen at exactly this address, whichever process owns them, so that
/// another process can bind it. The owner's descriptors stay open but unusable.
pub fn destroy_all_listeners(address: SocketAddr) {
    for _ in 0..LISTENERS_PER_ADDRESS_MAX {
        if let Err(error) = destroy_listener(address) {
            // This error is the loop's normal exit: it means that no listener is left.
            return debug!(%address, %error, "closed the listeners of a port");
        }
    }
}

/// Closes one socket that listens at exactly this address.
pub fn destroy_listener(address: SocketAddr) -> Result<(), NetlinkError> {
    let (family, identity) = encode_socket_id(address, (Ipv4Addr::UNSPECIFIED, 0).into());
    destroy_tcp_socket(family, &identity)
}

/// Returns the cgroup v2 ID of the local socket whose own address is `from` and whose peer is `to`.
/// Takes a few microseconds, and needs no privilege.
pub fn socket_cgroup_id(protocol: Protocol, from: SocketAddr, to: SocketAddr) -> Option<u64> {
    look_up_socket(protocol, from, to, |socket| {
        let id = read_attributes(socket)?.get_bytes(INET_DIAG_CGROUP_ID)?;
        Some(u64::from_ne_bytes(id.try_into().ok()?))
    })
}

/// The owner of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketOwner {
    /// The user with this ID.
    User(u32),
    /// The socket is closed, and the kernel no longer knows its user.
    Gone,
}

/// Returns the owner of the local TCP socket whose own address is `from` and whose peer is `to`.
/// Takes a few microseconds, and needs no privilege.
pub fn socket_owner(from: SocketAddr, to: SocketAddr) -> Option<SocketOwner> {
    look_up_socket(Protocol::Tcp, from, to, |socket| {
        let user = u32::from_ne_bytes(*socket.get(USER_OFFSET..)?.first_chunk()?);
        Some(match read_address_and_inode(socket)? {
            (_, 0) => SocketOwner::Gone,
            _ => SocketOwner::User(user),
        })
    })
}

/// Finds one connected socket, and parses its `inet_diag_msg` with `read`.
fn look_up_socket<T>(
    protocol: Protocol,
    from: SocketAddr,
    to: SocketAddr,
    read: impl FnOnce(&[u8]) -> Option<T>,
) -> Option<T> {
    thread_local! {
        static CACHED_NETLINK_SOCKET: RefCell<Option<Socket>> = const { RefCell::new(None) };
    }
    let canonical =
        |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let (from, to) = (canonical(from), canonical(to));
    // For UDP, swap source and destination: the kernel looks the socket up by the addresses of a
    // packet that the socket would receive.
    let (number, (family, identity)) = match protocol {
        Protocol::Tcp => (LISTENING_TCP_SOCKETS.0, encode_socket_id(from, to)),
        Protocol::Udp => (UNCONNECTED_UDP_SOCKETS.0, encode_socket_id(to, from)),
    };
    let mut message = Vec::with_capacity(DIAG_RESPONSE_BYTES_MAX);
    write_message(&mut message, (SOCK_DIAG_BY_FAMILY, 0), 0, |bytes| {
        bytes.extend(encode_diag_request(
            family,
            (number, 0, u32::MAX),
            &identity,
        ));
    });
    CACHED_NETLINK_SOCKET.with_borrow_mut(|kept| {
        // Take the netlink socket out of the cache, and put it back only on success. After a
        // failure, a later request could otherwise read the stale response to this one.
        let socket = kept.take().or_else(|| connect(NETLINK_SOCK_DIAG).ok())?;
        socket.send(&message, 0).ok()?;
        receive(&socket, &mut message).ok()?;
        *kept = Some(socket);
        Some(())
    })?;
    let response = Messages(&message).find(|response| response.kind == SOCK_DIAG_BY_FAMILY)?;
    // If the connection no longer exists, the kernel may return a listening socket on the client's
    // port instead. Ignore such a response. Its second byte is the socket's state.
    if 1_u32.checked_shl((*response.content.get(1)?).into()) == Some(LISTENING_TCP_SOCKETS.2) {
        return None;
    }
    read(response.content)
}

/// Returns the address family and the `inet_diag_sockid` of a socket, with a wildcard cookie.
fn encode_socket_id(source: SocketAddr, destination: SocketAddr) -> (u8, SocketId) {
    let mut identity: SocketId = [0; 48];
    identity[..2].copy_from_slice(&source.port().to_be_bytes());
    identity[2..4].copy_from_slice(&destination.port().to_be_bytes());
    for (offset, address) in [
        (SOURCE_ADDRESS_OFFSET, source),
        (DESTINATION_ADDRESS_OFFSET, destination),
    ] {
        let ip = encode_ip_bytes(address.ip());
        identity[offset..offset + ip.len()].copy_from_slice(&ip);
    }
    identity[COOKIE_OFFSET..].fill(0xff);
    (if source.is_ipv4() { AF_INET } else { AF_INET6 }, identity)
}

/// Returns the inodes of all listening sockets by their addresses.
pub fn listener_inodes_by_address(
    protocol: Protocol,
) -> Result<BTreeMap<SocketAddr, u64>, NetlinkError> {
    let selection = match protocol {
        Protocol::Tcp => LISTENING_TCP_SOCKETS,
        Protocol::Udp => UNCONNECTED_UDP_SOCKETS,
    };
    let mut inodes = BTreeMap::new();
    list_sockets(selection, &[], |socket| {
        inodes.extend(read_address_and_inode(socket));
    })?;
    Ok(inodes)
}

/// Returns the TCP ports at which a socket listens on all addresses. The kernel selects them, since
/// describing the proxy's own listeners would take it many times longer.
pub fn wildcard_listener_ports() -> Result<BTreeSet<u16>, NetlinkError> {
    let mut ports = BTreeSet::new();
    for (family, address_bytes) in [(AF_INET, 4), (AF_INET6, 16)] {
        // One `inet_diag_bc_op` with its `inet_diag_hostcond`. A match jumps to the end of the
        // program, and a mismatch beyond it.
        let length: u8 = 12 + address_bytes;
        let request = [
            &encode_diag_request(family, LISTENING_TCP_SOCKETS, &[0; 48])[..],
            &u16::from(4 + length).to_ne_bytes(),
            &INET_DIAG_REQ_BYTECODE.to_ne_bytes(),
            &[INET_DIAG_BC_S_COND, length],
            &u16::from(length + 4).to_ne_bytes(),
            &[family, 8 * address_bytes, 0, 0],
            &ANY_PORT.to_ne_bytes(),
            &[0; 16][..address_bytes.into()],
        ];
        let kind = (SOCK_DIAG_BY_FAMILY, NLM_F_DUMP);
        send_request(
            NETLINK_SOCK_DIAG,
            kind,
            &request.concat(),
            |socket: &[u8]| {
                ports.extend(read_address_and_inode(socket).map(|(address, _)| address.port()));
            },
        )?;
    }
    Ok(ports)
}

/// Returns whether a UDP socket is bound to this local address, directly or by a wildcard.
pub(crate) fn is_udp_address_bound(address: SocketAddr) -> bool {
    let sockets = listener_inodes_by_address(Protocol::Udp).unwrap_or_default();
    sockets.keys().any(|bound| {
        let ip = bound.ip().to_canonical();
        let covers = ip.is_unspecified() && (ip.is_ipv6() || address.is_ipv4());
        bound.port() == address.port() && (covers || ip == address.ip())
    })
}

/// Returns whether this host has a TCP connection with local port `to` and remote port `from`,
/// established or half-open.
pub(crate) fn has_tcp_connection(from: u16, to: u16) -> bool {
    let ports = [to.to_be_bytes(), from.to_be_bytes()].concat();
    let mut is_seen = false;
    let listed = list_sockets(TCP_ESTABLISHED_OR_SYN_RECV, &[], |socket| {
        is_seen |= read_socket_id(socket).is_some_and(|(_, identity)| identity.starts_with(&ports));
    });
    listed.is_ok() && is_seen
}

/// Calls `on_message` with the `inet_diag_msg` of each socket that matches `selection`.
/// `attributes` are encoded netlink attributes that ask the kernel for additional data.
pub fn list_sockets(
    selection: SocketQueryFilter,
    attributes: &[u8],
    mut on_message: impl FnMut(&[u8]),
) -> Result<(), NetlinkError> {
    let kind = (SOCK_DIAG_BY_FAMILY, NLM_F_DUMP);
    for family in [AF_INET, AF_INET6] {
        let request = [
            &encode_diag_request(family, selection, &[0; 48]),
            attributes,
        ]
        .concat();
        send_request(NETLINK_SOCK_DIAG, kind, &request, &mut on_message)?;
    }
    Ok(())
}

/// Queries the kernel about the connection `stream`, whatever its TCP state, and calls `on_message`
/// with the resulting `inet_diag_msg`.
pub fn query_socket_of_stream(
    selection: SocketQueryFilter,
    stream: &TcpStream,
    on_message: impl FnMut(&[u8]),
) -> io::Result<()> {
    let (family, mut identity) = encode_socket_id(stream.local_addr()?, stream.peer_addr()?);
    // If the socket is bound to an interface, the kernel finds it only if the request names that
    // interface. Despite its name, `device_index_v4` also works for IPv6 sockets.
    if let Ok(Some(interface)) = SockRef::from(stream).device_index_v4() {
        identity[INTERFACE_OFFSET..COOKIE_OFFSET].copy_from_slice(&interface.get().to_ne_bytes());
    }
    let kind = (SOCK_DIAG_BY_FAMILY, NLM_F_ACK);
    let request = encode_diag_request(family, selection, &identity);
    send_request(NETLINK_SOCK_DIAG, kind, &request, on_message).map_err(io::Error::other)
}

/// Closes a TCP socket of any process, in any state.
pub fn destroy_tcp_socket(family: u8, identity: &SocketId) -> Result<(), NetlinkError> {
    let request = encode_diag_request(family, (LISTENING_TCP_SOCKETS.0, 0, u32::MAX), identity);
    send_request(
        NETLINK_SOCK_DIAG,
        (SOCK_DESTROY, NLM_F_ACK),
        &request,
        |_| {},
    )
}

/// Encodes a `struct inet_diag_req_v2`.
fn encode_diag_request(
    family: u8,
    (protocol, extensions, states): SocketQueryFilter,
    identity: &SocketId,
) -> Vec<u8> {
    let head = [family, protocol, extensions, 0];
    [&head[..], &states.to_ne_bytes(), identity].concat()
}

/// Attributes of an `inet_diag_msg`.
pub fn read_attributes(message: &[u8]) -> Option<AttributeReader<'_>> {
    message.get(INET_DIAG_MSG_BYTES..).map(AttributeReader::new)
}

/// Family and identity of the socket in an `inet_diag_msg`.
pub fn read_socket_id(message: &[u8]) -> Option<(u8, SocketId)> {
    Some((
        *message.first()?,
        *message.get(SOCKET_ID_OFFSET..)?.first_chunk()?,
    ))
}

/// Peer of the socket in an `inet_diag_msg`.
pub fn read_peer_address(message: &[u8]) -> Option<SocketAddr> {
    let peer = read_address_at(message, 2, DESTINATION_ADDRESS_OFFSET)?;
    Some(SocketAddr::new(peer.ip().to_canonical(), peer.port()))
}

/// Address and inode of the socket in an `inet_diag_msg`.
fn read_address_and_inode(message: &[u8]) -> Option<(SocketAddr, u64)> {
    let inode = u32::from_ne_bytes(*message.get(INODE_OFFSET..)?.first_chunk()?);
    Some((
        read_address_at(message, 0, SOURCE_ADDRESS_OFFSET)?,
        inode.into(),
    ))
}

/// Reads a socket address from the `inet_diag_sockid` in an `inet_diag_msg`. `port` and `ip` are
/// byte offsets within the `inet_diag_sockid`.
fn read_address_at(message: &[u8], port: usize, ip: usize) -> Option<SocketAddr> {
    let (family, identity) = read_socket_id(message)?;
    let ip = parse_ip_bytes(&identity[ip..ip + if family == AF_INET { 4 } else { 16 }])?;
    Some((ip, u16::from_be_bytes(*identity[port..].first_chunk()?)).into())
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        net::{TcpListener, TcpStream, UdpSocket},
        os::unix::fs::MetadataExt as _,
    };

    use super::*;

    #[test]
    fn client_socket_has_its_user_until_it_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, from) = listener.accept().unwrap();
        let owner = || socket_owner(from, server.local_addr().unwrap());
        let user = rustix::process::geteuid().as_raw();
        assert_eq!(owner(), Some(SocketOwner::User(user)));
        drop(client);
        assert_eq!(owner(), Some(SocketOwner::Gone));
    }

    #[test]
    fn only_listeners_on_all_addresses_are_wildcards() {
        // A machine may lack IPv6.
        let bound = ["0.0.0.0:0", "127.0.0.1:0", "[::]:0"].map(TcpListener::bind);
        let ports = wildcard_listener_ports().unwrap();
        for listener in bound.iter().flatten() {
            let address = listener.local_addr().unwrap();
            assert_eq!(
                ports.contains(&address.port()),
                address.ip().is_unspecified(),
                "{address}"
            );
        }
    }

    /// ID of the control group of this process. The root has the ID 1, and need not be mounted.
    fn own_group() -> u64 {
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap();
        let path = groups.lines().find_map(|line| line.strip_prefix("0::"));
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = mounts.lines().find(|line| line.contains(" cgroup2 "));
        let root = mount.and_then(|line| line.split(' ').nth(1));
        let own = root.zip(path).map(|(root, path)| format!("{root}{path}"));
        own.map_or(1, |path| fs::metadata(path).unwrap().ino())
    }

    #[test]
    fn control_group_is_found_for_the_client_socket_only() {
        let own = Some(own_group());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let from = client.local_addr().unwrap();
        assert_eq!(socket_cgroup_id(Protocol::Tcp, from, server), own);
        let mapped = (Ipv4Addr::LOCALHOST.to_ipv6_mapped(), from.port()).into();
        assert_eq!(socket_cgroup_id(Protocol::Tcp, mapped, server), own);
        // No other test uses this address.
        let absent = "127.77.0.4:9".parse().unwrap();
        assert_eq!(socket_cgroup_id(Protocol::Tcp, absent, server), None);
        assert_eq!(socket_cgroup_id(Protocol::Tcp, server, absent), None);

        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        let from = client.local_addr().unwrap();
        assert_eq!(socket_cgroup_id(Protocol::Udp, from, absent), own);
        client.connect(absent).unwrap();
        assert_eq!(socket_cgroup_id(Protocol::Udp, from, absent), own);
        assert_eq!(socket_cgroup_id(Protocol::Udp, absent, from), None);
    }

    #[ignore = "needs CAP_NET_ADMIN; tests/run runs it"]
    #[test]
    fn closed_listener_leaves_its_port_to_others() {
        // No other test uses this address.
        let listener = TcpListener::bind("127.77.0.3:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(TcpListener::bind(address).is_err());
        destroy_all_listeners(address);
        TcpListener::bind(address).unwrap();
    }

    #[test]
    fn listener_is_found_at_its_address_only() {
        for (bound, own, other) in [
            ("127.0.0.1:0", "127.0.0.1", "127.0.0.2"),
            ("0.0.0.0:0", "127.0.0.2", "127.0.0.2"),
        ] {
            let listener = TcpListener::bind(bound).unwrap();
            let port = listener.local_addr().unwrap().port();
            let at = |ip: &str| SocketAddr::new(ip.parse().unwrap(), port);
            let is_accepted = |ip| {
                let left = unserved_addresses(Protocol::Tcp, [at(ip)].into());
                left.unwrap().is_empty()
            };
            assert!(is_accepted(own));
            assert_eq!(is_accepted(other), own == other);
            drop(listener);
            assert!(!is_accepted(own));
        }
    }
}
