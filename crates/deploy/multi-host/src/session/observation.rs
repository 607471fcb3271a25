//! A snapshot of everything besides the project's files that a host's plan depends on. If two
//! snapshots are equal, the plan need not be computed again.

use std::collections::BTreeSet;

use api_types::Instance;
use compose::daemon::project_label;

use super::machine::{MemberAgent, SessionContext};

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ProjectStateSnapshot {
    /// The IDs of the project's containers, each with whether it is stopped.
    containers: BTreeSet<(String, bool)>,
    instances: BTreeSet<String>,
    /// The recorded homes, as (service, host).
    homes: BTreeSet<(String, String)>,
}

impl ProjectStateSnapshot {
    /// Captures the current state. Returns `None` if Docker or the agent does not respond.
    pub(super) async fn take(context: &SessionContext<impl MemberAgent>) -> Option<Self> {
        let label = project_label(&context.options.project);
        let containers = context.docker.list_with_label(&label).await.ok()?;
        let instances = context.agent.instances().await.ok()?;
        let homes = context.agent.homes().await.ok()?;
        Some(Self {
            containers: containers
                .iter()
                .map(|container| (container.id.clone(), container.is_stopped()))
                .collect(),
            instances: instances
                .iter()
                .filter_map(instance_routing_summary)
                .collect(),
            homes: homes
                .homes
                .into_iter()
                .map(|home| (home.service, home.host))
                .collect(),
        })
    }
}

/// Summarises those properties of a service instance that affect the service's stand-ins. The
/// summary stays the same if the instance is merely replaced by an equivalent one.
fn instance_routing_summary(instance: &Instance) -> Option<String> {
    let Instance {
        name,
        hostname,
        down,
        mode,
        ..
    } = instance;
    let has_data = instance
        .project
        .as_ref()
        .filter(|_| !instance.is_removed_by_live_host())?
        .data;
    let ports = instance
        .ports_behind_stand_ins()
        .map(|port| format!("{}/{} {}", port.port, port.kind, port.observed));
    Some(format!(
        "{name} {hostname} {down} {mode} {has_data} {:?}",
        BTreeSet::from_iter(ports)
    ))
}
