//! Program that uses a port, as far as this user may see. Linux only; elsewhere the result is `None`.

#[cfg(target_os = "linux")]
use std::fs;

/// Maximum number of processes to inspect.
#[cfg(target_os = "linux")]
const PROCESSES_MAX: usize = 32_768;

/// A process that has a port. It is displayed as `nginx (pid 12)`.
#[derive(Debug)]
pub struct Owner {
    name: String,
    pub pid: u32,
}

impl std::fmt::Display for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} (pid {})", self.name, self.pid)
    }
}

/// The program that listens at the TCP port or has the UDP port.
#[cfg(target_os = "linux")]
pub fn of(port: u16) -> Option<Owner> {
    let mut sockets = Vec::new();
    for (table, is_tcp) in [
        ("tcp", true),
        ("tcp6", true),
        ("udp", false),
        ("udp6", false),
    ] {
        let text = fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
        sockets.extend(inodes(&text, port, is_tcp));
    }
    if sockets.is_empty() {
        return None;
    }
    let owns_one = |process: &u32| socket_inodes(*process).any(|inode| sockets.contains(&inode));
    let pid = processes().take(PROCESSES_MAX).find(owns_one)?;
    let name = process_name(pid);
    Some(Owner { name, pid })
}

/// IDs of the processes of this host.
#[cfg(target_os = "linux")]
pub fn processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Name of a process; empty if it has ended.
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
pub fn of(_port: u16) -> Option<Owner> {
    None
}

/// The inodes of the sockets in a table of `/proc/net` that have the port: column 2 is the local address, 4 the
/// state (`0A` listens), 10 the inode.
#[cfg(target_os = "linux")]
fn inodes(table: &str, port: u16, listening_only: bool) -> Vec<u64> {
    let suffix = format!(":{port:04X}");
    let lines = table.lines().skip(1);
    lines
        .filter_map(|line| {
            let columns: Vec<&str> = line.split_whitespace().collect();
            let (local, state, inode) = (columns.get(1)?, columns.get(3)?, columns.get(9)?);
            let has_port = local.ends_with(&suffix) && (!listening_only || *state == "0A");
            has_port.then(|| inode.parse().ok())?
        })
        .collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn tcp_port_belongs_to_the_listening_socket() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
            0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 0\n   \
            1: 0100007F:1F90 0100007F:1234 01 00000000:00000000 00:00000000 00000000     0        0 4712 1 0\n";
        assert_eq!(inodes(table, 8080, true), [4711]);
        assert_eq!(inodes(table, 8080, false), [4711, 4712]);
        assert_eq!(inodes(table, 8081, true), [0; 0]);
    }

    #[test]
    fn this_process_is_found_by_its_port() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let owner = of(listener.local_addr().unwrap().port()).unwrap();
        let pid = format!("(pid {})", std::process::id());
        assert!(owner.to_string().ends_with(&pid), "{owner}");
    }
}
