//! Lists the images that the services of multi-host projects are running. Service records only hold
//! the tag, which can stay the same across releases.

use docker::{Container, DaemonError, DockerClient, short_id};
use serde::{Deserialize, Serialize};

use super::{compose, labels, project};

/// Maximum number of services whose images are listed. Each image needs an inspection.
const LISTED_IMAGES_MAX: usize = 128;
/// Maximum number of digests of an image.
const DIGESTS_PER_IMAGE_MAX: usize = 4;

/// The image of a service's newest container on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceImage {
    /// The service's name, as `PROJECT/SERVICE`.
    pub service: String,
    /// The Compose project name.
    pub project: String,
    /// Short ID of the image.
    pub id: String,
    /// The image's digests, as `REPOSITORY@DIGEST`. Unlike the ID, these are the same for all
    /// architectures and image stores.
    pub digests: Vec<String>,
    /// Whether Compose built the image.
    pub is_built: bool,
}

/// Returns the image of each running service.
///
/// # Errors
/// Fails if the Docker daemon does not respond.
pub async fn running_images(client: &DockerClient) -> Result<Vec<ServiceImage>, DaemonError> {
    let containers = client.list_with_label(project::SERVICE_NAME_LABEL).await?;
    let mut images = Vec::new();
    for container in newest_per_service(&containers) {
        let id = container.image_id.as_deref().unwrap_or_default();
        let image = match client.inspect_image(id).await {
            // The image may no longer exist, because a new build has replaced it.
            Err(DaemonError::NotFound { .. }) => None,
            image => Some(image?),
        };
        let is_built = image
            .as_ref()
            .is_some_and(|image| image.label(compose::PROJECT_LABEL).is_some());
        let mut digests = image
            .and_then(|image| image.repo_digests)
            .unwrap_or_default();
        digests.truncate(DIGESTS_PER_IMAGE_MAX);
        images.push(ServiceImage {
            service: project::multi_host_service_name(container)
                .unwrap_or_default()
                .to_owned(),
            project: compose::compose_project_name(container)
                .unwrap_or_default()
                .to_owned(),
            id: short_id(id.trim_start_matches("sha256:")).to_owned(),
            digests,
            is_built,
        });
    }
    Ok(images)
}

/// Returns the newest running container of each service, sorted by service name.
fn newest_per_service(containers: &[Container]) -> Vec<&Container> {
    let mut newest: Vec<&Container> = Vec::new();
    for container in containers {
        let is_instance = !container.is_stopped()
            && !compose::is_one_off(container)
            && !labels::is_hidden_from_discovery(container);
        if !is_instance
            || container.image_id.is_none()
            || compose::compose_project_name(container).is_none()
        {
            continue;
        }
        match newest.binary_search_by_key(&project::multi_host_service_name(container), |other| {
            project::multi_host_service_name(other)
        }) {
            Ok(index) if newest[index].created < container.created => newest[index] = container,
            Ok(_) => {}
            Err(index) => newest.insert(index, container),
        }
    }
    newest.truncate(LISTED_IMAGES_MAX);
    newest
}
