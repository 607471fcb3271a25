//! Detects whether a syslog receiver listens at 127.0.0.1:514. HAProxy sends a datagram there for
//! each request, which wastes time if nothing receives it. Detection reads the kernel's socket
//! tables, because a test message would appear in the receiver's log.
//!
//! The agent looks for a receiver every 5 s, and reloads HAProxy when one appears or disappears. In
//! runtime mode, switching logging off waits until HAProxy has no connections or is reloaded for
//! another reason. A receiver behind NAT is not detected.

use std::{fs, net::Ipv4Addr};

/// Whether a UDP socket receives datagrams for 127.0.0.1:514; true if the system does not list its
/// sockets.
pub(super) fn is_syslog_listening() -> bool {
    let has = |table| fs::read_to_string(table).map(|table| has_syslog_socket(&table));
    has("/proc/net/udp").unwrap_or(true) || has("/proc/net/udp6").unwrap_or(false)
}

/// Whether a `/proc/net/udp` table has a socket on port 514 of the loopback or wildcard address.
/// The second column is the local address and port, in hexadecimal words of the host's byte order.
fn has_syslog_socket(table: &str) -> bool {
    let loopback = format!("{:08X}", u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets()));
    table
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1)?.strip_suffix(":0202"))
        .any(|ip| ip.ends_with(&loopback) || ip.bytes().all(|digit| digit == b'0'))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn receiver_listens_at_port_514_of_loopback() {
        for (local, receives) in [
            ("0100007F:0202", true),
            ("00000000:0202", true),
            ("00000000000000000000000000000000:0202", true),
            ("0000000000000000FFFF00000100007F:0202", true),
            ("00000000000000000000000001000000:0202", false),
            ("A8A8A8C0:0202", false),
            ("0100007F:9C40", false),
        ] {
            let table = format!("sl local_address rem_address\n 12: {local} 0100007F:0202 07");
            assert_eq!(has_syslog_socket(&table), receives, "{local}");
        }
    }
}
