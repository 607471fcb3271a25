//! Stores a host's placement (which of a project's services run on it) in the labels of a Docker
//! volume, so that it outlives the project directory. `discovery::docker::placement` defines the
//! format.
//!
//! Storing a placement changes no container.

use std::{collections::BTreeSet, path::Path};

use discovery::docker::placement::{
    ComposeNetworkPeer, PLACEMENT_FORMAT_VERSION, PLACEMENT_LABEL, PlacementLabelBody,
    PlacementLabelHeader, StatefulService, StoredProjectPlacement, VOLUME_PREFIX,
};
use docker::{DockerClient, Filter, with_timeout};
use problem::Error;
use serde::Deserialize as _;
use serde_json::json;

use super::list_volumes;
use crate::{
    compose_cli::process::COMMAND_TIMEOUT,
    errors::{DockerErrorContext as _, command_error},
    plan::{Placement, Plan, links::stand_in_name_for_links},
    project::{LocalContainer, MountSource, Project, SavedContainerMetadata},
};

/// Reads and writes one project's placement: the record of which services run on this host. It is
/// kept in the labels of a Docker volume.
#[derive(Debug)]
pub struct PlacementStore {
    docker: DockerClient,
    volumes: Vec<String>,
    latest: Option<StoredProjectPlacement>,
}

impl PlacementStore {
    pub async fn open(docker: &DockerClient, project: &str) -> Result<Self, Error> {
        let mut described = list_volumes(docker, &[Filter::Label(PLACEMENT_LABEL)]).await?;
        described.retain(|volume| {
            StoredProjectPlacement::from_volume(volume)
                .is_some_and(|placement| placement.head.project == project)
        });
        Ok(Self {
            docker: docker.clone(),
            volumes: described.iter().map(|volume| volume.name.clone()).collect(),
            latest: StoredProjectPlacement::latest_by_project(&described).remove(project),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.latest.is_none()
    }

    /// Returns the stored record of which services run on this host. A record in a newer format is
    /// an error, so that it is never overwritten.
    pub fn placement(&self) -> Result<Option<Placement>, Error> {
        let Some(StoredProjectPlacement { head, body }) = &self.latest else {
            return Ok(None);
        };
        let unreadable = || {
            let what = format!(
                "cannot read the stored list of the host's services for {}",
                head.project
            );
            let cause = format!(
                "expected format version {PLACEMENT_FORMAT_VERSION}, got {}; upgrade sidecar on the host, or run \
                 `sidecar compose --off` on it to start over",
                head.version
            );
            command_error(&what, &cause)
        };
        let body = body.as_ref().ok_or_else(unreadable)?;
        let placement = Placement::deserialize(&body.decisions);
        placement.map(Some).map_err(|_| unreadable())
    }

    pub(crate) fn stored_placement_body(&self) -> Option<&PlacementLabelBody> {
        self.latest.as_ref()?.body.as_ref()
    }

    /// Stores which services run on this host, and the plan's other decisions. The state that
    /// `sidecar deploy` keeps in the same volume for its next run is preserved.
    pub async fn save(&self, plan: &Plan<'_>, first_file: &Path) -> Result<(), Error> {
        self.replace_stored_placement(
            &plan.project.name,
            self.updated_placement_body(plan, first_file),
        )
        .await
    }

    /// Whether the placement of a plan is stored already.
    pub(crate) fn has_stored_placement_of(&self, plan: &Plan<'_>) -> bool {
        self.stored_placement_body().is_some_and(|stored| {
            *stored == self.updated_placement_body(plan, stored.file.as_ref())
        })
    }

    fn updated_placement_body(&self, plan: &Plan<'_>, first_file: &Path) -> PlacementLabelBody {
        let mut body = placement_body(plan, first_file);
        if let Some(earlier) = self.stored_placement_body() {
            body.releases = earlier.releases.clone();
            body.portless = &earlier.portless & &body.local;
            body.portless
                .retain(|name| plan.project.declared_and_implied_ports(name).is_empty());
        }
        body
    }

    /// Stores `placement` (which services belong on this host) for a project that has no containers
    /// left. The state that `sidecar deploy` kept for its next run is dropped.
    pub async fn store_without_records(&self, placement: &Placement) -> Result<(), Error> {
        let earlier = self.stored_placement_body().cloned().unwrap_or_default();
        let body = PlacementLabelBody {
            file: earlier.file,
            has_data: earlier.has_data,
            local: placement.services.clone(),
            decisions: json!(placement),
            data: data_inventory_entries(placement),
            ..PlacementLabelBody::default()
        };
        self.replace_stored_placement(&placement.project, body)
            .await
    }

    /// Saves the facts about these containers in the stored placement, replacing earlier entries
    /// for the same services. Does nothing for a project that only plain Compose has deployed.
    pub async fn save_container_metadata(
        &self,
        containers: Vec<SavedContainerMetadata>,
    ) -> Result<(), Error> {
        let (Some(mut placement), Some(earlier)) =
            (self.placement()?, self.stored_placement_body())
        else {
            return Ok(());
        };
        let saved = &mut placement.saved_containers;
        saved.retain(|old| containers.iter().all(|new| new.service != old.service));
        saved.extend(containers);
        let body = PlacementLabelBody {
            decisions: json!(placement),
            data: data_inventory_entries(&placement),
            ..earlier.clone()
        };
        self.replace_stored_placement(&placement.project, body)
            .await
    }

    /// Stores `body` in a new volume, and only then removes the old volumes.
    pub(crate) async fn replace_stored_placement(
        &self,
        project: &str,
        body: PlacementLabelBody,
    ) -> Result<(), Error> {
        let body = Some(body);
        let number = match &self.latest {
            Some(latest) if latest.body == body => return Ok(()),
            Some(latest) => latest.head.number.saturating_add(1),
            None => 1,
        };
        let project = project.to_owned();
        let name = format!("{VOLUME_PREFIX}{project}.{number}");
        let head = PlacementLabelHeader {
            version: PLACEMENT_FORMAT_VERSION,
            project,
            number,
        };
        let label = StoredProjectPlacement { head, body }.to_label_value();
        with_timeout(
            COMMAND_TIMEOUT,
            self.docker
                .create_volume(&name, &[(PLACEMENT_LABEL, &label)]),
        )
        .await
        .context("cannot create the Docker volume that records the host's services")?;
        self.clear().await
    }

    /// Removes the volumes that existed when the store was opened.
    pub async fn clear(&self) -> Result<(), Error> {
        for volume in &self.volumes {
            with_timeout(COMMAND_TIMEOUT, self.docker.remove_volume(volume))
                .await
                .context(
                    "cannot remove the Docker volume that recorded the host's previous services",
                )?;
        }
        Ok(())
    }
}

fn placement_body(plan: &Plan<'_>, first_file: &Path) -> PlacementLabelBody {
    let owned = |name: &&str| (*name).to_owned();
    let kept = &plan.placement.kept_tools;
    let tools = plan.tools.iter().filter(|name| !kept.contains(**name));
    let services = plan.project.services.iter();
    let file = first_file.file_name().unwrap_or_default();
    let mut body = PlacementLabelBody {
        file: file.to_string_lossy().into_owned(),
        has_explicit_name: plan.project.has_explicit_name,
        local: plan.local.iter().map(owned).chain(kept.clone()).collect(),
        tools: tools.map(owned).collect(),
        has_data: services
            .map(|(name, service)| (name.clone(), service.is_stateful()))
            .collect(),
        decisions: json!(plan.placement),
        data: data_inventory_entries(&plan.placement),
        ..PlacementLabelBody::default()
    };
    for (name, service) in &plan.project.services {
        let stand_in =
            stand_in_name_for_links(plan, name).filter(|_| plan.is_in_running_project(name));
        if stand_in.is_some() || plan.local.contains(name.as_str()) {
            let networks = service.networks.keys().cloned().collect();
            body.peers.push(ComposeNetworkPeer {
                service: name.clone(),
                networks,
                stand_in,
                is_direct: plan.is_local_and_direct(name) && service.replicas() > 0,
                ingress: plan.has_ingress(name).then(|| plan.ingress_name(name)),
            });
        }
    }
    body
}

/// Returns this host's inventory of service data, with one entry per mount. Other hosts read it to
/// learn where a service's data is.
pub(crate) fn data_inventory_entries(placement: &Placement) -> Vec<StatefulService> {
    let present = placement.records.iter().filter(|record| !record.is_former);
    let services = present.map(|record| {
        let saved = placement
            .saved_containers
            .iter()
            .filter(|saved| saved.service == record.service);
        let mut service = StatefulService {
            service: record.service.clone(),
            last_run: saved.filter_map(|saved| saved.last_run).max(),
            ..StatefulService::default()
        };
        match record.source {
            MountSource::Path(_) => service.directory_paths.push(record.path.clone()),
            MountSource::Volume(_) | MountSource::Anonymous(_) => {
                service.volume_paths.push(record.path.clone());
            }
        }
        service
    });
    services.collect()
}

/// Returns the placement of the previous run: which services it put on this host, and its other
/// decisions. Does no I/O.
///
/// The copy stored in Docker is preferred, since the one in the override file may come from an
/// earlier project directory or another host. Version 0.4.0 writes only the file. If the file is
/// gone, the placement may still be inferred from the containers.
pub fn last_placement(
    in_file: Option<Placement>,
    stored: Option<Placement>,
    project: &Project,
    containers: &[LocalContainer],
) -> Option<Placement> {
    let mut placement = match (in_file, stored) {
        (Some(in_file), _) if in_file.is_from_version_0_4_0() => in_file,
        (in_file, stored) => stored
            .or(in_file)
            .or_else(|| placement_from_containers(project, containers))?,
    };
    let has_returned = |name: &String| project.services.contains_key(name);
    let returned = placement.missing.extract_if(.., has_returned);
    placement.services.extend(returned);
    Some(placement)
}

/// Infers from the containers which services the previous run put on this host. This works only if
/// all containers were created with the override file.
fn placement_from_containers(
    project: &Project,
    containers: &[LocalContainer],
) -> Option<Placement> {
    if containers.is_empty() || containers.iter().any(LocalContainer::is_unmanaged) {
        return None;
    }
    let mut placement = Placement {
        project: project.name.clone(),
        ..Placement::default()
    };
    for container in containers {
        let name = &container.service;
        let Some(service) = project.services.get(name) else {
            let doubled = name.strip_suffix("-stand-in");
            placement.doubled.extend(doubled.map(str::to_owned));
            continue;
        };
        let is_tool = !service.profiles.is_empty() && !container.is_running;
        if container.is_stand_in || is_tool || project.is_job(name) {
            continue;
        }
        placement.services.insert(name.clone());
        placement.announced = BTreeSet::from_iter(container.announced.iter().cloned());
        if container.is_http && service.label("ProxyMode").is_none() {
            placement.http.insert(name.clone());
        }
        if container.is_accepted_copy {
            placement.copies.insert(name.clone());
        }
    }
    Some(placement)
}

#[cfg(test)]
mod tests {
    use sys::release_fixtures::assert_messages_round_trip;

    use super::*;
    use crate::deploy::record::StateForNextDeploy;

    #[test]
    fn choices_of_released_versions_are_read_and_written() {
        let names = [
            "choice-labels.json",
            "up-choice-labels.json",
            "down-choice-labels.json",
            "pending-choice-labels.json",
        ];
        for (release, text) in names
            .into_iter()
            .flat_map(sys::release_fixtures::fixture_files)
        {
            let labels: serde_json::Value = serde_json::from_str(&text).unwrap();
            let volume = serde_json::from_value(json!({ "Labels": labels })).unwrap();
            let stored = StoredProjectPlacement::from_volume(&volume).unwrap();
            assert_eq!(
                stored.to_label_value(),
                labels[PLACEMENT_LABEL],
                "{release}"
            );
            let body = stored.body.unwrap();
            assert_messages_round_trip::<Placement>([body.decisions.to_string()]);
            assert_messages_round_trip::<Option<StateForNextDeploy>>([body.releases.to_string()]);
        }
    }
}
