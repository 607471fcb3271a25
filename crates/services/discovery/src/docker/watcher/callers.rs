//! Records the IP addresses and cgroups of all running containers in
//! [`CallerIndex`], using the listings and events that the watcher reads anyway.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use docker::{Container, DaemonEvent, EventAction};
use tokio::time::Instant;

use super::{
    super::{
        control_groups,
        shared_network::{ContainerNetwork, resolve_network},
    },
    DockerWatcher,
    tracked::ReportedState,
};
use crate::containers::{CallerIndex, CallerKey, RunningContainerIdentity};

/// Maximum length of a calling container's service name, in bytes. Needed because the labels of
/// unannounced containers are not validated.
const CALLER_NAME_BYTES_MAX: usize = 255;

/// Which containers a listing covers.
pub(super) enum ContainerListingScope {
    /// A full listing: containers that are missing from it have exited.
    AllContainers,
    OneContainer,
}

impl DockerWatcher {
    /// Records the time at which a container gets or loses its IP addresses.
    pub(super) fn record_ip_lease_times(&mut self, event: &DaemonEvent) {
        let nanos = event.at.and_then(|nanos| u64::try_from(nanos).ok());
        let time = nanos.map_or_else(SystemTime::now, |nanos| {
            SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos)
        });
        match &event.action {
            // Use the network event's time: the start event may come after the container's first
            // request.
            EventAction::NetworkChanged(id) => {
                self.tracked.entry(id).connected_at.get_or_insert(time);
            }
            EventAction::Exited(id) | EventAction::Removed(id) | EventAction::Failed { id, .. } => {
                self.update_caller_index(|containers| containers.record_exit(id, time));
            }
            _ => {}
        }
    }

    /// Whether a container is in the [`CallerIndex`] as running, even if it is not
    /// announced.
    pub(super) fn is_in_caller_index(&self, id: &str) -> bool {
        self.config.sources_tx.borrow().containers.is_running(id)
    }

    /// Records the addresses and cgroups of the `listed` containers.
    pub(super) async fn record_callers(
        &mut self,
        listed: &[Container],
        scope: ContainerListingScope,
    ) {
        let running: Vec<&Container> = listed
            .iter()
            .filter(|container| self.is_running_on_local_daemon(container))
            .collect();
        let ids = running.iter().map(|container| container.id.clone());
        let mut groups = find_cgroups(ids.collect()).await;
        let mut callers = Vec::new();
        for container in running {
            let groups = groups.remove(&container.id).unwrap_or_default();
            callers.push((
                container.id.as_str(),
                self.build_caller_index_entry(container, listed, groups),
            ));
        }
        let running = callers.into_iter().collect();
        let is_complete = matches!(scope, ContainerListingScope::AllContainers);
        self.update_caller_index(|containers| {
            containers.record_running(&running, is_complete, SystemTime::now())
        });
    }

    fn is_running_on_local_daemon(&self, container: &Container) -> bool {
        let event_override = self
            .tracked
            .unexpired_event_state(&container.id, Instant::now());
        self.client.is_daemon_on_this_host()
            && !container.is_restarting()
            && event_override != Some(ReportedState::Ended)
    }

    /// Builds a container's entry for the index that identifies client containers by IP address and
    /// cgroup. A container that shares another container's network has the same IP address, so it
    /// gets that container's service name too.
    fn build_caller_index_entry(
        &self,
        container: &Container,
        listed: &[Container],
        groups: Vec<u64>,
    ) -> RunningContainerIdentity {
        let owner = match resolve_network(container, listed) {
            ContainerNetwork::Shared(owners) => owners.last().copied().unwrap_or(container),
            ContainerNetwork::Own | ContainerNetwork::Absent(_) => container,
        };
        let name = Some(self.config.naming.service_name(owner));
        let name = name.filter(|name| (1..=CALLER_NAME_BYTES_MAX).contains(&name.len()));
        let addresses = container.addresses().map(CallerKey::Address);
        let groups = groups.into_iter().map(CallerKey::ControlGroup);
        let created = u64::try_from(container.created.unwrap_or_default()).unwrap_or_default();
        let connected = self
            .tracked
            .get(&container.id)
            .and_then(|tracked| tracked.connected_at);
        RunningContainerIdentity {
            name: name.unwrap_or_else(|| owner.display_name()).to_owned(),
            caller_keys: addresses.chain(groups).collect(),
            since: connected
                .unwrap_or_else(|| SystemTime::UNIX_EPOCH + Duration::from_secs(created)),
        }
    }

    fn update_caller_index(&self, change: impl FnOnce(&mut CallerIndex) -> bool) {
        let sources_tx = &self.config.sources_tx;
        sources_tx.send_if_modified(|sources| change(Arc::make_mut(&mut sources.containers)));
    }
}

async fn find_cgroups(ids: BTreeSet<String>) -> BTreeMap<String, Vec<u64>> {
    if ids.is_empty() {
        return BTreeMap::new();
    }
    let search = sys::task::spawn_blocking(move || control_groups::find_cgroup_ids(&ids));
    search.await.unwrap_or_default()
}
