//! Calls of this host's clients, by service and source, in one format for all data planes.
//!
//! A call is a request, a connection in mode tcp, or a UDP session. The data plane of the client's host counts it, once:
//! retries and the receiver of a tunnel add nothing.

mod histogram;

use std::{collections::BTreeMap, net::IpAddr, time::SystemTime};

use routes::Routes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub(crate) use self::histogram::AtomicHistogram;
pub use self::histogram::Histogram;

/// Calls from one source to one service since the last reading.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Calls {
    /// Name of the called service.
    pub service: String,
    /// Origin of the calls.
    pub source: Source,
    /// Kind of the calls.
    pub unit: Unit,
    /// Number of calls.
    pub total: u64,
    /// Responses with a status from 500, those of the proxy included, and connections that no instance accepted.
    pub errors: u64,
    /// Connections that are open at the reading.
    pub open: u64,
    /// Times until the heads of the responses; empty if the data plane does not measure them.
    pub latency: Histogram,
}

/// Origin of calls, as far as the data plane knows it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// Any client: the data plane does not tell them apart.
    #[default]
    Unknown,
    /// Programs of this host.
    Host,
    /// A container, or another machine.
    Address {
        /// Address of the client.
        ip: IpAddr,
        /// Time of its last new connection. Another container may have the address before and after.
        connected: SystemTime,
    },
    /// Programs in the control group (version 2) with this ID.
    ControlGroup(u64),
}

/// Kind of calls. A service with both kinds has the greater one.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Unit {
    /// TCP connections and UDP sessions.
    #[default]
    Connections,
    /// HTTP requests.
    Requests,
}

/// Inputs of a reading.
#[derive(Debug, Clone, Copy)]
pub struct Reading<'a> {
    /// Current routes.
    pub routes: &'a Routes,
    /// Whether containers share the network of this host. Only their control groups tell them from its other programs.
    pub has_host_network: bool,
}

/// Returns the increase of a counter since it was `earlier`. One that has fallen was reset, by a restart or by an operator.
pub(crate) fn increase(count: u64, earlier: u64) -> u64 {
    count.checked_sub(earlier).unwrap_or(count)
}

/// Converter from counters that only grow to their increase between two readings.
#[derive(Debug)]
pub(crate) struct Increase<K>(Option<BTreeMap<K, u64>>);

impl<K> Default for Increase<K> {
    fn default() -> Self {
        Self(None)
    }
}

impl<K: Ord + Clone> Increase<K> {
    /// Returns the counters that have grown, with their increase. The first reading has none: its counts are of any age.
    pub(crate) fn advance(&mut self, counters: BTreeMap<K, u64>) -> Vec<(K, u64)> {
        let Some(before) = self.0.replace(counters) else {
            return Vec::new();
        };
        let increases = self.0.iter().flatten().filter_map(|(key, count)| {
            let earlier = before.get(key).copied().unwrap_or(0);
            let increase = increase(*count, earlier);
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
        let mut increase = Increase::default();
        assert_eq!(increase.advance([("a", 7), ("b", 9)].into()), []);
        let next = [("a", 7), ("b", 12), ("c", 1)];
        assert_eq!(increase.advance(next.into()), [("b", 3), ("c", 1)]);
        assert_eq!(increase.advance([("b", 2)].into()), [("b", 2)]);
    }
}
