//! Limits the UDP sessions of a proxy: those of its own clients, and those tunnelled from other
//! hosts.
//!
//! UDP has no close, so most sessions just wait for their timeout, each holding a descriptor and a
//! port. Sessions may use at most half of the proxy's client permits and half of the host's
//! ephemeral ports. Beyond that, a new session evicts the longest-idle session of the destination
//! that has the most sessions. A flood therefore evicts only sessions of the flooded service.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio::sync::OwnedSemaphorePermit;

use super::{client_capacity::ClientConnectionLimiter, ephemeral_ports::EphemeralPortRange};
use crate::{builtin::cancel_flag::CancelFlag, lock};

/// UDP sessions may use at most one in this many of the proxy's client permits (its slots for
/// concurrent clients), and the same share of the host's ephemeral ports.
const UDP_SHARE_DIVISOR: usize = 2;
/// When the host cannot provide a socket for a new session, one in this many existing sessions is
/// evicted.
const EVICTION_DIVISOR: usize = 8;

#[derive(Debug)]
pub(in crate::builtin) struct UdpSessionLimiter {
    start: Instant,
    table: Mutex<UdpSessionEvictionIndex>,
}

/// The slot of one UDP session in the [`UdpSessionLimiter`]. Dropping it frees the slot.
#[derive(Debug)]
pub(in crate::builtin) struct UdpSessionPermit {
    limiter: Arc<UdpSessionLimiter>,
    address: SocketAddr,
    number: u64,
    activity: Arc<UdpSessionActivityTimes>,
}

/// Activity of one UDP session. Times are in microseconds since the [`UdpSessionLimiter`] was
/// created.
#[derive(Debug, Default)]
struct UdpSessionActivityTimes {
    /// Time of the last datagram.
    last_used: AtomicU64,
    /// Time under which the session is indexed in its group. It is updated to `last_used` only
    /// during the search for the oldest session, so that relaying a datagram needs no lock.
    indexed_at: AtomicU64,
    evicted: CancelFlag,
}

#[derive(Debug, Default)]
struct UdpSessionEvictionIndex {
    /// Sessions by the address of their service port or instance. No group is empty.
    groups: HashMap<SocketAddr, SessionsByLastUse>,
    count: usize,
    next_number: u64,
    evicted_total: u64,
}

/// The sessions for one address, keyed by [`UdpSessionActivityTimes::indexed_at`] and session
/// number.
type SessionsByLastUse = BTreeMap<(u64, u64), (Arc<UdpSessionActivityTimes>, OwnedSemaphorePermit)>;

impl UdpSessionLimiter {
    pub(in crate::builtin) fn new() -> Self {
        Self {
            start: Instant::now(),
            table: Mutex::default(),
        }
    }

    /// Admits a UDP session for the service port or instance at `address`, and evicts another
    /// session if there is no room. Returns `None` if TCP connections take up the proxy's whole
    /// client capacity.
    pub(in crate::builtin) fn admit(
        self: &Arc<Self>,
        address: SocketAddr,
        capacity: &ClientConnectionLimiter,
        ports: &EphemeralPortRange,
        now: Instant,
    ) -> Option<UdpSessionPermit> {
        let count_max = (capacity.max_clients().min(ports.count) / UDP_SHARE_DIVISOR).max(1);
        let mut table = lock(&self.table);
        let free = (table.count < count_max).then(|| capacity.permits.clone().try_acquire_owned());
        // If no permit is free, evict a session and take its permit without waiting for its socket
        // to close. That is safe, because a permit reserves two file descriptors, which covers both
        // the old socket and the new one.
        let permit = free
            .and_then(Result::ok)
            .or_else(|| table.evict_from_largest_group())?;
        let (time, number) = (self.micros_since_creation(now), table.next_number);
        let activity = Arc::new(UdpSessionActivityTimes {
            last_used: time.into(),
            indexed_at: time.into(),
            evicted: CancelFlag::default(),
        });
        let group = table.groups.entry(address).or_default();
        group.insert((time, number), (activity.clone(), permit));
        table.count += 1;
        table.next_number += 1;
        Some(UdpSessionPermit {
            limiter: self.clone(),
            address,
            number,
            activity,
        })
    }

    /// Evicts a fraction of the sessions. Called when the host cannot provide a socket even though
    /// the session limit is not reached, which happens if other processes use up the ports or
    /// descriptors.
    pub(in crate::builtin) fn evict_share_of_sessions(&self) {
        let mut table = lock(&self.table);
        for _ in 0..table.count.div_ceil(EVICTION_DIVISOR) {
            table.evict_from_largest_group();
        }
    }

    /// Evicts all sessions that have been idle for at least `idle`.
    pub(in crate::builtin) fn evict_idle(&self, idle: Duration, now: Instant) {
        let Some(limit) = now.checked_sub(idle).filter(|limit| *limit >= self.start) else {
            return;
        };
        let mut table = lock(&self.table);
        for address in Vec::from_iter(table.groups.keys().copied()) {
            while table
                .evict_longest_idle(address, self.micros_since_creation(limit))
                .is_some()
            {}
        }
    }

    pub(in crate::builtin) fn evicted_total(&self) -> u64 {
        lock(&self.table).evicted_total
    }

    fn micros_since_creation(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.start);
        u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
    }
}

impl UdpSessionEvictionIndex {
    /// Evicts the longest-idle session of the service port or instance that has the most sessions.
    /// Returns the evicted session's permit.
    fn evict_from_largest_group(&mut self) -> Option<OwnedSemaphorePermit> {
        let (address, _) = self.groups.iter().max_by_key(|(_, group)| group.len())?;
        self.evict_longest_idle(*address, u64::MAX)
    }

    /// Evicts the longest-idle session for `address`, unless it was last used after the time
    /// `limit`. Returns its permit.
    fn evict_longest_idle(
        &mut self,
        address: SocketAddr,
        limit: u64,
    ) -> Option<OwnedSemaphorePermit> {
        let group = self.groups.get_mut(&address)?;
        // The group's sort keys may be older than `last_used`. Re-index the first session until its
        // key is current. The loop is bounded, since busy sessions keep changing `last_used`.
        for _ in 0..group.len() {
            let first = group.first_entry()?;
            let ((filed, number), used) = (*first.key(), first.get().0.last_used.load(Relaxed));
            if used == filed {
                break;
            }
            let (activity, permit) = first.remove();
            activity.indexed_at.store(used, Relaxed);
            group.insert((used, number), (activity, permit));
        }
        let key = *group.keys().next().filter(|(filed, _)| *filed <= limit)?;
        let (activity, permit) = self.remove(address, key)?;
        activity.evicted.cancel();
        self.evicted_total += 1;
        Some(permit)
    }

    fn remove(
        &mut self,
        address: SocketAddr,
        key: (u64, u64),
    ) -> Option<(Arc<UdpSessionActivityTimes>, OwnedSemaphorePermit)> {
        let group = self.groups.get_mut(&address)?;
        let entry = group.remove(&key)?;
        if group.is_empty() {
            self.groups.remove(&address);
        }
        self.count -= 1;
        Some(entry)
    }
}

impl UdpSessionPermit {
    /// Records that the session has just relayed a datagram, which resets its idle time.
    pub(in crate::builtin) fn record_datagram(&self, now: Instant) {
        self.activity
            .last_used
            .store(self.limiter.micros_since_creation(now), Relaxed);
    }

    /// Returns the time since the session's last datagram.
    pub(in crate::builtin) fn idle_time(&self, now: Instant) -> Duration {
        let used = self.activity.last_used.load(Relaxed);
        Duration::from_micros(self.limiter.micros_since_creation(now).saturating_sub(used))
    }

    /// Returns the flag that is set on eviction, upon which the session must close its socket.
    pub(in crate::builtin) fn eviction_flag(&self) -> &CancelFlag {
        &self.activity.evicted
    }

    /// Frees the slot of a session that has ended.
    pub(in crate::builtin) fn release(&self) {
        let mut table = lock(&self.limiter.table);
        table.remove(
            self.address,
            (self.activity.indexed_at.load(Relaxed), self.number),
        );
    }
}

impl Drop for UdpSessionPermit {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Rig {
        limiter: Arc<UdpSessionLimiter>,
        capacity: ClientConnectionLimiter,
        ports: EphemeralPortRange,
    }

    impl Rig {
        fn new(permits: usize, ports: usize) -> Self {
            Self {
                limiter: Arc::new(UdpSessionLimiter::new()),
                capacity: ClientConnectionLimiter::new(1024, permits),
                ports: EphemeralPortRange {
                    count: ports,
                    explicit_source_ports: Vec::new(),
                },
            }
        }

        fn at(&self, second: u64) -> Instant {
            self.limiter.start + Duration::from_secs(second)
        }

        fn admit(&self, port: u16, second: u64) -> Option<UdpSessionPermit> {
            let (address, now) = (([10, 0, 0, 1], port).into(), self.at(second));
            self.limiter
                .admit(address, &self.capacity, &self.ports, now)
        }
    }

    fn evicted<const N: usize>(sessions: [&UdpSessionPermit; N]) -> [bool; N] {
        sessions.map(|permit| permit.eviction_flag().is_cancelled())
    }

    #[test]
    fn longest_idle_session_of_the_largest_service_gives_way() {
        for (permits, ports) in [(8, 100), (100, 8)] {
            let rig = Rig::new(permits, ports);
            let other = rig.admit(27_015, 0).unwrap();
            let [busy, old, young] = [1, 2, 3].map(|second| rig.admit(53, second).unwrap());
            busy.record_datagram(rig.at(4));
            let new = rig.admit(53, 5).unwrap();
            let sessions = [&other, &busy, &old, &young, &new];
            assert_eq!(evicted(sessions), [false, false, true, false, false]);
            assert_eq!(
                (
                    rig.capacity.current_client_count(),
                    rig.limiter.evicted_total()
                ),
                (4, 1)
            );
            drop((other, busy, old, young, new));
            assert_eq!(rig.capacity.current_client_count(), 0);
            assert!(lock(&rig.limiter.table).groups.is_empty());
        }
    }

    #[test]
    fn sessions_take_turns_with_the_permits_that_connections_leave() {
        let rig = Rig::new(8, 100);
        let _connections = rig.capacity.permits.try_acquire_many(7).unwrap();
        let [first, second] = [1, 2].map(|second| rig.admit(53, second).unwrap());
        assert_eq!(evicted([&first, &second]), [true, false]);
        rig.limiter.evict_idle(Duration::from_secs(2), rig.at(3));
        assert_eq!(evicted([&second]), [false]);
        rig.limiter.evict_idle(Duration::from_secs(2), rig.at(4));
        assert_eq!(evicted([&second]), [true]);
        let _last = rig.capacity.permits.try_acquire().unwrap();
        assert!(rig.admit(53, 5).is_none());
    }
}
