//! One service port: its current route, its endpoints and its status.

pub(super) mod observed_protocol;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt::Display,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{
            AtomicBool,
            Ordering::{Acquire, Relaxed},
        },
    },
    time::Instant,
};

use catalog::ProxyMode;
use routes::{Destination, Endpoint, Route};
use sys::log::repeated_failure::FailureStreak;
use tokio::sync::watch;

use self::observed_protocol::ObservedServiceProtocol;
use super::{
    EndpointStatus, InstanceFault, PortStatus,
    attempts::wait::ExpectedAvailability,
    balance::{EndpointPool, InstanceSettings, PoolContext, affinity::StickySessionConfig},
    metrics::port_counters::{PROXY_ERROR_STATUS_CODES, PortCounters},
};
use crate::{calls::InstanceIdentifier, client_acl::PortAccessControlState, is_own_listener, lock};

/// Service port with its current route and its counters.
#[derive(Debug)]
pub(super) struct ServedPort {
    pub(super) address: SocketAddr,
    pub(super) pool: EndpointPool,
    pub(super) access_control: PortAccessControlState,
    /// Whether clients have to pass access control even if the route is not private.
    pub(super) is_always_restricted: bool,
    pub(super) counts: PortCounters,
    pub(super) protocol: ObservedServiceProtocol,
    pub(super) availability_tx: watch::Sender<ExpectedAvailability>,
    route_info: Mutex<AppliedRouteSettings>,
    /// Whether the route has sticky sessions. Lets requests on other routes skip the lock on
    /// `route_info`.
    is_sticky: AtomicBool,
    /// Whether this proxy no longer accepts clients for the port. Open connections then end with
    /// their next response.
    is_closed: AtomicBool,
    /// Rate-limits the warning about responses that are malformed or exceed a limit.
    rejected_responses: Mutex<FailureStreak>,
    /// Rate-limits the warning about uploads that stall after the endpoint has already responded
    /// with a success status.
    stalled_uploads: Mutex<FailureStreak>,
    /// Rate-limits the warning about endpoints that respond with a success status, but close the
    /// connection before the upload is complete.
    incomplete_uploads: Mutex<FailureStreak>,
}

#[derive(Debug, Default)]
struct AppliedRouteSettings {
    service: String,
    mode: ProxyMode,
    stickiness: Option<Arc<StickySessionConfig>>,
    /// Endpoints that are ignored because they point back at this listener.
    self_endpoints: BTreeSet<SocketAddr>,
    /// When the port lost its route; `None` while it has one.
    vacant_since: Option<Instant>,
}

impl ServedPort {
    pub(super) fn new(address: SocketAddr, context: Arc<PoolContext>) -> Self {
        Self {
            address,
            pool: EndpointPool::new(context),
            access_control: PortAccessControlState::default(),
            is_always_restricted: false,
            counts: PortCounters::default(),
            protocol: ObservedServiceProtocol::default(),
            availability_tx: watch::Sender::default(),
            route_info: Mutex::default(),
            is_sticky: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            rejected_responses: Mutex::default(),
            stalled_uploads: Mutex::default(),
            incomplete_uploads: Mutex::default(),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Relaxed)
    }

    pub(super) fn set_closed(&self, is_closed: bool) {
        self.is_closed.store(is_closed, Relaxed);
    }

    /// Closes the port permanently. Also marks its endpoints as removed from the routes, since no
    /// later route update would do so.
    pub(super) fn close_permanently(&self) {
        self.set_closed(true);
        self.pool.mark_all_removed();
        self.availability_tx
            .send_replace(ExpectedAvailability::None);
    }

    /// Logs that a response of `endpoint` is not relayed.
    pub(super) fn log_rejected_response(&self, endpoint: Destination, reason: impl Display) {
        if lock(&self.rejected_responses).record_failure(Instant::now()) {
            tracing::warn!(
                service = self.service_name(), port = self.address.port(), %endpoint,
                "a response is not forwarded: {reason}"
            );
        }
    }

    /// Logs that an upload has stalled after `endpoint` responded with a success status.
    pub(super) fn log_stalled_upload(&self, endpoint: Destination) {
        if lock(&self.stalled_uploads).record_failure(Instant::now()) {
            tracing::warn!(
                service = self.service_name(), port = self.address.port(), %endpoint,
                remedy = "an instance that does not read the request body has to close the connection after its response",
                "an upload has stalled after a successful response, so its client may be blocked"
            );
        }
    }

    /// Logs that `endpoint` responded with a success status, but closed the connection before the
    /// upload was complete.
    pub(super) fn log_incomplete_upload(&self, endpoint: Destination) {
        if lock(&self.incomplete_uploads).record_failure(Instant::now()) {
            tracing::warn!(
                service = self.service_name(), port = self.address.port(), %endpoint,
                "an instance has accepted an upload but closed the connection before its end; the client may have seen a success"
            );
        }
    }

    /// Applies `route` to new connections. Instances that share an address are one endpoint, with
    /// the largest of their weights.
    pub(super) fn apply_route(&self, route: &Route) {
        let (mut own, mut weights) = (BTreeSet::new(), BTreeMap::<_, u8>::new());
        // Several containers can have the same address, either because they share a network
        // namespace or because one has replaced the other.
        let mut residences = HashMap::<_, Option<_>>::new();
        for endpoint in route.instances() {
            let residence = residences.entry(endpoint.address).or_default();
            *residence = endpoint.address_ownership.max(*residence);
        }
        let mut holders = HashMap::new();
        // Give the route's fallback endpoints (`reserve`) the weight 0, which means that they are
        // selected only when no other endpoint responds.
        let reserve = route.reserve.iter().map(|endpoint| (endpoint, 0));
        let endpoints = route.endpoints.iter();
        let endpoints = endpoints.map(|endpoint| (endpoint, endpoint.weight));
        for (endpoint, wanted) in endpoints.chain(reserve) {
            if endpoint.tunnel.is_none() && is_own_listener(self.address, endpoint.address) {
                own.insert(endpoint.address);
            } else {
                let destination = Destination {
                    address_ownership: residences[&endpoint.address],
                    ..endpoint.destination()
                };
                let weight = weights.entry(destination).or_default();
                *weight = wanted.max(*weight);
                if endpoint.address_ownership == destination.address_ownership
                    || !holders.contains_key(&destination)
                {
                    holders.insert(destination, endpoint);
                }
            }
        }
        let mut sticky_only = Vec::new();
        for endpoint in route.draining_endpoints().iter().chain(&route.silent) {
            let destination = endpoint.destination();
            if !is_own_listener(self.address, endpoint.address)
                && !holders.contains_key(&destination)
            {
                weights.insert(destination, endpoint.weight);
                holders.insert(destination, endpoint);
                sticky_only.push(destination);
            }
        }
        let balancing = route.balancing.as_deref();
        let settings = |destination| {
            let endpoint: &Endpoint = holders[&destination];
            let token = balancing.map(|_| endpoint.stable_instance_hash());
            // Choose the signal that force-closes the connections to this endpoint. With
            // `OnUnhealthy=close`, use the instance's own signal, which fires when the instance
            // becomes unhealthy or when the service's data moves to another host. Otherwise use the
            // signal that fires only when the data moves.
            let own = token.filter(|_| balancing.is_some_and(|balancing| balancing.closes));
            InstanceSettings {
                token: token.unwrap_or(0),
                close_key: own.or_else(|| route.home_hash_for(endpoint)),
                is_sticky_only: sticky_only.contains(&destination),
                is_spared: endpoint.is_watched,
            }
        };
        let is_restricted = route.is_private || self.is_always_restricted;
        let now = Instant::now();
        self.access_control.switch_route(is_restricted, || {
            self.pool.replace_instances(&weights, &settings, now);
        });
        let has_roles = balancing.is_some_and(routes::LoadBalancingSettings::may_have_backups);
        for upstream in self.pool.upstreams() {
            if let Some(endpoint) = holders.get(&upstream.destination) {
                upstream.attribute_calls_to(InstanceIdentifier::from_endpoint(route, endpoint));
                let mut silent = route.silent.iter();
                // If a service has a primary and a standby, connections to it are delayed after a
                // network outage, since the two may have swapped roles. Skip that delay for a
                // container on this host, which no outage can cut off.
                let has_roles = has_roles && upstream.destination.address_ownership.is_none();
                let is_silent = silent.any(|other| other.hostname == endpoint.hostname);
                upstream.path.apply_route(is_silent, has_roles, now);
            }
        }
        let mut owner = lock(&self.route_info);
        if let Some(endpoint) = own.difference(&owner.self_endpoints).next() {
            tracing::warn!(
                service = route.service, port = self.address.port(), %endpoint,
                remedy = "announce the real port of the instance", "an instance announces the proxy's own address; ignoring it"
            );
        }
        if owner.service != route.service {
            self.protocol.reset();
        }
        let sticky = balancing.and_then(|balancing| balancing.sticky.clone());
        self.is_sticky.store(sticky.is_some(), Relaxed);
        *owner = AppliedRouteSettings {
            stickiness: sticky.map(|kind| Arc::new(StickySessionConfig::new(kind, &route.service))),
            service: route.service.clone(),
            mode: route.mode,
            self_endpoints: own,
            vacant_since: None,
        };
    }

    /// Removes all endpoints, and records when the port lost its route.
    pub(super) fn remove_route(&self, now: Instant) {
        (self.pool).replace_instances(&BTreeMap::new(), &|_| InstanceSettings::default(), now);
        lock(&self.route_info).vacant_since.get_or_insert(now);
    }

    /// Returns when the port lost its route; `None` while it has one.
    pub(super) fn route_removed_at(&self) -> Option<Instant> {
        lock(&self.route_info).vacant_since
    }

    pub(super) fn mode(&self) -> ProxyMode {
        lock(&self.route_info).mode
    }

    pub(super) fn stickiness(&self) -> Option<Arc<StickySessionConfig>> {
        self.is_sticky
            .load(Relaxed)
            .then(|| lock(&self.route_info).stickiness.clone())?
    }

    pub(super) fn service_name(&self) -> String {
        lock(&self.route_info).service.clone()
    }

    /// Returns whether the port's counters or its endpoints' standings may have changed since the
    /// status `published`. Route changes are not checked.
    pub(super) fn status_may_differ_from(&self, published: &PortStatus) -> bool {
        let counts = &self.counts;
        let is_avoided = |endpoint: &EndpointStatus| endpoint.avoided;
        published.connections_open > 0
            || published.endpoints.iter().any(is_avoided)
            || !published.faults.is_empty()
            || counts.total.load(Acquire) != published.connections_total
            || counts.requests.load(Relaxed) != published.requests_total
            || self.access_control.refused_count() != published.refused_total
    }

    pub(super) fn status(&self, now: Instant) -> PortStatus {
        let mode = self.mode();
        let is_http = mode != ProxyMode::Tcp;
        let views = self.pool.snapshot(now);
        let faults = Vec::from_iter(views.iter().filter_map(|view| {
            let kind = view.fault?;
            let InstanceIdentifier { host, id, .. } =
                lock(&view.endpoint.instance).as_ref()?.name.clone();
            Some(InstanceFault { host, id, kind })
        }));
        let endpoints = views.into_iter().map(|view| EndpointStatus {
            address: view.endpoint.destination.address,
            tunnel: view.endpoint.destination.tunnel,
            connections_open: view.endpoint.load.open(),
            connections_total: view.endpoint.total.load(Relaxed),
            connect_failures: view.endpoint.failures.load(Relaxed),
            avoided: view.avoided,
            ejections: view.ejections,
            sent_bytes: view.endpoint.sent_bytes.load(Relaxed),
            received_bytes: view.endpoint.received_bytes.load(Relaxed),
            requests: is_http.then(|| view.endpoint.requests.status()),
        });
        let counts = &self.counts;
        let mut refused_earlier = self.access_control.refused_clients();
        let last_refused = refused_earlier.pop();
        PortStatus {
            service: self.service_name(),
            mode,
            is_foreign: self.protocol.speaks_first.load(Relaxed),
            // Load with `Acquire`, so that the other counters include everything from the
            // connections that have closed.
            connections_open: counts.open.load(Acquire),
            connections_total: counts.total.load(Relaxed),
            connections_unserved: counts.unserved.load(Relaxed),
            refused_total: self.access_control.refused_count(),
            last_refused,
            refused_earlier,
            connect_failures: counts.connect_failures.load(Relaxed),
            to_endpoints_bytes: counts.to_endpoints_bytes.load(Relaxed),
            to_clients_bytes: counts.to_clients_bytes.load(Relaxed),
            requests_total: counts.requests.load(Relaxed),
            retries_total: counts.retries.load(Relaxed),
            own_answers: PROXY_ERROR_STATUS_CODES
                .iter()
                .zip(&counts.generated_responses)
                .map(|(code, count)| (*code, count.load(Relaxed)))
                .filter(|(_, count)| *count > 0)
                .collect(),
            endpoints: endpoints.collect(),
            faults,
            ..PortStatus::default()
        }
    }
}
