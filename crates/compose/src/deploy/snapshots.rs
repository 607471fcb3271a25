//! Snapshots of containers that Compose is about to remove, by which they can return.
//!
//! Compose cannot leave an old container beside a new one with the same `container_name`, and `up` would start both. A snapshot
//! is an image of the container's files, with its settings in a label. It is in the engine, so it outlasts a killed command.

use std::collections::BTreeMap;

use docker::{Description, Filter};
use documents::selection::short_id;
use serde_json::{Value, json};

use super::engine::Engine;
use crate::{
    Failure,
    engine::project_label,
    failure::engine_failure,
    project::container::{LocalContainer, SERVICE},
};

/// Beginning of the names of the images.
const REPOSITORY: &str = "sidecar-previous";
/// Label with the description of the container.
const LABEL: &str = "SidecarPrevious";

/// A container as it was.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub service: String,
    image: String,
    /// Full ID and name of the container.
    id: String,
    name: String,
    /// The engine's whole description, from which the settings are copied.
    description: Value,
}

/// The snapshots of a project. They exist only during a replacement, and after a killed one.
pub async fn list(engine: &Engine) -> Result<Vec<Snapshot>, Failure> {
    let fail = |error| engine_failure("cannot list the images of this host", &error);
    let (pattern, label) = (format!("{REPOSITORY}/*"), project_label(&engine.project));
    let filters = [Filter::Reference(&pattern), Filter::Label(&label)];
    let mut snapshots = Vec::new();
    for name in engine.docker.image_names(&filters).await.map_err(fail)? {
        let image = engine.docker.image(&name).await.map_err(fail)?;
        snapshots.extend(Snapshot::parse(
            &name,
            image.label(LABEL).unwrap_or_default(),
        ));
    }
    Ok(snapshots)
}

impl Snapshot {
    fn parse(image: &str, label: &str) -> serde_json::Result<Self> {
        let container: Description = serde_json::from_slice(label.as_bytes())?;
        Ok(Self {
            service: container
                .config
                .label(SERVICE)
                .unwrap_or_default()
                .to_owned(),
            image: image.to_owned(),
            name: container.name().to_owned(),
            id: container.id,
            description: host::json::decode(label)?,
        })
    }

    /// Takes one, while the container goes on running.
    pub async fn take(engine: &Engine, container: &LocalContainer) -> Result<Self, Failure> {
        let fail = |error| engine_failure(&format!("cannot save {}", container.name), &error);
        let id = &container.id;
        let label = engine.docker.document(id).await.map_err(fail)?.to_string();
        // The tag is the version that the cluster shows.
        let tag = container.version();
        let tag = if tag.is_empty() { "latest" } else { tag };
        let repository = format!("{REPOSITORY}/{id}");
        let snapshot = Self::parse(&format!("{repository}:{tag}"), &label);
        let snapshot = snapshot.map_err(|error| fail(error.into()))?;
        let commit = engine.docker.commit(id, &repository, tag, (LABEL, &label));
        commit.await.map_err(fail)?;
        Ok(snapshot)
    }

    /// Removes the name of its image. A container that has returned keeps the content.
    pub async fn discard(&self, engine: &Engine) -> Result<(), Failure> {
        let outcome = engine.docker.remove_image(&self.image).await;
        outcome.map_err(|error| {
            engine_failure(&format!("cannot remove the image {}", self.image), &error)
        })
    }

    /// Creates and starts the container. `successors` has the new IDs of the containers that have returned before it, since it
    /// may join one of them; its own is added.
    pub async fn restore(
        &self,
        engine: &Engine,
        successors: &mut BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        let (docker, name) = (&engine.docker, &self.name);
        let fail = |error| engine_failure(&format!("cannot bring back {name}"), &error);
        let (settings, further_networks) = self.settings(successors);
        let id = docker.create(name, settings).await.map_err(fail)?;
        for (network, endpoint) in further_networks {
            docker
                .connect(&id, &network, &endpoint)
                .await
                .map_err(fail)?;
        }
        docker.start(&id).await.map_err(fail)?;
        successors.insert(self.id.clone(), id);
        Ok(())
    }

    /// The request that creates the container, and its other networks: engines before 25 accept only one there.
    fn settings(&self, successors: &BTreeMap<String, String>) -> (Value, Vec<(String, Value)>) {
        let described = &self.description;
        let short_id = short_id(&self.id);
        let mut host_settings = described["HostConfig"].to_string();
        for (old, new) in successors {
            host_settings = host_settings.replace(old, new);
        }
        let mut settings = described["Config"].clone();
        settings["HostConfig"] = host::json::decode(&host_settings).unwrap_or_default();
        settings["Image"] = json!(self.image);
        settings["Labels"][LABEL] = json!("");
        let mode = settings["HostConfig"]["NetworkMode"].as_str();
        let mode = mode.unwrap_or_default().to_owned();
        // The engine has filled these in, and rejects them from a container that joins another.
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
    fn snapshots_of_released_versions_give_their_container() {
        for (release, labels) in host::released::files("snapshot-labels.json") {
            let labels: Value = serde_json::from_str(&labels).unwrap();
            let snapshot = Snapshot::parse("saved", labels[LABEL].as_str().unwrap()).unwrap();
            let (settings, _) = snapshot.settings(&BTreeMap::new());
            assert_eq!(
                [&*snapshot.service, settings["Cmd"][1].as_str().unwrap()],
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
