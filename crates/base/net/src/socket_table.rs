//! Parser of the kernel's tables of sockets: `tcp`, `tcp6`, `udp` and `udp6` in `/proc/PID/net`.
//! Pure.

use std::net::{IpAddr, SocketAddr};

// States of sockets, as the kernel numbers them.
pub(crate) const STATE_ESTABLISHED: u8 = 1;
pub(crate) const STATE_SYN_RECEIVED: u8 = 3;
pub(crate) const STATE_FIN_WAIT_1: u8 = 4;
/// A UDP socket without a peer.
pub(crate) const STATE_UNCONNECTED: u8 = 7;
pub(crate) const STATE_CLOSE_WAIT: u8 = 8;
pub(crate) const STATE_LISTEN: u8 = 10;

/// One socket, parsed from a line of a table such as `/proc/net/tcp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SocketEntry {
    pub(crate) local: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) state: u8,
    pub(crate) inode: u64,
}

impl SocketEntry {
    /// Parses a line: columns 2 and 3 are the addresses, 4 the state, 10 the inode. Returns `None`
    /// for the heading.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let mut columns = line.split_ascii_whitespace().skip(1);
        Some(Self {
            local: parse_socket_address(columns.next()?)?,
            peer: parse_socket_address(columns.next()?)?,
            state: u8::from_str_radix(columns.next()?, 16).ok()?,
            inode: columns.nth(5)?.parse().ok()?,
        })
    }

    /// Returns the socket with IPv4-mapped IPv6 addresses converted to IPv4.
    pub(crate) fn to_canonical(self) -> Self {
        let canonical = |address: SocketAddr| (address.ip().to_canonical(), address.port()).into();
        Self {
            local: canonical(self.local),
            peer: canonical(self.peer),
            ..self
        }
    }
}

/// Parses an address such as `0100007F:0050`.
fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    // The address is printed as words of 32 bits, in the byte order of this host.
    let mut bytes = Vec::new();
    for start in (0..ip.len()).step_by(8) {
        let word = u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(SocketAddr::new(ip, port))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    const LINE: &str = "  7: 0000000000000000FFFF00000100007F:0050 0000000000000000FFFF00000200000A:9C40 08 0:0 00:0 0 1000 0 41";

    #[test]
    fn line_has_addresses_state_and_inode() {
        let socket = SocketEntry::parse(LINE).unwrap();
        assert_eq!(socket.local.to_string(), "[::ffff:127.0.0.1]:80");
        let expected = SocketEntry {
            local: ([127, 0, 0, 1], 80).into(),
            peer: ([10, 0, 0, 2], 40_000).into(),
            state: STATE_CLOSE_WAIT,
            inode: 41,
        };
        assert_eq!(socket.to_canonical(), expected);
    }

    #[test]
    fn heading_and_damaged_lines_are_no_sockets() {
        for line in [
            "sl local_address rem_address st",
            LINE.trim_end_matches("41"),
            &LINE.replace("FFFF", "FF"),
            &LINE.replace("FFFF0000", ""),
        ] {
            assert_eq!(SocketEntry::parse(line), None, "{line}");
        }
    }
}
