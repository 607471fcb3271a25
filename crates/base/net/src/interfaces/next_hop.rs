//! The way of packets to an address, as the routing tables of this host choose it.

use std::{io, net::SocketAddr};

use crate::interface::NextHop;

/// Returns the way to `destination`, whose port is irrelevant. Needs no privilege.
///
/// # Errors
/// When the kernel cannot be asked.
#[cfg(target_os = "linux")]
pub fn way_to(destination: SocketAddr) -> io::Result<NextHop> {
    crate::linux::rtnetlink::way_to(destination).map_err(io::Error::other)
}

/// Returns whether `destination` is an address of this host, which then is the source of packets to itself.
///
/// # Errors
/// None on this system.
#[cfg(not(target_os = "linux"))]
pub fn way_to(destination: SocketAddr) -> io::Result<NextHop> {
    let ip = destination.ip().to_canonical();
    match super::source_towards(ip) == Some(ip) {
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
            assert_eq!(way_to(address.parse().unwrap()).unwrap(), NextHop::Own);
        }
    }
}
