//! Handles a data move on the old host: stopping the services, recording the new host as their home
//! (the holder of their data), and rolling back.
//!
//! The old host records the new home itself. So even if the connection is lost, it knows whether
//! the move took effect or its containers must restart.

use std::{collections::BTreeMap, time::Duration};

use api_types::WaitOutcome;
use catalog::HomeReason;
use compose::{
    daemon::tasks_writing_to,
    project::{LocalContainer, hooks::ServiceHooks},
    rules::ServiceDataPresence,
};
use docker::DockerClient;
use problem::{CommandExitCode, Error};

use super::{
    containers,
    deployment::HostDeployment,
    machine::{MemberAgent, SessionContext},
};
use crate::{messages::DataMount, plan::moves::running_tasks_problem};

/// How long the rollback of a data move waits for a restarted container to become healthy and get
/// traffic.
const ROLLBACK_ROUTING_TIMEOUT: Duration = Duration::from_secs(60);

/// The services that this session has stopped in order to move their data to another host.
#[derive(Default)]
pub(super) struct ServicesStoppedForMove {
    services: Vec<DepartingService>,
    hooks: BTreeMap<String, ServiceHooks>,
}

struct DepartingService {
    name: String,
    /// The service's name in the cluster.
    qualified: String,
    /// The service's containers that were running before the move stopped them.
    containers: Vec<LocalContainer>,
    /// Whether the service is stateful. This is false if only a configuration file moves with the
    /// service. In that case the cluster records no home for the service.
    is_stateful: bool,
    home: DataHomeMoveState,
}

#[derive(PartialEq, Eq)]
enum DataHomeMoveState {
    ThisHost,
    /// The agent was asked to make this other host the home, and may have done so.
    Requested(String),
    Moved,
}

impl ServicesStoppedForMove {
    pub(super) async fn stop(
        &mut self,
        context: &SessionContext<impl MemberAgent>,
        deployment: &HostDeployment,
        names: &[String],
    ) -> Result<(), Error> {
        let mut running = context.containers_of_services(names).await?;
        running.retain(|container| container.is_running);
        for name in names {
            let service = deployment.service(name)?;
            let own = running.iter().filter(|own| own.service == *name);
            self.services.push(DepartingService {
                name: name.clone(),
                qualified: service.qualified.clone(),
                is_stateful: service.data != ServiceDataPresence::None,
                containers: own.cloned().collect(),
                home: DataHomeMoveState::ThisHost,
            });
        }
        self.hooks.clone_from(&deployment.hooks);
        let warnings = containers::stop_for_move(&context.docker, &running, &self.hooks).await?;
        context.console.warn(warnings);
        Ok(())
    }

    /// Fails if a task can write to the data of a stopped service. It may have started after the
    /// preflight checks.
    pub(super) async fn require_no_task(
        &self,
        docker: &DockerClient,
        host: &str,
        mount: &DataMount,
    ) -> Result<(), Error> {
        if self
            .services
            .iter()
            .any(|service| service.name == mount.service)
            && let tasks = tasks_writing_to(docker, &mount.source).await?
            && !tasks.is_empty()
        {
            return Err(running_tasks_problem(mount, host, &tasks).into());
        }
        Ok(())
    }

    pub(super) async fn hand_over_home_to(
        &mut self,
        host: &str,
        agent: &impl MemberAgent,
    ) -> Result<(), Error> {
        let mut is_confirmed = true;
        for service in self
            .services
            .iter_mut()
            .filter(|service| service.home == DataHomeMoveState::ThisHost)
        {
            if !service.is_stateful {
                service.home = DataHomeMoveState::Moved;
                continue;
            }
            service.home = DataHomeMoveState::Requested(host.to_owned());
            let change = agent
                .set_data_home(&service.qualified, host, HomeReason::Move, true)
                .await?;
            service.home = DataHomeMoveState::Moved;
            is_confirmed &= change.unconfirmed.iter().all(|other| other != host);
        }
        if !is_confirmed {
            return Err(Error::msg(format!(
                "the data was copied to {host}, but the sidecar agent on {host} did not confirm \
                 the move, so the moved services are still stopped; run the command again to \
                 start them"
            ))
            .with_exit_code(CommandExitCode::Unconfirmed));
        }
        Ok(())
    }

    /// Rolls back a data move: records this host as the services' home again, and waits until their
    /// old containers serve traffic. Returns the services whose old containers no longer exist.
    pub(super) async fn revert_move(
        &mut self,
        context: &SessionContext<impl MemberAgent>,
        hostname: &str,
        names: &[String],
    ) -> Result<Vec<String>, Error> {
        let (agent, mut old) = (&context.agent, Vec::new());
        for service in self
            .services
            .extract_if(.., |service| names.contains(&service.name))
        {
            if service.is_stateful {
                agent
                    .set_data_home(&service.qualified, hostname, HomeReason::Move, true)
                    .await?;
            }
            old.extend(service.containers);
        }
        let present = context.containers_of_services(names).await?;
        let gone = old.extract_if(.., |container| {
            present.iter().all(|other| other.id != container.id)
        });
        let gone = gone.map(|container| container.service).collect();
        containers::start_containers(&context.docker, &old, &self.hooks).await?;
        // Wait only for containers with sidecar's labels, since the agent does not know those of
        // plain Compose.
        for LocalContainer { id, name, .. } in old.iter().filter(|container| container.has_labels) {
            let waited = agent
                .wait_until_routed(id, ROLLBACK_ROUTING_TIMEOUT)
                .await?;
            if !matches!(
                waited.outcome,
                WaitOutcome::Confirmed | WaitOutcome::Unconfirmed
            ) {
                return Err(Error::msg(format!(
                    "{name} was restarted, but is not healthy yet, so check `docker logs {name}` first"
                )));
            }
        }
        Ok(gone)
    }

    /// At the end of a session, restarts the stopped services whose data was not handed over to
    /// another host.
    pub(super) async fn restart_unmoved_services(
        self,
        context: &SessionContext<impl MemberAgent>,
    ) -> Result<(), Error> {
        let mut staying = Vec::new();
        for service in self.services {
            let has_moved = match service.home {
                DataHomeMoveState::ThisHost => false,
                DataHomeMoveState::Requested(host) => {
                    let homes = context.agent.homes().await?;
                    homes
                        .for_service(&service.qualified)
                        .is_some_and(|home| home.host == host)
                }
                DataHomeMoveState::Moved => true,
            };
            if !has_moved {
                staying.extend(service.containers);
            }
        }
        containers::start_containers(&context.docker, &staying, &self.hooks).await?;
        for LocalContainer { name, .. } in staying {
            (context.console.line)(&format!(
                "! restarted {name} on its old host, because the move did not finish"
            ));
        }
        Ok(())
    }
}
