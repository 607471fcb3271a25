//! This host's preferences among the endpoints of its routes: it prefers hosts that it can reach,
//! and [nearby](super::locality) ones.

use std::{collections::BTreeMap, time::Instant};

use catalog::{LocalHost, LocalityPolicy, Snapshot};

use super::{
    Endpoint, PortKey, Route,
    locality::{HostLocalityMap, RouteLocalityState},
};

/// Identifies a route: by its service port, or by a project service's name and port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RouteKey {
    ServicePort(PortKey),
    Named(String, PortKey),
}

/// The locality state of all routes that prefer nearby instances.
#[derive(Debug, Default)]
pub(super) struct RouteLocalityPreferences {
    by_route: BTreeMap<RouteKey, RouteLocalityState>,
    /// The cluster's topology. Only set while some route prefers nearby instances.
    locality_map: Option<HostLocalityMap>,
}

impl RouteLocalityPreferences {
    /// Weights a route's endpoints, and moves those with no share of the traffic to the reserve,
    /// which is only used when no endpoint responds. If traffic is ramping back up to nearby
    /// instances, returns a copy of the route with the weights that it will have after the ramp-up.
    pub(super) fn weight_endpoints(
        &mut self,
        key: RouteKey,
        policy: Option<LocalityPolicy>,
        route: &mut Route,
        host: &LocalHost,
        snapshot: &Snapshot,
        now: Instant,
    ) -> Option<Route> {
        let unreachable = take_unreachable(route, host);
        let mut after_return = None;
        let is_hashed = route
            .balancing
            .iter()
            .any(|balancing| balancing.selects_instance_by_hash());
        match policy.filter(|_| !is_hashed) {
            Some(policy) => {
                after_return = self.prefer_nearby_endpoints(key, policy, route, snapshot, now);
            }
            None => self.forget_route_locality(&key),
        }
        for route in after_return.iter_mut().chain([route]) {
            route.reserve.extend_from_slice(&unreachable);
        }
        after_return
    }

    fn prefer_nearby_endpoints(
        &mut self,
        key: RouteKey,
        policy: LocalityPolicy,
        route: &mut Route,
        snapshot: &Snapshot,
        now: Instant,
    ) -> Option<Route> {
        let around = &*self
            .locality_map
            .get_or_insert_with(|| HostLocalityMap::from_snapshot(snapshot));
        let known = self.by_route.get_mut(&key);
        let Some(preference) = known.filter(|preference| preference.policy == policy) else {
            self.by_route
                .insert(key, RouteLocalityState::new(policy, route, around));
            return None;
        };
        let mut after_return = route.clone();
        preference.reweight_endpoints(route, around, now);
        preference.next_locality_ramp_up_at(now)?;
        // Compute the final weights with a fresh locality state, which has no gradual shift of
        // traffic in progress.
        RouteLocalityState::new(policy, &mut after_return, around);
        Some(after_return)
    }

    pub(super) fn forget_route_locality(&mut self, key: &RouteKey) {
        self.by_route.remove(key);
    }

    /// Returns the routes to recompute, because the topology changed or traffic is gradually
    /// shifting back to nearby instances.
    pub(super) fn stale_routes(&mut self, snapshot: &Snapshot, now: Instant) -> Vec<RouteKey> {
        if self.by_route.is_empty() {
            self.locality_map = None;
            return Vec::new();
        }
        let topology = self.locality_map.as_ref().map(|around| around.topology);
        let is_changed = topology != Some(snapshot.topology_version);
        if is_changed {
            self.locality_map = Some(HostLocalityMap::from_snapshot(snapshot));
        }
        let routes = self.by_route.iter();
        let routes = routes.filter(|(_, preference)| {
            is_changed || preference.next_locality_ramp_up_at(now).is_some()
        });
        routes.map(|(key, _)| key.clone()).collect()
    }

    /// Time of the next step of any ramp-up.
    pub(super) fn next_locality_ramp_up_at(&self, now: Instant) -> Option<Instant> {
        let preferences = self.by_route.values();
        preferences
            .filter_map(|preference| preference.next_locality_ramp_up_at(now))
            .min()
    }
}

/// Removes and returns the endpoints on hosts that this host cannot connect to. If that applies to
/// all endpoints, they stay in the route.
fn take_unreachable(route: &mut Route, host: &LocalHost) -> Vec<Endpoint> {
    let hosts = &host.unreachable_members;
    let mut endpoints = route.endpoints.iter();
    if endpoints.all(|endpoint| hosts.contains(&endpoint.hostname)) {
        return Vec::new();
    }
    route
        .endpoints
        .extract_if(.., |endpoint| hosts.contains(&endpoint.hostname))
        .collect()
}
