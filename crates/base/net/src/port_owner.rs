//! Finds the process that uses a port, among those visible to this user. Linux only; elsewhere the
//! result is `None`.

use std::{fs, net::SocketAddr, path::Path};

use catalog::Protocol;

#[cfg(target_os = "linux")]
use crate::socket_table::{STATE_LISTEN, SocketEntry};

/// Maximum number of processes to inspect in one scan of `/proc`.
pub(crate) const SCANNED_PROCESSES_MAX: usize = 32_768;

/// A process that has bound a port. It is displayed as `nginx (pid 12)`.
#[derive(Debug, derive_more::Display)]
#[display("{} (pid {})", self.name, self.pid)]
pub struct PortOwner {
    pub name: String,
    pub pid: u32,
}

/// Returns the process whose socket prevents binding `address` with this protocol.
#[cfg(target_os = "linux")]
pub fn find_owner(protocol: Protocol, address: SocketAddr) -> Option<PortOwner> {
    let name = match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    };
    let read =
        |version| fs::read_to_string(format!("/proc/net/{name}{version}")).unwrap_or_default();
    let sockets = conflicting_inodes(&(read("") + &read("6")), protocol, address);
    if sockets.is_empty() {
        return None;
    }
    let owns_one = |process: &u32| socket_inodes(*process).any(|inode| sockets.contains(&inode));
    let pid = process_ids().take(SCANNED_PROCESSES_MAX).find(owns_one)?;
    let name = process_name(pid);
    Some(PortOwner { name, pid })
}

/// IDs of the processes of this host.
pub fn process_ids() -> impl Iterator<Item = u32> {
    process_ids_in_procfs(Path::new("/proc"))
}

/// IDs of the processes in a mount of `/proc`.
pub(crate) fn process_ids_in_procfs(root: &Path) -> impl Iterator<Item = u32> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns the name of a process; empty if it has exited.
#[cfg(target_os = "linux")]
pub fn process_name(process: u32) -> String {
    let name = fs::read_to_string(format!("/proc/{process}/comm")).unwrap_or_default();
    name.trim().to_owned()
}

/// Inodes of the sockets of a process, if this user may see them.
#[cfg(target_os = "linux")]
pub fn socket_inodes(process: u32) -> impl Iterator<Item = u64> {
    let descriptors = fs::read_dir(format!("/proc/{process}/fd"));
    let descriptors = descriptors.into_iter().flatten().flatten();
    descriptors.filter_map(|descriptor| {
        let target = fs::read_link(descriptor.path()).ok()?;
        let inode = target.to_str()?.strip_prefix("socket:[")?;
        inode.strip_suffix(']')?.parse().ok()
    })
}

#[cfg(not(target_os = "linux"))]
pub fn find_owner(_protocol: Protocol, _address: SocketAddr) -> Option<PortOwner> {
    None
}

/// Returns the inodes of the sockets that prevent binding `address`. `tables` is the text of socket
/// tables such as `/proc/net/tcp`.
#[cfg(target_os = "linux")]
fn conflicting_inodes(tables: &str, protocol: Protocol, address: SocketAddr) -> Vec<u64> {
    let wanted = address.ip().to_canonical();
    let (mut certain, mut possible) = (Vec::new(), Vec::new());
    let has_port = |socket: &SocketEntry| {
        socket.local.port() == address.port()
            && (protocol == Protocol::Udp || socket.state == STATE_LISTEN)
    };
    for SocketEntry { local, inode, .. } in tables
        .lines()
        .filter_map(SocketEntry::parse)
        .filter(has_port)
    {
        let ips = [local.ip().to_canonical(), wanted];
        if ips[0].is_ipv4() != wanted.is_ipv4() {
            // A socket bound to `::` also covers IPv4, unless it has `IPV6_V6ONLY`. The tables do
            // not show that option, so this conflict is only a possible one.
            if ips.iter().any(|ip| ip.is_ipv6() && ip.is_unspecified()) {
                possible.push(inode);
            }
        } else if ips[0] == wanted || ips.iter().any(|ip| ip.is_unspecified()) {
            certain.push(inode);
        }
    }
    if certain.is_empty() {
        possible
    } else {
        certain
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[cfg(target_endian = "little")]
    #[test]
    fn only_sockets_with_a_conflicting_address_count() {
        let sockets = [
            ("0100007F:0050", "0A"),
            ("0100007F:0050", "01"),
            ("00000000000000000000000000000000:0050", "0A"),
            ("00000000:0051", "0A"),
            ("00000000000000000000000001000000:0051", "0A"),
            ("0000000000000000FFFF00000100007F:0052", "0A"),
        ];
        let lines = sockets.iter().zip(1..).map(|((local, state), inode)| {
            format!("  0: {local} 00000000:0000 {state} 0:0 00:0 0 0 0 {inode} 1 0\n")
        });
        let tables = String::from_iter(lines);
        for (protocol, address, inodes) in [
            (Protocol::Tcp, "127.0.0.1:80", &[1][..]),
            (Protocol::Udp, "127.0.0.1:80", &[1, 2]),
            (Protocol::Tcp, "0.0.0.0:80", &[1]),
            (Protocol::Tcp, "10.0.0.1:80", &[3]),
            (Protocol::Tcp, "10.0.0.1:81", &[4]),
            (Protocol::Tcp, "[::1]:81", &[5]),
            (Protocol::Tcp, "[::2]:81", &[]),
            (Protocol::Tcp, "127.0.0.1:82", &[6]),
            (Protocol::Tcp, "[::]:82", &[6]),
            (Protocol::Tcp, "10.0.0.1:82", &[]),
        ] {
            let seen = conflicting_inodes(&tables, protocol, address.parse().unwrap());
            assert_eq!(seen, inodes, "{protocol:?} {address}");
        }
    }

    #[test]
    fn this_process_is_found_by_its_protocol_and_address() {
        let listener = std::net::TcpListener::bind("127.77.9.3:0").unwrap();
        let owner = find_owner(Protocol::Tcp, listener.local_addr().unwrap()).unwrap();
        let pid = format!("(pid {})", std::process::id());
        assert!(owner.to_string().ends_with(&pid), "{owner}");
    }
}
