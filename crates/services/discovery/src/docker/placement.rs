//! The *placement* of a Compose project says which of its services run on this host. This module
//! decodes the placements that `sidecar compose` stores in Docker, and finds the containers that
//! they do not cover. Pure.
//!
//! The placement is stored as a label on an empty volume. A volume outlives the project's directory
//! and containers, needs no permissions beyond those of Compose, and changes no container. Labels
//! are immutable, so each new placement gets a new volume.

use std::collections::{BTreeMap, BTreeSet};

use catalog::{ComposeIssues, ServiceHostAssignment, Tags, Timestamp, UnmanagedContainer};
pub use docker::PLACEMENT_VOLUME_PREFIX as VOLUME_PREFIX;
use docker::{Container, Volume};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{compose, project};
use crate::parse_bool;

/// The volume label that holds a [`StoredProjectPlacement`] as JSON.
pub const PLACEMENT_LABEL: &str = "SidecarComposeChoice";
/// Version of the label's format. Adding a key that older releases can ignore does not change it.
pub const PLACEMENT_FORMAT_VERSION: u32 = 1;
/// Compose's label with the comma-separated Compose files from which a container was created.
pub const CONFIG_FILES_LABEL: &str = "com.docker.compose.project.config_files";

/// The fields that all format versions of the placement label share. That volume label records
/// which of a project's services run on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementLabelHeader {
    /// The label's format version; see [`PLACEMENT_FORMAT_VERSION`].
    pub version: u32,
    /// The Compose project name.
    pub project: String,
    /// The sequence number of this placement (a record of which services run on this host) within
    /// its project. An interrupted command may leave two volumes that each hold a placement. The
    /// one with the higher number is used.
    pub number: u64,
}

/// The record of which of a project's services run on this host (its placement), decoded from a
/// volume's label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredProjectPlacement {
    /// Format version, project and sequence number.
    pub head: PlacementLabelHeader,
    /// The placement itself, which says which of the project's services run on this host; `None` if
    /// it was written in a newer format.
    pub body: Option<PlacementLabelBody>,
}

/// The version-specific part of the placement label.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlacementLabelBody {
    /// File name of the project's first Compose file. Other Compose files in the same directory get
    /// the same project name by default.
    pub file: String,
    /// Whether the user named the project explicitly. If not, the agent may warn that another host
    /// seems to run the same project under a different name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_explicit_name: bool,
    /// Services that run on this host.
    pub local: BTreeSet<String>,
    /// Services that are meant for `docker compose run`.
    pub tools: BTreeSet<String>,
    /// Maps each service of the project to whether it is stateful according to the Compose file.
    pub has_data: BTreeMap<String, bool>,
    /// The inputs from which `sidecar compose` regenerates the Compose override file. This crate
    /// does not interpret them.
    pub decisions: Value,
    /// The services on this host, and the services that they call.
    pub peers: Vec<ComposeNetworkPeer>,
    /// The services whose data is on this host. They are stored here because `docker compose down`
    /// removes the containers that would otherwise show this.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<StatefulService>,
    /// Local services that `sidecar deploy` accepted although they were not listening on any port.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub portless: BTreeSet<String>,
    /// What `sidecar deploy` has recorded about earlier releases of the project, beyond the fields
    /// above. This crate does not interpret it.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub releases: Value,
}

/// A service that may have stored data on a host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "DataService")]
pub struct StatefulService {
    /// The service's name in the Compose file.
    pub service: String,
    /// Whether the service's container is running, paused, or waiting to restart.
    pub is_running: bool,
    /// The start time of the service's container if it is running, and its exit time otherwise.
    /// Null if there is no container.
    pub last_run: Option<Timestamp>,
    /// The paths at which the service mounts data volumes.
    pub volume_paths: Vec<String>,
    /// The paths at which the service bind-mounts data directories of the host.
    pub directory_paths: Vec<String>,
}

/// A Compose service that calls, or is called by, other services on its networks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeNetworkPeer {
    /// The service's name in the Compose file.
    pub service: String,
    /// The service's networks, as named in the Compose file.
    pub networks: BTreeSet<String>,
    /// The name of the stand-in through which callers reach this service, in the generated Compose
    /// override file.
    pub stand_in: Option<String>,
    /// Whether callers connect directly to the service's containers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_direct: bool,
    /// The name of the stand-in that publishes this service's ports on the host, in the generated
    /// Compose override file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress: Option<String>,
}

impl StoredProjectPlacement {
    /// Decodes the placements (the records of which services run on this host) from these volumes,
    /// and returns the latest one of each project.
    pub fn latest_by_project<'a>(
        volumes: impl IntoIterator<Item = &'a Volume>,
    ) -> BTreeMap<String, Self> {
        let mut latest = BTreeMap::<String, Self>::new();
        for placement in volumes.into_iter().filter_map(Self::from_volume) {
            let known = latest.get(&placement.head.project);
            if known.is_none_or(|known| known.head.number < placement.head.number) {
                latest.insert(placement.head.project.clone(), placement);
            }
        }
        latest
    }

    /// Decodes a project's placement (the record of which of its services run on this host) from a
    /// volume's label; `None` if the volume holds no valid placement.
    pub fn from_volume(volume: &Volume) -> Option<Self> {
        let label: Value = sys::json::decode(volume.label(PLACEMENT_LABEL)?).ok()?;
        let head = PlacementLabelHeader::deserialize(&label).ok()?;
        let body = match head.version {
            ..=PLACEMENT_FORMAT_VERSION => {
                Some(PlacementLabelBody::deserialize(&label["choice"]).ok()?)
            }
            _ => None,
        };
        Some(Self { head, body })
    }

    /// Encodes the placement as the value of the volume label.
    pub fn to_label_value(&self) -> String {
        let mut label = serde_json::json!(self.head);
        label["choice"] = serde_json::json!(self.body);
        label.to_string()
    }
}

/// The placements stored in Docker (the records of which services of a project run on this host),
/// and the running Compose containers.
#[derive(Debug, Default)]
pub(super) struct ComposeProjects {
    pub(super) placements: BTreeMap<String, StoredProjectPlacement>,
    /// Running Compose containers, by full ID.
    containers: BTreeMap<String, Container>,
    /// Projects that have had a container created with the Compose override file of `sidecar
    /// compose`. This identifies multi-host projects deployed by version 0.4.0, which does not
    /// record in Docker which services run on a host.
    known_multi_host: BTreeSet<String>,
    /// Projects without a container that runs or waits for its first start, apart from stand-ins.
    /// A failed deploy leaves a new host in this state.
    without_callers: BTreeSet<String>,
}

impl ComposeProjects {
    /// Applies a complete listing, stopped containers included.
    pub(super) fn apply_listing<'a>(
        &mut self,
        containers: impl Iterator<Item = &'a Container> + Clone,
    ) {
        let existing =
            BTreeSet::from_iter(containers.clone().filter_map(compose::compose_project_name));
        self.known_multi_host
            .retain(|name| existing.contains(&**name));
        self.without_callers = existing.into_iter().map(str::to_owned).collect();
        self.containers.clear();
        containers.for_each(|container| self.record_container(container));
    }

    pub(super) fn record_container(&mut self, container: &Container) {
        let Some(name) = compose::compose_project_name(container) else {
            return;
        };
        if uses_override_file(container) {
            self.known_multi_host.insert(name.to_owned());
        }
        let is_stand_in = container.label(project::STAND_IN_LABEL).is_some();
        if !is_stand_in && (!container.is_stopped() || container.is_unstarted()) {
            self.without_callers.remove(name);
        }
        if !container.is_stopped() && !compose::is_one_off(container) {
            self.containers
                .insert(container.id.clone(), container.clone());
        }
    }

    pub(super) fn forget_container(&mut self, id: &str) {
        self.containers.remove(id);
    }

    /// Updates the list of project services in a container's tags, dropping the services that are
    /// no longer part of the project. The current services are taken from the record that `sidecar
    /// compose` stored in Docker.
    ///
    /// The list comes from a container label, which is not updated when a service is removed from
    /// the project. With the outdated list, a new host would mistake the project for a different
    /// one.
    pub(super) fn drop_removed_services(&self, container: &Container, tags: &mut Tags) {
        if let Some(placement) = self.placement_of(container) {
            tags.retain_compose_services(|name| placement.has_data.contains_key(name));
        }
    }

    /// Whether `sidecar deploy` accepted the container's service although it was not listening on
    /// any port ([`PlacementLabelBody::portless`]).
    pub(super) fn is_deployed_without_ports(&self, container: &Container) -> bool {
        let service = container.label(compose::SERVICE_LABEL).unwrap_or_default();
        self.placement_of(container)
            .is_some_and(|placement| placement.portless.contains(service))
    }

    fn placement_of(&self, container: &Container) -> Option<&PlacementLabelBody> {
        self.placements
            .get(compose::compose_project_name(container)?)?
            .body
            .as_ref()
    }

    pub(super) fn has_containers(&self) -> bool {
        !self.containers.is_empty()
    }

    /// Whether `sidecar compose` is known to be used on this host.
    pub(super) fn has_multi_host_project(&self) -> bool {
        !self.known_multi_host.is_empty()
    }

    pub(super) fn local_compose_status(&self) -> ComposeIssues {
        let mut by_project = BTreeMap::<&str, Vec<&Container>>::new();
        for container in self.containers.values() {
            let name = compose::compose_project_name(container).unwrap_or_default();
            by_project.entry(name).or_default().push(container);
        }
        let mut facts = ComposeIssues::default();
        for (name, containers) in by_project {
            let placement = self.placements.get(name);
            if placement.is_none() && !self.known_multi_host.contains(name) {
                continue;
            }
            let project = MultiHostProject {
                placement: placement.and_then(|placement| placement.body.as_ref()),
                is_stored: placement.is_some(),
                with_override: Vec::from_iter(
                    containers
                        .iter()
                        .copied()
                        .filter(|one| uses_override_file(one)),
                ),
            };
            facts.absent_stand_ins.extend(project.missing_stand_ins());
            facts.direct.extend(project.bypassed_stand_ins());
            for container in containers {
                facts
                    .uncovered
                    .extend(project.find_placement_mismatch(container));
                if let Some((service, known)) = project.pending_service(container) {
                    if container.healthcheck_result().is_some()
                        && !self.without_callers.contains(name)
                    {
                        facts.blocking.insert(service.clone());
                    }
                    if !project
                        .placement
                        .is_some_and(|placement| placement.has_explicit_name)
                    {
                        facts.pending.insert(service, known);
                    }
                }
                facts
                    .stand_ins
                    .extend(project::stand_in_service(container).map(str::to_owned));
            }
        }
        facts
    }
}

struct MultiHostProject<'a> {
    placement: Option<&'a PlacementLabelBody>,
    /// Whether Docker holds a placement for the project (a record of which of its services run on
    /// this host). A placement in a newer format counts too.
    is_stored: bool,
    with_override: Vec<&'a Container>,
}

impl MultiHostProject<'_> {
    fn find_placement_mismatch(
        &self,
        container: &Container,
    ) -> Option<(String, UnmanagedContainer)> {
        let service = container.label(compose::SERVICE_LABEL)?;
        let in_file = self
            .placement
            .and_then(|placement| placement.has_data.get(service).copied());
        let coverage = match self.placement {
            _ if container.label(project::STAND_IN_LABEL).is_some() => return None,
            Some(placement)
                if uses_override_file(container) && placement.tools.contains(service) =>
            {
                ServiceHostAssignment::Tool
            }
            _ if uses_override_file(container) => return None,
            Some(placement) if placement.local.contains(service) => {
                ServiceHostAssignment::PlacedHere
            }
            _ if in_file.is_some() => ServiceHostAssignment::PlacedElsewhere,
            _ if self.is_from_other_compose_file(container) => return None,
            _ if self.is_stored || !self.with_override.is_empty() => ServiceHostAssignment::Unknown,
            _ => ServiceHostAssignment::FormerPlacement,
        };
        let has_mount = || {
            container.has_data_volume()
                || in_file
                    .unwrap_or_else(|| container.mounts().iter().any(project::is_likely_data_mount))
        };
        let labelled = container
            .label(project::STATEFUL_LABEL)
            .and_then(parse_bool);
        let uncovered = UnmanagedContainer {
            container: container.display_name().to_owned(),
            has_data: labelled.unwrap_or_else(has_mount),
            placement_status: coverage,
        };
        Some((compose::qualified_service_name(container)?, uncovered))
    }

    /// Returns the services that lack a stand-in on this host. Either a caller is running but the
    /// service's stand-in is not, or the service is running but the stand-in that publishes its
    /// ports (its ingress) is not.
    fn missing_stand_ins(&self) -> Vec<String> {
        let is_absent = |service: &String| self.running_containers(service).is_empty();
        let absent = |callee: &ComposeNetworkPeer| {
            callee.stand_in.as_ref().filter(|name| is_absent(name))?;
            self.qualified_callee_name(callee)
        };
        let closed = |peer: &ComposeNetworkPeer| {
            peer.ingress.as_ref().filter(|name| is_absent(name))?;
            project::multi_host_service_name(self.running_containers(&peer.service).first()?)
                .map(str::to_owned)
        };
        let peers = self.compose_network_peers().iter();
        peers
            .filter_map(|peer| absent(peer).or_else(|| closed(peer)))
            .collect()
    }

    /// Returns the services that local containers call without a stand-in, each with the short IDs
    /// of its running containers; see [`ComposeIssues::direct`].
    fn bypassed_stand_ins(&self) -> Vec<(String, Vec<String>)> {
        let with_ids = |peer: &ComposeNetworkPeer| {
            let running = self.running_containers(&peer.service).into_iter();
            let ids = running.map(|container| docker::short_id(&container.id).to_owned());
            Some((self.qualified_callee_name(peer)?, ids.collect()))
        };
        let direct = self
            .compose_network_peers()
            .iter()
            .filter(|peer| peer.is_direct);
        direct.filter_map(with_ids).collect()
    }

    /// Returns the `PROJECT/SERVICE` name of `callee` if some container could call it, and `None`
    /// otherwise. A possible caller is a running container of another service that shares a network
    /// with `callee`.
    fn qualified_callee_name(&self, callee: &ComposeNetworkPeer) -> Option<String> {
        let mut callers = self.compose_network_peers().iter().filter(|caller| {
            caller.service != callee.service && !caller.networks.is_disjoint(&callee.networks)
        });
        let caller = callers.find_map(|caller| {
            project::multi_host_service_name(self.running_containers(&caller.service).first()?)
        })?;
        Some(format!("{}/{}", caller.split_once('/')?.0, callee.service))
    }

    fn compose_network_peers(&self) -> &[ComposeNetworkPeer] {
        self.placement.map_or(&[], |placement| &placement.peers)
    }

    /// Returns the running containers of `service` that were created with the Compose override file
    /// that `sidecar compose` generates.
    fn running_containers(&self, service: &str) -> Vec<&Container> {
        let mut containers = self.with_override.clone();
        containers.retain(|container| container.label(compose::SERVICE_LABEL) == Some(service));
        containers
    }

    fn is_from_other_compose_file(&self, container: &Container) -> bool {
        let mut siblings = self.with_override.iter().copied();
        let own = self.placement.map(|placement| &*placement.file);
        let own = own.or_else(|| siblings.find_map(first_compose_file));
        own.zip(first_compose_file(container))
            .is_some_and(|(own, other)| own != other)
    }

    /// If `container` is a stand-in that is still waiting for its service, returns that service's
    /// name and all services of the project.
    ///
    /// A stand-in with a health check is `starting` until its service first gets a route. A
    /// stand-in without a check may intentionally have no service behind it, so it only counts as
    /// waiting if the service is stateful.
    fn pending_service(&self, container: &Container) -> Option<(String, BTreeSet<String>)> {
        let name = container.label(project::STAND_IN_LABEL)?;
        let service = name.rsplit('/').next()?;
        let has_data = self
            .placement
            .is_some_and(|placement| placement.has_data.get(service) == Some(&true));
        if !container
            .healthcheck_result()
            .map_or(has_data, |result| result.is_none())
        {
            return None;
        }
        let stored = self
            .placement
            .iter()
            .flat_map(|placement| placement.has_data.keys());
        let labels = self.with_override.iter().flat_map(|sibling| {
            [project::SERVICE_LIST_LABEL, compose::SERVICE_LABEL].map(|label| sibling.label(label))
        });
        let labelled = labels.flatten().flat_map(|names| names.split(','));
        let services = stored.cloned().chain(labelled.map(str::to_owned));
        Some((name.to_owned(), services.collect()))
    }
}

/// Whether the container was created with the Compose override file that `sidecar compose`
/// generates.
pub(super) fn uses_override_file(container: &Container) -> bool {
    project::multi_host_service_name(container).is_some()
        || container.label(project::STAND_IN_LABEL).is_some()
}

fn first_compose_file(container: &Container) -> Option<&str> {
    let path = container.label(CONFIG_FILES_LABEL)?.split(',').next()?;
    path.rsplit('/').next()
}

#[cfg(test)]
mod tests;
