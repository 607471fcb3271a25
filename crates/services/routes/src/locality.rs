//! Locality-aware load balancing, for services that ask for it.
//!
//! **Rule:** requests go to the nearest instances, but no instance gets more than twice its even
//! share. The excess spills over to the next nearest.
//!
//! An instance's *even share* is the load that it would get if all hosts sent equally many
//! requests, and spread them over all instances by weight. The cap weakens the preference when few
//! nearby instances are healthy.
//!
//! No host needs to know another's actual load. Each host simulates the requests of all hosts, in
//! widening locality tiers: host, zone, region, cluster. In each tier, the
//! requests that are still unassigned go to the instances that still have capacity. Instances that
//! get no requests form the *reserve*, which a data plane uses when no other instance responds.
//!
//! When nearby instances come back, their share ramps up over [`LOCALITY_RAMP_UP_TIME`]. When they
//! leave, the change is immediate.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{LocalityPolicy, Snapshot};

use super::{Endpoint, Route};

/// Maximum load of an instance, as a multiple of the load that it would get without locality
/// preferences.
const OVERLOAD_FACTOR_MAX: f64 = 2.0;
/// Lower bound on an instance's remaining capacity, as a fraction of its load limit. An instance at
/// its limit must still be able to take requests while traffic is gradually shifting back to nearer
/// instances.
const SPARE_FRACTION_MIN: f64 = 1e-6;
/// If a locality tier's share of the requests would be this fraction or less, the tier gets no
/// requests at all.
const TIER_TRAFFIC_SHARE_MIN: f64 = 0.001;
/// Duration of the ramp-up to nearby instances that have come back, and its number of steps.
const LOCALITY_RAMP_UP_TIME: Duration = Duration::from_secs(10);
const LOCALITY_RAMP_UP_STEPS: u32 = 5;
/// Maximum weight of an endpoint, and the approximate sum of all weights, when weights are computed
/// from traffic shares. The sum fits the 1,024 round-robin slots that the kernel data plane has per
/// service.
const ENDPOINT_WEIGHT_MAX: f64 = 255.0;
const TARGET_WEIGHT_SUM: f64 = 1000.0;
/// Number of locality tiers: on the same host, in the same zone, in the same region, elsewhere.
const LOCALITY_TIER_COUNT: usize = 4;

/// For each locality tier (host, zone, region, cluster), the fraction of this host's requests that
/// go to instances in that tier or a nearer one.
type CumulativeTierShares = [f64; LOCALITY_TIER_COUNT];

/// The IDs of a host's locality tiers: the host itself, its zone, its region and the cluster. An
/// unknown zone or region is replaced by the next narrower tier.
type HostLocalityTierIds = [usize; LOCALITY_TIER_COUNT];
/// The IDs of the tier that contains all hosts, and of an empty one.
const CLUSTER_LOCALITY_TIER_ID: usize = 0;
const EMPTY_LOCALITY_TIER_ID: usize = 1;

/// The cluster's hosts, grouped into locality tiers.
#[derive(Debug)]
pub(super) struct HostLocalityMap {
    /// The version of the cluster's membership from which this map was built.
    pub(super) topology: u64,
    hostname: Arc<str>,
    tiers_by_host: BTreeMap<Arc<str>, HostLocalityTierIds>,
    /// Number of hosts in each tier, by tier ID.
    hosts: Vec<f64>,
}

impl HostLocalityMap {
    pub(super) fn from_snapshot(snapshot: &Snapshot) -> Self {
        let mut hosts = vec![0.0; 2];
        let mut places = BTreeMap::new();
        let mut tiers_by_host = BTreeMap::new();
        for name in snapshot.members.keys().chain([&snapshot.hostname]) {
            if tiers_by_host.contains_key(name) {
                continue;
            }
            let mut new = || {
                hosts.push(0.0);
                hosts.len() - 1
            };
            let host = new();
            let (mut zone, mut region) = (host, host);
            if let Some(locality) = snapshot.localities.get(name) {
                if !locality.zone.is_empty() {
                    zone = *places
                        .entry((&*locality.zone, &*locality.region))
                        .or_insert_with(&mut new);
                }
                region = match &*locality.region {
                    "" => zone,
                    name => *places.entry(("", name)).or_insert_with(new),
                };
            }
            let host_tiers = [host, zone, region, CLUSTER_LOCALITY_TIER_ID];
            tiers_by_host.insert(name.clone(), host_tiers);
            let mut different = host_tiers.to_vec();
            different.dedup();
            different.into_iter().for_each(|tier| hosts[tier] += 1.0);
        }
        Self {
            topology: snapshot.topology_version,
            hostname: snapshot.hostname.clone(),
            tiers_by_host,
            hosts,
        }
    }

    /// Returns a host's locality tiers, as far as they matter for this policy.
    fn tier_ids(&self, hostname: &str, policy: LocalityPolicy) -> HostLocalityTierIds {
        // A host's records can arrive before the host is known as a member. Treat such a host as
        // belonging only to the cluster tier.
        let unknown = [
            EMPTY_LOCALITY_TIER_ID,
            EMPTY_LOCALITY_TIER_ID,
            EMPTY_LOCALITY_TIER_ID,
            CLUSTER_LOCALITY_TIER_ID,
        ];
        let tiers = self.tiers_by_host.get(hostname).copied().unwrap_or(unknown);
        match policy {
            LocalityPolicy::Host => tiers,
            // The zone policy does not prefer the same host, so empty every tier that consists of
            // the host alone. This includes the zone tier of a host whose zone is unknown.
            LocalityPolicy::Zone => tiers.map(|tier| {
                if tier == tiers[0] {
                    EMPTY_LOCALITY_TIER_ID
                } else {
                    tier
                }
            }),
        }
    }
}

/// The locality state of one route.
#[derive(Debug)]
pub(super) struct RouteLocalityState {
    pub(super) policy: LocalityPolicy,
    parts: CumulativeTierShares,
    /// The ramp-up in progress, if any: its start time, and the traffic shares at that time.
    ramp_up: Option<(Instant, CumulativeTierShares)>,
}

impl RouteLocalityState {
    /// Weights the endpoints of a new route by locality.
    pub(super) fn new(
        policy: LocalityPolicy,
        route: &mut Route,
        locality_map: &HostLocalityMap,
    ) -> Self {
        let split = LocalityTrafficSplit::compute_for_route(policy, route, locality_map);
        let parts = split.shares;
        split.apply_weights(route, &parts, locality_map);
        Self {
            policy,
            parts,
            ramp_up: None,
        }
    }

    /// Reweights the endpoints of a changed route, ramping up gradually to nearby instances.
    pub(super) fn reweight_endpoints(
        &mut self,
        route: &mut Route,
        locality_map: &HostLocalityMap,
        now: Instant,
    ) {
        let split = LocalityTrafficSplit::compute_for_route(self.policy, route, locality_map);
        let wanted = split.shares;
        let grows = |parts: &CumulativeTierShares| {
            wanted.iter().zip(parts).any(|(new, old)| *new > old + 0.01)
        };
        let (since, before) = match self.ramp_up {
            Some(returning) => returning,
            None => (now, self.parts),
        };
        let steps = now.saturating_duration_since(since).as_secs_f64()
            / (LOCALITY_RAMP_UP_TIME / LOCALITY_RAMP_UP_STEPS).as_secs_f64();
        let progress = (steps.floor() + 1.0) / f64::from(LOCALITY_RAMP_UP_STEPS + 1);
        if grows(&self.parts) && progress < 1.0 {
            self.ramp_up = Some((since, before));
            for ((part, before), wanted) in self.parts.iter_mut().zip(before).zip(wanted) {
                *part = wanted.min(before + (wanted - before).max(0.0) * progress);
            }
            // The widest tier, the cluster, always covers all requests.
            self.parts[LOCALITY_TIER_COUNT - 1] = 1.0;
        } else {
            self.ramp_up = None;
            self.parts = wanted;
        }
        split.apply_weights(route, &self.parts, locality_map);
    }

    /// Time of the next ramp-up step.
    pub(super) fn next_locality_ramp_up_at(&self, now: Instant) -> Option<Instant> {
        let (since, _) = self.ramp_up?;
        let step = LOCALITY_RAMP_UP_TIME / LOCALITY_RAMP_UP_STEPS;
        let passed = now.saturating_duration_since(since).as_millis() / step.as_millis();
        Some(since + step * (u32::try_from(passed).unwrap_or(u32::MAX).saturating_add(1)))
    }
}

/// The load and capacity of one endpoint, as this host estimates them. A load of 1 is all the
/// requests that one host sends.
struct CandidateEndpoint {
    endpoint: Endpoint,
    tiers: HostLocalityTierIds,
    distance: usize,
    /// The load assigned to the endpoint so far, and its remaining capacity.
    load: f64,
    capacity: f64,
    /// The endpoint's capacity for this host's requests. [`LocalityTrafficSplit::apply_weights`]
    /// turns it into the endpoint's share of those requests.
    share: f64,
}

/// The distribution of requests over a route's endpoints, by the rule in the module documentation.
struct LocalityTrafficSplit {
    candidates: Vec<CandidateEndpoint>,
    shares: CumulativeTierShares,
}

impl LocalityTrafficSplit {
    fn compute_for_route(
        policy: LocalityPolicy,
        route: &mut Route,
        locality_map: &HostLocalityMap,
    ) -> Self {
        let own = locality_map.tier_ids(&locality_map.hostname, policy);
        let endpoints = std::mem::take(&mut route.endpoints);
        let weights: f64 = endpoints
            .iter()
            .map(|endpoint| f64::from(endpoint.weight))
            .sum();
        let limit = OVERLOAD_FACTOR_MAX * locality_map.hosts[CLUSTER_LOCALITY_TIER_ID] / weights;
        let candidate = |endpoint: Endpoint| {
            let tiers = locality_map.tier_ids(&endpoint.hostname, policy);
            let mut levels = 0..LOCALITY_TIER_COUNT - 1;
            let distance = levels.find(|level| {
                tiers[*level] == own[*level] && own[*level] != EMPTY_LOCALITY_TIER_ID
            });
            CandidateEndpoint {
                tiers,
                distance: distance.unwrap_or(LOCALITY_TIER_COUNT - 1),
                load: 0.0,
                capacity: limit * f64::from(endpoint.weight),
                share: 0.0,
                endpoint,
            }
        };
        let mut candidates: Vec<CandidateEndpoint> = endpoints.into_iter().map(candidate).collect();
        // The fraction of this host's requests that no tier has taken yet.
        let mut left = if candidates.is_empty() { 0.0 } else { 1.0 };
        let parts = std::array::from_fn(|level| {
            // For each tier: the unassigned requests, and the remaining capacity.
            let mut totals_by_tier = BTreeMap::<usize, (f64, f64)>::new();
            for candidate in &candidates {
                let tier = candidate.tiers[level];
                let hosts = locality_map.hosts[tier];
                let (waiting, capacity) = totals_by_tier.entry(tier).or_insert((hosts, 0.0));
                *waiting -= candidate.load;
                *capacity += candidate.capacity;
            }
            if let Some((waiting, capacity)) = totals_by_tier.get(&own[level])
                && *waiting > 0.0
            {
                left *= 1.0 - (capacity / waiting).min(1.0);
            }
            for candidate in &mut candidates {
                if candidate.distance == level {
                    candidate.share = candidate
                        .capacity
                        .max(SPARE_FRACTION_MIN * (candidate.load + candidate.capacity));
                }
                let (waiting, capacity) = totals_by_tier[&candidate.tiers[level]];
                let assigned = candidate.capacity * (waiting.max(0.0) / capacity).min(1.0);
                candidate.load += assigned;
                candidate.capacity -= assigned;
            }
            1.0 - left
        });
        Self {
            candidates,
            shares: parts,
        }
    }

    /// Sets each endpoint's weight. Endpoints with weight zero are moved to the route's reserve,
    /// which only gets requests when no other endpoint responds.
    fn apply_weights(
        mut self,
        route: &mut Route,
        parts: &CumulativeTierShares,
        locality_map: &HostLocalityMap,
    ) {
        let mut given = 0.0;
        for (level, part) in parts.iter().enumerate() {
            let group = self.candidates.iter_mut();
            let group: Vec<_> = group
                .filter(|candidate| candidate.distance == level)
                .collect();
            let capacity: f64 = group.iter().map(|candidate| candidate.share).sum();
            // If this tier has no instance, its requests carry over to the next wider tier.
            let requests = if capacity > 0.0 && part - given > TIER_TRAFFIC_SHARE_MIN {
                part - std::mem::replace(&mut given, *part)
            } else {
                0.0
            };
            for candidate in group {
                candidate.share *= requests / capacity;
            }
        }
        let used = self
            .candidates
            .iter()
            .filter(|candidate| candidate.share > 0.0);
        let relative = used.map(|candidate| candidate.share / f64::from(candidate.endpoint.weight));
        let (least, most) = relative.fold((f64::MAX, 0.0), |(least, most), ratio| {
            (ratio.min(least), ratio.max(most))
        });
        let heaviest = self
            .candidates
            .iter()
            .map(|candidate| candidate.share)
            .fold(0.0, f64::max);
        let unit = (heaviest / ENDPOINT_WEIGHT_MAX).max(1.0 / TARGET_WEIGHT_SUM);
        for candidate in self.candidates {
            let mut endpoint = candidate.endpoint;
            let weight = if candidate.share == 0.0 {
                0
            } else if most <= least * 1.001 {
                // All endpoints get traffic in proportion to their configured weights, so no
                // computed weight is needed.
                endpoint.weight
            } else {
                (candidate.share / unit + weight_rounding_offset(&locality_map.hostname, &endpoint))
                    as u8
            };
            if weight == 0 {
                route.reserve.push(endpoint);
            } else {
                endpoint.weight = weight;
                route.endpoints.push(endpoint);
            }
        }
        route.endpoints.sort();
        route.reserve.sort();
    }
}

/// Returns a pseudo-random fraction from 0 to 1 to add to a weight before truncating it. Each host
/// rounds differently, so across all hosts an endpoint gets its fair share, even if its exact
/// weight is below 1.
fn weight_rounding_offset(hostname: &str, endpoint: &Endpoint) -> f64 {
    let mut hasher = DefaultHasher::new();
    (hostname, &endpoint.hostname, &endpoint.id).hash(&mut hasher);
    hasher.finish() as f64 / u64::MAX as f64
}

#[cfg(test)]
mod tests {
    use catalog::{CatalogState, Locality, Moment, ProxyMode, RecordExpiryPolicy, Timestamp};
    use proptest::prelude::*;

    use super::*;

    /// Builds the topology as seen from `own`. A host's zone is the first letter of its name; `x`
    /// means unknown.
    fn cluster_of(own: &str, names: &[&str]) -> HostLocalityMap {
        let mut state = CatalogState::new(own, "test");
        let now = Moment {
            wall: Timestamp::EPOCH,
            monotonic: Instant::now(),
        };
        for name in names {
            state.mark_member_up(name, RecordExpiryPolicy::Membership, now);
            let locality = Locality {
                zone: name[..1].to_owned(),
                region: "north".to_owned(),
            };
            state.set_locality(name, (!name.starts_with('x')).then_some(locality));
        }
        HostLocalityMap::from_snapshot(state.snapshot())
    }

    fn cluster(names: &[&str]) -> HostLocalityMap {
        cluster_of("a1", names)
    }

    const SIX: [&str; 6] = ["a1", "a2", "b1", "b2", "c1", "c2"];

    fn route(hosts: &[&str]) -> Route {
        let endpoint = |host: &&str| Endpoint {
            hostname: (*host).to_owned(),
            id: "1".to_owned(),
            address: ([10, 0, 0, 1], 80).into(),
            weight: 100,
            is_watched: false,
            tunnel: None,
            address_ownership: None,
        };
        Route {
            service: "web".to_owned(),
            mode: ProxyMode::Http,
            endpoints: hosts.iter().map(endpoint).collect(),
            ..Route::default()
        }
    }

    /// Percentage of the requests by host, and the reserve.
    fn shares(route: &Route) -> (Vec<(&str, u32)>, usize) {
        let weight = |endpoint: &Endpoint| u32::from(endpoint.weight);
        let total: u32 = route.endpoints.iter().map(weight).sum();
        let percent = |endpoint| (weight(endpoint) * 100 + total / 2) / total;
        let shares = route.endpoints.iter();
        let shares = shares.map(|endpoint| (&*endpoint.hostname, percent(endpoint)));
        (shares.collect(), route.reserve.len())
    }

    fn divided(policy: LocalityPolicy, hosts: &[&str]) -> Route {
        let mut route = route(hosts);
        RouteLocalityState::new(policy, &mut route, &cluster(&SIX));
        route
    }

    #[test]
    fn near_instances_get_up_to_twice_their_even_share() {
        use LocalityPolicy::{Host, Zone};
        let far = [[("b1", 5); 5], [("c1", 5); 5]].concat();
        let of_eleven = [vec![("a1", 55)], far].concat();
        let eleven: Vec<&str> = of_eleven.iter().map(|(host, _)| *host).collect();
        for (policy, hosts, wanted) in [
            (Zone, &SIX[..], (vec![("a1", 50), ("a2", 50)], 4)),
            (Host, &SIX, (vec![("a1", 100)], 5)),
            (Host, &SIX[1..], (vec![("a2", 100)], 4)),
            // One of the zone's two instances has failed: the even share is a fifth, and a third of
            // the hosts are in the zone.
            (Zone, &SIX[1..], (vec![("a2", 100)], 4)),
            // The zone's only instance, out of eleven, takes at most 2/11 of six hosts' requests,
            // while two hosts are in the zone.
            (Zone, &eleven, (of_eleven, 0)),
            (Zone, &["b1", "c2"], (vec![("b1", 50), ("c2", 50)], 0)),
        ] {
            let route = divided(policy, hosts);
            assert_eq!(shares(&route), wanted, "{policy:?} {hosts:?}");
        }
        assert_eq!(divided(Zone, &SIX).endpoints[0].weight, 100);
    }

    #[test]
    fn requests_return_gradually_and_leave_at_once() {
        let locality_map = cluster(&SIX);
        let start = Instant::now();
        let mut first = route(&SIX);
        let mut preference =
            RouteLocalityState::new(LocalityPolicy::Zone, &mut first, &locality_map);
        let mut percent = |hosts: &[&str], seconds: u64| {
            let mut route = route(hosts);
            let now = start + Duration::from_secs(seconds);
            preference.reweight_endpoints(&mut route, &locality_map, now);
            let (shares, _) = shares(&route);
            let near = shares.iter().filter(|share| share.0.starts_with('a'));
            let near: u32 = near.map(|(_, percent)| percent).sum();
            (near, preference.next_locality_ramp_up_at(now).is_some())
        };
        assert_eq!(percent(&SIX[2..], 1), (0, false));
        let back: Vec<u32> = (0..=10)
            .step_by(2)
            .map(|at| percent(&SIX, 20 + at).0)
            .collect();
        assert!(back.is_sorted() && back[0] < 20 && back[3] > 50, "{back:?}");
        assert_eq!(percent(&SIX, 31), (100, false));
        assert_eq!(percent(&SIX[2..], 32), (0, false));
    }

    #[test]
    fn host_of_unknown_zone_prefers_no_zone() {
        let hosts = ["x1", "x2", "x3"];
        let locality_map = cluster_of("x1", &hosts);
        for (policy, used) in [(LocalityPolicy::Zone, 3), (LocalityPolicy::Host, 1)] {
            let mut route = route(&hosts);
            RouteLocalityState::new(policy, &mut route, &locality_map);
            assert_eq!(route.endpoints.len(), used, "{policy:?}");
            assert!(
                route
                    .endpoints
                    .iter()
                    .all(|endpoint| endpoint.weight == 100)
            );
        }
    }

    /// Returns each endpoint's total load from all hosts, in units of one host's requests.
    fn loads(policy: LocalityPolicy, hosts: &[&str], route: &Route) -> Vec<f64> {
        let mut loads = vec![0.0; route.endpoints.len()];
        for host in hosts {
            let mut seen = route.clone();
            RouteLocalityState::new(policy, &mut seen, &cluster_of(host, hosts));
            let weight = |endpoint: &Endpoint| f64::from(endpoint.weight);
            let total: f64 = seen.endpoints.iter().map(weight).sum();
            for endpoint in &seen.endpoints {
                let is_same = |other: &Endpoint| other.address == endpoint.address;
                let at = route.endpoints.iter().position(is_same).unwrap();
                loads[at] += weight(endpoint) / total;
            }
        }
        loads
    }

    #[test]
    fn preference_holds_in_large_clusters() {
        let names: Vec<String> = (0..100).map(|n| format!("a{n}")).collect();
        let hosts: Vec<&str> = names.iter().map(String::as_str).collect();
        // One instance on the first host, and 249 on the others.
        let others = (0..249).map(|n| hosts[1 + n % 99]);
        let route = numbered(&[&hosts[..1], &others.collect::<Vec<_>>()].concat());
        let mut seen = route.clone();
        RouteLocalityState::new(LocalityPolicy::Host, &mut seen, &cluster_of("a0", &hosts));
        let (shares, _) = shares(&seen);
        let own = shares.iter().find(|share| share.0 == "a0").unwrap().1;
        assert!((77..=83).contains(&own), "{own} %, not 80 %");
        // Each host leaves out different endpoints, so the load evens out.
        let loads = loads(LocalityPolicy::Host, &hosts, &route);
        assert!(
            loads.iter().all(|load| (0.2..0.85).contains(load)),
            "{loads:?}"
        );
    }

    /// A route to an instance on each host, at different addresses.
    fn numbered(hosts: &[&str]) -> Route {
        let mut route = route(hosts);
        for (number, endpoint) in route.endpoints.iter_mut().enumerate() {
            endpoint.address.set_port(number as u16 + 1);
            endpoint.id = number.to_string();
        }
        route
    }

    proptest! {
        #[test]
        fn no_instance_gets_more_than_twice_its_even_share(
            hosts in prop::collection::btree_set("[abcx][1-4]", 1..9),
            instances in prop::collection::vec((any::<prop::sample::Index>(), 1..=255_u8), 1..12),
            policy in prop::sample::select(vec![LocalityPolicy::Host, LocalityPolicy::Zone]),
        ) {
            let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
            let at: Vec<&str> = instances.iter().map(|instance| *instance.0.get(&hosts)).collect();
            let mut route = numbered(&at);
            for (endpoint, (_, weight)) in route.endpoints.iter_mut().zip(&instances) {
                endpoint.weight = *weight;
            }
            let total: f64 = instances.iter().map(|instance| f64::from(instance.1)).sum();
            let count = hosts.len() as f64;
            for (endpoint, load) in route.endpoints.iter().zip(loads(policy, &hosts, &route)) {
                let even = count * f64::from(endpoint.weight) / total;
                // Each host rounds its weights, of which the largest is 255.
                let wanted = 1.06 * (OVERLOAD_FACTOR_MAX * even + count / ENDPOINT_WEIGHT_MAX);
                prop_assert!(load <= wanted, "{endpoint:?}: {load}, even share {even}");
            }
        }
    }
}
