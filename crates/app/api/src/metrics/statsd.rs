//! Statsd client. Once a second, it sends the metrics that dashboards for Go Sidecar use, under Go
//! Sidecar's metric names.
//!
//! Counters are sent as the increase since the last report, gauges as their current value. If a
//! timer has several values in a second, their mean is sent with a sample rate that makes statsd
//! count all of them (`|@0.2` for five). Sending never blocks. As is usual for statsd, lost
//! datagrams are not sent again.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use problem::{Problem, ProblemReporter};
use tokio::{
    net::UdpSocket,
    time::{Instant, MissedTickBehavior},
};

use super::Metrics;
use net::resolver::Resolver;
use sys::process::process_stats;

/// Interval at which the metrics are sent to the statsd server.
const STATSD_SEND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the statsd server's name is resolved again. It is also resolved after any send
/// error other than a refused connection.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);
/// Number of consecutive reports without an error after which the statsd server counts as
/// reachable. A single success proves nothing, because a UDP socket reports an error only on a
/// later send.
const REACHABLE_AFTER_SENDS: u32 = 3;
/// Maximum size of a datagram, as in Go Sidecar: it fits the MTU of any common network.
const DATAGRAM_BYTES_MAX: usize = 1400;

/// One reading of all values that are sent to statsd. Counters and timers are totals since the
/// agent started; gauges are current values.
#[derive(Debug, Default)]
pub(super) struct MetricValues {
    pub(super) counters: Vec<(&'static str, u64)>,
    /// Each timer's name, its number of measurements, and their sum in microseconds.
    pub(super) timers: Vec<(&'static str, (u64, u64))>,
    pub(super) gauges: Vec<(&'static str, u64)>,
}

/// Sends reports to `receiver`, a host and a port.
pub async fn send_reports_forever(
    receiver: (String, u16),
    hostname: String,
    metrics: Arc<Metrics>,
    resolver: Resolver,
) {
    let mut last = MetricValues::default();
    let mut sender = StatsdSender {
        receiver,
        resolver,
        open: None,
        consecutive_successes: 0,
        reporter: ProblemReporter::default(),
    };
    let mut ticks =
        tokio::time::interval_at(Instant::now() + STATSD_SEND_INTERVAL, STATSD_SEND_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let newest = metrics.current_values();
        let packets = pack_datagrams(&statsd_lines(&last, &newest, &hostname));
        last = newest;
        sender.send_and_track_reachability(&packets).await;
    }
}

/// Sends reports to the statsd server, and registers a problem while that fails.
struct StatsdSender {
    receiver: (String, u16),
    resolver: Resolver,
    open: Option<(UdpSocket, Instant)>,
    /// Number of consecutive reports without an error.
    consecutive_successes: u32,
    reporter: ProblemReporter,
}

impl StatsdSender {
    async fn send_and_track_reachability(&mut self, packets: &[Vec<u8>]) {
        let sent = self.try_send(packets).await;
        let receiver = format!("{}:{}", self.receiver.0, self.receiver.1);
        match sent {
            Ok(()) => {
                self.consecutive_successes += 1;
                if self.consecutive_successes >= REACHABLE_AFTER_SENDS {
                    self.reporter.replace_problems(None);
                }
            }
            Err(error) => {
                self.consecutive_successes = 0;
                // After an error, drop the socket so that the server's name is resolved again.
                // "Connection refused" is the exception, since it shows that the host at this
                // address exists.
                if error.kind() != io::ErrorKind::ConnectionRefused {
                    self.open = None;
                }
                let what = format!("cannot send metrics to statsd at {receiver}");
                let problem = Problem::warning("metrics", what).with_cause(error);
                self.reporter.replace_problems([
                    problem.with_remedy("start statsd, or correct SIDECAR_STATS_ADDR")
                ]);
            }
        }
    }

    async fn try_send(&mut self, packets: &[Vec<u8>]) -> io::Result<()> {
        let socket = match self.open.take() {
            Some((socket, since)) if since.elapsed() < RESOLVE_INTERVAL => {
                &self.open.insert((socket, since)).0
            }
            _ => {
                let socket = resolve_and_connect(&self.resolver, &self.receiver).await?;
                &self.open.insert((socket, Instant::now())).0
            }
        };
        for packet in packets {
            match socket.try_send(packet) {
                // The send buffer is full. Statsd tolerates missing values.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => drop(sent?),
            }
        }
        Ok(())
    }
}

async fn resolve_and_connect(
    resolver: &Resolver,
    (host, port): &(String, u16),
) -> io::Result<UdpSocket> {
    let receivers = resolver.lookup_socket_addresses(host, *port).await;
    let mut failure = None;
    for receiver in receivers.map_err(io::Error::other)? {
        match open_udp_socket(receiver).await {
            Ok(socket) => return Ok(socket),
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
}

/// Opens a UDP socket connected to `receiver`. Fails if there is no route to it.
async fn open_udp_socket(receiver: SocketAddr) -> io::Result<UdpSocket> {
    let any = match receiver.is_ipv4() {
        true => Ipv4Addr::UNSPECIFIED.into(),
        false => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(receiver).await?;
    // Wait until Tokio knows that the socket is writable. Until then, `try_send` fails.
    socket.writable().await?;
    Ok(socket)
}

impl Metrics {
    /// Reads the current values.
    pub(super) fn current_values(&self) -> MetricValues {
        let stats = self.gossip.stats();
        let node = &stats.node;
        let steps = &self.counters.timings;
        let (announced, received) = (
            steps.announce.count_and_total_micros(),
            steps.message.count_and_total_micros(),
        );
        let added = (announced.0 + received.0, announced.1 + received.1);
        let rounds = (node.gossip_rounds, stats.gossip_micros);
        let exchanges = (stats.exchanges_out, stats.exchange_micros);
        let probes = node.probes_succeeded + node.probes_failed + node.probes_answered_by_tcp_only;
        let count = |value: usize| u64::try_from(value).unwrap_or(u64::MAX);
        let tasks = tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks();
        let mut gauges = vec![
            ("delegate.pendingBroadcasts", count(stats.user_queue)),
            ("memberlist.health.score", stats.health_score.into()),
            ("runtime.num_goroutines", count(tasks)),
        ];
        if let Some(memory) = process_stats::memory_usage() {
            gauges.push(("runtime.alloc_bytes", memory.anonymous));
            gauges.push(("runtime.sys_bytes", memory.resident));
        }
        MetricValues {
            counters: vec![
                ("memberlist.tcp.accept", stats.streams_in),
                ("memberlist.tcp.connect", stats.streams_out),
                ("memberlist.tcp.sent", stats.stream_bytes_out),
                ("memberlist.udp.sent", stats.bytes_out),
                ("memberlist.udp.received", stats.bytes_in),
                ("memberlist.msg.alive", node.announcements_applied),
                ("memberlist.msg.suspect", node.suspicions),
                ("memberlist.msg.dead", node.deaths_applied),
                ("memberlist.degraded.probe", node.probes_stretched),
                ("memberlist.degraded.timeout", node.deaths_unconfirmed),
            ],
            timers: vec![
                ("services_state.AddServiceEntry", added),
                ("services_state.BroadcastServices", announced),
                (
                    "services_state.BroadcastTombstones",
                    steps.withdraw.count_and_total_micros(),
                ),
                (
                    "services_state.SendServices",
                    steps.send.count_and_total_micros(),
                ),
                (
                    "services_state.TombstoneOthersServices",
                    steps.expire.count_and_total_micros(),
                ),
                ("delegate.NotifyMsg", received),
                ("delegate.GetBroadcasts", rounds),
                (
                    "delegate.MergeRemoteState",
                    steps.merge.count_and_total_micros(),
                ),
                ("memberlist.gossip", rounds),
                ("memberlist.probeNode", (probes, node.probe_micros)),
                ("memberlist.pushPullNode", exchanges),
            ],
            gauges,
        }
    }
}

/// Returns the statsd lines of one report. `last` holds the metric values at the previous report,
/// and `newest` the current ones.
fn statsd_lines(last: &MetricValues, newest: &MetricValues, hostname: &str) -> Vec<String> {
    let before = |name| last.counters.iter().find(|counter| counter.0 == name);
    let counters = newest.counters.iter().filter_map(|&(name, value)| {
        let added = value.saturating_sub(before(name).map_or(0, |counter| counter.1));
        (added > 0).then(|| format!("sidecar.{name}:{added}.000000|c\n"))
    });
    let before = |name| last.timers.iter().find(|timer| timer.0 == name);
    let timers = newest.timers.iter().filter_map(|&(name, (count, micros))| {
        let (last_count, last_micros) = before(name).map_or((0, 0), |timer| timer.1);
        let added = count.saturating_sub(last_count);
        let mean = micros.saturating_sub(last_micros) as f64 / added as f64 / 1e3;
        match added {
            0 => None,
            1 => Some(format!("sidecar.{name}:{mean:.6}|ms\n")),
            _ => {
                let rate = 1.0 / added as f64;
                Some(format!("sidecar.{name}:{mean:.6}|ms|@{rate:.6}\n"))
            }
        }
    });
    // Replace the characters that would end a metric name in the statsd protocol.
    let hostname = hostname.replace([':', ' ', '|', '\n'], "_");
    let gauges = newest.gauges.iter();
    let gauges =
        gauges.map(|(name, value)| format!("sidecar.{hostname}.{name}:{value}.000000|g\n"));
    counters.chain(timers).chain(gauges).collect()
}

/// Packs the lines into as few datagrams as possible, without splitting a line.
fn pack_datagrams(lines: &[String]) -> Vec<Vec<u8>> {
    let mut packets: Vec<Vec<u8>> = Vec::new();
    for line in lines {
        match packets.last_mut() {
            Some(packet) if packet.len() + line.len() <= DATAGRAM_BYTES_MAX => {
                packet.extend_from_slice(line.as_bytes());
            }
            _ => packets.push(line.as_bytes().to_vec()),
        }
    }
    packets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_has_counter_increases_and_current_gauges() {
        let last = MetricValues {
            counters: vec![("memberlist.tcp.accept", 3), ("memberlist.tcp.connect", 1)],
            timers: vec![
                ("delegate.NotifyMsg", (10, 5_000)),
                ("memberlist.gossip", (1, 10)),
            ],
            gauges: vec![("memberlist.health.score", 7)],
        };
        let newest = MetricValues {
            counters: vec![("memberlist.tcp.accept", 5), ("memberlist.tcp.connect", 1)],
            timers: vec![
                ("delegate.NotifyMsg", (14, 6_000)),
                ("memberlist.gossip", (2, 1_260)),
            ],
            gauges: vec![("memberlist.health.score", 0)],
        };
        let report = statsd_lines(&last, &newest, "node a:1").concat();
        let expected = "sidecar.memberlist.tcp.accept:2.000000|c\n\
            sidecar.delegate.NotifyMsg:0.250000|ms|@0.250000\n\
            sidecar.memberlist.gossip:1.250000|ms\n\
            sidecar.node_a_1.memberlist.health.score:0.000000|g\n";
        assert_eq!(report, expected);
    }

    #[test]
    fn lines_are_packed_into_datagrams_without_splitting() {
        let lines: Vec<String> = (0..200)
            .map(|count| format!("sidecar.x:{count}|c\n"))
            .collect();
        let packets = pack_datagrams(&lines);
        assert!(packets.len() > 1);
        assert!(
            packets
                .iter()
                .all(|packet| packet.len() <= DATAGRAM_BYTES_MAX)
        );
        assert!(packets.iter().all(|packet| packet.ends_with(b"\n")));
        assert_eq!(packets.concat(), lines.concat().into_bytes());
    }
}
