//! Load balancing: selects the endpoint for the next connection or request. No I/O; the caller
//! passes the time, and reports the [`Outcome`] of each call.
//!
//! This file holds a route's endpoints behind one lock. [`balancer`] selects among them, and
//! [`standing`] has the state machine that ejects or avoids one.
//!
//! A client with a sticky session ([`Affinity`]) gets its instance whatever its standing, so that
//! one broken connection does not end the sessions of all other clients.

pub(super) mod affinity;
mod balancer;
mod comparison;
mod entry;
mod overload;
mod rate;
mod standing;
mod warm_up;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use routes::{Destination, Routes};

use self::{
    affinity::{Affinity, RendezvousScore},
    balancer::Balancer,
    entry::{Entry, Role, Ticket},
    standing::{Fault, Standing},
};
pub(super) use self::{entry::CallKind, standing::Outcome};
use super::{FaultKind, host_path::HostPaths, limits::ProxyLimits, upstream::Upstream};
use crate::lock;

/// State shared by the pools of all routes.
#[derive(Debug, Default)]
pub(super) struct PoolContext {
    /// See [`BuiltinProxyOptions::spares_failing`](super::BuiltinProxyOptions::spares_failing).
    spares_failing: bool,
    /// See [`routes::first_turn`].
    first_turn: AtomicUsize,
    hosts: HostPaths,
}

/// Endpoints of one route, with their state.
#[derive(Debug, Default)]
pub(super) struct EndpointPool {
    context: Arc<PoolContext>,
    inner: Mutex<PoolState>,
}

#[derive(Debug, Default)]
struct PoolState {
    balancer: Balancer,
    /// Draining endpoints and those on unresponsive hosts. They serve only existing sessions.
    sticky_only: Vec<Entry>,
}

/// The route's view of the instance behind an endpoint.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct InstanceSettings {
    /// The hash that identifies the instance; 0 unless the route has
    /// [`routes::LoadBalancingSettings`].
    pub(super) token: u64,
    /// Key of the signal that closes connections to this instance: see [`Upstream::close_key`].
    pub(super) close_key: Option<u64>,
    pub(super) is_sticky_only: bool,
    /// Whether the instance keeps its share in spite of errors.
    pub(super) is_spared: bool,
}

/// Status of one endpoint in a pool.
#[derive(Debug)]
pub(super) struct EndpointSnapshot {
    pub(super) endpoint: Arc<Upstream>,
    pub(super) avoided: bool,
    pub(super) ejections: u64,
    pub(super) fault: Option<FaultKind>,
}

/// Endpoint selected for one call, which counts as open until this is dropped.
#[derive(Debug)]
pub(super) struct SelectedEndpoint {
    endpoint: Arc<Upstream>,
    ticket: Ticket,
    /// Whether the endpoint was selected because it holds the client's sticky session.
    is_sticky: bool,
    /// Whether the call counts in [`Load::idle`](super::upstream::load::Load::idle).
    is_idle: AtomicBool,
}

impl PoolContext {
    pub(super) fn new(spares_failing: bool) -> Self {
        Self {
            spares_failing,
            ..Self::default()
        }
    }

    /// Call it before `routes` are applied to the pools.
    pub(super) fn prepare_for(&self, routes: &Routes) {
        let first_turn = routes
            .host
            .map(|host| routes::first_turn(&host.to_string()));
        self.first_turn.store(first_turn.unwrap_or(0), Relaxed);
    }

    /// Forgets the hosts on which no route has an endpoint.
    pub(super) fn forget_unused_hosts(&self) {
        self.hosts.forget_unused();
    }
}

impl EndpointPool {
    pub(super) fn new(context: Arc<PoolContext>) -> Self {
        let inner = Mutex::default();
        Self { context, inner }
    }

    /// Replaces the endpoints and keeps the state of those that stay. Weight 0 marks a reserve
    /// endpoint, which is selected only when the others fail.
    pub(super) fn replace_instances(
        &self,
        weights: &BTreeMap<Destination, u8>,
        settings: &dyn Fn(Destination) -> InstanceSettings,
        now: Instant,
    ) {
        let mut inner = lock(&self.inner);
        let PoolState {
            balancer,
            sticky_only,
        } = &mut *inner;
        let old_count = balancer.entries.len();
        let old = balancer.entries.drain(..).chain(sticky_only.drain(..));
        let mut old = BTreeMap::from_iter(old.map(|entry| (entry.upstream.destination, entry)));
        for (&destination, &weight) in weights {
            let ip = destination.address.ip();
            let mut entry = old.remove(&destination).unwrap_or_else(|| {
                let upstream = Upstream::new(destination, self.context.hosts.get(ip));
                balancer.new_entry(Arc::new(upstream), now)
            });
            let settings = settings(destination);
            let role = Role {
                weight,
                is_loopback: destination.tunnel.is_none() && ip.is_loopback(),
                is_spared: settings.is_spared || self.context.spares_failing,
            };
            entry.assign(role, balancer.progress);
            (entry.upstream).set_instance_keys(settings.token, settings.close_key);
            match settings.is_sticky_only {
                true => sticky_only.push(entry),
                false => balancer.entries.push(entry),
            }
        }
        if balancer.entries.len() > old_count {
            balancer.next = self.context.first_turn.load(Relaxed) % balancer.entries.len();
        }
        drop(inner);
        for gone in old.values() {
            gone.upstream.mark_removed_from_routes();
        }
    }

    /// Selects the endpoint that holds the client's sticky session, skipping those in `tried`.
    /// Returns `None` if any endpoint may serve the client.
    pub(super) fn pick_sticky(
        &self,
        affinity: Option<Affinity>,
        tried: &[Destination],
        now: Instant,
    ) -> Option<SelectedEndpoint> {
        let affinity = affinity?;
        let inner = lock(&self.inner);
        let is_untried = |entry: &&Entry| !tried.contains(&entry.upstream.destination);
        let entry = match affinity {
            Affinity::Instance(token) => {
                let holder = inner
                    .entries()
                    .find(|entry| entry.upstream.instance_hash() == token);
                holder.filter(is_untried)?
            }
            Affinity::Key(key) => {
                let candidates = inner.entries().filter(|entry| !entry.is_reserve());
                let scored = candidates.filter(is_untried).map(|entry| {
                    let score =
                        RendezvousScore::new(key, entry.upstream.instance_hash(), entry.weight());
                    (entry, score)
                });
                let (winner, _) = scored.reduce(|best, next| {
                    let wins = next.1.ranks_higher_than(best.1);
                    if wins { next } else { best }
                })?;
                winner
            }
        };
        let ticket = Ticket::bound(&entry.upstream.load, now);
        let mut selected = SelectedEndpoint::new(entry.upstream.clone(), ticket);
        selected.is_sticky = true;
        // One lost packet must not move the session to another instance.
        selected.ticket.is_last =
            !entry.standing.is_unreachable() || inner.balancer.entries.len() == 1;
        Some(selected)
    }

    /// Selects an endpoint for a call, except those in `tried`; `None` when there is no other.
    pub(super) fn pick(
        &self,
        kind: CallKind,
        tried: &[Destination],
        now: Instant,
    ) -> Option<SelectedEndpoint> {
        let balancer = &mut lock(&self.inner).balancer;
        let ticket = match tried {
            [] => balancer.pick(kind, now)?,
            _ => balancer.pick_again(kind, tried, now)?,
        };
        let upstream = balancer.entries[ticket.at].upstream.clone();
        Some(SelectedEndpoint::new(upstream, ticket))
    }

    /// Records the outcome of a call in the endpoint's standing.
    pub(super) fn record(&self, selected: &SelectedEndpoint, outcome: Outcome, now: Instant) {
        match outcome {
            Outcome::Unreachable => drop(selected.endpoint.failures.fetch_add(1, Relaxed)),
            // The call may stay open for a long time. Counted as backlog, it would divert the calls
            // that reveal a failing endpoint.
            Outcome::Abandoned | Outcome::Stalled(_) => selected.set_idle(true),
            _ => {}
        }
        let mut inner = lock(&self.inner);
        if let Some(at) = inner.position(selected) {
            inner.balancer.record(at, &selected.ticket, outcome, now);
        }
    }

    /// Records that a call has finished. That matters only if it was a trial.
    pub(super) fn record_end(&self, selected: &SelectedEndpoint) {
        if selected.ticket.call.is_trial {
            self.with_standing(selected, |standing| standing.end_call(selected.ticket.call));
        }
    }

    /// Ejects an endpoint without an attempt, because its host is suspected.
    pub(super) fn eject(&self, selected: &SelectedEndpoint, now: Instant) {
        self.with_standing(selected, |standing| standing.eject(false, now));
        selected.endpoint.drop_pooled_connections();
    }

    /// Returns whether the endpoint fails more calls than its peers.
    pub(super) fn is_failing(&self, selected: &SelectedEndpoint) -> bool {
        self.with_standing(selected, |standing| standing.fault()) == Some(Some(Fault::Errors))
    }

    fn with_standing<T>(
        &self,
        selected: &SelectedEndpoint,
        action: impl FnOnce(&mut Standing) -> T,
    ) -> Option<T> {
        let mut inner = lock(&self.inner);
        let at = inner.position(selected)?;
        Some(action(&mut inner.balancer.entries[at].standing))
    }

    pub(super) fn upstreams(&self) -> Vec<Arc<Upstream>> {
        let inner = lock(&self.inner);
        Vec::from_iter(inner.entries().map(|entry| entry.upstream.clone()))
    }

    /// Returns the reserve endpoints if a regular endpoint is available, and otherwise none.
    pub(super) fn unneeded_reserves(&self, now: Instant) -> Vec<Destination> {
        let balancer = &lock(&self.inner).balancer;
        if !balancer.has_regular_endpoint(now) {
            return Vec::new();
        }
        let reserve = balancer.entries.iter().filter(|entry| entry.is_reserve());
        Vec::from_iter(reserve.map(|entry| entry.upstream.destination))
    }

    /// Marks all endpoints as removed from the routes and closes their idle connections. The
    /// endpoints stay in this pool and can still be selected.
    pub(super) fn mark_all_removed(&self) {
        for upstream in self.upstreams() {
            upstream.mark_removed_from_routes();
        }
    }

    /// Ages the endpoints' records, and closes idle connections that have expired or that the
    /// endpoint has closed. Call it about once a second.
    pub(super) fn tick(&self, now: Instant) {
        lock(&self.inner).balancer.tick(now);
        for upstream in self.upstreams() {
            upstream.close_expired(now);
        }
    }

    /// Closes the idle HTTP/1.1 connections to the endpoints, except those that a client has
    /// authenticated with NTLM or Negotiate.
    pub(super) fn close_idle_h1(&self) {
        for upstream in self.upstreams() {
            upstream.h1_pool.close_unauthenticated_connections();
        }
    }

    /// Returns the endpoints, ordered by address, without those that only serve sticky sessions.
    pub(super) fn snapshot(&self, now: Instant) -> Vec<EndpointSnapshot> {
        let balancer = &lock(&self.inner).balancer;
        // If none can be reached, the clients get errors, and the whole service counts as failing.
        let has_reachable = (balancer.entries.iter()).any(|one| !one.standing.is_unreachable());
        let snapshot = |entry: &Entry| {
            let standing = &entry.standing;
            let fault = match standing.confirmed_fault() {
                _ if has_reachable && standing.stays_unreachable(now) => {
                    Some(FaultKind::Unreachable)
                }
                Some(Fault::Errors) if entry.is_spared(now) => Some(FaultKind::SparedErrors),
                Some(Fault::Errors) => Some(FaultKind::Errors),
                Some(Fault::Declines) => Some(FaultKind::Declines),
                Some(Fault::Slowness) => Some(FaultKind::Slowness),
                None => None,
            };
            let is_avoided_for_errors =
                fault == Some(FaultKind::Errors) && balancer.avoided_for(entry, now).is_some();
            EndpointSnapshot {
                endpoint: entry.upstream.clone(),
                avoided: is_avoided_for_errors || standing.ejected_until(now).is_some(),
                fault,
                ejections: standing.ejections(),
            }
        };
        balancer.entries.iter().map(snapshot).collect()
    }
}

impl PoolState {
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.balancer.entries.iter().chain(&self.sticky_only)
    }

    /// Returns the index of a selected endpoint in the balancer. Returns `None` if the endpoint has
    /// been removed since it was selected, even if it was added again later.
    fn position(&self, selected: &SelectedEndpoint) -> Option<usize> {
        let is_selected = |entry: &Entry| Arc::ptr_eq(&entry.upstream, &selected.endpoint);
        let entries = &self.balancer.entries;
        match entries.get(selected.ticket.at) {
            Some(entry) if is_selected(entry) => Some(selected.ticket.at),
            _ => entries.iter().position(is_selected),
        }
    }
}

impl SelectedEndpoint {
    fn new(endpoint: Arc<Upstream>, ticket: Ticket) -> Self {
        Self {
            endpoint,
            ticket,
            is_sticky: false,
            is_idle: AtomicBool::new(false),
        }
    }

    /// Selects `endpoint` again, for a client that must keep using it. Returns `None` if the
    /// endpoint has left the route.
    pub(super) fn reselect(endpoint: Arc<Upstream>, now: Instant) -> Option<Self> {
        let ticket =
            (!endpoint.is_removed_from_routes()).then(|| Ticket::bound(&endpoint.load, now))?;
        Some(Self::new(endpoint, ticket))
    }

    pub(super) fn upstream(&self) -> &Arc<Upstream> {
        &self.endpoint
    }

    /// Sets whether the call is open without waiting for the endpoint, as a stream or a pooled
    /// connection is. Otherwise an endpoint that ends such calls at once would seem the least busy.
    pub(super) fn set_idle(&self, is_idle: bool) {
        if self.is_idle.load(Relaxed) != is_idle {
            self.is_idle.store(is_idle, Relaxed);
            let idle = &self.endpoint.load.idle;
            match is_idle {
                true => idle.fetch_add(1, Relaxed),
                false => idle.fetch_sub(1, Relaxed),
            };
        }
    }

    /// When the endpoint was selected.
    pub(super) fn began(&self) -> Instant {
        self.ticket.call.began
    }

    pub(super) fn destination(&self) -> Destination {
        self.endpoint.destination
    }

    /// Returns whether the client could use another endpoint instead of this one.
    pub(super) fn has_alternative(&self) -> bool {
        !self.ticket.is_last && !self.is_sticky
    }

    pub(super) fn connect_timeout(&self, limits: &ProxyLimits) -> Duration {
        match self.ticket.is_last {
            true => limits.connect_timeout_last,
            false => limits.connect_timeout,
        }
    }
}

impl Drop for SelectedEndpoint {
    fn drop(&mut self) {
        self.set_idle(false);
        self.ticket.end(&self.endpoint.load, Instant::now);
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
