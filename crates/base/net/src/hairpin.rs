//! Tests of the ways from a host behind NAT to one of its ports: at its interface, and through the router at its public
//! address, which is called hairpinning (RFC 4787, section 6). No server gets a connection or a datagram.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use catalog::Protocol;

#[cfg(target_os = "linux")]
use crate::linux::sock_diag::{has_datagram_socket, has_request};
use crate::{
    half_open,
    interfaces::{Reach, interfaces, reach, source_towards},
};

/// Returns whether a program listens at an address of this host.
pub async fn listens(protocol: Protocol, address: SocketAddr) -> bool {
    match protocol {
        Protocol::Tcp => half_open::test(address).await.is_ok(),
        Protocol::Udp => has_datagram_socket(address),
    }
}

/// Returns whether a TCP connection to `public` is seen to arrive at the same port of this host. One that an engine passes on
/// to a container is not seen, and neither is one whose source port the router changes.
///
/// # Errors
/// That of `connect`.
pub async fn returns(public: SocketAddr) -> io::Result<bool> {
    let stream = half_open::connect(public, None).await?;
    Ok(has_request(stream.local_addr()?.port(), public.port()))
}

/// Returns whether a bridge inside this host leads to a container. It does not for an agent that is on that bridge itself.
pub fn is_on_own_bridge(container: IpAddr) -> bool {
    let all = interfaces();
    let mut bridges = all.iter().filter(|one| reach(one, &all) == Reach::Inside);
    source_towards(container)
        .is_some_and(|source| bridges.any(|bridge| bridge.addresses.contains(&source)))
}

#[cfg(not(target_os = "linux"))]
fn has_datagram_socket(_address: SocketAddr) -> bool {
    false
}

#[cfg(not(target_os = "linux"))]
fn has_request(_from: u16, _to: u16) -> bool {
    false
}
