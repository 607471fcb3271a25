//! Snapshots of containers that Compose is about to remove, by which they can return.
//!
//! Compose cannot leave an old container beside a new one with the same `container_name`, and `up` would start both. A snapshot
//! is an image of the container's files, with its settings in a label. It is in the engine, so it outlasts a killed command.
//!
//! The command line of `docker` cannot create a container from such settings, and would show their secrets to all users. So
//! this module speaks to the engine's API, through `docker system dial-stdio`.

use std::collections::BTreeMap;

use documents::selection::short_id;
use net::percent_encoded;
use serde_json::{Value, json};

use crate::{
    Failure,
    process::{ask_engine, run, run_to_end},
    programs::{LocalContainer, failure, text},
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
    /// The engine's description of the container.
    description: Value,
}

/// The snapshots of a project. They exist only during a replacement, and after a killed one.
pub async fn list(project: &str) -> Result<Vec<Snapshot>, Failure> {
    let fail = |cause: String| failure("cannot list the images of this host", &cause);
    let words = [
        "docker",
        "images",
        "--format={{.Repository}}:{{.Tag}}",
        &format!("--filter=reference={REPOSITORY}/*"),
        &format!("--filter=label=com.docker.compose.project={project}"),
    ];
    let mut snapshots = Vec::new();
    for image in run(&words, &[]).await.map_err(fail)?.lines() {
        let described = request("GET", &format!("/images/{image}/json"), &Value::Null).await;
        let described = described.map_err(fail)?;
        let description = serde_json::from_str(text(&described["Config"]["Labels"][LABEL]));
        snapshots.extend(description.map(|description| Snapshot::new(image, description)));
    }
    Ok(snapshots)
}

impl Snapshot {
    fn new(image: &str, description: Value) -> Self {
        Self {
            service: text(&description["Config"]["Labels"]["com.docker.compose.service"])
                .to_owned(),
            image: image.to_owned(),
            description,
        }
    }

    /// Takes one, while the container goes on running.
    pub async fn take(container: &LocalContainer) -> Result<Self, Failure> {
        let fail = |cause: String| failure(&format!("cannot save {}", container.name), &cause);
        let id = &container.id;
        let described = request("GET", &format!("/containers/{id}/json"), &Value::Null).await;
        let description = described.map_err(fail)?;
        // The tag is the version that the cluster shows.
        let tag = container.version();
        let tag = if tag.is_empty() { "latest" } else { tag };
        let path = format!("/commit?container={id}&pause=false&repo={REPOSITORY}/{id}&tag={tag}");
        let labels = json!({ "Labels": { LABEL: description.to_string() } });
        request("POST", &path, &labels).await.map_err(fail)?;
        Ok(Self::new(&format!("{REPOSITORY}/{id}:{tag}"), description))
    }

    /// Removes the name of its image. A container that has returned keeps the content.
    pub async fn discard(&self) -> Result<(), Failure> {
        let outcome = run_to_end(&["docker", "rmi", "--force", &self.image]).await;
        outcome.map_err(|cause| failure(&format!("cannot remove the image {}", self.image), &cause))
    }

    /// Creates and starts the container. `successors` has the new IDs of the containers that have returned before it, since it
    /// may join one of them; its own is added.
    pub async fn restore(&self, successors: &mut BTreeMap<String, String>) -> Result<(), Failure> {
        let name = text(&self.description["Name"]).trim_start_matches('/');
        let fail = |cause: String| failure(&format!("cannot bring back {name}"), &cause);
        let (settings, further_networks) = self.settings(successors);
        let path = format!("/containers/create?name={}", percent_encoded(name));
        let created = request("POST", &path, &settings).await.map_err(fail)?;
        let id = text(&created["Id"]);
        for (network, endpoint) in further_networks {
            let path = format!("/networks/{}/connect", percent_encoded(&network));
            let connection = json!({ "Container": id, "EndpointConfig": endpoint });
            request("POST", &path, &connection).await.map_err(fail)?;
        }
        run_to_end(&["docker", "start", id]).await.map_err(fail)?;
        successors.insert(text(&self.description["Id"]).to_owned(), id.to_owned());
        Ok(())
    }

    /// The request that creates the container, and its other networks: engines before 25 accept only one there.
    fn settings(&self, successors: &BTreeMap<String, String>) -> (Value, Vec<(String, Value)>) {
        let described = &self.description;
        let short_id = short_id(text(&described["Id"]));
        let mut host_settings = described["HostConfig"].to_string();
        for (old, new) in successors {
            host_settings = host_settings.replace(old, new);
        }
        let mut settings = described["Config"].clone();
        settings["HostConfig"] = serde_json::from_str(&host_settings).unwrap_or_default();
        settings["Image"] = json!(self.image);
        settings["Labels"][LABEL] = json!("");
        let mode = text(&settings["HostConfig"]["NetworkMode"]).to_owned();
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

/// Sends one request to the engine's API, and returns its document.
async fn request(method: &str, path: &str, body: &Value) -> Result<Value, String> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    // With version 1.0, the response has no chunks and ends with the connection.
    let request = format!(
        "{method} {path} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let response = ask_engine(request.as_bytes()).await?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    let document: Value = serde_json::from_str(body).unwrap_or_default();
    match head.split(' ').nth(1) {
        Some(status) if status.starts_with('2') => Ok(document),
        Some(status) => Err(format!(
            "{} (engine, status {status})",
            text(&document["message"])
        )),
        None => Err("the engine does not answer".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_of_released_versions_give_their_container() {
        for (release, labels) in host::released::files("snapshot-labels.json") {
            let labels: Value = serde_json::from_str(&labels).unwrap();
            let snapshot =
                Snapshot::new("saved", serde_json::from_str(text(&labels[LABEL])).unwrap());
            let (settings, _) = snapshot.settings(&BTreeMap::new());
            assert_eq!(
                [&*snapshot.service, text(&settings["Cmd"][1])],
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
