//! A *forwarder* container takes over a temporary IP address of a service, and forwards connections
//! for callers that have cached that address.
//!
//! It has none of Compose's labels, so neither Compose nor a script mistakes it for a container of
//! the service.

use std::{collections::BTreeSet, net::IpAddr};

use discovery::docker::project::ADDRESS_FORWARDER_LABEL;
use docker::{Container, ContainerInspect, DaemonError, DockerClient, Filter};
use problem::Error;
use serde_json::json;

use super::{image, inspect_containers};
use crate::stand_in::FORWARDER_SUBCOMMAND;

#[derive(Debug)]
pub struct ForwarderSpec<'a> {
    pub(crate) service: &'a str,
    pub(crate) network: &'a str,
    /// The IP address that the forwarder should get, which also makes its name unique.
    pub(crate) address: IpAddr,
    /// The addresses of the service's containers in that network.
    pub(crate) targets: &'a [IpAddr],
    pub(crate) ports: &'a BTreeSet<u16>,
}

impl ForwarderSpec<'_> {
    /// Starts the forwarder, and returns its container ID.
    pub(crate) async fn start(
        &self,
        docker: &DockerClient,
        project: &str,
    ) -> Result<String, DaemonError> {
        let mut command = vec![
            image::BINARY_PATH_IN_IMAGE.to_owned(),
            FORWARDER_SUBCOMMAND.to_owned(),
        ];
        command.extend(self.targets.iter().map(ToString::to_string));
        command.extend(self.ports.iter().map(ToString::to_string));
        let settings = json!({
            "Image": image::FORWARDER_IMAGE,
            "Cmd": command,
            "StopSignal": "SIGKILL",
            "Labels": {
                ADDRESS_FORWARDER_LABEL: format!("{project}/{}", self.service),
                "SidecarDiscover": "false",
                "traefik.enable": "false",
            },
            "HostConfig": {
                "NetworkMode": self.network,
                "AutoRemove": true,
                "CapDrop": ["ALL"],
                "CapAdd": ["NET_BIND_SERVICE"],
            },
        });
        // Replace the address's separators for use in the container name. Docker's DNS would treat
        // a name with a dot as a domain.
        let address = self.address.to_string().replace(['.', ':'], "-");
        let id = docker
            .create_container(&format!("sidecar-forwarder-{address}"), settings)
            .await?;
        if let Err(error) = docker.start_container(&id).await {
            // Ignore errors: with `AutoRemove`, Docker has usually removed the container already.
            let _ = docker.remove_container(&id).await;
            return Err(error);
        }
        Ok(id)
    }
}

/// Returns the project and the service of a forwarder; `None` for any other container.
pub(crate) fn forwarded_service(container: &Container) -> Option<(&str, &str)> {
    parse_label(container.label(ADDRESS_FORWARDER_LABEL)?)
}

fn parse_label(value: &str) -> Option<(&str, &str)> {
    value.split_once('/')
}

pub async fn list_project_forwarders(
    docker: &DockerClient,
    project: &str,
) -> Result<Vec<ContainerInspect>, Error> {
    let mut all = inspect_containers(docker, &[Filter::Label(ADDRESS_FORWARDER_LABEL)]).await?;
    all.retain(|container| {
        container
            .config
            .label(ADDRESS_FORWARDER_LABEL)
            .and_then(parse_label)
            .is_some_and(|(own, _)| own == project)
    });
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A forwarder outlasts the deploy that started it, and so may meet a later version.
    #[test]
    fn forwarders_of_released_versions_are_recognised() {
        for (release, text) in sys::release_fixtures::fixture_files("forwarder-labels.json") {
            let labels: serde_json::Value = serde_json::from_str(&text).unwrap();
            let label = labels[ADDRESS_FORWARDER_LABEL].as_str();
            assert_eq!(
                label.and_then(parse_label),
                Some(("blog", "app")),
                "{release}"
            );
        }
    }
}
