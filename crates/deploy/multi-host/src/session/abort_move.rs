//! Aborts a failed move on the new host. The rollback must not lose a write that the services have
//! acknowledged there.

use compose::project::LocalContainer;
use problem::Error;

use super::{
    containers,
    data::ReceivedMountData,
    deployment::HostDeployment,
    machine::{MemberAgent, SessionContext},
};

/// Stops the services that have just moved to this host, and returns `true`. If clients may already
/// have changed their data, leaves them running and returns `false`.
pub(super) async fn stop_if_unwritten(
    context: &SessionContext<impl MemberAgent>,
    deployment: &mut HostDeployment,
    received: &[ReceivedMountData],
    names: &[String],
) -> Result<bool, Error> {
    let received: Vec<_> = received
        .iter()
        .filter(|received| names.contains(&received.mount.service))
        .collect();
    let mut new = context.containers_of_services(names).await?;
    let may_have_writes = async || {
        // Unchanged files show that nothing was written, but only if the server has exited. A
        // running server may hold acknowledged writes in memory.
        let has_exited = !new.iter().any(LocalContainer::is_up);
        if has_exited && !received.is_empty() && received.iter().all(|copy| copy.is_unchanged()) {
            return false;
        }
        for container in &new {
            let Ok(service) = deployment.service(&container.service) else {
                return true;
            };
            let has_served =
                may_have_served_clients(&context.agent, &service.qualified, container).await;
            if has_served.unwrap_or(true) {
                return true;
            }
        }
        false
    };
    if may_have_writes().await {
        return Ok(false);
    }
    containers::stop_for_move(&context.docker, &new, &deployment.hooks).await?;
    // Check again, since the first client may have connected just before the stop.
    if may_have_writes().await {
        new.retain(|container| container.is_running);
        containers::start_containers(&context.docker, &new, &deployment.hooks).await?;
        return Ok(false);
    }
    for received in received {
        received.record_rollback(deployment)?;
    }
    Ok(true)
}

/// Whether a container may have served clients. Even a container that was never healthy may have:
/// while no instance passes its `healthcheck`, calls go to the instances that accept connections.
async fn may_have_served_clients(
    agent: &impl MemberAgent,
    service: &str,
    container: &LocalContainer,
) -> Result<bool, Error> {
    let was_healthy = containers::has_conclusive_check(container)
        && agent.was_recently_healthy(service, &container.id).await?;
    Ok(was_healthy
        || agent.has_received_calls(service, &container.id).await?
        || containers::accepts_unproxied_calls(container))
}
