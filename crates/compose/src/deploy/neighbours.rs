//! The containers that share a network with a service, and call it without a stand-in: those outside the project, and with the
//! label `SidecarDirect` also those inside.

use discovery::docker::{compose::SERVICE, project::STAND_IN};
use docker::{Description, DockerClient, EngineError, Filter};

use super::{changes::Neighbour, release::Release};

pub(super) async fn find(
    docker: &DockerClient,
    release: &Release<'_>,
) -> Result<Vec<Neighbour>, EngineError> {
    let mut neighbours = Vec::new();
    for network in release.project.networks.values() {
        let described = match docker.network(&network.name).await {
            Err(EngineError::NotFound { .. }) => continue,
            described => described?,
        };
        let in_network: Vec<_> = described.used_addresses().collect();
        let bridge = (described.driver == "bridge").then_some(&network.name);
        let others = docker
            .describe_all(&[Filter::Running, Filter::Network(&network.name)])
            .await?;
        for service in release.services() {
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
            let callers = others
                .iter()
                .filter(|other| may_keep_address(release, other, service));
            neighbours.extend(callers.map(|other| Neighbour {
                name: other.name().to_owned(),
                service: service.to_owned(),
                bridge: bridge.cloned(),
                addresses: addresses.clone(),
            }));
        }
    }
    Ok(neighbours)
}

fn may_keep_address(release: &Release<'_>, container: &Description, service: &str) -> bool {
    let label = |name| container.config.label(name);
    if label(STAND_IN).is_some() {
        return false;
    }
    if label("com.docker.compose.project") == Some(&release.project.name) {
        return release.is_direct(service) && label(SERVICE) != Some(service);
    }
    // A reverse proxy that reads the settings of containers follows their changes.
    !release.service(service).has_proxy_settings()
}
