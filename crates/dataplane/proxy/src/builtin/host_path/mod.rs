//! The state of the network path to an endpoint. No I/O.
//!
//! | evidence | concerns | effect |
//! |---|---|---|
//! | a response, a connect or an ACK | the endpoint and its host | ends a suspicion and an outage |
//! | [missing ACKs](acks), while nothing else is heard from the host | all endpoints of the host, in all routes | ejects them |
//! | an unanswered connect | the endpoint | its clients may [wait](super::attempts::wait) |
//! | gossip has declared the host dead | the endpoints that the host announced | they get no connection |
//!
//! A full accept queue, or a firewall's rule for one port, leaves connects unanswered just as a lost
//! host does. So a connect never blames the host. Nor does gossip blame an address, which may belong
//! to another host by now.
//!
//! If a service has a backup instance or `OnUnhealthy=close`, its primary and standby may have
//! swapped roles during an outage. Its endpoints therefore get no connection for
//! [`RETURNED_HOST_DELAY`] after they return. Otherwise all waiting clients could write to the
//! former primary.

pub(super) mod acks;

use std::{
    collections::HashMap,
    net::IpAddr,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use catalog::SILENT_HOST_GRACE_PERIOD;

use super::attempts::Failure;
use crate::lock;

/// Evidence about an endpoint is forgotten after this time without a call. Otherwise one outage
/// would count for ever against a reserve endpoint, or one that is rarely called.
pub(super) const EVIDENCE_LIFETIME: Duration = Duration::from_secs(60);
/// A silence of this length may be an interruption of the network.
const INTERRUPTION_MIN: Duration = Duration::from_millis(500);
/// The time that a host needs after an outage to sync its service records with its peers and to run
/// a health check again. Until then, it may not know that its primary has become a standby.
const RETURNED_HOST_DELAY: Duration = Duration::from_secs(3);

/// The path to each address that has an endpoint.
#[derive(Debug, Default)]
pub(super) struct HostPaths(Mutex<HashMap<IpAddr, Arc<HostPath>>>);

/// The path to one host, shared by all routes. Its times are milliseconds after `created`, so that
/// requests need no lock.
#[derive(Debug)]
pub(super) struct HostPath {
    created: Instant,
    heard: AtomicU64,
    /// The host is suspected while this is later than `heard`.
    suspected: AtomicU64,
}

/// The path to one endpoint of a host.
#[derive(Debug)]
pub(super) struct EndpointPath {
    host: Arc<HostPath>,
    /// Initially the time at which the endpoint was added, since it had just been found healthy.
    heard: AtomicU64,
    /// The latest suspicion of the host that has been applied to this endpoint.
    suspected: AtomicU64,
    connects: Mutex<Connects>,
}

#[derive(Debug, Default)]
struct Connects {
    phase: Phase,
    /// Whether the endpoint's service has primary and standby roles.
    has_roles: bool,
    /// From the first to the last attempt of the clients that have waited for the endpoint.
    outage: Option<Range<Instant>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Up,
    /// A connect was unanswered at this time.
    Missed(Instant),
    /// See [`routes::Route::silent`].
    Declared,
    /// It came back at this time, after `Missed` or `Declared`.
    Returned(Instant),
}

impl HostPaths {
    pub(super) fn get(&self, host: IpAddr) -> Arc<HostPath> {
        lock(&self.0).entry(host).or_default().clone()
    }

    pub(super) fn forget_unused(&self) {
        lock(&self.0).retain(|_, path| Arc::strong_count(path) > 1);
    }
}

impl Default for HostPath {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            heard: AtomicU64::new(0),
            suspected: AtomicU64::new(0),
        }
    }
}

impl HostPath {
    fn millis(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.created).as_millis() as u64
    }

    fn time(&self, millis: &AtomicU64) -> Instant {
        self.created + Duration::from_millis(millis.load(Relaxed))
    }
}

impl EndpointPath {
    pub(super) fn new(host: Arc<HostPath>, now: Instant) -> Self {
        Self {
            heard: host.millis(now).into(),
            suspected: host.millis(now).into(),
            connects: Mutex::default(),
            host,
        }
    }

    /// Records a sign of life from the endpoint, unless a later one is known.
    pub(super) fn hear(&self, at: Instant) {
        let millis = self.host.millis(at);
        if millis > self.heard.load(Relaxed) {
            self.heard.fetch_max(millis, Relaxed);
            self.host.heard.fetch_max(millis, Relaxed);
        }
    }

    pub(super) fn last_heard(&self) -> Instant {
        self.host.time(&self.heard)
    }

    /// Returns whether no endpoint of the host has been heard from lately.
    pub(super) fn is_host_quiet(&self, now: Instant) -> bool {
        now >= self.host.time(&self.host.heard) + INTERRUPTION_MIN
    }

    /// Records that the endpoint has stopped acknowledging data.
    pub(super) fn suspect_host(&self, now: Instant) {
        if self.is_host_quiet(now) {
            self.suspected.store(self.host.millis(now), Relaxed);
            self.host.suspected.store(self.host.millis(now), Relaxed);
        }
    }

    /// Returns whether another endpoint has made the host suspect; once for each such time. Each
    /// route thus learns of it at the endpoint's next turn, and no one has to visit all routes.
    pub(super) fn take_suspicion(&self) -> bool {
        let suspected = self.host.suspected.load(Relaxed);
        suspected > self.host.heard.load(Relaxed)
            && suspected > self.suspected.fetch_max(suspected, Relaxed)
    }

    /// Applies what the route says: whether the endpoint's host is silent, and whether its service
    /// has primary and standby roles.
    pub(super) fn apply_route(&self, is_silent: bool, has_roles: bool, now: Instant) {
        let mut connects = lock(&self.connects);
        connects.has_roles = has_roles;
        if is_silent {
            connects.phase = Phase::Declared;
        } else if connects.phase == Phase::Declared {
            connects.phase = Phase::Returned(now);
        }
    }

    /// Records the result of a connect that took this `time`. A slow one may have lost just one
    /// packet. If the endpoint also `is_in_flux`, that is new or removed, this host was probably cut
    /// off from the cluster.
    pub(super) fn record_connect(
        &self,
        time: Range<Instant>,
        is_unanswered: bool,
        is_in_flux: bool,
    ) {
        let (mut connects, now) = (lock(&self.connects), time.end);
        connects.phase = match connects.phase {
            // A connect that began during the outage may time out only now.
            Phase::Returned(at) if now < at + RETURNED_HOST_DELAY => return,
            Phase::Declared => return,
            _ if is_unanswered => Phase::Missed(now),
            Phase::Missed(at) if now < at + SILENT_HOST_GRACE_PERIOD => Phase::Returned(now),
            _ if is_in_flux && now >= time.start + INTERRUPTION_MIN => Phase::Returned(now),
            _ => Phase::Up,
        };
    }

    /// Checks that clients may open a new connection to the endpoint.
    ///
    /// # Errors
    /// While its host is declared dead, since only gossip can confirm that the same agent is back at
    /// the address. While the roles settle after that.
    pub(super) fn admit(&self, now: Instant) -> Result<(), Failure> {
        let connects = lock(&self.connects);
        let is_barred = match connects.phase {
            Phase::Returned(at) => connects.has_roles && now < at + RETURNED_HOST_DELAY,
            phase => phase == Phase::Declared,
        };
        (!is_barred).then_some(()).ok_or(Failure::HostUnreachable)
    }

    /// Records that a client would wait for the endpoint. Returns when its outage began.
    pub(super) fn extend_outage(&self, now: Instant) -> Instant {
        let outage = &mut lock(&self.connects).outage;
        let ongoing = outage.take().filter(|outage| {
            self.last_heard() <= outage.start && now < outage.end + EVIDENCE_LIFETIME
        });
        let start = ongoing.map_or(now, |outage| outage.start);
        outage.insert(start..now).start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Two endpoints of one host, and a time at which both have been quiet for a second.
    fn neighbours() -> ([EndpointPath; 2], Instant) {
        let (host, start) = (Arc::<HostPath>::default(), Instant::now());
        let paths = [(); 2].map(|()| EndpointPath::new(host.clone(), start));
        (paths, start + SECOND)
    }

    #[test]
    fn missing_acks_concern_the_neighbours_only_while_the_whole_host_is_silent() {
        let ([one, other], now) = neighbours();
        other.hear(now);
        one.suspect_host(now + SECOND / 10);
        assert!(!other.take_suspicion(), "it has just responded");
        one.suspect_host(now + SECOND);
        let taken = [&one, &other, &other].map(EndpointPath::take_suspicion);
        assert_eq!(taken, [false, true, false]);
        one.suspect_host(now + 2 * SECOND);
        one.hear(now + 3 * SECOND);
        assert!(!other.take_suspicion(), "the host is back");
    }

    #[test]
    fn clients_of_a_primary_wait_for_the_roles_after_its_return() {
        for (was_declared, has_roles) in [(true, true), (false, true), (true, false)] {
            let ([path, _], now) = neighbours();
            path.record_connect(now..now, true, false);
            path.apply_route(was_declared, has_roles, now);
            assert_eq!(path.admit(now).is_ok(), !was_declared);
            path.apply_route(false, has_roles, now);
            path.record_connect(now..now, false, false);
            assert_eq!(path.admit(now).is_ok(), !has_roles);
            assert_eq!(path.admit(now + RETURNED_HOST_DELAY), Ok(()));
        }
    }

    #[test]
    fn slow_connect_delays_only_the_clients_of_a_new_or_removed_primary() {
        for is_in_flux in [false, true] {
            let ([path, _], now) = neighbours();
            path.apply_route(false, true, now);
            path.record_connect(now..now + SECOND, false, is_in_flux);
            assert_eq!(path.admit(now + SECOND).is_err(), is_in_flux);
        }
    }

    #[test]
    fn neither_an_overloaded_neighbour_nor_a_former_owner_of_the_address_delays_a_primary() {
        let ([primary, neighbour], now) = neighbours();
        primary.apply_route(false, true, now);
        neighbour.record_connect(now..now, true, false);
        neighbour.apply_route(true, false, now);
        primary.record_connect(now..now, false, false);
        assert_eq!(primary.admit(now), Ok(()));
        assert!(!primary.take_suspicion());
    }

    #[test]
    fn path_lasts_as_long_as_an_endpoint_uses_it() {
        let (paths, ip) = (HostPaths::default(), IpAddr::from([10, 0, 0, 1]));
        let used = paths.get(ip);
        paths.get([10, 0, 0, 2].into());
        paths.forget_unused();
        assert!(Arc::ptr_eq(&used, &paths.get(ip)) && lock(&paths.0).len() == 1);
    }
}
