//! Inspects the host to collect the [`DeployChanges`]. Read-only.

use problem::Error;

use super::{
    changes::DeployChanges, daemon_client::DaemonClient, dry_run, effects::DaemonApi as _, memory,
    neighbours, own_files, record::StateForNextDeploy, snapshots, version::ProjectVersion,
};
use crate::{
    daemon::PlacementStore, errors::DockerErrorContext as _, options::DeployOptions,
    project::LocalContainer,
};

pub async fn collect_deploy_changes(
    daemon: &DaemonClient,
    version: &ProjectVersion<'_>,
    options: &DeployOptions,
) -> Result<DeployChanges, Error> {
    let (docker, containers) = (&daemon.docker, version.plan.containers);
    let stored = async {
        let snapshots = snapshots::list_snapshots(docker, &daemon.project).await?;
        Ok((
            snapshots,
            PlacementStore::open(docker, &daemon.project).await?,
        ))
    };
    let (mut changes, (snapshots, store)) = tokio::try_join!(
        dry_run::predict_changes(daemon, version, !options.dry_run),
        stored
    )?;
    changes.record = StateForNextDeploy::read(store.stored_placement_body(), &snapshots);
    changes.snapshots = snapshots;
    changes.options = options.clone();
    for container in containers {
        if options.recreate.contains(&container.service) {
            changes.outdated.insert(container.id.clone());
        }
        if let Some(listeners) = daemon.listening_sockets(container) {
            changes.listeners.insert(container.id.clone(), listeners);
        }
    }
    // IP addresses can change even if no container is outdated. A stopped service may start, or a
    // `SidecarDirect` service may get an ingress (a stand-in for its published ports).
    let may_change_address = |name: &str| {
        let is_down = !version
            .containers_before_deploy(name)
            .any(LocalContainer::is_up);
        version.allows_direct_calls(name)
            || changes.record.pending_addresses.contains_key(name)
            || (is_down && changes.record.addresses.contains_key(name))
    };
    if !changes.outdated.is_empty() || version.services().any(may_change_address) {
        changes.memory = memory::measure_memory(containers);
        let found = neighbours::find_shared_networks(docker, version, &changes.record).await;
        changes.shared_networks = found.context("cannot inspect the networks")?;
    }
    own_files::require_room(docker, version, &changes).await?;
    Ok(changes)
}
