//! Reads `/proc/PID/net/tcp` and `tcp6`, which list the sockets in a process's network namespace.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fs,
    net::SocketAddr,
    os::unix::fs::MetadataExt as _,
};

use super::{InstancePort, OpenConnection};
use crate::{
    bind_address,
    port_owner::{SCANNED_PROCESSES_MAX, process_ids, process_name, socket_inodes},
    socket_table::{
        STATE_CLOSE_WAIT, STATE_ESTABLISHED, STATE_FIN_WAIT_1, STATE_LISTEN, STATE_SYN_RECEIVED,
        SocketEntry,
    },
};

/// Docker and Podman processes that hold a published port open, although connections bypass them.
const PORT_RESERVING_PROCESSES: [&str; 3] = ["docker-proxy", "dockerd", "conmon"];
/// Lengths of a full container ID, and of the short ID used in catalog records.
const CONTAINER_ID_CHARS: usize = 64;
const SHORT_ID_CHARS: usize = 12;

/// Selects the sockets that represent the connections to one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionSocketFilter {
    /// Sockets of this host that are connected to the address.
    Outgoing(SocketAddr),
    /// Sockets that a process on this host accepted at the address.
    Accepted(SocketAddr),
    /// Selects the incoming connections of the container in which this PID runs. Connections to all
    /// of the container's listening ports match, because the catalog does not record which
    /// container port is behind a published port.
    Container(u32),
}

/// Result of scanning all visible processes.
#[derive(Default)]
struct ProcessScan {
    /// One PID for each container with its own network namespace, keyed by short container ID.
    containers: HashMap<String, u32>,
    /// Addresses on which a process listens in this host's network namespace.
    listeners: Vec<SocketAddr>,
}

/// Returns, for each port, the filter that selects the sockets of its connections. A port's entry
/// is `None` if this process can read no socket table that lists those sockets.
pub(super) fn socket_filters_for_ports(
    ports: &[InstancePort],
) -> Vec<Option<ConnectionSocketFilter>> {
    let scan = scan_processes();
    ports
        .iter()
        .map(|port| scan.filter_for_port(port))
        .collect()
}

impl ProcessScan {
    fn filter_for_port(&self, port: &InstancePort) -> Option<ConnectionSocketFilter> {
        let address = port.address;
        if port.is_reached_only_via_proxy {
            return Some(ConnectionSocketFilter::Outgoing(address));
        }
        if let Some(process) = self.containers.get(&port.id) {
            return Some(ConnectionSocketFilter::Container(*process));
        }
        let accepts = |bound: &SocketAddr| {
            *bound == address || (bound.ip().is_unspecified() && bound.port() == address.port())
        };
        let is_here =
            self.listeners.iter().any(accepts) && bind_address::host_has_address(address.ip());
        is_here.then_some(ConnectionSocketFilter::Accepted(address))
    }
}

fn scan_processes() -> ProcessScan {
    let sockets = read_sockets("self").unwrap_or_default().into_iter();
    let listening = sockets.filter(|socket| socket.state == STATE_LISTEN);
    let mut listening: HashMap<_, _> = listening
        .map(|socket| (socket.inode, socket.local))
        .collect();
    let own_network = network_namespace_id("self");
    let mut scan = ProcessScan::default();
    for process in process_ids().take(SCANNED_PROCESSES_MAX) {
        let is_apart = network_namespace_id(&process.to_string())
            .is_some_and(|other| Some(other) != own_network);
        if is_apart && let Some(id) = container_id_of_process(process) {
            let first = scan.containers.entry(id).or_insert(process);
            *first = older_process(*first, process);
        }
        // Also check processes in other network namespaces: systemd may have passed them a socket
        // that listens in the host's namespace.
        if !PORT_RESERVING_PROCESSES.contains(&&*process_name(process)) {
            let owned = socket_inodes(process).filter_map(|inode| listening.remove(&inode));
            scan.listeners.extend(owned);
        }
    }
    scan
}

/// Returns whichever of two PIDs started first. That need not be the lower one, since PIDs wrap
/// around. Callers prefer the older process because a container's first process outlives the
/// others.
fn older_process(one: u32, other: u32) -> u32 {
    /// Index of `starttime` in `/proc/PID/stat`, counted from the field after the program's name.
    const START_TIME_FIELD_INDEX: usize = 19;
    let start_time = |process: &u32| {
        let status = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
        status
            .rsplit_once(") ")?
            .1
            .split(' ')
            .nth(START_TIME_FIELD_INDEX)?
            .parse()
            .ok()
    };
    std::cmp::min_by_key(one, other, |process| {
        start_time(process).unwrap_or(u64::MAX)
    })
}

/// Identifies a process's network namespace. Unlike reading the link `ns/net`, this needs no
/// privilege.
fn network_namespace_id(process: &str) -> Option<u64> {
    Some(fs::metadata(format!("/proc/{process}/net/tcp")).ok()?.ino())
}

/// Returns the local and remote port of each TCP connection of a process. The list is empty if the
/// process is not in the caller's network namespace.
///
/// The file descriptors of some processes cannot be read, for example if the binary has file
/// capabilities. For such a process, all connections in the namespace are returned.
pub fn connection_ports(process: u32) -> Vec<(u16, u16)> {
    let other = network_namespace_id(&process.to_string());
    if other.is_none() || other != network_namespace_id("self") {
        return Vec::new();
    }
    let inodes: HashSet<_> = socket_inodes(process).collect();
    let mut sockets = read_sockets("self").unwrap_or_default();
    sockets.retain(|socket| {
        socket.state != STATE_LISTEN && (inodes.is_empty() || inodes.contains(&socket.inode))
    });
    let ports = |socket: &SocketEntry| (socket.local.port(), socket.peer.port());
    sockets.iter().map(ports).collect()
}

/// Returns the short container ID from a process's cgroup path.
fn container_id_of_process(process: u32) -> Option<String> {
    let groups = fs::read_to_string(format!("/proc/{process}/cgroup")).ok()?;
    let mut numbers = groups.rsplit(|char: char| !char.is_ascii_hexdigit());
    let id = numbers.find(|number| number.len() == CONTAINER_ID_CHARS)?;
    Some(id[..SHORT_ID_CHARS].to_owned())
}

pub(super) fn read_connections(
    filters: &[Option<ConnectionSocketFilter>],
) -> Vec<Option<Vec<OpenConnection>>> {
    let of_host = read_sockets("self");
    let of_port = |filter: &Option<ConnectionSocketFilter>| match (*filter)? {
        filter @ ConnectionSocketFilter::Container(process) => {
            Some(filter.matching_connections(&read_sockets(&process.to_string())?))
        }
        filter => Some(filter.matching_connections(of_host.as_ref()?)),
    };
    filters.iter().map(of_port).collect()
}

impl ConnectionSocketFilter {
    fn matching_connections(self, sockets: &[SocketEntry]) -> Vec<OpenConnection> {
        let listening = sockets.iter().filter(|socket| socket.state == STATE_LISTEN);
        let ports = BTreeSet::from_iter(listening.map(|socket| socket.local.port()));
        let connections = sockets.iter().filter_map(|socket| {
            let SocketEntry {
                local, peer, state, ..
            } = *socket;
            // Count FIN_WAIT_1 as open: the server has closed its socket, but the end of its
            // response may still be in transit.
            let is_served = matches!(
                state,
                STATE_ESTABLISHED | STATE_SYN_RECEIVED | STATE_FIN_WAIT_1
            );
            let (is_selected, client) = match self {
                Self::Outgoing(address) => (
                    peer == address && matches!(state, STATE_ESTABLISHED | STATE_CLOSE_WAIT),
                    local,
                ),
                Self::Accepted(address) => (is_served && local == address, peer),
                Self::Container(_) => {
                    let is_incoming = ports.contains(&local.port()) && !peer.ip().is_loopback();
                    (is_served && is_incoming, peer)
                }
            };
            is_selected.then_some(OpenConnection {
                client: client.ip(),
                ports: (local.port(), peer.port()),
            })
        });
        connections.collect()
    }
}

/// Reads the TCP sockets in a process's network namespace; `None` if the process has exited.
fn read_sockets(process: &str) -> Option<Vec<SocketEntry>> {
    let mut tables = fs::read_to_string(format!("/proc/{process}/net/tcp")).ok()?;
    // A kernel without IPv6 has no second table.
    tables.extend(fs::read_to_string(format!("/proc/{process}/net/tcp6")));
    Some(parse_distinct_sockets(&tables))
}

/// Parses socket tables and drops duplicates. The kernel emits a table in chunks, and repeats lines
/// if sockets are opened between two chunks.
fn parse_distinct_sockets(tables: &str) -> Vec<SocketEntry> {
    let mut seen = BTreeSet::new();
    let sockets = tables
        .lines()
        .filter_map(SocketEntry::parse)
        .map(SocketEntry::to_canonical);
    sockets.filter(|socket| seen.insert(*socket)).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::connections::OpenConnectionLister;

    #[test]
    fn older_process_is_found_in_either_order() {
        let (init, own, exited) = (1, std::process::id(), u32::MAX);
        assert_eq!(
            [older_process(init, own), older_process(own, init)],
            [init; 2]
        );
        assert_eq!(older_process(exited, own), own);
    }

    #[test]
    fn connections_are_counted_where_they_are_visible() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let number = listener.local_addr().unwrap().port();
        let port = |ip: [u8; 4], is_relayed| InstancePort {
            id: "0f".to_owned(),
            address: (ip, number).into(),
            is_reached_only_via_proxy: is_relayed,
        };
        let (here, elsewhere) = ([127, 0, 0, 1], [192, 0, 2, 1]);
        let ports = [port(here, false), port(here, true), port(elsewhere, false)];
        let observer = OpenConnectionLister::new(&ports);
        let counts = || {
            Vec::from_iter(
                observer
                    .connections()
                    .into_iter()
                    .map(|open| Some(open?.len())),
            )
        };
        assert_eq!(counts(), [Some(0), Some(0), None]);
        let _client = TcpStream::connect(ports[0].address).unwrap();
        let _server = listener.accept().unwrap();
        assert_eq!(counts(), [Some(1), Some(1), None]);
    }

    #[test]
    fn repeated_line_is_one_socket() {
        let table = "\
            7: 0100007F:0050 0100007F:9C40 01 00000000:00000000 00:00000000 00000000 0 0 41
            8: 0100007F:0050 0100007F:9C41 01 00000000:00000000 00:00000000 00000000 0 0 42
            9: 0100007F:0050 0100007F:9C40 01 00000000:00000000 00:00000000 00000000 0 0 41";
        let sockets = parse_distinct_sockets(table).into_iter();
        assert_eq!(Vec::from_iter(sockets.map(|socket| socket.inode)), [41, 42]);
    }

    #[test]
    fn container_counts_only_what_it_has_accepted_from_outside() {
        let sockets = [
            ("0.0.0.0:80", "0.0.0.0:0", STATE_LISTEN),
            ("172.17.0.2:80", "10.0.0.1:40000", STATE_ESTABLISHED),
            ("172.17.0.2:80", "10.0.0.2:40000", STATE_FIN_WAIT_1),
            ("172.17.0.2:80", "10.0.0.3:40000", 6),
            ("127.0.0.1:80", "127.0.0.1:40000", STATE_ESTABLISHED),
            ("172.17.0.2:40000", "10.0.0.4:5432", STATE_ESTABLISHED),
        ];
        let sockets = sockets.map(|(local, peer, state)| SocketEntry {
            local: local.parse().unwrap(),
            peer: peer.parse().unwrap(),
            state,
            inode: 0,
        });
        let open = ConnectionSocketFilter::Container(1)
            .matching_connections(&sockets)
            .into_iter();
        let clients = Vec::from_iter(open.map(|connection| connection.client.to_string()));
        assert_eq!(clients, ["10.0.0.1", "10.0.0.2"]);
    }
}
