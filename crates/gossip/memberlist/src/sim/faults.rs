//! Network faults: probabilities for datagrams and streams, and the state of single links. Pure
//! functions: randomness comes from a generator passed in, and time is a value.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand_pcg::Pcg64Mcg;

use super::HostId;

/// Latency and faults that apply to the whole network. Each "share" is a probability from 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct NetworkFaults {
    /// Shortest one-way delay.
    pub latency_min: Duration,
    /// Mean one-way delay. The part above the shortest delay is distributed exponentially.
    pub latency_mean: Duration,
    /// Longest one-way delay; cuts off the tail of the distribution.
    pub latency_max: Duration,
    /// Share of datagrams lost independently of each other.
    pub loss: f64,
    /// Share of datagrams that start a burst of losses on their link.
    pub burst: f64,
    /// Duration of a burst of losses.
    pub burst_time: Duration,
    /// Share of datagrams delivered twice.
    pub duplication: f64,
    /// Share of datagrams that take `reordering_delay` longer, so that later ones overtake them.
    pub reordering: f64,
    /// Additional delay of an overtaken datagram.
    pub reordering_delay: Duration,
    /// Share of datagrams damaged in transit and not detected by the UDP checksum.
    pub corruption: f64,
    /// Share of connections refused.
    pub stream_refused: f64,
    /// Share of connections that break in the middle of the request or of the reply.
    pub stream_cut: f64,
    /// Share of connections that take `stream_slow_delay` longer each way.
    pub stream_slow: f64,
    /// Additional delay of a slow connection, each way.
    pub stream_slow_delay: Duration,
}

impl Default for NetworkFaults {
    /// Returns a local network with low latency and no faults.
    fn default() -> Self {
        Self {
            latency_min: Duration::from_micros(200),
            latency_mean: Duration::from_micros(800),
            latency_max: Duration::from_millis(2),
            loss: 0.0,
            burst: 0.0,
            burst_time: Duration::from_millis(500),
            duplication: 0.0,
            reordering: 0.0,
            reordering_delay: Duration::from_millis(100),
            corruption: 0.0,
            stream_refused: 0.0,
            stream_cut: 0.0,
            stream_slow: 0.0,
            stream_slow_delay: Duration::from_secs(2),
        }
    }
}

impl NetworkFaults {
    /// Draws a one-way delay.
    pub(super) fn sample_delay(&self, rng: &mut Pcg64Mcg) -> Duration {
        let above = self.latency_mean.saturating_sub(self.latency_min);
        // Subtracting from 1 avoids taking the logarithm of zero.
        let share = -(1.0 - rng.random::<f64>()).ln();
        (self.latency_min + above.mul_f64(share)).min(self.latency_max)
    }

    /// Returns a damaged copy of `bytes`, which is either truncated or has up to four bytes
    /// changed.
    pub(super) fn corrupt_datagram(bytes: &Bytes, rng: &mut Pcg64Mcg) -> Bytes {
        let mut damaged = bytes.to_vec();
        if damaged.is_empty() {
            return bytes.clone();
        }
        if rng.random_bool(0.3) {
            damaged.truncate(rng.random_range(0..damaged.len()));
        } else {
            for _ in 0..rng.random_range(1..=4) {
                let at = rng.random_range(0..damaged.len());
                damaged[at] ^= rng.random_range(1..=u8::MAX);
            }
        }
        damaged.into()
    }
}

/// Time for which a firewall passes the replies to a datagram, as in Linux.
const FIREWALL_REPLY_WINDOW: Duration = Duration::from_secs(30);

/// A firewall that blocks new connections in one direction between two hosts. Connections in the
/// other direction work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall {
    /// Drops all datagrams in the blocked direction. That includes replies, because they go to the
    /// same gossip port as any other datagram.
    Stateless,
    /// Lets datagrams through for a while after one was sent in the opposite direction.
    Stateful,
    /// Like `Stateful`, but translates the source port of outgoing datagrams, and only lets replies
    /// to that port through.
    Nat,
}

/// Faults of the link from one host to another, in that direction only. Times count from the start
/// of the simulation.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LinkFaults {
    /// Time until which the link blocks both datagrams and streams.
    pub(super) cut_until: Duration,
    /// Time until which the link blocks datagrams, but not streams.
    pub(super) datagrams_cut_until: Duration,
    /// End of the current burst of losses.
    pub(super) burst_until: Duration,
    /// Longest datagram that passes; `None` for no limit.
    pub(super) mtu: Option<usize>,
    pub(super) firewall: Option<Firewall>,
    /// Time until which the firewall lets replies through.
    replies_until: Duration,
}

/// The faults of individual links, for each direction separately, and the current network
/// partition.
#[derive(Debug, Default)]
pub(super) struct FaultTable {
    links: BTreeMap<(HostId, HostId), LinkFaults>,
    /// Partition side of each host, by host ID. Hosts without an entry are on side 0.
    sides: Vec<u32>,
    /// Makes the partition asymmetric: for each `(from, to)` pair of sides listed here, traffic
    /// still passes in that direction.
    open: Vec<(u32, u32)>,
}

impl FaultTable {
    pub(super) fn faults_between_mut(&mut self, from: HostId, to: HostId) -> &mut LinkFaults {
        self.links.entry((from, to)).or_default()
    }

    pub(super) fn faults_between(&self, from: HostId, to: HostId) -> LinkFaults {
        self.links.get(&(from, to)).copied().unwrap_or_default()
    }

    /// Starts a partition. `sides` gives each host's side, and hosts reach only their own side. The
    /// exceptions are the `(from, to)` pairs of sides in `open`.
    pub(super) fn partition(&mut self, sides: Vec<u32>, open: Vec<(u32, u32)>) {
        (self.sides, self.open) = (sides, open);
    }

    /// Ends the partition. Faults of single links remain.
    pub(super) fn heal_partition(&mut self) {
        self.partition(Vec::new(), Vec::new());
    }

    /// Whether traffic passes in this direction.
    pub(super) fn is_reachable(&self, from: HostId, to: HostId, now: Duration) -> bool {
        let side = |host: HostId| self.sides.get(host).copied().unwrap_or(0);
        let (a, b) = (side(from), side(to));
        (a == b || self.open.contains(&(a, b))) && self.faults_between(from, to).cut_until <= now
    }

    /// Whether `from` can open a connection to `to`. Traffic must pass in both directions, and no
    /// firewall may block `from`.
    pub(super) fn can_connect(&self, from: HostId, to: HostId, now: Duration) -> bool {
        self.is_reachable(from, to, now)
            && self.is_reachable(to, from, now)
            && self.faults_between(from, to).firewall.is_none()
    }

    /// Whether the firewall between two hosts, if any, lets a datagram through. `is_translated`
    /// tells whether the datagram is addressed to the receiver's NAT-translated port instead of its
    /// real one.
    pub(super) fn firewall_admits(
        &self,
        from: HostId,
        to: HostId,
        is_translated: bool,
        now: Duration,
    ) -> bool {
        let link = self.faults_between(from, to);
        match link.firewall {
            None => !is_translated,
            Some(Firewall::Stateless) => false,
            Some(firewall) => {
                now < link.replies_until && is_translated == (firewall == Firewall::Nat)
            }
        }
    }

    /// Opens the firewall on the return path for replies to a datagram. Returns that firewall, if
    /// any.
    pub(super) fn open_return_path(
        &mut self,
        from: HostId,
        to: HostId,
        now: Duration,
    ) -> Option<Firewall> {
        let back = self.links.get_mut(&(to, from))?;
        back.replies_until = now + FIREWALL_REPLY_WINDOW;
        back.firewall
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn delays_keep_their_bounds_and_their_mean() {
        let faults = NetworkFaults {
            latency_min: Duration::from_millis(10),
            latency_mean: Duration::from_millis(30),
            latency_max: Duration::from_secs(1),
            ..NetworkFaults::default()
        };
        let mut rng = Pcg64Mcg::seed_from_u64(1);
        let delays: Vec<Duration> = (0..10_000).map(|_| faults.sample_delay(&mut rng)).collect();
        let mean = delays.iter().sum::<Duration>() / 10_000;
        assert!(delays.iter().all(|delay| *delay >= faults.latency_min));
        assert!(delays.iter().all(|delay| *delay <= faults.latency_max));
        let expected = Duration::from_millis(29)..Duration::from_millis(31);
        assert!(expected.contains(&mean), "{mean:?}");

        let capped = NetworkFaults {
            latency_max: Duration::from_millis(40),
            ..faults
        };
        let longest = (0..1000).map(|_| capped.sample_delay(&mut rng)).max();
        assert_eq!(longest, Some(capped.latency_max));
    }

    #[test]
    fn asymmetric_partition_passes_one_way() {
        let mut links = FaultTable::default();
        links.partition(vec![0, 1, 1], vec![(0, 1)]);
        let now = Duration::ZERO;
        assert!(links.is_reachable(0, 1, now) && !links.is_reachable(1, 0, now));
        assert!(!links.can_connect(0, 1, now) && links.can_connect(1, 2, now));
        links.heal_partition();
        links.faults_between_mut(0, 1).cut_until = Duration::from_secs(1);
        assert!(!links.is_reachable(0, 1, now) && links.is_reachable(1, 0, now));
        assert!(links.is_reachable(0, 1, Duration::from_secs(1)));
    }
}
