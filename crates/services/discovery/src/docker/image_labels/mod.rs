//! Keeps the `LABEL` lines of somebody else's image from instructing the agent.
//!
//! Docker merges an image's labels with the container's, and does not say which is which. So a
//! label with the same value as the image's counts as inherited. [`ImageLabelFilter`] removes the
//! inherited labels that do not count from a listing, before anything else reads it:
//!
//! - on every host, the command of a health check;
//! - on a closed host, the labels that join a service or receive the catalog (`rules`).
//!
//! Images in `SIDECAR_TRUSTED_IMAGES` are exempt from both. Those that were `routed` when the host
//! became closed are exempt from the second.
//!
//! A rollback snapshot has all labels of the container that it saved. The restored container is
//! therefore compared with the image that was deployed: it keeps its own labels, and a rollback does
//! not make the image's labels count. If that image is gone, all labels count.

mod problems;
mod repository;
mod routed;
mod rules;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use docker::{Container, DaemonError, DockerClient, is_image_id, short_id, with_timeout};
use problem::Problem;
use tokio::time::Instant;

pub(super) use self::problems::IgnoredLabels;
pub use self::{repository::RepositoryPattern, routed::RoutedRepositories};
use self::{repository::repository, rules::ImageLabels};
use super::{
    labels::{self, CHECK_ARGS_LABEL},
    names::ServiceNaming,
    project::ROLLBACK_SNAPSHOT_LABEL,
};

/// Delay before an image that the daemon did not describe is requested again.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time limit, per listing, for those repeated requests.
const RETRY_TIME_LIMIT: Duration = Duration::from_secs(2);

/// Which images' labels count on this host.
#[derive(Debug, Clone, Default)]
pub struct ImageLabelPolicy {
    /// The patterns of `SIDECAR_TRUSTED_IMAGES`.
    pub trusted: Vec<RepositoryPattern>,
    /// `None` on an open host, where the service labels of all images count.
    pub routed: Option<RoutedRepositories>,
}

impl ImageLabelPolicy {
    fn trusts(&self, repository: &str) -> bool {
        let mut patterns = self.trusted.iter();
        patterns.any(|pattern| pattern.matches(repository))
    }
}

/// What the daemon says about an image.
#[derive(Debug)]
enum Description {
    Known {
        labels: ImageLabels,
        references: Vec<String>,
    },
    /// The response is too long or malformed. An image can bring that about, so all labels of its
    /// containers count as inherited.
    Unreadable,
    Refused {
        cause: String,
        retry_at: Instant,
    },
}

/// The image from which a container may have inherited labels.
struct Origin {
    /// The repository by which the container names the image, or else all that have the image.
    /// Never empty: an image without a name has its short ID here.
    repositories: Vec<String>,
    description: Arc<Description>,
}

/// Removes inherited labels from listed containers. It inspects each image once, and only for
/// containers that have a label in question.
#[derive(Debug)]
pub(super) struct ImageLabelFilter {
    policy: ImageLabelPolicy,
    name_label: Option<String>,
    /// Descriptions by image ID, each with whether it was used since the last complete listing.
    images: BTreeMap<String, (Arc<Description>, bool)>,
    /// By the container's full ID.
    ignored: BTreeMap<String, IgnoredLabels>,
    /// For each repository with a running container whose image is not described, the reason.
    undescribed: BTreeMap<String, String>,
    retry_deadline: Instant,
}

impl ImageLabelFilter {
    pub(super) fn new(policy: ImageLabelPolicy, naming: &ServiceNaming) -> Self {
        Self {
            policy,
            name_label: naming.service_name_label().map(str::to_owned),
            images: BTreeMap::new(),
            ignored: BTreeMap::new(),
            undescribed: BTreeMap::new(),
            retry_deadline: Instant::now(),
        }
    }

    /// Returns the labels that were removed from the container with this full ID.
    pub(super) fn ignored(&self, id: &str) -> Option<&IgnoredLabels> {
        self.ignored.get(id)
    }

    /// Returns the warning about a container's removed labels.
    pub(super) fn ignored_problem(&self, container: &Container) -> Option<Problem> {
        let ignored = self.ignored(&container.id)?;
        (!labels::is_hidden_from_discovery(container))
            .then(|| ignored.problem(container, &self.policy.trusted))
    }

    /// Returns the warning about images whose labels count because they are unknown.
    pub(super) fn undescribed_problem(&self) -> Option<Problem> {
        let cause = self.undescribed.values().next()?;
        let repositories = Vec::from_iter(self.undescribed.keys().map(String::as_str));
        Some(problems::undescribed_problem(&repositories, cause))
    }

    /// If the host has just become closed, records the repositories that are routed by their
    /// images' labels. `containers` are all containers of the host, not filtered yet.
    pub(super) async fn record_routed(
        &mut self,
        client: &mut DockerClient,
        containers: &[Container],
    ) -> Result<(), DaemonError> {
        let Some(routed) = self.policy.routed.clone() else {
            return Ok(());
        };
        let Some(closed_at) = routed.closing_since() else {
            return Ok(());
        };
        let mut repositories = BTreeSet::new();
        for container in containers {
            if !container.is_stopped()
                && container.created <= Some(closed_at)
                && !labels::is_hidden_from_discovery(container)
                && let Some(origin) = self.find_origin(client, container).await?
            {
                let may_have_labels = match &*origin.description {
                    Description::Known { labels: image, .. } => {
                        image.keys().any(|label| self.is_service_label(label))
                    }
                    _ => self.has_service_labels(container),
                };
                if may_have_labels {
                    repositories.extend(origin.repositories);
                }
            }
        }
        routed.record(repositories).await;
        Ok(())
    }

    /// Like [`Self::filter`], and forgets all other containers and their images.
    pub(super) async fn filter_all(
        &mut self,
        client: &mut DockerClient,
        containers: &mut [Container],
    ) -> Result<(), DaemonError> {
        self.ignored.clear();
        self.undescribed.clear();
        self.retry_deadline = Instant::now() + RETRY_TIME_LIMIT;
        self.filter(client, containers).await?;
        self.images
            .retain(|_, (_, is_used)| std::mem::take(is_used));
        Ok(())
    }

    /// Removes the labels that do not count from these containers.
    ///
    /// # Errors
    /// Fails if the daemon has stopped responding. The containers must then not be used.
    pub(super) async fn filter(
        &mut self,
        client: &mut DockerClient,
        containers: &mut [Container],
    ) -> Result<(), DaemonError> {
        for container in containers {
            self.ignored.remove(&container.id);
            if let Some(origin) = self.find_origin(client, container).await? {
                self.remove_inherited(container, &origin);
            }
        }
        Ok(())
    }

    fn remove_inherited(&mut self, container: &mut Container, origin: &Origin) {
        let repository = origin.repositories[0].clone();
        let image = match &*origin.description {
            Description::Known { labels: image, .. } => image,
            Description::Unreadable => &owned_labels(container.labels()),
            Description::Refused { cause, .. } => {
                if !container.is_stopped() && !labels::is_hidden_from_discovery(container) {
                    self.undescribed.insert(repository, cause.clone());
                }
                return;
            }
        };
        let is_new = |routed: &RoutedRepositories| {
            !origin.repositories.iter().any(|name| routed.contains(name))
        };
        let mut ignored = IgnoredLabels {
            repository,
            service: Vec::new(),
            has_command: rules::has_command(container)
                && rules::own_label(container, image, CHECK_ARGS_LABEL).is_none(),
        };
        if self.policy.routed.as_ref().is_some_and(is_new) {
            let name_label = self.name_label.as_deref();
            for label in rules::inherited_service_labels(container, image, name_label) {
                let value = container.label(&label).unwrap_or_default().to_owned();
                container.set_label(&label, None);
                ignored.service.push((label, value));
            }
        }
        if ignored.has_command {
            container.set_label(CHECK_ARGS_LABEL, None);
        }
        if ignored.has_command || !ignored.service.is_empty() {
            self.ignored.insert(container.id.clone(), ignored);
        }
    }

    fn is_service_label(&self, label: &str) -> bool {
        rules::is_service_label(label, self.name_label.as_deref())
    }

    fn has_service_labels(&self, container: &Container) -> bool {
        let mut labels = container.labels();
        labels.any(|(label, _)| self.is_service_label(label))
    }

    /// Returns the image with which to compare a container; `None` if all its labels count.
    async fn find_origin(
        &mut self,
        client: &mut DockerClient,
        container: &Container,
    ) -> Result<Option<Origin>, DaemonError> {
        let may_join = self.policy.routed.is_some() && self.has_service_labels(container);
        if !may_join && !rules::has_command(container) {
            return Ok(None);
        }
        let mut reference = container.image().to_owned();
        let id = container
            .image_id
            .as_deref()
            .unwrap_or_else(|| container.image());
        if container.is_image_listed_by_id() {
            let created_with = client.image_reference_at_creation(&container.id).await;
            reference = created_with.unwrap_or(reference);
        }
        if self.policy.trusts(repository(&reference)) {
            return Ok(None);
        }
        let mut description = self.describe(client, id, &container.id).await?;
        // Any image can have this label. Only a rollback gives a container another value.
        if let Description::Known { labels: image, .. } = &*description
            && let Some(mark) = rules::own_label(container, image, ROLLBACK_SNAPSHOT_LABEL)
        {
            match mark.split_once(' ') {
                Some((id, name)) => {
                    name.clone_into(&mut reference);
                    description = self.describe(client, id, &container.id).await?;
                    if matches!(*description, Description::Refused { .. }) {
                        return Ok(None);
                    }
                }
                // A snapshot that 0.9.0 has restored.
                None if image.contains_key(ROLLBACK_SNAPSHOT_LABEL) => return Ok(None),
                None => {}
            }
        }
        let repositories = repositories(&reference, &description);
        let is_trusted = repositories.iter().any(|name| self.policy.trusts(name));
        Ok((!is_trusted).then_some(Origin {
            repositories,
            description,
        }))
    }

    /// Returns the description of the image `id`, which the container `container_id` uses.
    async fn describe(
        &mut self,
        client: &mut DockerClient,
        id: &str,
        container_id: &str,
    ) -> Result<Arc<Description>, DaemonError> {
        let now = Instant::now();
        let response = if let Some((known, is_used)) = self.images.get_mut(id) {
            *is_used = true;
            let is_due =
                matches!(**known, Description::Refused { retry_at, .. } if retry_at <= now);
            if !is_due || self.retry_deadline <= now {
                return Ok(known.clone());
            }
            with_timeout(self.retry_deadline - now, client.inspect_image(id)).await
        } else {
            match client.inspect_image(id).await {
                Ok(image) => Ok(image),
                // A daemon that restarts must not make an image's labels count. A failure is a
                // refusal only if it recurs although the daemon lists containers.
                Err(_) => {
                    client.list_running_by_id(container_id).await?;
                    client.inspect_image(id).await
                }
            }
        };
        let description = Arc::new(match response {
            Ok(image) => Description::Known {
                labels: owned_labels(image.trimmed_labels()),
                references: image.references().cloned().collect(),
            },
            Err(DaemonError::TooLong(_) | DaemonError::Decode(_)) => Description::Unreadable,
            Err(error) => Description::Refused {
                cause: error.to_string(),
                retry_at: Instant::now() + RETRY_DELAY,
            },
        });
        self.images
            .insert(id.to_owned(), (description.clone(), true));
        Ok(description)
    }
}

fn owned_labels<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> ImageLabels {
    let mut owned = ImageLabels::new();
    for (label, value) in labels {
        owned.insert(label.to_owned(), value.to_owned());
    }
    owned
}

/// See [`Origin::repositories`].
fn repositories(reference: &str, description: &Description) -> Vec<String> {
    if !is_image_id(reference) {
        return vec![repository(reference).to_owned()];
    }
    let mut names = Vec::new();
    if let Description::Known { references, .. } = description {
        names.extend(references.iter().map(|name| repository(name).to_owned()));
    }
    if names.is_empty() {
        names.push(short_id(reference.trim_start_matches("sha256:")).to_owned());
    }
    names
}
