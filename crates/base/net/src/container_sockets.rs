//! Lists a container's sockets by reading `/proc/PID/net` of one of its processes, which needs no
//! privilege. All functions block.
//!
//! Listing TCP sockets is slow, because the kernel walks a hash table that covers the whole
//! machine. That takes 2 ms on a machine with 24 GB of memory. Reading a namespace's socket
//! counters is 100 times faster, so the counters are used to detect changes.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _},
    net::SocketAddr,
    path::Path,
    sync::LazyLock,
};

use crate::{
    port_owner::{SCANNED_PROCESSES_MAX, process_ids_in_procfs},
    socket_table::{STATE_LISTEN, STATE_UNCONNECTED, SocketEntry},
};

/// Where the host's `/proc` is mounted when the agent runs in a container.
pub const HOST_PROCFS_MOUNT: &str = "/host/proc";
/// Maximum number of lines to read from one socket table, such as `/proc/PID/net/tcp`.
const SOCKET_TABLE_LINES_MAX: usize = 4096;
/// Size of the buffer for reading `sockstat`, `sockstat6` or `snmp` from `/proc/PID/net`. The
/// largest of these files has about 1,500 bytes.
const STATS_FILE_BYTES_MAX: usize = 4096;

static PROC_ROOT: LazyLock<&str> =
    LazyLock::new(
        || match Path::new(HOST_PROCFS_MOUNT).join("self").exists() {
            true => HOST_PROCFS_MOUNT,
            false => "/proc",
        },
    );

/// The PID of a process in a container. It may belong to another PID namespace than the agent's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerPid(pub u32);

/// A network namespace's socket counts, used to detect changes cheaply. They change when a process
/// opens or closes a port, but rarely when connections come and go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketCounts {
    /// Number of TCP sockets, not counting established connections.
    tcp: i64,
    udp: i64,
}

/// Local addresses of a container's listening TCP sockets and unconnected UDP sockets, sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BoundSockets {
    pub tcp: Vec<SocketAddr>,
    /// Bound UDP sockets, including those that act as clients.
    pub udp: Vec<SocketAddr>,
}

/// Returns the PID of a process in the container with this full or short ID. `root` is the path at
/// which procfs is mounted. Tries the `likely` PID first, and then searches all processes.
pub fn find_container_process(root: &str, id: &str, likely: Option<u32>) -> Option<u32> {
    let is_inside = |process: &u32| is_in_container(root, *process, id);
    likely.filter(is_inside).or_else(|| {
        process_ids_in_procfs(Path::new(root))
            .take(SCANNED_PROCESSES_MAX)
            .find(is_inside)
    })
}

/// Returns the arguments of each process of the host that runs the program with this name.
pub fn command_lines_of_program(program: &str) -> Vec<Vec<String>> {
    let read =
        |process: u32, file| fs::read_to_string(format!("{}/{process}/{file}", *PROC_ROOT)).ok();
    process_ids_in_procfs(Path::new(*PROC_ROOT))
        .take(SCANNED_PROCESSES_MAX)
        .filter(|process| read(*process, "comm").is_some_and(|name| name.trim_end() == program))
        .filter_map(|process| {
            Some(
                read(process, "cmdline")?
                    .split_terminator('\0')
                    .map(str::to_owned)
                    .collect(),
            )
        })
        .collect()
}

fn is_in_container(root: &str, process: u32, id: &str) -> bool {
    let groups = fs::read_to_string(format!("{root}/{process}/cgroup")).unwrap_or_default();
    // Exclude Podman's `conmon`: its cgroup name also contains the ID, but it runs outside the
    // container.
    groups.contains(id) && !groups.contains("conmon")
}

impl ContainerPid {
    /// Finds a process of the container `id`, trying `likely` first; see
    /// [`find_container_process`].
    pub fn find(id: &str, likely: Option<Self>) -> Option<Self> {
        find_container_process(&PROC_ROOT, id, likely.map(|likely| likely.0)).map(Self)
    }

    /// Whether this signal would reach the first process of a container, which the kernel shields
    /// from signals that it neither handles, blocks nor waits for. `None` if that cannot be seen.
    pub fn receives_signal(self, signal: u8) -> Option<bool> {
        let read = |file| fs::read_to_string(format!("{}/{}/{file}", *PROC_ROOT, self.0)).ok();
        let has_bit = |status: &str, name: &str| {
            let mask = status.lines().find_map(|line| line.strip_prefix(name))?;
            let mask = u64::from_str_radix(mask.trim(), 16).ok()?;
            Some(mask.checked_shr(signal.checked_sub(1)?.into())? & 1 == 1)
        };
        // The search for a container's process may have found a child.
        let is_first = |line: &str| line.starts_with("NSpid:") && line.ends_with("\t1");
        let status = read("status").filter(|status| status.lines().any(is_first))?;
        // While an init such as tini waits for its signals, they do not show as blocked.
        // Other users read 0, which also stands for a running process.
        let is_waiting = read("wchan")
            .filter(|function| function != "0")?
            .contains("sigtimedwait");
        Some(is_waiting || has_bit(&status, "SigCgt:")? || has_bit(&status, "SigBlk:")?)
    }

    /// Reads the socket counters of the process's network namespace; `None` if it has exited.
    pub fn socket_counts(self) -> Option<SocketCounts> {
        let ipv4 = self.read_proc_net_stats_file("sockstat")?;
        // The file is missing if the kernel has no IPv6 support.
        let ipv6 = self
            .read_proc_net_stats_file("sockstat6")
            .unwrap_or_default();
        Some(SocketCounts::parse(
            &ipv4,
            &ipv6,
            &self.read_proc_net_stats_file("snmp")?,
        ))
    }

    /// Lists the listening TCP and unconnected UDP sockets; `None` if the process no longer belongs
    /// to the container `id`.
    pub fn bound_sockets(self, id: &str) -> Option<BoundSockets> {
        let mut sockets = BoundSockets::default();
        let ipv6 = self
            .read_proc_net_stats_file("sockstat6")
            .unwrap_or_default();
        for (addresses, table, state, ipv6_line_prefix) in [
            (&mut sockets.tcp, "tcp", STATE_LISTEN, "TCP6:"),
            (&mut sockets.udp, "udp", STATE_UNCONNECTED, "UDP6:"),
        ] {
            addresses.extend(self.local_addresses_in_state(table, state).ok()?);
            if sockets_in_use(&ipv6, ipv6_line_prefix) > 0 {
                addresses.extend(
                    self.local_addresses_in_state(&format!("{table}6"), state)
                        .ok()?,
                );
            }
            addresses.sort_unstable();
            addresses.dedup();
        }
        // Check the PID only after reading the tables. If it still belongs to the container now,
        // the tables cannot have come from another process that reused the PID.
        is_in_container(&PROC_ROOT, self.0, id).then_some(sockets)
    }

    fn open_proc_net_file(self, name: &str) -> io::Result<File> {
        File::open(format!("{}/{}/net/{name}", *PROC_ROOT, self.0))
    }

    /// Reads the statistics file `/proc/PID/net/NAME`, such as `sockstat`. The kernel returns the
    /// whole file in a single read.
    fn read_proc_net_stats_file(self, name: &str) -> Option<String> {
        let mut buffer = [0; STATS_FILE_BYTES_MAX];
        let length = self.open_proc_net_file(name).ok()?.read(&mut buffer).ok()?;
        str::from_utf8(&buffer[..length]).ok().map(str::to_owned)
    }

    /// Returns the local addresses of the sockets that are in `state`, from the socket table `name`
    /// (such as `tcp6`).
    fn local_addresses_in_state(self, name: &str, state: u8) -> io::Result<Vec<SocketAddr>> {
        let mut addresses = Vec::new();
        for line in BufReader::new(self.open_proc_net_file(name)?)
            .lines()
            .skip(1)
            .take(SOCKET_TABLE_LINES_MAX)
        {
            if let Some(socket) = SocketEntry::parse(&line?).filter(|socket| socket.state == state)
            {
                addresses.push(socket.local);
            } else if state == STATE_LISTEN {
                // No listening socket can follow, because the kernel lists all listeners before any
                // connection.
                break;
            }
        }
        Ok(addresses)
    }
}

impl SocketCounts {
    fn parse(ipv4: &str, ipv6: &str, snmp: &str) -> Self {
        // `CurrEstab`, the ninth TCP value in `/proc/PID/net/snmp` (RFC 1213), counts the
        // established connections of both IPv4 and IPv6.
        let established = parse_counter_column(snmp, "Tcp:", 9);
        Self {
            tcp: sockets_in_use(ipv4, "TCP:") + sockets_in_use(ipv6, "TCP6:") - established,
            udp: sockets_in_use(ipv4, "UDP:") + sockets_in_use(ipv6, "UDP6:"),
        }
    }
}

/// Returns the socket count from the line of `counters` that starts with `line_prefix`, such as
/// `TCP: inuse 3`.
fn sockets_in_use(counters: &str, line_prefix: &str) -> i64 {
    parse_counter_column(counters, line_prefix, 2)
}

/// Returns the number in `column` of the last line that starts with `line_prefix`; 0 if there is
/// none.
fn parse_counter_column(counters: &str, line_prefix: &str, column: usize) -> i64 {
    let line = counters.lines().rfind(|line| line.starts_with(line_prefix));
    line.and_then(|line| line.split(' ').nth(column)?.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn established_connections_are_not_counted() {
        let counts = SocketCounts::parse(
            "sockets: used 30\nTCP: inuse 21 orphan 0 tw 9 alloc 70 mem 48\nUDP: inuse 1 mem 0\n",
            "TCP6: inuse 4\nUDP6: inuse 2\n",
            "Tcp: RtoAlgorithm RtoMin\nTcp: 1 200 120000 -1 50 60 70 80 23 90\nUdp: 0 0\n",
        );
        assert_eq!(counts, SocketCounts { tcp: 2, udp: 3 });
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn only_sockets_without_a_peer_are_listed() {
        use std::net::{TcpListener, TcpStream, UdpSocket};

        let listener = TcpListener::bind("[::1]:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let [server, client] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        client.connect(server.local_addr().unwrap()).unwrap();
        let process = ContainerPid(std::process::id());
        let sockets = process.bound_sockets("").unwrap();
        assert!(sockets.tcp.contains(&listener.local_addr().unwrap()));
        assert!(!sockets.tcp.contains(&stream.local_addr().unwrap()));
        assert!(sockets.udp.contains(&server.local_addr().unwrap()));
        assert!(!sockets.udp.contains(&client.local_addr().unwrap()));
        assert_eq!(process.bound_sockets("another-container"), None);
    }
}
