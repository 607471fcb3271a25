//! Re-resolves a set of names periodically in the background.
//!
//! Each name has one selected address. That address is kept for as long as DNS returns it, so that
//! round-robin answers do not change the routes. It is also kept while lookups fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use tokio::sync::{Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;

use super::{ResolveError, ResolvedAddresses, Resolver};
use crate::interfaces::source_address_for;

/// Maximum number of concurrent lookups, and of queued results.
const CONCURRENT_LOOKUPS_MAX: usize = 32;

/// Tracks the current address of each name in a set.
#[derive(Debug)]
pub struct DnsNameTracker {
    resolver: Resolver,
    interval: Duration,
    /// Any address of the preferred family (IPv4 or IPv6); only its family matters.
    family: Option<IpAddr>,
    names: BTreeMap<String, TrackedName>,
    slots: Arc<Semaphore>,
    lookups_tx: mpsc::Sender<LookupResult>,
    lookups_rx: mpsc::Receiver<LookupResult>,
}

#[derive(Debug)]
struct TrackedName {
    /// The selected address: one of `resolved`, or the one that was known before the first lookup.
    address: Option<IpAddr>,
    /// Result of the last successful lookup.
    resolved: Vec<IpAddr>,
    /// Reason why the latest lookup failed.
    error: Option<String>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct LookupResult {
    name: String,
    result: Result<ResolvedAddresses, ResolveError>,
}

impl DnsNameTracker {
    /// Creates a tracker that repeats each lookup after `interval`.
    pub fn new(resolver: Resolver, interval: Duration) -> Self {
        let (lookups_tx, lookups_rx) = mpsc::channel(CONCURRENT_LOOKUPS_MAX);
        Self {
            resolver,
            interval,
            family: None,
            names: BTreeMap::new(),
            slots: Arc::new(Semaphore::new(CONCURRENT_LOOKUPS_MAX)),
            lookups_tx,
            lookups_rx,
        }
    }

    /// Prefers addresses in the same family as `address`.
    #[must_use]
    pub fn preferring_family_of(mut self, address: IpAddr) -> Self {
        self.family = Some(address);
        self
    }

    /// Sets the names to follow, and forgets all others.
    pub fn set_names(&mut self, names: &BTreeSet<&str>) {
        self.names.retain(|name, _| names.contains(name.as_str()));
        for name in names {
            if !self.names.contains_key(*name) {
                self.start_tracking(name, None);
            }
        }
    }

    /// Starts to follow a name, with its last known address.
    pub fn start_tracking(&mut self, name: &str, address: Option<IpAddr>) {
        let tracked = TrackedName {
            address,
            resolved: Vec::new(),
            error: None,
            _task: self.spawn_periodic_lookup(name.to_owned()),
        };
        self.names.insert(name.to_owned(), tracked);
    }

    fn spawn_periodic_lookup(&self, name: String) -> AbortOnDropHandle<()> {
        let (resolver, interval) = (self.resolver.clone(), self.interval);
        let (slots, lookups_tx) = (self.slots.clone(), self.lookups_tx.clone());
        AbortOnDropHandle::new(sys::task::spawn(async move {
            while let Ok(slot) = slots.acquire().await {
                // The lookup needs no extra timeout, as the timeouts in resolv.conf already limit
                // it. A shorter timeout would cancel the lookup before it tried the second name
                // server.
                let result = resolver.resolve_addresses(&name).await;
                drop(slot);
                let name = name.clone();
                if lookups_tx
                    .send(LookupResult { name, result })
                    .await
                    .is_err()
                {
                    return;
                }
                tokio::time::sleep(interval).await;
            }
        }))
    }

    /// Waits until every name has an address or an error, at most for `timeout`.
    pub async fn wait_for_first_results(&mut self, timeout: Duration) {
        let is_pending = |name: &TrackedName| name.address.is_none() && name.error.is_none();
        let first_results = async {
            while self.names.values().any(is_pending) {
                self.wait_for_lookup_change().await;
            }
        };
        // A timeout is not an error: the caller gets the remaining results through
        // `wait_for_lookup_change`.
        let _ = tokio::time::timeout(timeout, first_results).await;
    }

    /// Applies lookup results until an address or an error changes. Cancel safe.
    pub async fn wait_for_lookup_change(&mut self) {
        // The tracker holds a sender, so the channel never closes.
        while let Some(LookupResult { name, result }) = self.lookups_rx.recv().await {
            let Some(tracked) = self.names.get_mut(&name) else {
                continue;
            };
            let has_route = |address| source_address_for(address).is_some();
            let (address, error) = match result {
                Ok(addresses)
                    if tracked.address.is_some_and(|current| {
                        lookup_failed_for_family_of(&addresses, current)
                    }) =>
                {
                    let reason = "the name servers answer only for the other address family";
                    (tracked.address, Some(reason.to_owned()))
                }
                Ok(ResolvedAddresses { ips: listed, .. }) => {
                    let selected =
                        select_preferred_address(&listed, tracked.address, self.family, has_route);
                    tracked.resolved = listed;
                    (selected, None)
                }
                Err(error) => (tracked.address, Some(error.reason)),
            };
            if (address, &error) != (tracked.address, &tracked.error) {
                (tracked.address, tracked.error) = (address, error);
                return;
            }
        }
    }

    /// Returns each tracked name that has an address, with its selected address.
    pub fn selected_addresses(&self) -> impl Iterator<Item = (String, IpAddr)> {
        let names = self.names.iter();
        names.filter_map(|(name, tracked)| Some((name.clone(), tracked.address?)))
    }

    /// The result of the last successful lookup of a name.
    pub fn resolved_addresses(&self, name: &str) -> &[IpAddr] {
        self.names
            .get(name)
            .map_or(&[], |tracked| &tracked.resolved)
    }

    /// Returns the name's other resolved addresses that have the same IP family as its selected
    /// address. They are in ascending order, starting after the selected address and wrapping
    /// around. A caller that keeps switching to the first alternative therefore visits them all.
    pub fn alternate_addresses(&self, name: &str) -> Vec<IpAddr> {
        let tracked = self.names.get(name);
        let Some((tracked, current)) = tracked.and_then(|name| Some((name, name.address?))) else {
            return Vec::new();
        };
        let mut others = tracked.resolved.clone();
        others.retain(|other| *other != current && other.is_ipv4() == current.is_ipv4());
        others.sort_unstable_by_key(|other| (*other < current, *other));
        others
    }

    /// Selects `address` as the address to use for `name`. It should be one of those that
    /// [`Self::alternate_addresses`] returns.
    pub fn set_selected_address(&mut self, name: &str, address: IpAddr) {
        if let Some(tracked) = self.names.get_mut(name) {
            tracked.address = Some(address);
        }
    }

    /// The names whose latest lookup failed, with the reason.
    pub fn failed_lookups(&self) -> impl Iterator<Item = (&str, &str)> {
        let names = self.names.iter();
        names.filter_map(|(name, tracked)| Some((name.as_str(), tracked.error.as_deref()?)))
    }
}

/// Returns whether the query for the family of `address` has failed.
fn lookup_failed_for_family_of(addresses: &ResolvedAddresses, address: IpAddr) -> bool {
    addresses.is_partial
        && addresses
            .ips
            .iter()
            .all(|other| other.is_ipv4() != address.is_ipv4())
}

/// Selects the address to use from `listed`, which is sorted by reachability. `family` is any
/// address of the preferred IP version. The preferred version matters most; within one version, the
/// `current` address is kept if it is still listed.
fn select_preferred_address(
    listed: &[IpAddr],
    current: Option<IpAddr>,
    family: Option<IpAddr>,
    has_route: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    let wants_v4 = family.as_ref().or_else(|| listed.first())?.is_ipv4();
    let rank = |address: &IpAddr| (address.is_ipv4() != wants_v4, Some(*address) != current);
    let best = listed.iter().copied().min_by_key(rank)?;
    // Do not switch to the other address family if this host has no route to the new address.
    let kept = current.filter(|current| current.is_ipv4() != best.is_ipv4() && !has_route(best));
    kept.or(Some(best))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_is_stable_and_prefers_the_family() {
        let [first, second, v6]: [IpAddr; 3] =
            ["10.0.0.1", "10.0.0.2", "fd00::1"].map(|text| text.parse().unwrap());
        for (listed, current, has_route, expected) in [
            (&[first, second][..], None, true, first),
            (&[first, second], Some(second), true, second),
            (&[first], Some(second), false, first),
            (&[v6, first], Some(v6), true, first),
            (&[v6], Some(first), true, v6),
            (&[v6], Some(first), false, first),
        ] {
            let selected = select_preferred_address(listed, current, Some(first), |_| has_route);
            assert_eq!(selected, Some(expected), "{listed:?} {current:?}");
        }
        assert_eq!(
            select_preferred_address(&[v6, first], None, None, |_| true),
            Some(v6)
        );
    }

    #[tokio::test]
    async fn switches_visit_all_addresses_of_the_family() {
        let listed: [IpAddr; 4] =
            ["10.0.0.3", "fd00::1", "10.0.0.1", "10.0.0.2"].map(|text| text.parse().unwrap());
        let [third, _, first, second] = listed;
        let mut tracker = DnsNameTracker::new(Resolver::default(), Duration::from_secs(60));
        tracker.start_tracking("not a name", Some(second));
        tracker.names.get_mut("not a name").unwrap().resolved = listed.into();
        for expected in [[third, first], [first, second], [second, third]] {
            assert_eq!(tracker.alternate_addresses("not a name"), expected);
            tracker.set_selected_address("not a name", expected[0]);
        }
    }

    #[tokio::test]
    async fn failed_lookup_keeps_the_last_address_until_the_name_is_removed() {
        let (minute, address) = (Duration::from_secs(60), "10.0.0.7".parse().unwrap());
        let mut tracker = DnsNameTracker::new(Resolver::default(), minute);
        // Neither an invalid name nor an IP address needs a DNS server.
        tracker.start_tracking("not a name", Some(address));
        tracker.wait_for_lookup_change().await;
        assert_eq!(tracker.failed_lookups().count(), 1);
        assert!(
            tracker
                .selected_addresses()
                .eq([("not a name".to_owned(), address)])
        );

        tracker.set_names(&BTreeSet::from(["10.0.0.7", "nor is this"]));
        tracker.wait_for_first_results(minute).await;
        assert!(
            tracker
                .selected_addresses()
                .eq([("10.0.0.7".to_owned(), address)])
        );
        assert!(
            tracker
                .failed_lookups()
                .map(|(name, _)| name)
                .eq(["nor is this"])
        );
    }
}
