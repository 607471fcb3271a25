//! Outcomes of the calls to each endpoint, from the counters in Envoy's `/clusters`. Pure.
//!
//! Envoy increments `rq_success` or `rq_error` when the response headers arrive, or for gRPC when
//! the status arrives. A request that is in neither counter and is no longer active was abandoned
//! by its client.
//!
//! The abandoned count is a lower bound. An open stream whose headers have arrived counts both as
//! answered and as active, so it hides one abandoned request until it ends. For gRPC the count is
//! not computed, because a normally cancelled stream is in neither counter too.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
};

use catalog::{Protocol, ProxyMode};
use routes::Routes;

use super::names::{is_grpc_cluster, route_of_cluster};
use proxy::calls::{InstanceCallCounts, InstanceIdentifier, counter_increase};

/// Counters of one endpoint in one cluster.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EndpointCounts {
    pub(super) connections: u64,
    pub(super) failed_connects: u64,
    /// Number of requests that Envoy sent to the endpoint.
    pub(super) requests: u64,
    pub(super) active: u64,
    pub(super) successes: u64,
    /// Failed requests, including those whose connect failed.
    pub(super) errors: u64,
}

/// Counters by cluster and address.
pub(super) type CountsByEndpoint = HashMap<(String, SocketAddr), EndpointCounts>;

/// Call results since Envoy's endpoint counters were last read, by port and by instance.
#[derive(Debug, Default)]
pub(super) struct RecentOutcomes {
    pub(super) by_port: BTreeMap<u16, DerivedFailures>,
    pub(super) instances: Vec<InstanceCallCounts>,
}

/// Numbers of failed calls to one service port that are derived from Envoy's per-endpoint counters,
/// because its cluster statistics do not show these failures.
#[derive(Debug, Default)]
pub(super) struct DerivedFailures {
    pub(super) abandoned: u64,
    pub(super) grpc_errors: u64,
}

/// Envoy's per-endpoint counters at the last read, from which the increases are computed.
#[derive(Debug, Default)]
pub(super) struct OutcomeTracker {
    /// Each endpoint's counters, and how many abandoned requests were already reported. `None`
    /// before the first reading.
    counts: Option<HashMap<(String, SocketAddr), (EndpointCounts, u64)>>,
    routes: Routes,
}

impl EndpointCounts {
    /// Number of requests without an outcome: abandoned ones, and those still waiting.
    fn unanswered_request_count(self) -> u64 {
        (self.requests + self.failed_connects).saturating_sub(self.successes + self.errors)
    }
}

impl OutcomeTracker {
    pub(super) fn recent_outcomes(
        &mut self,
        endpoints: CountsByEndpoint,
        routes: &Routes,
    ) -> RecentOutcomes {
        let (mut outcomes, mut kept) = (RecentOutcomes::default(), HashMap::new());
        for (key, now) in endpoints {
            let (earlier, reported) = match &self.counts {
                // The counts in the first reading may be arbitrarily old, so do not report them.
                // Only store them, for comparison with the next reading.
                None => (now, now.unanswered_request_count()),
                Some(counts) => {
                    let known = counts.get(&key).copied();
                    // If the counter went down, the endpoint was re-created or Envoy restarted:
                    // count from 0.
                    known
                        .filter(|(earlier, _)| earlier.requests <= now.requests)
                        .unwrap_or_default()
                }
            };
            let at_least = now
                .unanswered_request_count()
                .saturating_sub(now.active)
                .max(reported);
            kept.insert(key.clone(), (now, at_least));
            let (cluster, address) = key;
            let Some((port, route)) = route_of_cluster(&cluster, routes) else {
                continue;
            };
            let outcome = outcomes.by_port.entry(port).or_default();
            let mut errors = counter_increase(now.errors, earlier.errors);
            let mut total = errors + counter_increase(now.successes, earlier.successes);
            if route.mode == ProxyMode::Tcp {
                total = counter_increase(now.connections, earlier.connections);
                errors = counter_increase(now.failed_connects, earlier.failed_connects);
            } else if is_grpc_cluster(&cluster) {
                outcome.grpc_errors += errors;
            } else {
                let given_up = at_least - reported;
                outcome.abandoned += given_up;
                total += given_up;
                errors += given_up;
            }
            if (total > 0 || errors > 0)
                && let Some(name) = InstanceIdentifier::at_address_if_unambiguous(
                    [&self.routes, routes],
                    (Protocol::Tcp, port),
                    address,
                )
            {
                outcomes.instances.push(InstanceCallCounts {
                    name,
                    total,
                    errors,
                    ..InstanceCallCounts::default()
                });
            }
        }
        self.counts = Some(kept);
        self.routes = routes.clone();
        outcomes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proxy::test_data::route;

    #[test]
    fn requests_without_an_outcome_were_given_up_but_streams_were_not() {
        let address = SocketAddr::from(([10, 0, 0, 1], 80));
        let mut routes = Routes::default();
        routes
            .by_port
            .insert(80, route("web", ProxyMode::Http, &[address]).into());
        let mut last = OutcomeTracker::default();
        for (case, [requests, active, successes], given_up) in [
            ("before the agent, with a stream", [9, 1, 5], 0),
            ("the stream ends", [9, 0, 5], 0),
            ("two requests wait", [11, 2, 5], 0),
            ("one is answered", [11, 0, 6], 1),
            ("a stream begins", [12, 1, 7], 0),
            ("it is cancelled", [12, 0, 7], 0),
            ("Envoy restarts", [2, 0, 0], 2),
        ] {
            let counts = EndpointCounts {
                requests,
                active,
                successes,
                ..EndpointCounts::default()
            };
            let outcomes =
                last.recent_outcomes([(("web:80".to_owned(), address), counts)].into(), &routes);
            assert_eq!(outcomes.by_port[&80].abandoned, given_up, "{case}");
            let errors: u64 = outcomes.instances.iter().map(|calls| calls.errors).sum();
            assert_eq!(errors, given_up, "{case}");
        }
    }
}
