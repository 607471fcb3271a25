//! Detects the ports on which a container's processes listen.
//!
//! No event reports a new port, so the container is polled. A poll reads the container's socket
//! counters, and only reads the expensive socket tables if the counters changed. The counters stay
//! equal if one port closes and another opens. Connection tests and
//! [`ForcedReadSchedule`] cover this case.
//!
//! The number of announced ports is limited. Ports that the container exposes or publishes take
//! priority over those that were only seen listening.

use std::{
    collections::BTreeSet, net::SocketAddr, ops::RangeInclusive, sync::LazyLock, time::Duration,
};

use catalog::Protocol;

use net::container_sockets::{BoundSockets, ContainerPid, SocketCounts};
use tokio::time::Instant;

use super::project::STAND_IN_PORTS_MAX;

/// How long a new container is polled at the short interval.
const FAST_PHASE_DURATION: Duration = Duration::from_secs(60);
/// Polling intervals during and after [`FAST_PHASE_DURATION`]. They are chosen so that a
/// newly opened port gets traffic within 1 s and 10 s respectively.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(200);
const SOCKET_POLL_INTERVAL: Duration = Duration::from_secs(8);
/// Intervals between reads of socket tables that happen even though the socket counters are
/// unchanged ([`ForcedReadSchedule`]). The first applies to new containers, and the
/// second to all others. One read takes up to 7 ms.
const FAST_FORCED_READ_INTERVAL: Duration = Duration::from_millis(300);
const FORCED_READ_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait for Docker's exit event once a container's processes have disappeared.
const EXIT_EVENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to search for the processes of a container that the agent cannot see.
const PROCESS_SEARCH_INTERVAL: Duration = Duration::from_secs(64);
/// How long a closed port stays announced, so that a process that restarts inside its container
/// keeps its route.
const CLOSED_PORT_TTL: Duration = Duration::from_secs(60);
/// The default ephemeral port range of a new network namespace. A port number in this range is the
/// only sign that an unconnected UDP socket belongs to a client rather than a server.
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

/// The instant from which all polling intervals are counted. Sharing it lets one timer wake-up poll
/// many containers.
static POLL_ALIGNMENT_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Number and protocol of a port in a container.
pub(super) type ContainerPort = (u16, Protocol);

/// Whether the agent sees the processes of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProcessVisibility {
    Visible,
    /// The last poll found no process. The container may have exited.
    Lost,
    /// At least two consecutive polls found none of the container's processes, so they count as
    /// invisible to the agent.
    Hidden,
}

/// The known sockets of one run of a container.
#[derive(Debug, Clone)]
pub(super) struct SocketObserver {
    /// Full ID of the container.
    pub(super) id: String,
    pub(super) visibility: ProcessVisibility,
    pub(super) due_at: Instant,
    /// When the socket tables were last read.
    read_at: Option<Instant>,
    /// The container's listening TCP sockets, on any address.
    pub(super) listeners: Vec<SocketAddr>,
    /// Whether the container has been seen listening on a TCP port that it declares.
    pub(super) has_listened: bool,
    process: Option<ContainerPid>,
    starting_until: Instant,
    /// The socket counters just before the tables were last read; `None` forces the next poll to
    /// read the tables.
    counts: Option<SocketCounts>,
    /// Announced ports, each with the time at which it closed, if it has.
    ports: Vec<(ContainerPort, Option<Instant>)>,
    /// UDP ports seen only in the last read. They may be temporary: a DNS resolver binds a random
    /// port for each query.
    unconfirmed: Vec<ContainerPort>,
}

/// Decides which container's socket tables are read next even though its socket counters are
/// unchanged. Containers take turns, so the rate of these forced reads does not grow with the
/// number of containers.
#[derive(Debug, Default)]
pub(super) struct ForcedReadSchedule {
    /// When socket tables are next read regardless of the socket counters, for new containers and
    /// for all others.
    next_for_new: Option<Instant>,
    next_for_others: Option<Instant>,
}

impl ForcedReadSchedule {
    /// Makes one container's socket tables be read even if its socket counters are unchanged, if
    /// such a forced read is due. Picks the container whose tables were read least recently. New
    /// containers and all others have separate schedules.
    pub(super) fn force_due_socket_reads(
        &mut self,
        observations: &mut [SocketObserver],
        now: Instant,
    ) {
        for (next, interval, is_new) in [
            (&mut self.next_for_new, FAST_FORCED_READ_INTERVAL, true),
            (&mut self.next_for_others, FORCED_READ_INTERVAL, false),
        ] {
            let candidates = observations.iter_mut().filter(|one| {
                one.visibility == ProcessVisibility::Visible && (now < one.starting_until) == is_new
            });
            if next.is_none_or(|at| at <= now)
                && let Some(oldest) = candidates.min_by_key(|one| one.read_at)
            {
                oldest.force_read_on_next_poll(now);
                *next = Some(now + interval);
            }
        }
    }
}

impl SocketObserver {
    /// Starts observing a container. `process` is the PID of its main process, as Docker reports
    /// it.
    pub(super) fn new(id: &str, process: Option<u32>, is_new: bool, now: Instant) -> Self {
        Self {
            id: id.to_owned(),
            visibility: ProcessVisibility::Visible,
            due_at: now,
            read_at: None,
            listeners: Vec::new(),
            has_listened: false,
            process: process.map(ContainerPid),
            starting_until: if is_new {
                now + FAST_PHASE_DURATION
            } else {
                now
            },
            counts: None,
            ports: Vec::new(),
            unconfirmed: Vec::new(),
        }
    }

    /// Returns the observed ports that belong in the instance record, the lowest first.
    pub(super) fn observed_listening_ports(&self) -> Vec<ContainerPort> {
        self.ports.iter().map(|(port, _)| *port).collect()
    }

    /// Forces an immediate poll that reads the socket tables.
    pub(super) fn force_read_on_next_poll(&mut self, now: Instant) {
        if self.visibility == ProcessVisibility::Visible {
            self.counts = None;
            self.due_at = now;
        }
    }

    /// Polls the container's sockets. Blocks. If they cannot be read, the known ports are kept.
    pub(super) fn poll(&mut self, now: Instant) {
        let interval = if now < self.starting_until {
            FAST_POLL_INTERVAL
        } else {
            SOCKET_POLL_INTERVAL
        };
        self.due_at = next_aligned_tick(interval, now);
        self.expire_closed_ports(now);
        if self.counts.is_some()
            && self.counts == self.process.and_then(ContainerPid::socket_counts)
        {
            return;
        }
        self.process = ContainerPid::find(&self.id, self.process);
        // Read the counters first, so that the next poll notices a port that opens while the tables
        // are being read.
        self.counts = self.process.and_then(ContainerPid::socket_counts);
        match self
            .process
            .and_then(|process| process.bound_sockets(&self.id))
        {
            Some(sockets) => self.record_sockets(sockets, now),
            None => self.record_failure(now),
        }
    }

    fn expire_closed_ports(&mut self, now: Instant) {
        self.ports
            .retain(|(_, closed_at)| closed_at.is_none_or(|at| now < at + CLOSED_PORT_TTL));
    }

    fn record_sockets(&mut self, sockets: BoundSockets, now: Instant) {
        let known = self.observed_listening_ports();
        // A new UDP port is only announced once two reads have seen it. The very first read is
        // exempt, because a restarted agent must not withdraw a port that the previous agent
        // announced.
        let is_confirmed = |port: &ContainerPort| {
            port.1 == Protocol::Tcp
                || self.read_at.is_none()
                || known.contains(port)
                || self.unconfirmed.contains(port)
        };
        let (open, unconfirmed): (Vec<_>, Vec<_>) = connectable_ports(&sockets)
            .into_iter()
            .partition(is_confirmed);
        if !unconfirmed.is_empty() {
            self.counts = None;
            // Schedule an early poll to confirm the new UDP ports. Do not do so twice in a row: a
            // busy DNS resolver always has unconfirmed ports, and would cause constant fast
            // polling.
            if self.unconfirmed.is_empty() {
                self.due_at = now + FAST_POLL_INTERVAL;
            }
        }
        let closed = self.ports.iter().filter(|(port, _)| !open.contains(port));
        let closed = closed.map(|(port, closed_at)| (*port, closed_at.or(Some(now))));
        let free_slots = STAND_IN_PORTS_MAX.saturating_sub(open.len());
        self.ports = open
            .iter()
            .map(|port| (*port, None))
            .chain(closed.take(free_slots))
            .collect();
        self.ports.sort_unstable();
        self.unconfirmed = unconfirmed;
        self.listeners = sockets.tcp;
        self.read_at = Some(now);
        self.visibility = ProcessVisibility::Visible;
    }

    fn record_failure(&mut self, now: Instant) {
        self.counts = None;
        (self.visibility, self.due_at) = match self.visibility {
            ProcessVisibility::Visible => (ProcessVisibility::Lost, now + EXIT_EVENT_TIMEOUT),
            ProcessVisibility::Lost | ProcessVisibility::Hidden => (
                ProcessVisibility::Hidden,
                next_aligned_tick(PROCESS_SEARCH_INTERVAL, now),
            ),
        };
    }
}

/// Returns the ports that other containers can connect to, lowest first. Returns at most one more
/// than [`STAND_IN_PORTS_MAX`], so that callers can tell when that limit is exceeded.
fn connectable_ports(sockets: &BoundSockets) -> Vec<ContainerPort> {
    let tcp = sockets.tcp.iter().map(|address| (address, Protocol::Tcp));
    let udp = sockets
        .udp
        .iter()
        .filter(|address| !EPHEMERAL_PORTS.contains(&address.port()));
    let all = tcp.chain(udp.map(|address| (address, Protocol::Udp)));
    let reachable = all.filter(|(address, _)| {
        let ip = address.ip().to_canonical();
        !ip.is_loopback() && !ip.is_multicast()
    });
    let ports =
        BTreeSet::from_iter(reachable.map(|(address, protocol)| (address.port(), protocol)));
    ports.into_iter().take(STAND_IN_PORTS_MAX + 1).collect()
}

fn next_aligned_tick(interval: Duration, now: Instant) -> Instant {
    let past = now
        .saturating_duration_since(*POLL_ALIGNMENT_ORIGIN)
        .as_nanos()
        % interval.as_nanos();
    now + interval - Duration::from_nanos(u64::try_from(past).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use Protocol::{Tcp, Udp};

    use super::*;

    fn sockets(tcp: &str, udp: &str) -> BoundSockets {
        let parse =
            |list: &str| Vec::from_iter(list.split_whitespace().map(|text| text.parse().unwrap()));
        BoundSockets {
            tcp: parse(tcp),
            udp: parse(udp),
        }
    }

    fn observed(tcp: &str, udp: &str, now: Instant) -> SocketObserver {
        let mut observation = SocketObserver::new("a", None, false, now);
        observation.record_sockets(sockets(tcp, udp), now);
        observation
    }

    #[test]
    fn turns_follow_the_clock_and_not_the_number_of_polls() {
        let (start, mut turns) = (Instant::now(), ForcedReadSchedule::default());
        for (seconds, is_read) in [(1, true), (2, false), (30, false), (31, true)] {
            let mut observations = [observed("", "", start)];
            let now = start + Duration::from_secs(seconds);
            turns.force_due_socket_reads(&mut observations, now);
            assert_eq!(observations[0].due_at == now, is_read, "{seconds}");
        }
    }

    #[test]
    fn loopback_and_udp_clients_are_left_out() {
        let tcp =
            "0.0.0.0:80 [::]:80 172.18.0.2:50051 127.0.0.11:81 [::1]:82 [::ffff:127.0.0.1]:83";
        let udp = "[::]:53 127.0.0.1:54 224.0.0.251:5353 0.0.0.0:41000";
        assert_eq!(
            observed(tcp, udp, Instant::now()).observed_listening_ports(),
            [(53, Udp), (80, Tcp), (50051, Tcp)]
        );
    }

    #[test]
    fn new_udp_port_needs_a_second_read() {
        let now = Instant::now();
        let mut observation = observed("", "", now);
        observation.record_sockets(sockets("", "0.0.0.0:53 0.0.0.0:2001"), now);
        assert_eq!(observation.observed_listening_ports(), []);
        assert_eq!(observation.due_at, now + FAST_POLL_INTERVAL);
        observation.record_sockets(sockets("", "0.0.0.0:53 0.0.0.0:2002"), now);
        assert_eq!(observation.observed_listening_ports(), [(53, Udp)]);
    }

    #[test]
    fn closed_port_stays_for_a_while_unless_open_ones_need_its_room() {
        let now = Instant::now();
        let mut observation = observed("[::]:80 [::]:81", "", now);
        observation.record_sockets(sockets("[::]:81", ""), now);
        observation.expire_closed_ports(now + CLOSED_PORT_TTL / 2);
        assert_eq!(
            observation.observed_listening_ports(),
            [(80, Tcp), (81, Tcp)]
        );
        observation.expire_closed_ports(now + CLOSED_PORT_TTL);
        assert_eq!(observation.observed_listening_ports(), [(81, Tcp)]);
        let many = String::from_iter((1000..2000).map(|port| format!("[::]:{port} ")));
        observation.record_sockets(sockets(&many, ""), now);
        assert_eq!(observation.observed_listening_ports()[0], (1000, Tcp));
        assert_eq!(
            observation.observed_listening_ports().len(),
            STAND_IN_PORTS_MAX + 1
        );
    }

    #[test]
    fn unreadable_container_keeps_its_ports_and_is_hidden_at_the_second_poll() {
        let now = Instant::now();
        let mut observation = observed("[::]:80", "", now);
        for expected in [ProcessVisibility::Lost, ProcessVisibility::Hidden] {
            observation.record_failure(now);
            assert_eq!(observation.visibility, expected);
            assert_eq!(observation.observed_listening_ports(), [(80, Tcp)]);
        }
    }
}
