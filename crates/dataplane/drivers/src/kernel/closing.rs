//! Closes connections to dead endpoints: those that the BPF programs have redirected, in every
//! network namespace whose processes are visible.
//!
//! The kernel lists the sockets together with the addresses that the BPF programs stored in their
//! socket storage, and closes them one by one (`SOCK_DESTROY`). Applications see `ECONNABORTED`.
//! Linux 6.5 could close sockets from a BPF program; this method also works with older versions.

use std::{
    collections::BTreeSet,
    fs, io,
    net::{Ipv4Addr, TcpListener},
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::fs::MetadataExt as _,
    },
};

use aya::maps::MapData;

use tracing::{debug, warn};

use super::{removed_endpoints::ServiceEndpoint, tables::decode_endpoint};
use net::{
    linux::{
        netlink::{NetlinkError, attributes::AttributeWriter},
        sock_diag::{self, SocketId, SocketQueryFilter},
    },
    namespace,
    port_owner::process_ids,
};

/// TCP sockets in all states but `LISTENING_TCP_SOCKETS` and `TCP_TIME_WAIT`.
const CONNECTED_TCP_SOCKETS: SocketQueryFilter = (6, 0, 0xfff & !(1 << 10) & !(1 << 6));
/// Request attributes that ask for each socket's value in a BPF socket storage map.
const INET_DIAG_REQ_SK_BPF_STORAGES: u16 = 2;
const SK_DIAG_BPF_STORAGE_REQ_MAP_FD: u16 = 1;
/// Nested response attributes that contain a socket's BPF storage value, outermost first.
const INET_DIAG_SK_BPF_STORAGES: u16 = 20;
const SK_DIAG_BPF_STORAGE: u16 = 1;
const SK_DIAG_BPF_STORAGE_MAP_VALUE: u16 = 3;

/// Whether the kernel can close other processes' sockets (`CONFIG_INET_DIAG_DESTROY`). Finds out by
/// trying it on a socket of this process.
pub(super) fn can_destroy_sockets() -> bool {
    let close_own = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        sock_diag::destroy_listener(listener.local_addr()?)
    };
    !is_destroy_unsupported(&close_own())
}

/// Whether the result of a `SOCK_DESTROY` request shows that the kernel does not support it.
/// `NotFound` shows that too, because a kernel without `CONFIG_INET_DIAG` finds no socket at all.
fn is_destroy_unsupported(outcome: &Result<(), NetlinkError>) -> bool {
    use io::ErrorKind::{NotFound, Unsupported};
    matches!(outcome, Err(NetlinkError::Refused(error)) if matches!(error.kind(), Unsupported | NotFound))
}

/// Closes the connections to these endpoints. Blocks for some milliseconds.
pub(super) fn close_connections_to(dead: &BTreeSet<ServiceEndpoint>, sockets: &MapData) {
    let mut closed = 0;
    let outcome = run_in_each_namespace(|| {
        let mut to_close = Vec::new();
        list_redirected_sockets(sockets, |endpoint, socket| {
            if dead.contains(&endpoint) {
                to_close.push(socket);
            }
        })?;
        for (family, identity) in to_close {
            // Ignore errors: the socket may already be closed.
            closed += usize::from(sock_diag::destroy_tcp_socket(family, &identity).is_ok());
        }
        Ok(())
    });
    if let Err(error) = outcome {
        warn!(%error, "cannot close the connections to dead endpoints");
    }
    debug!(closed, "closed connections to dead endpoints");
}

/// Returns the endpoints with open connections. Blocks for some milliseconds.
pub(super) fn connected_endpoints(sockets: &MapData) -> BTreeSet<ServiceEndpoint> {
    let mut endpoints = BTreeSet::new();
    let outcome = run_in_each_namespace(|| {
        list_redirected_sockets(sockets, |endpoint, _| {
            endpoints.insert(endpoint);
        })
    });
    if let Err(error) = outcome {
        debug!(%error, "cannot list the connections of an earlier agent");
    }
    endpoints
}

/// Runs `act` in this network namespace, and in all others with a visible process.
///
/// # Errors
/// Only if `act` fails in this namespace; other failures are logged.
fn run_in_each_namespace(mut act: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let outcome = act();
    let inode = |process: &str| Some(fs::metadata(format!("/proc/{process}/ns/net")).ok()?.ino());
    let mut seen = BTreeSet::from_iter(inode("thread-self"));
    for process in process_ids() {
        // The process may have exited, or belong to another user.
        if let Some(inode) = inode(&process.to_string())
            && seen.insert(inode)
            && let Err(error) = namespace::run_in_namespace(process, inode, &mut act)
        {
            debug!(process, %error, "cannot list the connections of a namespace");
        }
    }
    outcome
}

/// A socket's address family and its `inet_diag_sockid`, which together identify it to the kernel.
type SocketIdentity = (u8, SocketId);

/// Calls `on_socket` for each socket in this network namespace that the BPF programs have
/// redirected. It passes the endpoint that the socket is connected to, and the socket's identity.
fn list_redirected_sockets(
    sockets: &MapData,
    mut on_socket: impl FnMut(ServiceEndpoint, SocketIdentity),
) -> io::Result<()> {
    let mut attributes = Vec::new();
    let map = sockets.fd().as_fd().as_raw_fd();
    AttributeWriter::new(&mut attributes).put_nested(INET_DIAG_REQ_SK_BPF_STORAGES, |storages| {
        storages.put_bytes(SK_DIAG_BPF_STORAGE_REQ_MAP_FD, &map.to_ne_bytes());
    });
    let listed = sock_diag::list_sockets(CONNECTED_TCP_SOCKETS, &attributes, |message| {
        if let Some((endpoint, socket)) = parse_redirected_socket(message) {
            on_socket(endpoint, socket);
        }
    });
    listed.map_err(io::Error::other)
}

/// Parses an `inet_diag_msg` into the socket's endpoint and identity. Returns `None` unless the BPF
/// programs have redirected the socket.
fn parse_redirected_socket(message: &[u8]) -> Option<(ServiceEndpoint, SocketIdentity)> {
    let (peer, attributes) = (
        sock_diag::read_peer_address(message)?,
        sock_diag::read_attributes(message)?,
    );
    let stored = attributes
        .get_nested(INET_DIAG_SK_BPF_STORAGES)?
        .get_nested(SK_DIAG_BPF_STORAGE)?;
    let (flows, _) = stored.get_bytes(SK_DIAG_BPF_STORAGE_MAP_VALUE)?.as_chunks();
    let mut flows = flows.iter().map(decode_endpoint);
    let endpoint = flows.find(|(_, address)| *address == peer)?;
    Some((endpoint, sock_diag::read_socket_id(message)?))
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn missing_kernel_option_differs_from_a_missing_privilege() {
        let refusal = |number: Errno| Err(NetlinkError::Refused(number.into()));
        assert!(is_destroy_unsupported(&refusal(Errno::OPNOTSUPP)));
        assert!(is_destroy_unsupported(&refusal(Errno::NOENT)));
        assert!(!is_destroy_unsupported(&refusal(Errno::PERM)));
    }
}
