//! The response of `/api/v2/local`: the status of each component of this agent.
//!
//! Each component publishes its own status. These statuses are purely informational: the agent
//! bases no decision on them.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;

use cluster_state::status::ClusterStatus;
use discovery::DiscoveryStatus;
use health::CheckStatuses;
use proxy::{builtin::BuiltinProxyStatus, plane::PlaneReports};

use crate::{
    redaction::ClientTrustLevel,
    schema::{CheckStatus, LocalStatusResponse, SourceStatus},
    webhooks::ListenerStatus,
};

/// Status receivers of all components of the agent.
#[derive(Debug, Clone)]
pub struct ComponentStatusReceivers {
    /// Returns the problems in the agent's problem registry.
    pub problems: fn() -> Vec<problem::Problem>,
    /// Status of the discovery sources.
    pub sources_rx: watch::Receiver<DiscoveryStatus>,
    /// Status of the local instances' health checks.
    pub checks_rx: watch::Receiver<CheckStatuses>,
    /// Status of each webhook, by name.
    pub listeners_rx: watch::Receiver<BTreeMap<String, ListenerStatus>>,
    /// Membership of this host in its cluster.
    pub cluster_rx: watch::Receiver<ClusterStatus>,
    /// Status reports of the data planes.
    pub planes: PlaneReports,
    /// Traffic statistics of this host's clients.
    pub calls: traffic::HostTrafficHandle,
    /// Status of the DNS server, if it runs.
    pub dns: Option<Arc<dns::SharedDnsStatus>>,
}

impl ComponentStatusReceivers {
    /// Status of the built-in proxy; empty if it does not run.
    pub(crate) fn proxy_status(&self) -> Arc<BuiltinProxyStatus> {
        self.planes.builtin_status().unwrap_or_default()
    }

    /// Returns a status in which no component is running.
    pub fn with_no_running_components() -> Self {
        Self {
            problems: Vec::new,
            sources_rx: watch::channel(DiscoveryStatus::default()).1,
            checks_rx: watch::channel(CheckStatuses::default()).1,
            listeners_rx: watch::channel(BTreeMap::new()).1,
            cluster_rx: watch::channel(ClusterStatus::default()).1,
            planes: PlaneReports::default(),
            calls: traffic::HostTrafficHandle::default(),
            dns: None,
        }
    }

    /// Status of each source of services, by name.
    pub(crate) fn discovery_source_statuses(&self) -> BTreeMap<String, SourceStatus> {
        let sources = self.sources_rx.borrow().sources.clone().into_iter();
        sources
            .map(|(name, status)| (name.as_str().to_owned(), status))
            .collect()
    }

    /// Current problems, failures first.
    pub(crate) fn redacted_problems_for(
        &self,
        trust_level: ClientTrustLevel,
    ) -> Vec<problem::Problem> {
        let problems = (self.problems)().into_iter();
        problems
            .map(|problem| trust_level.redact_problem(problem))
            .collect()
    }

    /// Returns the health check of a local instance, redacted for `trust_level`.
    pub(crate) fn health_check_of(
        &self,
        id: &str,
        trust_level: ClientTrustLevel,
    ) -> Option<CheckStatus> {
        Some(trust_level.redact_health_check(self.checks_rx.borrow().by_instance.get(id)?))
    }

    /// Builds the `/api/v2/local` response, redacted for `trust_level`.
    pub(crate) fn to_response(&self, trust_level: ClientTrustLevel) -> LocalStatusResponse {
        let mut checks = BTreeMap::new();
        for (id, check) in &self.checks_rx.borrow().by_instance {
            checks.insert(id.clone(), trust_level.redact_health_check(check));
        }
        self.to_response_with_checks(checks, trust_level)
    }

    /// Like [`Self::to_response`], with only these checks.
    pub(crate) fn to_response_with_checks(
        &self,
        checks: BTreeMap<String, CheckStatus>,
        trust_level: ClientTrustLevel,
    ) -> LocalStatusResponse {
        let (planes, sources) = (&self.planes, self.discovery_source_statuses());
        LocalStatusResponse {
            concealed: trust_level == ClientTrustLevel::Anonymous,
            problems: self.redacted_problems_for(trust_level),
            sources,
            remarks: match trust_level {
                ClientTrustLevel::Operator => self.sources_rx.borrow().diagnostics(),
                // Omit the discovery diagnostics for a remote client without a token. They repeat
                // the discovery sources' problems as plain text, which cannot be redacted.
                ClientTrustLevel::Anonymous => Vec::new(),
            },
            checks,
            listeners: self.listeners_rx.borrow().clone(),
            cluster: Some(self.cluster_rx.borrow().clone()),
            envoy: planes.envoy_status().map(Arc::unwrap_or_clone),
            haproxy: planes.haproxy_status().map(Arc::unwrap_or_clone),
            companion: planes.companion_status().map(Arc::unwrap_or_clone),
            kernel: planes.kernel_status().map(Arc::unwrap_or_clone),
            dns: self.dns.as_ref().map(|status| status.snapshot()),
        }
    }
}
