//! The containers outside the project that share a network with its services.

use discovery::docker::project::STAND_IN;
use docker::{Description, DockerClient, EngineError, Filter};

use super::{changes::Neighbour, release::Release};

pub(super) async fn find(
    docker: &DockerClient,
    release: &Release<'_>,
) -> Result<Vec<Neighbour>, EngineError> {
    let mut neighbours = Vec::new();
    for network in release.project.networks.values() {
        let in_network: Vec<_> = match docker.network(&network.name).await {
            Err(EngineError::NotFound { .. }) => continue,
            described => described?.used_addresses().collect(),
        };
        let mut others = docker
            .describe_all(&[Filter::Running, Filter::Network(&network.name)])
            .await?;
        others.retain(|other| may_keep_addresses(other, &release.project.name));
        // A reverse proxy that reads the settings of containers follows their changes.
        for service in release
            .services()
            .filter(|name| !release.service(name).has_proxy_settings())
        {
            let all = release
                .containers(service)
                .flat_map(|container| &container.addresses);
            let addresses: Vec<_> = all
                .copied()
                .filter(|address| in_network.contains(address))
                .collect();
            if addresses.is_empty() {
                continue;
            }
            neighbours.extend(others.iter().map(|other| Neighbour {
                name: other.name().to_owned(),
                service: service.to_owned(),
                addresses: addresses.clone(),
            }));
        }
    }
    Ok(neighbours)
}

/// The containers of the project call through stand-ins, and a stand-in calls nothing.
fn may_keep_addresses(container: &Description, project: &str) -> bool {
    let label = |name| container.config.label(name);
    label("com.docker.compose.project") != Some(project) && label(STAND_IN).is_none()
}
