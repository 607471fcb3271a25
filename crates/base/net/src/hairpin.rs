//! Tests how a host behind NAT can reach its own ports: directly at its interface address, or at
//! its public address through the router. The second way is called hairpinning (RFC 4787, section
//! 6). Server applications do not see the test connections.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use catalog::Protocol;

#[cfg(target_os = "linux")]
use crate::linux::sock_diag::{has_tcp_connection, is_udp_address_bound};
use crate::{
    half_open,
    interfaces::{InterfaceReachability, interfaces, reachability, source_address_for},
};

/// Returns whether a program listens at an address of this host.
pub async fn is_listening(protocol: Protocol, address: SocketAddr) -> bool {
    match protocol {
        Protocol::Tcp => half_open::probe(address).await.is_ok(),
        Protocol::Udp => is_udp_address_bound(address),
    }
}

/// Tests whether the router sends connections to this host's `public` address back to this host
/// (hairpinning). Connects to `public`, and checks whether that connection then appears as an
/// incoming one on the same local port.
///
/// The test wrongly returns `false` if Docker forwards the connection to a container, or if the
/// router changes its source port.
///
/// # Errors
/// If `connect` fails.
pub async fn is_hairpinned(public: SocketAddr) -> io::Result<bool> {
    let stream = half_open::connect_delaying_final_ack(public, None).await?;
    Ok(has_tcp_connection(
        stream.local_addr()?.port(),
        public.port(),
    ))
}

/// Returns whether this host reaches the address `container` through one of its own container
/// bridges. Returns `false` if the agent itself runs in a container on that bridge.
pub fn is_reached_via_host_bridge(container: IpAddr) -> bool {
    let all = interfaces();
    let mut bridges = all
        .iter()
        .filter(|one| reachability(one, &all) == InterfaceReachability::HostOnly);
    source_address_for(container)
        .is_some_and(|source| bridges.any(|bridge| bridge.addresses.contains(&source)))
}

#[cfg(not(target_os = "linux"))]
fn is_udp_address_bound(_address: SocketAddr) -> bool {
    false
}

#[cfg(not(target_os = "linux"))]
fn has_tcp_connection(_from: u16, _to: u16) -> bool {
    false
}
