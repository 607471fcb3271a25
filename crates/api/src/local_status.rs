//! The document of `/api/v2/local`: the status of each part of this agent.
//!
//! Each part publishes its own status. No decision depends on it.

use std::{collections::BTreeMap, sync::Arc};

use serde::Serialize;
use tokio::sync::watch;

use cluster::status::ClusterStatus;
use discovery::{Remarked, SourceStatus, Sources};
use health::{CheckStatus, Checks};
use proxy::{builtin::PlaneStatus, plane::Reports};

use crate::webhooks::ListenerStatus;

/// Status receivers of all parts.
#[derive(Debug, Clone)]
pub struct LocalStatus {
    /// Sources of services.
    pub sources_rx: watch::Receiver<Sources>,
    /// Health checks.
    pub checks_rx: watch::Receiver<Checks>,
    /// Webhooks, by name.
    pub listeners_rx: watch::Receiver<BTreeMap<String, ListenerStatus>>,
    /// Membership of this host in its cluster.
    pub cluster_rx: watch::Receiver<ClusterStatus>,
    /// The data planes.
    pub planes: Reports,
    /// The DNS server, if it runs.
    pub dns: Option<Arc<dns::Board>>,
}

impl LocalStatus {
    /// Status of the built-in proxy; empty if it does not run.
    pub(crate) fn proxy(&self) -> Arc<PlaneStatus> {
        self.planes.detail().unwrap_or_default()
    }

    /// The status of parts that do not run.
    #[cfg(test)]
    pub(crate) fn idle() -> Self {
        Self {
            sources_rx: watch::channel(Sources::default()).1,
            checks_rx: watch::channel(Checks::default()).1,
            listeners_rx: watch::channel(BTreeMap::new()).1,
            cluster_rx: watch::channel(ClusterStatus::default()).1,
            planes: Reports::default(),
            dns: None,
        }
    }

    /// The document, indented JSON.
    ///
    /// # Errors
    /// None in practice: plain values can be encoded.
    pub fn document(&self) -> Result<String, serde_json::Error> {
        #[derive(Serialize)]
        struct Document<'a> {
            problems: Vec<problem::Problem>,
            sources: BTreeMap<&'static str, &'a SourceStatus>,
            remarks: Vec<Remarked>,
            checks: &'a BTreeMap<String, CheckStatus>,
            listeners: &'a BTreeMap<String, ListenerStatus>,
            cluster: &'a ClusterStatus,
            #[serde(flatten)]
            planes: BTreeMap<&'static str, serde_json::Value>,
            #[serde(skip_serializing_if = "Option::is_none")]
            dns: Option<dns::DnsStatus>,
        }
        let planes = self.planes.all().into_iter();
        let planes = planes.filter_map(|(name, report)| Some((name, report.detail.document()?)));
        let (sources, checks) = (self.sources_rx.borrow(), self.checks_rx.borrow());
        let statuses = sources.sources.iter();
        serde_json::to_string_pretty(&Document {
            problems: problem::current(),
            sources: statuses.map(|(name, it)| (name.as_str(), it)).collect(),
            remarks: sources.remarks(),
            checks: &checks.by_instance,
            listeners: &self.listeners_rx.borrow(),
            cluster: &self.cluster_rx.borrow(),
            planes: planes.collect(),
            dns: self.dns.as_ref().map(|board| board.status()),
        })
    }
}
