//! Reports of the data planes, in one form for all of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use catalog::Protocol;
use futures_util::future::join_all;
use problem::Problem;
use routes::{PortKey, Routes};
use tokio::sync::watch;

use super::{
    PlaneCounters,
    status::{
        PlaneSpecificStatus,
        builtin::{BuiltinProxyStatus, ListenState},
        companion::{COMPANION_NAME, CompanionStatus},
        envoy::EnvoyStatus,
        haproxy::HaproxyStatus,
        kernel::KernelStatus,
    },
};
use crate::{
    calls::{CallCounterReadContext, CallCountsSample},
    lock,
    traffic::Traffic,
};

/// State of one data plane.
#[derive(Debug, Clone)]
pub struct PlaneReport {
    /// The routes that the data plane currently serves; `None` if no client of this host depends on
    /// this data plane.
    pub served: Option<ServedRoutes>,
    /// Why the data plane's last operation failed, if it did. The control loop retries it.
    pub error: Option<Problem>,
    /// Status that only this kind of data plane has.
    pub detail: PlaneSpecificStatus,
}

impl BuiltinProxyStatus {
    /// Returns the report of a proxy with this status. While any port is still being opened, the
    /// report says that no routes are served.
    pub fn report(self: &Arc<Self>) -> PlaneReport {
        let mut served = ServedRoutes {
            routes: self.routes,
            ..ServedRoutes::default()
        };
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            for (number, port) in self.ports_of_protocol(protocol).troubled() {
                match port.listen {
                    ListenState::Starting => served.routes = 0,
                    ListenState::Listening => {}
                    ListenState::Failed(_) => served.missing_ports.extend([(protocol, *number)]),
                }
            }
        }
        PlaneReport {
            served: Some(served),
            error: None,
            detail: PlaneSpecificStatus::Builtin(self.clone()),
        }
    }
}

impl PlaneReport {
    /// Creates a report without routes and without a problem.
    pub fn from_plane_status(detail: PlaneSpecificStatus) -> Self {
        Self {
            served: None,
            error: None,
            detail,
        }
    }

    /// Returns whether the data plane serves at least version `routes` of the routes. Also `true`
    /// if no client of this host depends on the data plane.
    pub fn serves_routes_version(&self, routes: u64) -> bool {
        self.served.iter().all(|served| served.routes >= routes)
    }

    /// Whether the agent is not ready until this data plane serves version `routes`. A companion
    /// never delays it, since it takes its state only from a ready agent.
    pub fn delays_readiness(&self, routes: u64) -> bool {
        let is_absent = self.served.iter().any(|served| served.is_absent);
        let is_companion = matches!(self.detail, PlaneSpecificStatus::Companion(_));
        !(self.serves_routes_version(routes) || is_absent || is_companion)
    }
}

/// The routes that a data plane currently serves. The agent uses this for its readiness check, and
/// to confirm route changes to other hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServedRoutes {
    /// Version number of the newest routes that are in force; 0 while there are none.
    pub routes: u64,
    /// Service ports of these routes that are not served, such as those at which another program
    /// listens.
    pub missing_ports: BTreeSet<PortKey>,
    /// Instances of these routes that are not served, by host and ID.
    pub missing_instances: BTreeSet<(String, String)>,
    /// Whether the data plane is an operator-managed proxy that has not connected to the agent yet.
    /// The agent's readiness does not wait for it.
    pub is_absent: bool,
}

/// Newest report and the counters of each data plane, by name. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct PlaneReports {
    reports_tx: watch::Sender<BTreeMap<&'static str, PlaneReport>>,
    counters: Arc<Mutex<BTreeMap<&'static str, Arc<dyn PlaneCounters>>>>,
}

impl PlaneReports {
    /// Replaces the report of a data plane.
    pub fn publish(&self, name: &'static str, report: PlaneReport) {
        self.reports_tx.send_if_modified(|reports| {
            let is_same = |old: &PlaneReport| {
                old.served == report.served
                    && old.error == report.error
                    && old.detail.confirmation_requests() == report.detail.confirmation_requests()
            };
            let is_same = reports.get(name).is_some_and(is_same);
            reports.insert(name, report);
            !is_same
        });
    }

    /// Replaces or removes the counters of a data plane.
    pub fn set_counters(&self, name: &'static str, counters: Option<Arc<dyn PlaneCounters>>) {
        let mut registered = lock(&self.counters);
        match counters {
            Some(counters) => registered.insert(name, counters),
            None => registered.remove(name),
        };
    }

    fn counters(&self) -> Vec<Arc<dyn PlaneCounters>> {
        lock(&self.counters).values().cloned().collect()
    }

    /// Returns a receiver that is notified when a data plane's served routes, problems or
    /// confirmation requests change.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<&'static str, PlaneReport>> {
        self.reports_tx.subscribe()
    }

    /// Waits until the condition holds for the name and report of each data plane.
    pub async fn wait_until_all(&self, holds: impl Fn(&str, &PlaneReport) -> bool) {
        let holds_for_all = |reports: &BTreeMap<&'static str, PlaneReport>| {
            reports.iter().all(|(name, report)| holds(name, report))
        };
        // Fails only if the sender is dropped, and `self` holds it.
        drop(self.subscribe().wait_for(holds_for_all).await);
    }

    /// Returns all reports.
    pub fn all(&self) -> BTreeMap<&'static str, PlaneReport> {
        self.reports_tx.borrow().clone()
    }

    /// Returns the report of one data plane, if it runs.
    pub fn get(&self, name: &str) -> Option<PlaneReport> {
        self.reports_tx.borrow().get(name).cloned()
    }

    /// Returns the status of the built-in proxy, if it runs.
    pub fn builtin_status(&self) -> Option<Arc<BuiltinProxyStatus>> {
        self.reports_tx
            .borrow()
            .values()
            .find_map(|report| match &report.detail {
                PlaneSpecificStatus::Builtin(status) => Some(status.clone()),
                _ => None,
            })
    }

    /// Returns the status of the kernel data plane, if it runs.
    pub fn kernel_status(&self) -> Option<Arc<KernelStatus>> {
        self.reports_tx
            .borrow()
            .values()
            .find_map(|report| match &report.detail {
                PlaneSpecificStatus::Kernel(status) => Some(status.clone()),
                _ => None,
            })
    }

    /// Returns the status of the HAProxy data plane, if it runs.
    pub fn haproxy_status(&self) -> Option<Arc<HaproxyStatus>> {
        self.reports_tx
            .borrow()
            .values()
            .find_map(|report| match &report.detail {
                PlaneSpecificStatus::Haproxy(status) => Some(status.clone()),
                _ => None,
            })
    }

    /// Returns the status of the xDS server, if it runs.
    pub fn envoy_status(&self) -> Option<Arc<EnvoyStatus>> {
        self.reports_tx
            .borrow()
            .values()
            .find_map(|report| match &report.detail {
                PlaneSpecificStatus::Envoy(status) => Some(status.clone()),
                _ => None,
            })
    }

    /// Returns the status of this host's companion, if it knows one.
    pub fn companion_status(&self) -> Option<Arc<CompanionStatus>> {
        match self.get(COMPANION_NAME)?.detail {
            PlaneSpecificStatus::Companion(status) => status,
            _ => None,
        }
    }

    /// Whether the calls at this host's service ports are counted. Without a data plane, a proxy
    /// that the agent does not know may serve them.
    pub fn counts_calls(&self) -> bool {
        let companion = self.companion_status();
        self.get(COMPANION_NAME).is_none() || companion.is_some_and(|status| status.counts_calls)
    }

    /// Returns the routes that all data planes serve. Without a data plane, all routes count as
    /// served.
    pub fn served_routes(&self) -> ServedRoutes {
        let mut all = ServedRoutes {
            routes: u64::MAX,
            ..ServedRoutes::default()
        };
        for served in self.all().into_values().filter_map(|report| report.served) {
            all.routes = all.routes.min(served.routes);
            all.missing_ports.extend(served.missing_ports);
            all.missing_instances.extend(served.missing_instances);
        }
        all
    }

    /// Returns the calls that all data planes have counted since the last reading. Also returns an
    /// error message if the counters of a data plane could not be read.
    pub async fn take_call_counts(
        &self,
        context: CallCounterReadContext<'_>,
    ) -> (CallCountsSample, Option<String>) {
        let (counters, mut calls, mut last_error) =
            (self.counters(), CallCountsSample::default(), None);
        let readings = counters
            .iter()
            .map(|counters| counters.take_call_counts(context));
        for outcome in join_all(readings).await {
            match outcome {
                Ok(more) => calls.add(more),
                Err(reason) => last_error = Some(reason),
            }
        }
        (calls, last_error)
    }

    /// Returns the traffic of all data planes until now.
    pub async fn traffic(&self, routes: &Routes) -> Traffic {
        let mut traffic = Traffic::default();
        for counters in self.counters() {
            counters.add_traffic(routes, &mut traffic).await;
        }
        for report in self.all().into_values() {
            report.detail.add_to_traffic(&mut traffic);
        }
        traffic
    }
}
