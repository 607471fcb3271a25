//! Closes connections to dead endpoints: those that the BPF programs have redirected, in every network namespace whose
//! processes are visible.
//!
//! The kernel lists the sockets together with the addresses that the programs have stored at them, and closes one after the
//! other (`SOCK_DESTROY`). Programs notice it as `ECONNABORTED`. Linux 6.5 could close sockets from a BPF program; this
//! works with older versions as well.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    os::fd::{AsFd as _, AsRawFd as _},
    path::PathBuf,
    thread,
};

use aya::maps::MapData;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tracing::{debug, warn};

use super::{
    departures::ServiceEndpoint,
    sock_diag::{self, ANSWER_BYTES, Identity, Selection},
    tables::decode_endpoint,
};
use net::{
    netlink::{
        IPV4, NetlinkError,
        attributes::{AttributeReader, AttributeWriter},
        read_ip,
    },
    port_owner::processes,
};

/// TCP sockets in all states but `TCP_LISTEN` and `TCP_TIME_WAIT`.
const CONNECTED: Selection = (6, 0xfff & !(1 << 10) & !(1 << 6));
/// Place of the socket's identity in `struct inet_diag_msg`.
const ANSWER_IDENTITY: usize = 4;
/// `INET_DIAG_REQ_SK_BPF_STORAGES` and `SK_DIAG_BPF_STORAGE_REQ_MAP_FD`.
const REQUEST_STORAGES: u16 = 2;
const REQUEST_MAP: u16 = 1;
/// `INET_DIAG_SK_BPF_STORAGES`, `SK_DIAG_BPF_STORAGE` and `SK_DIAG_BPF_STORAGE_MAP_VALUE`.
const STORAGES: u16 = 20;
const STORAGE: u16 = 1;
const STORAGE_VALUE: u16 = 3;

/// Whether the kernel has `CONFIG_INET_DIAG_DESTROY`. Closes a socket of this process to find out.
pub(super) fn is_supported() -> bool {
    let close_own = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        sock_diag::destroy_listener(listener.local_addr()?)
    };
    !is_unsupported(&close_own())
}

/// A kernel that also lacks `CONFIG_INET_DIAG` finds no socket.
fn is_unsupported(outcome: &Result<(), NetlinkError>) -> bool {
    use io::ErrorKind::{NotFound, Unsupported};
    matches!(outcome, Err(NetlinkError::Refused(error)) if matches!(error.kind(), Unsupported | NotFound))
}

/// Closes the connections to these endpoints. Blocks for some milliseconds.
pub(super) fn close(dead: &BTreeSet<ServiceEndpoint>, sockets: &MapData) {
    let mut closed = 0;
    let outcome = in_each_namespace(&mut || {
        let mut found = Vec::new();
        list(sockets, |endpoint, socket| {
            if dead.contains(&endpoint) {
                found.push(socket);
            }
        })?;
        for (family, identity) in found {
            // It may be closed already.
            closed += usize::from(sock_diag::destroy(family, &identity).is_ok());
        }
        Ok(())
    });
    if let Err(error) = outcome {
        warn!(%error, "cannot close the connections to dead endpoints");
    }
    debug!(closed, "closed connections to dead endpoints");
}

/// Returns the endpoints with open connections. Blocks for some milliseconds.
pub(super) fn connected(sockets: &MapData) -> BTreeSet<ServiceEndpoint> {
    let mut endpoints = BTreeSet::new();
    let outcome = in_each_namespace(&mut || {
        list(sockets, |endpoint, _| {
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
/// That of this namespace.
fn in_each_namespace(act: &mut (dyn FnMut() -> io::Result<()> + Send)) -> io::Result<()> {
    let outcome = act();
    let own = fs::read_link("/proc/self/ns/net");
    let mut seen: BTreeSet<PathBuf> = own.into_iter().collect();
    for process in processes() {
        let path = format!("/proc/{process}/ns/net");
        // The process may have ended, or belong to another user.
        let Ok(namespace) = fs::read_link(&path) else {
            continue;
        };
        if !seen.insert(namespace) {
            continue;
        }
        if let Err(error) = File::open(path).and_then(|it| within(&it, act)) {
            debug!(process, %error, "cannot list the connections of a namespace");
        }
    }
    outcome
}

/// Runs `act` in another network namespace. A namespace belongs to a thread, so this takes a new one.
fn within(namespace: &File, act: &mut (dyn FnMut() -> io::Result<()> + Send)) -> io::Result<()> {
    thread::scope(|scope| {
        let acting = scope.spawn(|| {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            act()
        });
        acting
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread has panicked")))
    })
}

/// Family and identity of a socket.
type SocketIdentity = (u8, Identity);

/// Lists the sockets of this network namespace that the programs have connected, with their endpoints.
fn list(
    sockets: &MapData,
    mut take: impl FnMut(ServiceEndpoint, SocketIdentity),
) -> io::Result<()> {
    let mut attributes = Vec::new();
    let map = sockets.fd().as_fd().as_raw_fd();
    AttributeWriter::new(&mut attributes).nested(REQUEST_STORAGES, |storages| {
        storages.bytes(REQUEST_MAP, &map.to_ne_bytes());
    });
    let listed = sock_diag::list(CONNECTED, &attributes, |answer| {
        if let Some((endpoint, socket)) = redirected(answer) {
            take(endpoint, socket);
        }
    });
    listed.map_err(io::Error::other)
}

/// Endpoint and identity of the socket in an answer, if the programs have connected it.
fn redirected(answer: &[u8]) -> Option<(ServiceEndpoint, SocketIdentity)> {
    let identity = *answer.get(ANSWER_IDENTITY..)?.first_chunk()?;
    let family = answer[0];
    let peer = peer(family, &identity)?;
    let attributes = AttributeReader::new(answer.get(ANSWER_BYTES..)?);
    let stored = attributes.within(STORAGES)?.within(STORAGE)?;
    let (flows, _) = stored.value(STORAGE_VALUE)?.as_chunks();
    let mut flows = flows.iter().map(decode_endpoint);
    let endpoint = flows.find(|(_, address)| *address == peer)?;
    Some((endpoint, (family, identity)))
}

/// Peer in a `struct inet_diag_sockid`: two ports, two addresses, and more.
fn peer(family: u8, identity: &Identity) -> Option<SocketAddr> {
    let port = u16::from_be_bytes([identity[2], identity[3]]);
    let bytes = if family == IPV4 { 4 } else { 16 };
    let ip = read_ip(identity.get(20..20 + bytes)?)?;
    Some(SocketAddr::new(ip.to_canonical(), port))
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn missing_kernel_option_differs_from_a_missing_privilege() {
        let refusal = |number: Errno| Err(NetlinkError::Refused(number.into()));
        assert!(is_unsupported(&refusal(Errno::OPNOTSUPP)));
        assert!(is_unsupported(&refusal(Errno::NOENT)));
        assert!(!is_unsupported(&refusal(Errno::PERM)));
    }
}
