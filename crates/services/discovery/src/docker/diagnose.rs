//! Lists all containers, including stopped ones, with the reason why each is not announced.
//!
//! This is a one-shot query for CLI commands, independent of the watcher.

use std::time::Duration;

use super::{compose, labels, names::ServiceNaming, project};
use docker::{Container, DaemonEndpoint, DaemonError, DockerClient, short_id, with_timeout};
use net::resolver::Resolver;
use problem::{Problem, shell_quote};

/// A container on this host, with the reason if it is not announced to the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerDiagnosis {
    /// The container's display name.
    pub name: String,
    /// The container's short ID, which is also the ID of its instance record.
    pub id: String,
    /// The name of the container's service.
    pub service: String,
    /// Whether this is a one-off container from `docker compose run`.
    pub is_one_off: bool,
    /// Why the container is not announced; `None` if it should be announced.
    pub absence: Option<Problem>,
}

/// Diagnoses all containers, in the order in which Docker lists them.
///
/// # Errors
/// Fails if the Docker daemon is unreachable or does not respond within `timeout`.
pub async fn diagnose_containers(
    endpoint: &DaemonEndpoint,
    naming: &ServiceNaming,
    resolver: &Resolver,
    timeout: Duration,
) -> Result<Vec<ContainerDiagnosis>, DaemonError> {
    let listing = async {
        let mut client = DockerClient::new(endpoint.clone(), resolver.clone());
        client.negotiate_api_version().await?;
        client.list_containers().await
    };
    let listing = with_timeout(timeout, listing).await?;
    let containers = listing.containers.iter();
    let diagnoses = containers.map(|container| ContainerDiagnosis {
        name: container.display_name().to_owned(),
        id: short_id(&container.id).to_owned(),
        service: container
            .label(project::STAND_IN_LABEL)
            .unwrap_or_else(|| naming.service_name(container))
            .to_owned(),
        is_one_off: compose::is_one_off(container),
        absence: why_not_announced(container),
    });
    Ok(diagnoses.collect())
}

/// Returns why a container is not announced: it is a one-off, a stand-in, hidden, or not running.
/// Its service name and port labels are not examined.
pub(super) fn why_not_announced(container: &Container) -> Option<Problem> {
    let (name, subject) = (
        shell_quote(container.display_name()),
        container.name_with_short_id(),
    );
    let problem = Problem::failed("docker", format!("container {subject} is not announced"));
    let (problem, state) = (problem.with_subject(subject), container.status_text());
    Some(if compose::is_one_off(container) {
        let problem = problem.with_cause("it is a one-off container of docker compose run");
        problem.with_remedy(
            "start the service with Compose's `up`; if its image is a commit of such a container, run it with \
             -l com.docker.compose.oneoff=False",
        )
    } else if let Some(service) = container.label(project::STAND_IN_LABEL) {
        let problem = problem.with_cause(format!(
            "it is a stand-in for {service}, and only forwards connections to it"
        ));
        problem
            .with_remedy("to start the service, place it on a host, and deploy the project again")
    } else if labels::is_hidden_from_discovery(container) {
        let problem = problem.with_cause("its label SidecarDiscover=false hides it");
        problem.with_remedy("recreate the container without the label")
    } else if container.is_paused() {
        problem
            .with_cause("it is paused")
            .with_command(format!("docker unpause {name}"))
    } else if container.is_restarting() {
        let problem = problem.with_cause(format!(
            "it keeps exiting and restarting, with the status {state:?}"
        ));
        problem.with_command(format!("docker logs {name}"))
    } else if !container.is_running() {
        let problem =
            problem.with_cause(format!("it is not running, and has the status {state:?}"));
        problem
            .with_remedy(format!("read `docker logs {name}`, then start it"))
            .with_command(format!("docker start {name}"))
    } else {
        return None;
    })
}
