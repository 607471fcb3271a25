//! Load balancing: selects the endpoint for the next connection or request. No I/O; the caller
//! passes the time.
//!
//! The basis is weighted round robin:
//! - A connection goes to an endpoint that has less than its share of the open connections.
//! - A request goes to the next endpoint in round-robin order. If the endpoint after that one has a
//!   far lower load (requests in flight and latency), the request goes there instead.
//! - A retry goes to the endpoint that responded most recently. Hosts that lose power together are
//!   often adjacent in round-robin order, and trying each one would cost a second.
//!
//! An unreachable endpoint is *ejected*: for a while (see [`EJECTION_TIME_MIN`]) it is selected
//! last. Then a single trial connection tests it, while all others keep avoiding it. A host that
//! drops packets therefore delays only one client per trial.
//!
//! Ejection is local to this proxy and does not decide health. The health checks on the endpoint's
//! host do that, and remove the endpoint from the routes. Ejection only covers the time until then.
//!
//! A client with a sticky session ([`Affinity`]) gets its instance even during an ejection, so that
//! one broken connection does not end the sessions of all other clients.
//!
//! Two alternatives are not used. "Power of two random choices" respects the weights only on
//! average. Weighted least-connections starves a low-weight endpoint while connections are short
//! and few.

pub(super) mod affinity;

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use routes::Destination;

use self::affinity::{Affinity, RendezvousScore};
use super::{limits::ProxyLimits, upstream::Upstream};
use crate::lock;

/// How long an endpoint is ejected (selected last) after its first failure. The time doubles
/// whenever the connection that then tests the endpoint fails too.
pub(super) const EJECTION_TIME_MIN: Duration = Duration::from_secs(1);
/// Maximum ejection time before an endpoint is tried again.
pub(super) const EJECTION_TIME_MAX: Duration = Duration::from_secs(10);

/// A request goes to the second of two candidate endpoints if the load of the first exceeds the
/// load of the second by more than this factor.
const LOAD_RATIO_TO_SKIP_ENDPOINT: f64 = 2.0;

/// Stride-scheduling step: the `progress` that an endpoint of weight 1 gains per selection. Larger
/// than any weight, so that shares are exact.
const STRIDE_SCHEDULING_UNIT_STEP: u64 = 1 << 20;

/// Endpoints of one route, with their state.
#[derive(Debug, Default)]
pub(super) struct EndpointPool {
    inner: Mutex<PoolState>,
}

#[derive(Debug, Default)]
struct PoolState {
    entries: Vec<PoolEntry>,
    /// Endpoints that serve only the clients that already have a sticky session with them. These
    /// are draining endpoints, and endpoints on unresponsive hosts.
    sticky_only: Vec<PoolEntry>,
    /// Index in `entries` at which the next search starts: the one after the last selected
    /// endpoint.
    next: usize,
    /// The round-robin position (`progress`) of the last selected endpoint. New and returning
    /// endpoints start at this value.
    progress: u64,
}

#[derive(Debug)]
struct PoolEntry {
    endpoint: Arc<Upstream>,
    /// The hash that identifies the instance in sticky sessions. It is a copy of
    /// [`Upstream::instance_token`], so that the search for a session's instance need not
    /// dereference `endpoint`.
    token: u64,
    weight: u8,
    /// Whether the endpoint is selected only when no other endpoint responds.
    is_reserve: bool,
    /// Position in the weighted round robin; the endpoint with the lowest value is next. Each
    /// selection adds [`STRIDE_SCHEDULING_UNIT_STEP`] divided by the weight.
    progress: u64,
    ejection: Option<EjectionPeriod>,
}

#[derive(Debug, Clone, Copy)]
struct EjectionPeriod {
    until: Instant,
    length: Duration,
}

/// The hashes that identify the instance behind an endpoint, for sticky sessions and for closing
/// connections. `token` is 0 unless the route has [`routes::LoadBalancingSettings`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct InstanceStickinessAndCloseKeys {
    pub(super) token: u64,
    /// Key of the signal that closes connections to this instance: see
    /// [`Upstream::connection_close_signal_key`].
    pub(super) close_key: Option<u64>,
    pub(super) is_sticky_only: bool,
}

/// Status of one endpoint in a pool.
#[derive(Debug)]
pub(super) struct EndpointSnapshot {
    pub(super) endpoint: Arc<Upstream>,
    pub(super) avoided: bool,
}

/// Endpoint selected for one connection, which counts as open until this is dropped.
#[derive(Debug)]
pub(super) struct SelectedEndpoint {
    endpoint: Arc<Upstream>,
    /// Whether this is the single connection that tests the endpoint after an ejection.
    is_trial: bool,
    /// Whether this endpoint gets the longer connect timeout. It does if no other endpoint is left
    /// to try. It also does if it holds the client's sticky session and has not failed recently.
    uses_long_timeout: bool,
    /// Whether the endpoint was selected because it holds the client's sticky session.
    is_sticky: bool,
}

impl EndpointPool {
    /// Replaces the endpoints and keeps the state of those that stay. Weight 0 marks a failover
    /// endpoint, which is selected only when no other one responds.
    pub(super) fn replace_endpoints(&self, weights: &BTreeMap<Destination, u8>) {
        self.replace_endpoints_and_identities(weights, &|_| {
            InstanceStickinessAndCloseKeys::default()
        });
    }

    /// Like [`Self::replace_endpoints`], but `identity` also tells which instance is behind each
    /// endpoint.
    pub(super) fn replace_endpoints_and_identities(
        &self,
        weights: &BTreeMap<Destination, u8>,
        identity: &dyn Fn(Destination) -> InstanceStickinessAndCloseKeys,
    ) {
        let mut inner = lock(&self.inner);
        let progress = inner.progress;
        let mut old = std::mem::take(&mut inner.entries);
        old.append(&mut inner.sticky_only);
        inner.entries.reserve(weights.len());
        for (&destination, &weight) in weights {
            let existing = old
                .iter()
                .position(|entry| entry.endpoint.destination == destination);
            let mut entry = match existing {
                Some(at) => old.swap_remove(at),
                None => PoolEntry::new(destination, progress),
            };
            let is_reserve = weight == 0;
            let weight = weight.max(1);
            if entry.weight != weight || entry.is_reserve != is_reserve {
                entry.weight = weight;
                entry.is_reserve = is_reserve;
                // The weight has changed, so reset the endpoint's round-robin progress.
                entry.progress = progress;
            }
            let identity = identity(destination);
            entry.token = identity.token;
            entry
                .endpoint
                .set_instance_hash_and_signal_key(identity.token, identity.close_key);
            match identity.is_sticky_only {
                true => inner.sticky_only.push(entry),
                false => inner.entries.push(entry),
            }
        }
        drop(inner);
        for gone in old {
            gone.endpoint.mark_removed_from_routes();
        }
    }

    /// Selects the endpoint that holds the client's sticky session, skipping those in `tried`.
    /// Returns `None` if any endpoint may serve the client.
    pub(super) fn pick_sticky_endpoint(
        &self,
        affinity: Option<Affinity>,
        tried: &[Destination],
    ) -> Option<SelectedEndpoint> {
        let affinity = affinity?;
        let inner = lock(&self.inner);
        let is_untried =
            |entry: &&PoolEntry| tried.is_empty() || !tried.contains(&entry.endpoint.destination);
        let entry = match affinity {
            Affinity::Instance(token) => {
                let mut all = inner.entries.iter().chain(&inner.sticky_only);
                all.find(|entry| entry.token == token).filter(is_untried)?
            }
            Affinity::Key(key) => {
                let candidates = inner
                    .entries
                    .iter()
                    .chain(&inner.sticky_only)
                    .filter(|entry| !entry.is_reserve)
                    .filter(is_untried);
                let scored = candidates
                    .map(|entry| (entry, RendezvousScore::new(key, entry.token, entry.weight)));
                scored
                    .reduce(|best, next| {
                        if next.1.ranks_higher_than(best.1) {
                            next
                        } else {
                            best
                        }
                    })?
                    .0
            }
        };
        entry.endpoint.open.fetch_add(1, Relaxed);
        Some(SelectedEndpoint {
            endpoint: entry.endpoint.clone(),
            is_trial: false,
            // Use the longer connect timeout, so that one lost packet does not move the client's
            // session to another instance. An endpoint that has failed before gets the short
            // timeout instead, provided that the pool has other endpoints.
            uses_long_timeout: entry.ejection.is_none() || inner.entries.len() == 1,
            is_sticky: true,
        })
    }

    /// Selects an endpoint for a connection, except those in `tried`; `None` when there is no
    /// other.
    pub(super) fn pick_for_connection(
        &self,
        tried: &[Destination],
        now: Instant,
    ) -> Option<SelectedEndpoint> {
        let is_retry = !tried.is_empty();
        let mut inner = lock(&self.inner);
        let count = inner.entries.len();
        let start = inner.next;
        let candidates = (0..count).map(|step| (start + step) % count);
        let untried: Vec<usize> = candidates
            .filter(|&at| !tried.contains(&inner.entries[at].endpoint.destination))
            .collect();
        // Read each endpoint's count of open connections only once, because other threads change
        // the counts concurrently.
        let open: Vec<u64> = untried
            .iter()
            .map(|&at| inner.entries[at].endpoint.open.load(Relaxed))
            .collect();
        // Start at 1 to include the connection that is being assigned.
        let mut connections = 1;
        let mut weights = 0;
        for (&at, open) in untried.iter().zip(&open) {
            let entry = &inner.entries[at];
            if entry.ejected_until(now).is_none() && !entry.is_reserve {
                connections += open;
                weights += u64::from(entry.weight);
            }
        }
        // On a tie the first one wins, so that equal endpoints take turns.
        let (_, at) = open
            .iter()
            .zip(untried.iter().copied())
            .min_by_key(|&(&open, at)| {
                let entry = &inner.entries[at];
                // This endpoint's fair share of all connections, including the new one. It is
                // rounded up, so that at least one endpoint is below its share.
                let share = (connections * u64::from(entry.weight)).div_ceil(weights.max(1));
                let contact = entry.recent_response_first_sort_key(is_retry);
                (
                    entry.availability_sort_key(now),
                    contact,
                    open >= share,
                    entry.progress,
                )
            })?;
        Some(inner.select_endpoint_at_index(at, untried.len() == 1, now))
    }

    /// Selects an endpoint for a request, except those in `tried`; `None` when there is no other.
    pub(super) fn pick_for_request(
        &self,
        tried: &[Destination],
        now: Instant,
    ) -> Option<SelectedEndpoint> {
        let mut inner = lock(&self.inner);
        let is_retry = !tried.is_empty();
        let (mut first, mut second) = (None, None);
        let mut untried = 0;
        let count = inner.entries.len();
        let start = inner.next;
        for at in (0..count).map(|step| (start + step) % count) {
            let entry = &inner.entries[at];
            if tried.contains(&entry.endpoint.destination) {
                continue;
            }
            untried += 1;
            let contact = entry.recent_response_first_sort_key(is_retry);
            let key = (entry.availability_sort_key(now), contact, entry.progress);
            // On a tie the first one wins, so that equal endpoints take turns.
            if first.is_none_or(|(_, best)| key < best) {
                second = first;
                first = Some((at, key));
            } else if second.is_none_or(|(_, best)| key < best) {
                second = Some((at, key));
            }
        }
        let (mut at, (precedence, ..)) = first?;
        let (_, _, ejected_until) = precedence;
        // Compare the loads of the two candidates only if both are equally available. Skip the
        // comparison for a retry, which always goes to the endpoint that responded most recently.
        if let Some((next, (precedence_of_next, ..))) = second
            && !is_retry
            && ejected_until.is_none()
            && precedence == precedence_of_next
            && inner.is_much_more_loaded(at, next, now)
        {
            at = next;
        }
        Some(inner.select_endpoint_at_index(at, untried == 1, now))
    }

    /// Records that the endpoint accepted a connection.
    pub(super) fn record_success(&self, selected: &SelectedEndpoint) {
        self.count_connection(selected);
        self.clear_ejection(selected);
    }

    /// Counts a connection to the endpoint without recording a success or failure. This is for
    /// protocols such as UDP, where the result is unknown.
    pub(super) fn count_connection(&self, selected: &SelectedEndpoint) {
        selected.endpoint.total.fetch_add(1, Relaxed);
    }

    /// Records that the endpoint can be reached, which ends its ejection.
    pub(super) fn clear_ejection(&self, selected: &SelectedEndpoint) {
        if let Some(entry) = lock(&self.inner).find_entry(selected) {
            entry.ejection = None;
        }
    }

    /// Records that the endpoint refused or broke a connection.
    pub(super) fn record_failure(&self, selected: &SelectedEndpoint, now: Instant) {
        selected.endpoint.failures.fetch_add(1, Relaxed);
        if let Some(entry) = lock(&self.inner).find_entry(selected) {
            entry.eject(selected.is_trial, now);
        }
    }

    /// Records that the endpoint's host does not respond. All endpoints on that host are avoided.
    pub(super) fn record_host_failure(&self, selected: &SelectedEndpoint, now: Instant) {
        selected.endpoint.failures.fetch_add(1, Relaxed);
        for entry in &mut lock(&self.inner).entries {
            if Arc::ptr_eq(&entry.endpoint, &selected.endpoint) {
                entry.eject(selected.is_trial, now);
            } else if entry.endpoint.destination.address.ip()
                == selected.endpoint.destination.address.ip()
            {
                entry.eject(false, now);
            }
        }
    }

    pub(super) fn upstreams(&self) -> Vec<Arc<Upstream>> {
        let inner = lock(&self.inner);
        Vec::from_iter(
            inner
                .entries
                .iter()
                .chain(&inner.sticky_only)
                .map(|entry| entry.endpoint.clone()),
        )
    }

    /// Returns the reserve (failover) endpoints if they are not needed, because a regular endpoint
    /// is available. Otherwise returns an empty list.
    pub(super) fn reserve_endpoints_if_unneeded(&self, now: Instant) -> Vec<Destination> {
        let inner = lock(&self.inner);
        let mut entries = inner.entries.iter();
        if !entries.any(|entry| !entry.is_reserve && entry.ejected_until(now).is_none()) {
            return Vec::new();
        }
        let reserve = inner.entries.iter().filter(|entry| entry.is_reserve);
        reserve.map(|entry| entry.endpoint.destination).collect()
    }

    /// Marks all endpoints as removed from the routes and closes their idle connections. The
    /// endpoints stay in this pool and can still be selected.
    pub(super) fn mark_all_endpoints_removed(&self) {
        for upstream in self.upstreams() {
            upstream.mark_removed_from_routes();
        }
    }

    /// Closes idle connections that have expired or that the endpoint has closed.
    pub(super) fn close_expired_idle_connections(&self, now: Instant) {
        for upstream in self.upstreams() {
            upstream.close_expired_connections(now);
        }
    }

    /// Closes the idle HTTP/1.1 connections to the endpoints, except those that a client has
    /// authenticated with NTLM or Negotiate.
    pub(super) fn close_idle_h1_connections(&self) {
        for upstream in self.upstreams() {
            upstream.h1_pool.close_unauthenticated_connections();
        }
    }

    /// Returns the endpoints, ordered by address, without those that only serve sticky sessions.
    pub(super) fn snapshot_endpoints(&self, now: Instant) -> Vec<EndpointSnapshot> {
        lock(&self.inner)
            .entries
            .iter()
            .map(|entry| EndpointSnapshot {
                endpoint: entry.endpoint.clone(),
                avoided: entry.ejected_until(now).is_some(),
            })
            .collect()
    }
}

impl PoolState {
    /// Selects the endpoint at index `at`: advances the round robin and counts an open connection.
    /// `last` means that no other endpoint is left to try.
    fn select_endpoint_at_index(
        &mut self,
        at: usize,
        last: bool,
        now: Instant,
    ) -> SelectedEndpoint {
        self.next = at + 1;
        let reached = self.entries[at].progress.max(self.progress);
        self.progress = reached;
        let entry = &mut self.entries[at];
        entry.progress = reached + STRIDE_SCHEDULING_UNIT_STEP / u64::from(entry.weight);
        let mut trial = false;
        if let Some(ejection) = &mut entry.ejection
            && ejection.until <= now
        {
            // Other connections keep avoiding the endpoint until the result of this trial is known.
            ejection.until = now + ejection.length;
            trial = true;
        }
        entry.endpoint.open.fetch_add(1, Relaxed);
        SelectedEndpoint {
            endpoint: entry.endpoint.clone(),
            is_trial: trial,
            uses_long_timeout: last,
            is_sticky: false,
        }
    }

    fn is_much_more_loaded(&self, one: usize, other: usize, now: Instant) -> bool {
        let (one, other) = (&self.entries[one], &self.entries[other]);
        let max_weight = f64::from(one.weight.max(other.weight));
        one.estimated_latency_under_load(max_weight, now)
            > LOAD_RATIO_TO_SKIP_ENDPOINT * other.estimated_latency_under_load(max_weight, now)
    }

    /// Returns the pool entry of a selected endpoint. Returns `None` if the endpoint has been
    /// removed from the pool since it was selected, even if it was added again later.
    fn find_entry(&mut self, selected: &SelectedEndpoint) -> Option<&mut PoolEntry> {
        self.entries
            .iter_mut()
            .find(|entry| Arc::ptr_eq(&entry.endpoint, &selected.endpoint))
    }
}

impl PoolEntry {
    fn new(destination: Destination, progress: u64) -> Self {
        Self {
            endpoint: Arc::new(Upstream::new(destination)),
            token: 0,
            weight: 1,
            is_reserve: false,
            progress,
            ejection: None,
        }
    }

    /// Ejects the endpoint, so that it is selected last. `trial` means that the failed connection
    /// was the one testing the endpoint after an earlier ejection; the ejection time then doubles.
    fn eject(&mut self, trial: bool, now: Instant) {
        let length = match self.ejection {
            None => EJECTION_TIME_MIN,
            Some(ejection) if trial => (ejection.length * 2).min(EJECTION_TIME_MAX),
            // The endpoint is already ejected, and the failed connection was not its trial
            // connection, so do not extend the ejection. That connection either began before the
            // ejection, or was sent here because no other endpoint was left.
            Some(_) => return,
        };
        self.ejection = Some(EjectionPeriod {
            until: now + length,
            length,
        });
        self.endpoint.ejections.fetch_add(1, Relaxed);
    }

    /// Returns the endpoint's load, as defined by [`Upstream::estimated_latency_under_load`].
    /// `max_weight` is the largest weight among the endpoints that are being compared.
    fn estimated_latency_under_load(&self, max_weight: f64, now: Instant) -> f64 {
        self.endpoint
            .estimated_latency_under_load(f64::from(self.weight) / max_weight, now)
    }

    /// Sort key for selection. Regular endpoints come first, then failover endpoints, then
    /// endpoints that are ejected after a failure. Among those, the one whose ejection ends soonest
    /// comes first.
    fn availability_sort_key(&self, now: Instant) -> (bool, bool, Option<Instant>) {
        let ejected = self.ejected_until(now);
        (ejected.is_some(), self.is_reserve, ejected)
    }

    /// Sort key for a retry: the endpoint that responded most recently comes first. `None` for a
    /// first attempt.
    fn recent_response_first_sort_key(&self, is_retry: bool) -> Option<Reverse<Instant>> {
        is_retry.then(|| Reverse(self.endpoint.last_sign_of_life()))
    }

    /// End of the ejection, if one is in force.
    fn ejected_until(&self, now: Instant) -> Option<Instant> {
        let until = self.ejection.map(|ejection| ejection.until);
        until.filter(|until| *until > now)
    }
}

impl SelectedEndpoint {
    /// Selects `endpoint` again, for a client that must keep using it. Returns `None` if the
    /// endpoint has left the route.
    pub(super) fn reselect_if_still_routed(endpoint: Arc<Upstream>) -> Option<Self> {
        // Increment the count of open connections even if the endpoint has left the route, since
        // dropping `selected` always decrements it.
        endpoint.open.fetch_add(1, Relaxed);
        let selected = Self {
            endpoint,
            is_trial: false,
            uses_long_timeout: false,
            is_sticky: false,
        };
        (!selected.endpoint.is_removed_from_routes()).then_some(selected)
    }

    pub(super) fn upstream(&self) -> &Arc<Upstream> {
        &self.endpoint
    }

    pub(super) fn destination(&self) -> Destination {
        self.endpoint.destination
    }

    /// Returns whether the client could use another endpoint instead of this one.
    pub(super) fn can_client_use_other_endpoint(&self) -> bool {
        !self.uses_long_timeout && !self.is_sticky
    }

    /// Returns the connect timeout for this endpoint, which is longer if no other endpoint is left.
    pub(super) fn connect_timeout(&self, limits: &ProxyLimits) -> Duration {
        match self.uses_long_timeout {
            true => limits.connect_timeout_last,
            false => limits.connect_timeout,
        }
    }
}

impl Drop for SelectedEndpoint {
    fn drop(&mut self) {
        self.endpoint.open.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests;
