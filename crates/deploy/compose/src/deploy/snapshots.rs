//! Snapshots of containers that Compose is about to remove, for restoring them in a rollback.
//!
//! The old container cannot simply be kept: the new one may need its `container_name`, and `up`
//! would start both. A snapshot is an image of the container's files, with the container's settings
//! in a label. It is stored in Docker, so it survives a killed command.
//!
//! A snapshot is layered on the container's image. The containerd image store deletes an image when
//! a build takes over its last tag. With that store, each container's image therefore gets an extra
//! tag.

use std::{collections::BTreeMap, path::Path};

use api_types::selection::short_id;
use discovery::docker::project::ROLLBACK_SNAPSHOT_LABEL;
use docker::{ContainerInspect, DaemonError, DockerClient, Filter};
use problem::Error;
use serde_json::{Value, json};

use crate::{
    daemon::{self, project_label},
    errors::DockerErrorContext as _,
    project::{LocalContainer, MountSource},
};

/// Name prefix of snapshot images.
const SNAPSHOT_REPOSITORY: &str = "sidecar-previous";
/// The image repository name for the tags that protect containers' images from deletion. Each tag
/// is the ID of the container that uses the image.
const PINNED_IMAGE_REPOSITORY: &str = "sidecar-in-use";

/// A saved container: an image of its files, and its settings.
#[derive(Debug, Clone, Default)]
pub struct ContainerSnapshot {
    pub(crate) container: LocalContainer,
    pub(crate) image: String,
    /// The full `docker inspect` output, from which the settings are copied.
    pub(crate) description: Value,
}

/// Lists a project's container snapshots. Snapshots exist only while a deploy replaces containers,
/// or after a deploy was killed at that point.
pub(super) async fn list_snapshots(
    docker: &DockerClient,
    project: &str,
) -> Result<Vec<ContainerSnapshot>, Error> {
    let what = "cannot list the Docker images";
    let (pattern, label) = (format!("{SNAPSHOT_REPOSITORY}/*"), project_label(project));
    let filters = [Filter::Reference(&pattern), Filter::Label(&label)];
    let mut snapshots = Vec::new();
    for name in docker.image_names(&filters).await.context(what)? {
        let image = docker.inspect_image(&name).await.context(what)?;
        snapshots.extend(ContainerSnapshot::parse(
            &name,
            image.label(ROLLBACK_SNAPSHOT_LABEL).unwrap_or_default(),
        ));
    }
    Ok(snapshots)
}

/// Whether a container has this image name because a rollback has created it.
pub(crate) fn is_restored_image(name: &str) -> bool {
    name.starts_with("sha256:") || name.split('/').next() == Some(SNAPSHOT_REPOSITORY)
}

/// Tags the images of a project's containers, so that the containerd store does not delete them.
pub async fn pin_images(docker: &DockerClient, project: &str) -> Result<(), Error> {
    let what = "cannot tag the images of the running containers for a rollback";
    if !docker
        .daemon_info()
        .await
        .context(what)?
        .has_containerd_store()
    {
        return Ok(());
    }
    let containers = daemon::list_project_containers(docker, project).await?;
    for container in containers.iter().filter(|container| !container.is_stand_in) {
        match docker
            .tag_image(&container.image_id, PINNED_IMAGE_REPOSITORY, &container.id)
            .await
        {
            // The image is already gone, which only matters if a snapshot is needed.
            Err(DaemonError::NotFound { .. }) => {}
            tagged => tagged.context(what)?,
        }
    }
    Ok(())
}

/// Removes the image tags that [`pin_images`] added for containers that no longer exist, in all
/// projects. A tag is kept if its container still has a snapshot.
pub async fn unpin_images(docker: &DockerClient) -> Result<(), Error> {
    let what = "cannot untag the images of removed containers";
    let pattern = format!("{SNAPSHOT_REPOSITORY}/*");
    let names = docker
        .image_names(&[
            Filter::Reference(PINNED_IMAGE_REPOSITORY),
            Filter::Reference(&pattern),
        ])
        .await
        .context(what)?;
    for name in &names {
        if let Some((PINNED_IMAGE_REPOSITORY, id)) = name.split_once(':')
            && !names
                .iter()
                .any(|other| other.starts_with(&format!("{SNAPSHOT_REPOSITORY}/{id}")))
            && let Err(DaemonError::NotFound { .. }) = docker.inspect_container(id).await
        {
            docker.remove_image(name).await.context(what)?;
        }
    }
    Ok(())
}

impl ContainerSnapshot {
    fn parse(image: &str, label: &str) -> serde_json::Result<Self> {
        let container: ContainerInspect = serde_json::from_slice(label.as_bytes())?;
        Ok(Self {
            container: LocalContainer::new("", &container),
            image: image.to_owned(),
            description: sys::json::decode(label)?,
        })
    }

    pub(super) async fn take(
        docker: &DockerClient,
        container: &LocalContainer,
    ) -> Result<Self, DaemonError> {
        let id = &container.id;
        let label = docker.inspect_container_json(id).await?.to_string();
        // Keep the image tag, because the cluster shows it as the service's version.
        let tag = container.image_tag();
        let tag = if tag.is_empty() { "latest" } else { tag };
        let repository = format!("{SNAPSHOT_REPOSITORY}/{id}");
        let snapshot = Self::parse(&format!("{repository}:{tag}"), &label)?;
        docker
            .commit_container(id, &repository, tag, (ROLLBACK_SNAPSHOT_LABEL, &label))
            .await?;
        Ok(snapshot)
    }

    /// Returns a snapshot that uses the container's original image, without the files that it
    /// wrote.
    pub(super) fn with_original_image(&self) -> Self {
        Self {
            image: self.container.image_id.clone(),
            ..self.clone()
        }
    }

    /// Recreates the container from this snapshot, and returns its ID. `restored_ids` maps the old
    /// IDs of already restored containers to their new IDs, and gets an entry for this container.
    pub(super) async fn create_container(
        &self,
        docker: &DockerClient,
        restored_ids: &mut BTreeMap<String, String>,
    ) -> Result<String, DaemonError> {
        let (settings, further_networks) = self.create_request(restored_ids);
        let id = docker
            .create_container(&self.container.name, settings)
            .await?;
        for (network, endpoint) in further_networks {
            docker.connect_to_network(&id, &network, &endpoint).await?;
        }
        restored_ids.extend(
            self.description["Id"]
                .as_str()
                .map(|old| (old.to_owned(), id.clone())),
        );
        Ok(short_id(&id).to_owned())
    }

    /// Returns the container's mounts for a create request. Anonymous data volumes are listed by
    /// their IDs, because Docker would otherwise create new, empty volumes.
    fn mounts(&self) -> Vec<Value> {
        let mut mounts = self.description["HostConfig"]["Mounts"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let binds = self.description["HostConfig"]["Binds"].to_string();
        for record in &self.container.records {
            if let MountSource::Anonymous(volume) = &record.source
                && !binds.contains(volume)
            {
                mounts.retain(|mount| {
                    mount["Target"].as_str().map(Path::new) != Some(Path::new(&record.path))
                });
                mounts.push(json!({ "Type": "volume", "Source": volume, "Target": record.path }));
            }
        }
        mounts
    }

    /// Returns the value of [`ROLLBACK_SNAPSHOT_LABEL`] for the restored container. It names the
    /// image that was deployed, by which the agent decides which labels count.
    fn restored_label(&self) -> String {
        let (config, id) = (&self.description["Config"], &self.container.image_id);
        let name = config["Image"].as_str().unwrap_or_default();
        // Only a restored container passes its label on. Any other may have it from its image.
        match config["Labels"][ROLLBACK_SNAPSHOT_LABEL].as_str() {
            Some(label) if is_restored_image(name) => label.to_owned(),
            _ => format!("{id} {name}"),
        }
    }

    /// Returns the body of the create request, and the additional networks to connect afterwards:
    /// Docker before 25 accepts only one network at creation.
    fn create_request(
        &self,
        restored_ids: &BTreeMap<String, String>,
    ) -> (Value, Vec<(String, Value)>) {
        let described = &self.description;
        let short_id = self.container.id.as_str();
        let mut host_settings = described["HostConfig"].to_string();
        for (old, new) in restored_ids {
            host_settings = host_settings.replace(old, new);
        }
        let mut settings = described["Config"].clone();
        settings["HostConfig"] = sys::json::decode(&host_settings).unwrap_or_default();
        settings["HostConfig"]["Mounts"] = self.mounts().into();
        // A stand-in keeps its original image: it writes no files, and the next override file uses
        // that image name.
        if !self.container.is_stand_in {
            settings["Image"] = json!(self.image);
        }
        settings["Labels"][ROLLBACK_SNAPSHOT_LABEL] = json!(self.restored_label());
        let mode = settings["HostConfig"]["NetworkMode"].as_str();
        let mode = mode.unwrap_or_default().to_owned();
        // Clear the hostname and ports that Docker filled in by itself. It rejects them when
        // creating a container that joins another's network namespace.
        if settings["Hostname"] == short_id || mode.starts_with("container:") {
            settings["Hostname"] = Value::Null;
        }
        if mode.starts_with("container:") {
            settings["ExposedPorts"] = Value::Null;
        }
        let mut further = Vec::new();
        let networks = described["NetworkSettings"]["Networks"].as_object();
        for (network, endpoint) in networks.into_iter().flatten() {
            let mut aliases = endpoint["Aliases"].as_array().cloned().unwrap_or_default();
            aliases.retain(|alias| alias != short_id);
            let mut kept = json!({ "Aliases": aliases });
            for key in ["IPAMConfig", "Links", "DriverOpts", "GwPriority"] {
                kept[key] = endpoint[key].clone();
            }
            if *network == mode || endpoint["NetworkID"] == *mode {
                settings["NetworkingConfig"]["EndpointsConfig"][network] = kept;
            } else {
                further.push((network.clone(), kept));
            }
        }
        (settings, further)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_container_names_the_deployed_image_through_further_rollbacks() {
        let labels = json!({ ROLLBACK_SNAPSHOT_LABEL: "from the image" });
        let mut config = json!({ "Image": "team/shop:1", "Labels": labels });
        for (id, uses_original) in [
            ("sha256:77", false),
            ("sha256:88", true),
            ("sha256:88", false),
        ] {
            let saved = json!({ "Image": id, "Config": config }).to_string();
            let mut snapshot = ContainerSnapshot::parse("sidecar-previous/0a:1", &saved).unwrap();
            if uses_original {
                snapshot = snapshot.with_original_image();
            }
            (config, _) = snapshot.create_request(&BTreeMap::new());
            assert_eq!(
                config["Labels"][ROLLBACK_SNAPSHOT_LABEL],
                "sha256:77 team/shop:1"
            );
        }
    }

    #[test]
    fn snapshots_of_released_versions_give_their_container() {
        for (release, labels) in sys::release_fixtures::fixture_files("snapshot-labels.json") {
            let labels: Value = serde_json::from_str(&labels).unwrap();
            let snapshot = ContainerSnapshot::parse(
                "saved",
                labels[ROLLBACK_SNAPSHOT_LABEL].as_str().unwrap(),
            )
            .unwrap();
            let (settings, _) = snapshot.create_request(&BTreeMap::new());
            assert_eq!(
                [
                    &*snapshot.container.service,
                    settings["Cmd"][1].as_str().unwrap()
                ],
                ["worker", "sleep"],
                "{release}"
            );
            assert!(
                settings["NetworkingConfig"]["EndpointsConfig"]["shop_default"].is_object(),
                "{release}"
            );
        }
    }
}
