//! The services of a failed move on their new host. A rollback must not lose a write that they have acknowledged.

use std::time::Duration;

use catalog::Status;
use compose::project::container::LocalContainer;
use docker::DockerClient;
use fleet::session::containers;
use history::Incident;
use problem::Error;

use super::{
    data::{self, Received},
    description::agent,
    parts::Parts,
};

/// All that the agents keep. The containers are new, so each of their events belongs to this move.
const HISTORY: Duration = Duration::from_secs(24 * 3600);

/// Stops the services, unless clients may have changed their data. Returns whether it did.
pub(super) async fn abort(
    docker: &DockerClient,
    parts: &mut Parts,
    received: &[Received],
    project: &str,
    hostname: &str,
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
        for service in &parts.services {
            for container in new
                .iter()
                .filter(|container| container.service == service.name)
            {
                if may_have_served(hostname, &service.qualified, container)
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
        data::record_copy(parts, &received.place, &received.path)?;
    }
    Ok(true)
}

/// Health alone does not tell: while no instance passes its `healthcheck`, calls go to those that accept connections.
async fn may_have_served(
    hostname: &str,
    service: &str,
    container: &LocalContainer,
) -> Result<bool, Error> {
    let agent = agent()?;
    let history = agent.history(HISTORY, Some(service)).await?.read()?;
    let was_healthy = containers::has_real_check(container) && history.events.iter().any(|entry| {
        matches!(&entry.event.incident, Incident::Instance { id, status: Status::Alive, .. } if *id == container.id)
    });
    // The traffic covers the last minute, and the ports the whole life of a container that still runs.
    let traffic = agent.recent_traffic(service).await?.services;
    let mut instances = traffic.iter().flat_map(|service| &service.instances);
    let has_answered =
        instances.any(|calls| calls.id == container.id && calls.total > calls.errors);
    let was_called = match agent.instance(hostname, &container.id).await {
        Err(failure) if failure.is_not_found() => false,
        detail => !detail?.called_ports.is_empty(),
    };
    Ok(was_healthy || has_answered || was_called || containers::serves_directly(container))
}
