//! Counts the calls and errors of this host's clients since the agent started, for the metrics. No
//! I/O.

use std::collections::{BTreeMap, HashSet};

use proxy::calls::CallCountsFromClient;
use routes::Routes;

/// Maximum number of services for which totals are kept.
const TRACKED_SERVICES_MAX: usize = 10_000;

/// Calls to one service from this host since the agent started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServiceTotals {
    /// Number of calls.
    pub calls: u64,
    /// Number of failed calls.
    pub errors: u64,
}

/// Call and error totals by service name, for the services that are routed or appear in the latest
/// sample.
#[derive(Debug, Clone, Default)]
pub(crate) struct TotalsByService(pub(crate) BTreeMap<String, ServiceTotals>);

impl TotalsByService {
    /// Adds the call counts of one sample. Forgets the services that neither appear in the sample
    /// nor have a route.
    pub(crate) fn add_call_counts(&mut self, reading: &[CallCountsFromClient], routes: &Routes) {
        let mut current: HashSet<_> = routed_services(routes).collect();
        current.extend(reading.iter().map(|calls| calls.service.as_str()));
        self.0.retain(|name, _| current.contains(name.as_str()));
        for calls in reading {
            if let Some(total) = self.get_or_insert_within_limit(&calls.service) {
                total.calls += calls.total;
                total.errors += calls.errors;
            }
        }
    }

    /// Adds zero counts for the services that have a route but no calls yet. Otherwise a service's
    /// error metric would first appear with its first error, and monitoring would not see that
    /// error as an increase.
    pub(crate) fn add_routed_services(&mut self, routes: &Routes) {
        for name in routed_services(routes) {
            self.get_or_insert_within_limit(name);
        }
    }

    fn get_or_insert_within_limit(&mut self, name: &str) -> Option<&mut ServiceTotals> {
        if !self.0.contains_key(name) && self.0.len() < TRACKED_SERVICES_MAX {
            self.0.insert(name.to_owned(), ServiceTotals::default());
        }
        self.0.get_mut(name)
    }
}

fn routed_services(routes: &Routes) -> impl Iterator<Item = &str> {
    let all = routes.by_port.values().chain(routes.udp.values());
    let named = routes.named.keys().map(String::as_str);
    all.map(|route| route.service.as_str()).chain(named)
}

#[cfg(test)]
mod tests {
    use routes::Route;

    use super::*;

    #[test]
    fn service_has_a_total_from_its_route_until_it_is_forgotten() {
        let (mut totals, mut routes) = (TotalsByService::default(), Routes::default());
        let service = "web".to_owned();
        let failed = [CallCountsFromClient {
            service: service.clone(),
            total: 2,
            errors: 1,
            ..CallCountsFromClient::default()
        }];
        routes.by_port.insert(
            80,
            Route {
                service,
                ..Route::default()
            }
            .into(),
        );
        totals.add_routed_services(&routes);
        assert_eq!(totals.0["web"], ServiceTotals::default());
        totals.add_call_counts(&failed, &routes);
        totals.add_call_counts(&[], &routes);
        totals.add_call_counts(&failed, &Routes::default());
        assert_eq!(
            totals.0["web"],
            ServiceTotals {
                calls: 4,
                errors: 2
            }
        );
        totals.add_call_counts(&[], &Routes::default());
        assert!(totals.0.is_empty());
    }
}
