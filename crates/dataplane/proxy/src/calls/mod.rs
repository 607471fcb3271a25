//! Calls of this host's clients, by service and source, in one format for all data planes.
//!
//! A call is an HTTP request, a connection in tcp mode, or a UDP session. It is counted once, by
//! the data plane on the client's host. Retries and the server side of a tunnel are not counted.
//!
//! A call counts as at most one error. Each data plane reports which kinds of errors it cannot
//! detect.
//!
//! A new counter for `sidecar top` needs a field here and in `builtin::metrics::call_meter`. It
//! then passes through `traffic::table`, `traffic::summary` and `cli::commands::top`.

mod histogram;
mod undetectable_errors;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::SystemTime,
};

use routes::{Endpoint, PortKey, Route, Routes};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) use self::histogram::AtomicHistogram;
pub use self::{histogram::Histogram, undetectable_errors::UndetectableErrorKinds};

/// The calls that a data plane has counted since the last reading.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallCountsSample {
    /// All calls, by service and source.
    pub calls: Vec<CallCountsFromClient>,
    /// The calls in `calls`, grouped by the instance that handled them. Calls that reached no
    /// instance are omitted.
    pub instances: Vec<InstanceCallCounts>,
}

/// Calls from one source to one service since the last reading.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallCountsFromClient {
    /// Name of the called service.
    pub service: String,
    /// Origin of the calls.
    pub source: CallSource,
    /// Whether the calls are requests or connections.
    pub unit: CallCountUnit,
    /// Number of calls.
    pub total: u64,
    /// Number of calls that failed, each counted once. Includes calls that began before the last
    /// reading.
    pub errors: u64,
    /// Connections that are open at the reading.
    pub open: u64,
    /// Histogram of the time until the response head arrived; empty if the data plane does not
    /// measure it.
    pub latency: Histogram,
    /// Histogram of how long the overdue requests (those still without a response) have waited so
    /// far.
    pub waiting: Histogram,
    /// Errors that the data plane cannot see.
    pub unseen: UndetectableErrorKinds,
}

/// Calls that one instance has handled since the last reading. The counters mean the same as in
/// [`CallCountsFromClient`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceCallCounts {
    pub name: InstanceIdentifier,
    pub total: u64,
    pub errors: u64,
    pub latency: Histogram,
    pub waiting: Histogram,
    /// Whether the data plane is unable to detect any errors in these calls.
    pub is_unobserved: bool,
}

/// Identity of an instance. Unlike its address, it is never reused by another instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InstanceIdentifier {
    pub service: String,
    pub host: String,
    pub id: String,
}

impl CallCountsSample {
    /// Adds the calls of another data plane.
    pub fn add(&mut self, other: Self) {
        self.calls.extend(other.calls);
        self.instances.extend(other.instances);
    }
}

impl InstanceIdentifier {
    pub fn from_endpoint(route: &Route, endpoint: &Endpoint) -> Self {
        Self {
            service: route.service.clone(),
            host: endpoint.hostname.clone(),
            id: endpoint.id.clone(),
        }
    }

    /// Returns the instance of `route` whose endpoint is at `address`.
    pub fn at_address(route: &Route, address: SocketAddr) -> Option<Self> {
        let endpoint = route
            .instances()
            .find(|endpoint| endpoint.address == address)?;
        Some(Self::from_endpoint(route, endpoint))
    }

    /// Returns the instance that handled the calls to `address` between two counter readings.
    /// `routes` holds the routes at the time of each reading. Returns `None` if the instance is
    /// unknown or ambiguous.
    pub fn at_address_if_unambiguous(
        routes: [&Routes; 2],
        (protocol, port): PortKey,
        address: SocketAddr,
    ) -> Option<Self> {
        let [earlier, current] = routes.map(|routes| {
            let route = routes.for_protocol(protocol).get(&port)?;
            Self::at_address(route, address)
        });
        Self::merge_if_unambiguous(earlier, current)
    }

    /// Takes the instances that had one address at two counter readings, and returns the one to
    /// credit with the calls in between. Returns `None` if they are different instances, since a
    /// per-address counter cannot tell their calls apart.
    pub fn merge_if_unambiguous(earlier: Option<Self>, current: Option<Self>) -> Option<Self> {
        match (earlier, current) {
            (Some(earlier), Some(current)) if earlier != current => None,
            (earlier, current) => current.or(earlier),
        }
    }
}

/// Origin of calls, as far as the data plane knows it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallSource {
    /// The source is unknown, because the data plane does not tell its clients apart.
    #[default]
    Unknown,
    /// Processes on this host.
    Host,
    /// A container, or another machine.
    Address {
        /// Address of the client.
        ip: IpAddr,
        /// Time of the client's last new connection. Docker reuses IP addresses, so this time is
        /// needed to tell which container had `ip`.
        connected: SystemTime,
    },
    /// Processes in the cgroup (v2) with this ID.
    ControlGroup(u64),
}

/// What is counted as one call. A service that has both kinds is counted in requests.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "Unit")]
pub enum CallCountUnit {
    /// TCP connections and UDP sessions.
    #[default]
    Connections,
    /// HTTP requests.
    Requests,
}

/// Inputs that a data plane needs to read its call counters.
#[derive(Debug, Clone, Copy)]
pub struct CallCounterReadContext<'a> {
    /// Current routes.
    pub routes: &'a Routes,
    /// Whether any containers use the host network. Only their cgroups distinguish them from other
    /// processes on the host.
    pub has_host_network: bool,
}

/// Returns how much a counter has grown from `earlier` to `count`. If it has decreased, it was
/// reset by a restart or an operator, and all of `count` is new.
pub fn counter_increase(count: u64, earlier: u64) -> u64 {
    count.checked_sub(earlier).unwrap_or(count)
}

/// Turns cumulative counters into their increase since the previous reading.
#[derive(Debug)]
pub struct CounterDeltas<K>(Option<BTreeMap<K, u64>>);

impl<K> Default for CounterDeltas<K> {
    fn default() -> Self {
        Self(None)
    }
}

impl<K: Ord + Clone> CounterDeltas<K> {
    /// Stores the new readings, and returns the counters that have grown, each with its increase.
    /// The first call returns nothing, since it is unknown over what time those counts accumulated.
    pub fn update_and_diff(&mut self, counters: BTreeMap<K, u64>) -> Vec<(K, u64)> {
        let Some(before) = self.0.replace(counters) else {
            return Vec::new();
        };
        let increases = self.0.iter().flatten().filter_map(|(key, count)| {
            let earlier = before.get(key).copied().unwrap_or(0);
            let increase = counter_increase(*count, earlier);
            (increase > 0).then(|| (key.clone(), increase))
        });
        increases.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn increase_skips_the_first_reading_and_follows_resets() {
        let mut increase = CounterDeltas::default();
        assert_eq!(increase.update_and_diff([("a", 7), ("b", 9)].into()), []);
        let next = [("a", 7), ("b", 12), ("c", 1)];
        assert_eq!(increase.update_and_diff(next.into()), [("b", 3), ("c", 1)]);
        assert_eq!(increase.update_and_diff([("b", 2)].into()), [("b", 2)]);
    }
}
