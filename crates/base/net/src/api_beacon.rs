//! Publishes an agent's API address within its network namespace, so that CLI commands can find the
//! agent without knowing its settings.
//!
//! The address is part of the name of an abstract Unix socket. Every user in the namespace can list
//! such names, and the kernel removes them when the process exits, so no stale address remains.
//! Only Linux has abstract sockets.

use std::{net::SocketAddr, os::unix::net::UnixDatagram};

/// Prefix of the abstract socket's name. The API's address follows it.
const API_BEACON_SOCKET_PREFIX: &str = "sidecar-api-";
/// Maximum number of bytes to read from `/proc/net/unix`.
const PROC_NET_UNIX_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of agent addresses that [`published_api_addresses`] returns.
const DISCOVERED_AGENTS_MAX: usize = 16;

/// Publishes the address that the API is bound to, so that CLI commands can find the agent. The
/// address stays published until the returned socket is dropped. Returns `None` if the system
/// forbids abstract sockets.
#[cfg(target_os = "linux")]
pub fn publish_api_address(bound: SocketAddr) -> Option<UnixDatagram> {
    use std::os::{linux::net::SocketAddrExt as _, unix::net};
    let name =
        net::SocketAddr::from_abstract_name(format!("{API_BEACON_SOCKET_PREFIX}{bound}")).ok()?;
    UnixDatagram::bind_addr(&name).ok()
}

/// Returns `None`: only Linux has abstract sockets.
#[cfg(not(target_os = "linux"))]
pub fn publish_api_address(_bound: SocketAddr) -> Option<UnixDatagram> {
    None
}

/// Returns the bound API addresses of all agents in this network namespace, sorted; empty if
/// `/proc/net/unix` cannot be read.
pub fn published_api_addresses() -> Vec<SocketAddr> {
    use std::io::Read as _;
    let mut table = Vec::new();
    if let Ok(file) = std::fs::File::open("/proc/net/unix") {
        // Ignore read errors: with a truncated table, some agents are merely not found.
        let _ = file.take(PROC_NET_UNIX_BYTES_MAX).read_to_end(&mut table);
    }
    parse_api_addresses(&String::from_utf8_lossy(&table))
}

/// Extracts the agents' API addresses from the socket names in `/proc/net/unix`. Any user can
/// create a socket with such a name, so addresses that do not belong to this host are skipped.
fn parse_api_addresses(table: &str) -> Vec<SocketAddr> {
    let names = table
        .lines()
        .filter_map(|line| line.split_once('@'))
        .filter_map(|(_, name)| {
            name.strip_prefix(API_BEACON_SOCKET_PREFIX)?
                .parse::<SocketAddr>()
                .ok()
        });
    let mut addresses: Vec<SocketAddr> = names
        .filter(|address| crate::bind_address::host_has_address(address.ip()))
        .collect();
    addresses.sort_unstable();
    addresses.dedup();
    addresses.truncate(DISCOVERED_AGENTS_MAX);
    addresses
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn address_is_published_until_the_beacon_is_dropped() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let bound = listener.local_addr().unwrap();
        let beacon = publish_api_address(bound).unwrap();
        assert!(published_api_addresses().contains(&bound));
        drop(beacon);
        assert!(!published_api_addresses().contains(&bound));
    }

    #[test]
    fn addresses_of_other_hosts_are_skipped() {
        let table = "Num RefCount Protocol Flags Type St Inode Path\n\
            0000000000000000: 00000002 00000000 00000000 0002 01 1 @sidecar-agent-7946\n\
            0000000000000000: 00000002 00000000 00000000 0002 01 2 @sidecar-api-0.0.0.0:7070\n\
            0000000000000000: 00000002 00000000 00000000 0002 01 3 @sidecar-api-192.0.2.1:7777\n\
            0000000000000000: 00000002 00000000 00000000 0002 01 4 @sidecar-api-here\n\
            0000000000000000: 00000002 00000000 00000000 0002 01 5 /run/docker.sock\n";
        assert_eq!(
            parse_api_addresses(table),
            ["0.0.0.0:7070".parse().unwrap()]
        );
    }
}
