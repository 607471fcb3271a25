//! Looks up the next hop to an address in this host's routing tables.

use std::{io, net::SocketAddr};

use crate::interface::NextHop;

/// Returns the next hop to `destination`, ignoring its port. Needs no privilege.
///
/// # Errors
/// If the netlink request fails.
#[cfg(target_os = "linux")]
pub fn next_hop_to(destination: SocketAddr) -> io::Result<NextHop> {
    crate::linux::rtnetlink::next_hop_to(destination).map_err(io::Error::other)
}

/// Fallback for systems other than Linux. It only detects whether `destination` is an address of
/// this host, by checking whether packets to it have that same address as their source.
///
/// # Errors
/// Never fails on these systems.
#[cfg(not(target_os = "linux"))]
pub fn next_hop_to(destination: SocketAddr) -> io::Result<NextHop> {
    let ip = destination.ip().to_canonical();
    match super::source_address_for(ip) == Some(ip) {
        true => Ok(NextHop::Own),
        false => Ok(NextHop::Unknown),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_address_is_an_own_one_in_both_notations() {
        for address in ["127.0.0.1:1", "[::ffff:127.0.0.1]:1"] {
            assert_eq!(next_hop_to(address.parse().unwrap()).unwrap(), NextHop::Own);
        }
    }
}
