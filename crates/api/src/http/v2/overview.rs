//! `/api/v2/overview`: summary of the agent and its cluster.

use std::{collections::BTreeMap, time::SystemTime};

use catalog::{Snapshot, Timestamp};
use serde::Serialize;

use super::{
    AGENT_VERSION, Counts,
    hosts::StateCounts,
    models::{ByStatus, text, time},
};
use crate::http::{Api, DataPlaneInfo};
use cluster::status::{ClusterStatus, ReachabilityState};
use discovery::SourceStatus;
use proxy::builtin::{ListenState, PlaneStatus};

/// Most seeds, and most instances, named in a message.
const CLUSTER_TROUBLE_MAX: usize = 4;

#[derive(Serialize)]
struct Document<'a> {
    agent_version: &'static str,
    hostname: &'a str,
    cluster_name: &'a str,
    #[serde(serialize_with = "time")]
    started: Timestamp,
    #[serde(serialize_with = "time")]
    now: Timestamp,
    version: u64,
    ready: bool,
    awaited: Vec<&'static str>,
    /// Whether gossip is encrypted.
    encrypted: bool,
    proxy: DataPlaneInfo,
    hosts: StateCounts,
    instances: ByStatus,
    services: usize,
    sources: BTreeMap<&'static str, SourceStatus>,
    trouble: Vec<String>,
}

/// Status of the agent, without the time.
#[derive(Serialize, PartialEq)]
pub(super) struct AgentStatus {
    pub(super) ready: bool,
    pub(super) awaited: Vec<&'static str>,
    pub(super) encrypted: bool,
    pub(super) sources: BTreeMap<&'static str, SourceStatus>,
    pub(super) trouble: Vec<String>,
}

impl AgentStatus {
    pub(super) fn of(api: &Api) -> Self {
        let awaited = api.ready_rx.borrow().clone();
        let sources = api.local.sources_rx.borrow().sources.clone();
        let sources = sources.into_iter();
        let sources = sources.map(|(name, it)| (name.as_str(), it)).collect();
        Self {
            ready: awaited.is_empty(),
            awaited,
            encrypted: (api.encrypted)(),
            trouble: trouble(api, &sources),
            sources,
        }
    }
}

/// Returns the document.
pub(super) fn encode(api: &Api, snapshot: &Snapshot, counts: &Counts) -> String {
    let agent = AgentStatus::of(api);
    text(&Document {
        agent_version: AGENT_VERSION,
        hostname: &snapshot.hostname,
        cluster_name: &snapshot.cluster_name,
        started: api.journal.started,
        now: SystemTime::now().into(),
        version: snapshot.changes,
        ready: agent.ready,
        awaited: agent.awaited,
        encrypted: agent.encrypted,
        proxy: api.proxy,
        hosts: api.hosts.document().counts,
        instances: counts.instances,
        services: counts.services,
        sources: agent.sources,
        trouble: agent.trouble,
    })
}

/// Lists the current problems of this agent, one sentence each.
fn trouble(api: &Api, sources: &BTreeMap<&'static str, SourceStatus>) -> Vec<String> {
    let mut all = Vec::new();
    for (name, view) in sources {
        all.extend(view.trouble.iter().map(|it| format!("{name}: {it}")));
    }
    for (name, status) in &*api.local.listeners_rx.borrow() {
        let trouble = status.trouble.iter();
        all.extend(trouble.map(|it| format!("listener {name}: {it}")));
    }
    let planes = api.local.planes.all().into_iter();
    let planes = planes.map(|(name, report)| (name, report.trouble));
    let dns = api
        .local
        .dns
        .iter()
        .map(|dns| ("dns", dns.status().trouble));
    for (name, trouble) in planes.chain(dns) {
        all.extend(trouble.map(|it| format!("{name}: {it}")));
    }
    let cluster = cluster(&api.local.cluster_rx.borrow());
    all.extend(cluster.into_iter().map(|it| format!("cluster: {it}")));
    all.extend(ports(&api.local.proxy()));
    all
}

/// Explains why this host is cut off from its cluster or from a part of it: no seed has been joined, or peers cannot
/// connect.
fn cluster(view: &ClusterStatus) -> Vec<String> {
    let mut all = Vec::new();
    if !view.seeds.iter().any(|it| it.joined) {
        let failed = view.seeds.iter().filter_map(|it| {
            let reason = it.reason.as_ref()?;
            Some(explained(
                &format!("cannot join {}", it.seed),
                reason,
                it.remedy.as_ref(),
            ))
        });
        all.extend(failed.take(CLUSTER_TROUBLE_MAX));
    }
    let tested = &view.reachability;
    if tested.state == ReachabilityState::Unreachable {
        let what = match view.advertised {
            Some(address) => format!("other hosts cannot connect to {address}"),
            None => "other hosts cannot connect to this one".to_owned(),
        };
        let reason = tested.reason.as_deref().unwrap_or("no reason given");
        all.push(explained(&what, reason, tested.remedy.as_ref()));
    }
    let instances = view.unreachable_instances.iter().take(CLUSTER_TROUBLE_MAX);
    all.extend(instances.map(|it| {
        let (service, peer, endpoint) = (&it.service, &it.peer, it.endpoint);
        format!(
            "{peer} cannot connect to {service} at {endpoint}: {}",
            it.reason
        )
    }));
    all
}

fn explained(what: &str, reason: &str, remedy: Option<&String>) -> String {
    match remedy {
        Some(remedy) => format!("{what}: {reason}; {remedy}"),
        None => format!("{what}: {reason}"),
    }
}

/// Lists the service ports that clients cannot connect to.
fn ports(plane: &PlaneStatus) -> Vec<String> {
    let ports = plane.ports.iter();
    ports
        .filter_map(|(service_port, port)| match &port.listen {
            ListenState::Failed(error) => {
                Some(format!("port {service_port} ({}): {error}", port.service))
            }
            ListenState::Starting | ListenState::Listening => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::status::{Reachability, SeedStatus, UnreachableInstance};

    fn seed(seed: &str, joined: bool) -> SeedStatus {
        SeedStatus {
            seed: seed.to_owned(),
            joined,
            reason: Some("Connection refused".to_owned()),
            remedy: Some("start an agent there".to_owned()),
        }
    }

    #[test]
    fn an_unreachable_host_reports_a_problem() {
        let mut view = ClusterStatus {
            seeds: vec![seed("10.0.0.2:7946", false)],
            ..ClusterStatus::default()
        };
        let refused = "cannot join 10.0.0.2:7946: Connection refused; start an agent there";
        assert_eq!(cluster(&view), [refused]);
        // One joined seed is enough.
        view.seeds.push(seed("10.0.0.3:7946", true));
        assert_eq!(cluster(&view), [""; 0]);
        view.advertised = Some(([172, 17, 0, 2], 7946).into());
        view.reachability = Reachability {
            state: ReachabilityState::Unreachable,
            reason: Some("timed out".to_owned()),
            ..Reachability::default()
        };
        view.unreachable_instances = vec![UnreachableInstance {
            id: "0f".to_owned(),
            service: "web".to_owned(),
            endpoint: ([172, 17, 0, 2], 8300).into(),
            peer: "web-02".to_owned(),
            reason: "Connection refused".to_owned(),
        }];
        assert_eq!(
            cluster(&view),
            [
                "other hosts cannot connect to 172.17.0.2:7946: timed out",
                "web-02 cannot connect to web at 172.17.0.2:8300: Connection refused",
            ]
        );
    }
}
