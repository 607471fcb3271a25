//! The ephemeral port range, from which the kernel picks source ports. All processes on the host
//! share it, so the proxy uses only a part: see [`crate::builtin::upstream::source_ports`] for TCP,
//! and [`super::udp_sessions`] for UDP.

use std::{
    fs,
    ops::RangeInclusive,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use crate::lock;

/// Linux's default range, used if the system's range cannot be read.
const DEFAULT_EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;
/// Time after which the port range is read from `/proc` again.
const PORT_RANGE_CACHE_TTL: Duration = Duration::from_secs(10);

/// Snapshot of the ephemeral port range.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::builtin) struct EphemeralPortRange {
    /// Number of ports in the range that are not reserved.
    pub(in crate::builtin) count: usize,
    /// Source ports that the proxy may bind explicitly: the odd ports in the last quarter of the
    /// range. Conflicts are least likely there, since Linux prefers even ports for connections and
    /// Docker publishes ports from the start of the range.
    pub(in crate::builtin) explicit_source_ports: Vec<u16>,
}

/// Cached ephemeral port range, which is read again periodically.
#[derive(Debug)]
pub(in crate::builtin) struct EphemeralPortCache(Mutex<(Instant, Arc<EphemeralPortRange>)>);

impl EphemeralPortCache {
    pub(in crate::builtin) fn new() -> Self {
        let range = EphemeralPortRange::read_from_system()
            .unwrap_or_else(|| EphemeralPortRange::new(DEFAULT_EPHEMERAL_PORTS, &[]));
        Self(Mutex::new((Instant::now(), Arc::new(range))))
    }

    pub(in crate::builtin) fn range(&self, now: Instant) -> Arc<EphemeralPortRange> {
        let (read_at, range) = &mut *lock(&self.0);
        if now.saturating_duration_since(*read_at) >= PORT_RANGE_CACHE_TTL {
            *read_at = now;
            if let Some(current) = EphemeralPortRange::read_from_system() {
                *range = Arc::new(current);
            }
        }
        range.clone()
    }
}

impl EphemeralPortRange {
    fn new(range: RangeInclusive<u16>, reserved: &[RangeInclusive<u16>]) -> Self {
        let is_free = |port: &u16| !reserved.iter().any(|ports| ports.contains(port));
        let count = range.clone().filter(is_free).count();
        let last_quarter = range.rev().filter(is_free).take(count / 4);
        let own = last_quarter.filter(|port| port % 2 == 1).collect();
        Self {
            count,
            explicit_source_ports: own,
        }
    }

    fn read_from_system() -> Option<Self> {
        let read = |name| fs::read_to_string(format!("/proc/sys/net/ipv4/ip_local_{name}")).ok();
        Self::parse(&read("port_range")?, &read("reserved_ports")?)
    }

    /// Parses the kernel's port range, such as `32768 60999`, and its reserved ports, such as
    /// `40000,50000-50100`.
    fn parse(range: &str, reserved: &str) -> Option<Self> {
        let ports = |text: &str| {
            let mut numbers = text.trim().split(['-', '\t', ' ']).map(str::parse);
            let first = numbers.next()?.ok()?;
            Some(first..=numbers.next().unwrap_or(Ok(first)).ok()?)
        };
        let reserved: Vec<_> = reserved.split(',').filter_map(ports).collect();
        Some(Self::new(ports(range)?, &reserved))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_ports_are_an_eighth_of_the_range_without_reserved_ones() {
        let usual = EphemeralPortRange::parse("32768\t60999\n", "\n").unwrap();
        assert_eq!(
            (usual.count, usual.explicit_source_ports.len()),
            (28_232, 3529)
        );
        let small = EphemeralPortRange::parse("100\t119\n", "80,115,117-119\n").unwrap();
        assert_eq!((small.count, small.explicit_source_ports), (16, vec![113]));
        assert_eq!(EphemeralPortRange::parse("", ""), None);
    }
}
