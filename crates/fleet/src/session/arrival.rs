//! The services of a failed move on their new host. A rollback must not lose a write that they have acknowledged.

use compose::project::LocalContainer;
use docker::DockerClient;
use problem::Error;

use super::{containers, data, data::Received, deployment::Deployment, member::Member};

/// Stops the services, unless clients may have changed their data. Returns whether it did.
pub(super) async fn abort(
    docker: &DockerClient,
    deployment: &mut Deployment,
    received: &[Received],
    project: &str,
    agent: &impl Member,
    names: &[String],
) -> Result<bool, Error> {
    let received: Vec<_> = received
        .iter()
        .filter(|received| names.contains(&received.place.service))
        .collect();
    let mut new = containers::of_services(docker, project, names).await?;
    let may_have_writes = async || {
        // A running server may hold acknowledged writes in memory.
        let has_exited = !new.iter().any(LocalContainer::is_up);
        if has_exited && !received.is_empty() && received.iter().all(|copy| copy.is_unchanged()) {
            return false;
        }
        for service in &deployment.services {
            for container in new
                .iter()
                .filter(|container| container.service == service.name)
            {
                if may_have_served(agent, &service.qualified, container)
                    .await
                    .unwrap_or(true)
                {
                    return true;
                }
            }
        }
        false
    };
    if may_have_writes().await {
        return Ok(false);
    }
    containers::stop(docker, &new).await?;
    // The first client may have arrived just before the stop.
    if may_have_writes().await {
        new.retain(|container| container.is_running);
        containers::start(docker, &new).await?;
        return Ok(false);
    }
    for received in received {
        data::record_copy(deployment, &received.place, &received.path)?;
    }
    Ok(true)
}

/// Health alone does not tell: while no instance passes its `healthcheck`, calls go to those that accept connections.
async fn may_have_served(
    agent: &impl Member,
    service: &str,
    container: &LocalContainer,
) -> Result<bool, Error> {
    let was_healthy =
        containers::has_real_check(container) && agent.was_healthy(service, &container.id).await?;
    Ok(was_healthy
        || agent.was_called(service, &container.id).await?
        || containers::serves_directly(container))
}
