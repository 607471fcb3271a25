//! Implements the traits through which the crates `compose` and `multi_host` use this host's agent
//! and terminal.
//!
//! Each request looks up the agent again. The agent restarts when its host joins the cluster, which
//! can happen in the middle of a `sidecar up` session.

use std::time::Duration;

use api::schema::{
    DockerDaemonIdentity, HomeChangeResponse, Homes, HostState, Instance, InstanceWaitResponse,
    ProjectInventory, StandInMountDirectory,
};
use catalog::{HomeReason, Status};
use compose::{
    console::Console, deploy::effects::is_agent_unavailable, plan::ClusterFacts,
    preparation::ClusterClient,
};
use deploy_state::{DeployEvent, DesiredDeployState, ServiceStatus};
use discovery::SourceName;
use docker::DaemonVariant;
use history::EventKind;
use multi_host::{messages::HostDescription, session::machine::MemberAgent};
use problem::{Error, Problem};
use sys::version::{PREVIOUS_RELEASE, is_outdated, upgrade_advice};

use crate::{
    api_client::{
        address::ConnectionFlags, agent::AgentClient, queries::WaitCondition, retry::RetryPolicy,
    },
    terminal::{finding, output::print_to_stderr, text::escape_log_line},
};

/// Retry policy for waiting until an agent that has just started is ready.
const AGENT_START_RETRY: RetryPolicy = RetryPolicy {
    timeout: Duration::from_secs(10),
    interval: Duration::from_millis(100),
};

/// Retry policy for forgetting a service's home (the host with its data). The agent rejects the
/// request until it has noticed that the service is gone.
const FORGET_HOME_RETRY: RetryPolicy = RetryPolicy {
    timeout: Duration::from_secs(10),
    interval: Duration::from_millis(200),
};

/// Retry policy for an agent that restarts during a deploy.
const AGENT_RESTART_RETRY: RetryPolicy = RetryPolicy {
    timeout: Duration::from_secs(60),
    interval: Duration::from_millis(200),
};

/// How long the agents keep the events of their history.
const HISTORY_RETENTION: Duration = Duration::from_secs(24 * 3600);

pub(super) const STDERR_CONSOLE: Console = Console {
    problem: finding::print_problem_to_stderr,
    line: |line| print_to_stderr(&escape_log_line(line)),
};

impl ClusterClient for ConnectionFlags {
    async fn docker_daemon_identity(&self) -> Result<DockerDaemonIdentity, Error> {
        AgentClient::from_connection(self)?
            .fetch_docker_identity()
            .await
    }

    async fn fetch_cluster_facts(
        &self,
        probes_homes: bool,
    ) -> Result<(ClusterFacts, StandInMountDirectory), Error> {
        let agent = AgentClient::from_connection(self)?;
        let overview = agent.fetch_overview().await?;
        if is_outdated(&overview.agent_version) {
            let what = format!("the running agent is older than {PREVIOUS_RELEASE}");
            let remedy = upgrade_advice("it") + "; restart it each time";
            return Err(Problem::failed("agent", what).with_remedy(remedy).into());
        }
        let Some(directory) = overview.proxy.stand_ins else {
            let problem = match overview.guest {
                Some(_) => Problem::failed(
                    "guest",
                    "`sidecar connect` cannot route the traffic of Compose projects",
                )
                .with_cause(
                    "its state directory is not writable, or is in use by another `sidecar \
                     connect`",
                )
                .with_remedy("restart `sidecar connect` with another SIDECAR_STATE_DIR"),
                None => Problem::failed(
                    "agent",
                    "the sidecar agent cannot route the traffic of Compose projects",
                )
                .with_cause("it has no state directory")
                .with_remedy("restart the agent with a writable SIDECAR_STATE_DIR"),
            };
            return Err(problem.into());
        };
        let all = agent.fetch_instances().await?;
        // The agent can provide locks for one-off jobs only if it uses Docker discovery. Without
        // that, it cannot see when a job exits.
        let has_locks = directory.locks && {
            let local = agent.fetch_local_status().await?;
            local.sources.contains_key(SourceName::Docker.as_str())
        };
        let homes = agent.fetch_homes(probes_homes).await?;

        let cluster = ClusterFacts {
            has_locks,
            daemon: DaemonVariant::default(),
            hostname: overview.hostname,
            is_guest: overview.guest.is_some(),
            status: overview.status,
            instances: all.instances,
            inventories: ProjectInventory::default(),
            homes,
        };
        Ok((cluster, directory))
    }

    async fn fetch_inventories(&self, project: &str) -> Result<ProjectInventory, Error> {
        AgentClient::from_connection(self)?
            .fetch_project_inventories(project)
            .await
    }

    async fn set_data_home(
        &self,
        service: &str,
        host: &str,
        reason: HomeReason,
        force: bool,
    ) -> Result<HomeChangeResponse, Error> {
        let agent = AgentClient::from_connection(self)?;
        let change = agent.set_home(service, host, reason, force).await?;
        change.deserialize()
    }
}

impl MemberAgent for ConnectionFlags {
    async fn hostname(&self) -> Result<String, Error> {
        Ok(AgentClient::from_connection(self)?
            .fetch_overview()
            .await?
            .hostname)
    }

    async fn describe_membership(&self, host: &mut HostDescription) -> Result<(), Error> {
        let agent = AgentClient::from_connection(self)?;
        let ready = async || match agent.fetch_overview().await {
            Ok(overview) if overview.status.ready => Ok(overview),
            other => Err(Box::new(other)),
        };
        // If the agent is still not ready, continue: the preflight check reports what it is waiting
        // for.
        let overview = AGENT_START_RETRY
            .run_with_retries(ready, |response| response.is_ok())
            .await
            .or_else(|response| *response)?;
        if overview.guest.is_some() {
            return Err(Error::msg(
                "the host runs `sidecar connect` instead of an agent, so other hosts cannot reach \
                 its services; stop that command and start the agent",
            ));
        }
        host.name = overview.hostname;
        host.has_key = overview.status.encrypted != Some(false);
        for member in agent
            .fetch_hosts()
            .await?
            .hosts
            .into_iter()
            .filter(|member| member.own || member.state != HostState::Left)
        {
            let position = if member.own { 0 } else { host.members.len() };
            host.members.insert(
                position,
                format!("{} at {}", member.name, member.address.unwrap_or_default()),
            );
        }
        Ok(())
    }

    async fn instances(&self) -> Result<Vec<Instance>, Error> {
        Ok(AgentClient::from_connection(self)?
            .fetch_instances()
            .await?
            .instances)
    }

    async fn homes(&self) -> Result<Homes, Error> {
        AgentClient::from_connection(self)?.fetch_homes(false).await
    }

    async fn forget_home(&self, service: &str) -> Result<(), Error> {
        let agent = AgentClient::from_connection(self)?;
        let forget = async || agent.forget_home(service).await.map(drop);
        FORGET_HOME_RETRY
            .run_with_retries(forget, |error| !error.is_not_found())
            .await
    }

    async fn was_recently_healthy(&self, service: &str, instance: &str) -> Result<bool, Error> {
        let history = AgentClient::from_connection(self)?
            .fetch_history(HISTORY_RETENTION, Some(service))
            .await?;
        Ok(history.deserialize()?.events.iter().any(|entry| {
            matches!(&entry.event.kind, EventKind::Instance { id, status: Status::Alive, .. } if id == instance)
        }))
    }

    async fn has_received_calls(&self, service: &str, id: &str) -> Result<bool, Error> {
        let agent = AgentClient::from_connection(self)?;
        // Look for evidence that the container has been called in two places, because neither is
        // complete. The traffic statistics cover only the last minute. `called_ports` covers the
        // container's whole life, but is available only while the container runs.
        let traffic = agent.fetch_last_minute_traffic(service).await?.services;
        let mut instances = traffic.iter().flat_map(|service| &service.instances);
        let has_answered = instances.any(|calls| calls.id == id && calls.total > calls.errors);
        match agent
            .fetch_instance_detail(&self.hostname().await?, id)
            .await
        {
            Err(error) if error.is_not_found() => Ok(has_answered),
            detail => Ok(has_answered || !detail?.called_ports.is_empty()),
        }
    }

    async fn wait_until_routed(
        &self,
        id: &str,
        timeout: Duration,
    ) -> Result<InstanceWaitResponse, Error> {
        let agent = AgentClient::from_connection(self)?;
        agent
            .wait_for_instances(id, WaitCondition::default(), timeout)
            .await?
            .deserialize()
    }

    async fn begin_deploy(&self, project: &str, desired: DesiredDeployState) -> bool {
        let event = DeployEvent::Began(desired);
        let noted = AGENT_RESTART_RETRY
            .run_with_retries(
                async || {
                    AgentClient::from_connection(self)?
                        .record_deploy_event(project, &event)
                        .await
                },
                is_agent_unavailable,
            )
            .await;
        if let Some(error) = noted.as_ref().err().filter(|error| !error.is_not_found()) {
            print_to_stderr(&format!(
                "the agent cannot record this deploy, so a service that fails later may go \
                 unnoticed: {error}"
            ));
        }
        noted.is_ok()
    }

    async fn report_deploy_event(&self, project: &str, event: DeployEvent) {
        let _ = async {
            AgentClient::from_connection(self)?
                .record_deploy_event(project, &event)
                .await
        }
        .await;
    }

    async fn compare_with_desired_state(&self, project: &str) -> Result<Vec<ServiceStatus>, Error> {
        AGENT_RESTART_RETRY
            .run_with_retries(
                async || {
                    AgentClient::from_connection(self)?
                        .fetch_deploy_status(project, false)
                        .await
                },
                is_agent_unavailable,
            )
            .await
    }
}
