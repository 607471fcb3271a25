//! The host that a session runs on: its Docker daemon, its agent and the user's terminal.

use std::time::Duration;

use api_types::{Homes, Instance, InstanceWaitResponse};
use compose::{console::Console, daemon, preparation::ClusterClient, project::LocalContainer};
use deploy_state::{DeployEvent, DesiredDeployState, ServiceStatus};
use docker::DockerClient;
use problem::Error;

use crate::messages::{HostDescription, SessionOptions};

/// Requests to this host's agent. Services are identified by their cluster-wide names.
#[allow(async_fn_in_trait, reason = "a session runs in one task")]
pub trait MemberAgent: ClusterClient {
    async fn hostname(&self) -> Result<String, Error>;
    /// Fills in the host's name, whether it has a cluster key, and the cluster's members. Waits
    /// briefly for an agent that has just started.
    async fn describe_membership(&self, host: &mut HostDescription) -> Result<(), Error>;
    async fn instances(&self) -> Result<Vec<Instance>, Error>;
    async fn homes(&self) -> Result<Homes, Error>;
    async fn forget_home(&self, service: &str) -> Result<(), Error>;
    /// Whether an instance has passed a health check within the last day.
    async fn was_recently_healthy(&self, service: &str, id: &str) -> Result<bool, Error>;
    /// Whether a proxy has routed calls to a local instance.
    async fn has_received_calls(&self, service: &str, id: &str) -> Result<bool, Error>;
    /// Waits until all hosts route to an instance.
    async fn wait_until_routed(
        &self,
        id: &str,
        timeout: Duration,
    ) -> Result<InstanceWaitResponse, Error>;
    /// Records this host's desired state. Returns whether the agent did so; a failure is only
    /// printed.
    async fn begin_deploy(&self, project: &str, desired_state: DesiredDeployState) -> bool;
    /// Reports a deploy event after the deploy has begun. Errors are ignored, since the agent
    /// tolerates a lost event.
    async fn report_deploy_event(&self, project: &str, event: DeployEvent);

    /// Compares this host's services with their desired state.
    async fn compare_with_desired_state(&self, project: &str) -> Result<Vec<ServiceStatus>, Error>;
}

/// The options, Docker client, agent and console that all requests of a session share.
pub(super) struct SessionContext<M> {
    pub(super) options: SessionOptions,
    pub(super) docker: DockerClient,
    pub(super) agent: M,
    pub(super) console: Console,
}

impl<M> SessionContext<M> {
    /// The containers of some services, without stand-ins.
    pub(super) async fn containers_of_services(
        &self,
        names: &[String],
    ) -> Result<Vec<LocalContainer>, Error> {
        let mut containers =
            daemon::list_project_containers(&self.docker, &self.options.project).await?;
        containers.retain(|container| !container.is_stand_in && names.contains(&container.service));
        Ok(containers)
    }
}
