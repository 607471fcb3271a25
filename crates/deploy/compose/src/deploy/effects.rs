//! Traits for all side effects of a rollout. Tests implement them with fakes.

#![allow(async_fn_in_trait, reason = "a rollout runs in one task")]

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use api_types::{DeployLockResponse, DrainResponse, Instance, InstanceWaitResponse};
use deploy_state::{DeployEvent, ServiceStatus};
use docker::LastContainerRun;
use problem::{CommandExitCode, Error, ProblemCode};
use serde_json::Value;

use super::{own_files::KeptFiles, record::StateForNextDeploy, snapshots::ContainerSnapshot};
use crate::{
    daemon::forwarder::ForwarderSpec,
    files::MountedFileUpdatePhase,
    project::{ComposeService, LocalContainer, hooks::Hook},
};

/// Docker operations on the containers of one project on this host.
pub trait DaemonApi {
    /// Handle to a container that only reserves IP addresses. The container exits no later than the
    /// deploy command.
    type IpPlaceholder;

    /// The containers of a service, running or not.
    async fn containers(&self, service: &str) -> Result<Vec<LocalContainer>, Error>;
    /// Returns the current state of a container.
    async fn inspect(&self, id: &str) -> Result<LocalContainer, Error>;
    /// The listening TCP sockets of a service's container; `None` if they cannot be seen.
    fn listening_sockets(&self, container: &LocalContainer) -> Option<Vec<SocketAddr>>;
    async fn container_last_run(&self, id: &str) -> LastContainerRun;
    /// Returns the last lines of a container's log, or none if its log driver keeps no log.
    async fn last_log_lines(&self, id: &str) -> Vec<String>;
    /// Runs `docker compose up` for these services, without their dependencies.
    async fn compose_up(&self, services: &[&str], existing: RecreatePolicy) -> Result<(), Error>;
    /// Adds containers to a service up to this total, without starting them.
    async fn create_containers(&self, service: &str, total: usize) -> Result<(), Error>;

    /// Starts a one-off container of a service that the project lacks, with these Compose settings.
    async fn start_step(
        &self,
        service: &str,
        settings: &Value,
        container_name: &str,
    ) -> Result<(), Error>;

    /// Removes that container, with the anonymous volumes that no other container has.
    async fn remove_step(&self, id: &str) -> Result<(), Error>;

    /// Starts a container as Compose does, with its `post_start` hooks.
    async fn start(&self, id: &str, hooks: &[Hook]) -> Result<(), Error>;

    /// Stops a container as Compose does: first runs its `pre_stop` hooks, and then gives the
    /// container its configured grace period.
    async fn stop(&self, container: &LocalContainer, hooks: &[Hook]) -> Result<(), Error>;

    /// Makes an image of a container of plain Compose, if it has files outside its volumes.
    async fn keep_own_files(
        &self,
        container: &LocalContainer,
        service: &ComposeService,
    ) -> Result<Option<KeptFiles>, Error>;
    /// Removes a container, and keeps its volumes.
    async fn remove(&self, id: &str) -> Result<(), Error>;
    async fn rename(&self, id: &str, name: &str) -> Result<(), Error>;
    async fn has_image_of(&self, container: &LocalContainer) -> bool;
    async fn take_snapshot(&self, container: &LocalContainer) -> Result<ContainerSnapshot, Error>;
    /// Recreates a container from a snapshot, and returns its ID. `restored_ids` maps the old IDs
    /// of already restored containers to their new IDs. The map is needed because this container
    /// may share a namespace with one of them. This container's old and new ID are added to the
    /// map.
    async fn restore_snapshot(
        &self,
        snapshot: &ContainerSnapshot,
        restored_ids: &mut BTreeMap<String, String>,
    ) -> Result<String, Error>;
    async fn delete_snapshot(&self, snapshot: &ContainerSnapshot) -> Result<(), Error>;
    /// Starts a placeholder container, which only reserves IP addresses in `network`. Returns it
    /// with those addresses.
    async fn start_ip_placeholder(
        &self,
        network: &str,
    ) -> Result<(Self::IpPlaceholder, Vec<IpAddr>), Error>;
    async fn stop_ip_placeholder(&self, placeholder: Self::IpPlaceholder);
    /// Creates the image for the containers that [`Self::start_forwarder`] starts, unless it
    /// exists.
    async fn ensure_forwarder_image(&self) -> Result<(), Error>;
    /// Starts a forwarder: a container that takes over a service's temporary IP address and
    /// forwards its connections. It gets the lowest free address of its network.
    async fn start_forwarder(&self, forwarder: &ForwarderSpec<'_>)
    -> Result<LocalContainer, Error>;
    async fn store_record(&self, record: &StateForNextDeploy) -> Result<(), Error>;
    /// Updates the bind-mounted files that `sidecar up` uploaded for these services, as this
    /// `phase` of the deploy requires.
    fn update_mounted_files(
        &self,
        services: &[&str],
        phase: MountedFileUpdatePhase,
    ) -> Result<(), Error>;
}

/// What `docker compose up` does with existing containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecreatePolicy {
    ReplaceOutdated,
    ReplaceAll,
    Keep,
    /// Keeps existing containers, and adds new ones up to this total.
    ScaleTo(usize),
}

/// Requests to this host's agent. Services are identified by their cluster-wide names.
pub trait AgentApi {
    async fn instances(&self, service: &str) -> Result<Vec<Instance>, Error>;
    /// Returns the health check result of a local instance. While the instance is drained, its
    /// status shows only the drain, but this still returns the check's result.
    async fn health_check_result(&self, id: &str) -> Result<HealthCheckResult, Error>;
    /// Returns each instance's call counts for the last minute, from all hosts.
    async fn call_stats(&self, service: &str) -> Result<Vec<InstanceCallStats>, Error>;
    async fn ports_with_calls(&self, id: &str) -> Result<BTreeSet<u16>, Error>;
    /// Drains an instance: stops routing new calls to it for the duration `timeout`. Waits up to
    /// `wait` for all hosts to confirm the drain, and up to `idle` for open calls to finish.
    async fn drain(
        &self,
        id: &str,
        timeout: Duration,
        wait: Duration,
        idle: Duration,
    ) -> Result<DrainResponse, Error>;
    async fn undrain(&self, id: &str) -> Result<(), Error>;
    /// Waits until all hosts route to an instance.
    async fn wait_until_routed(
        &self,
        id: &str,
        timeout: Duration,
    ) -> Result<InstanceWaitResponse, Error>;
    /// Stops routing to the service's local instances for a few seconds. The instances in `except`
    /// keep their traffic. Routing stops only while some other instance can take the traffic.
    async fn pause_local_routing(&self, service: &str, except: &[&str]) -> Result<(), Error>;
    async fn resume_routing(&self, service: &str) -> Result<(), Error>;
    /// Makes one attempt to take or renew the cluster's lock for replacing a service.
    async fn try_acquire_deploy_lock(&self, service: &str) -> Result<DeployLockResponse, Error>;
    async fn release_deploy_lock(&self, service: &str) -> Result<(), Error>;
    async fn report_event(&self, project: &str, event: &DeployEvent) -> Result<(), Error>;
    /// Compares this host's services with the deploy's desired state. With `include_peers`, also
    /// compares the services of the deploy's other hosts.
    async fn compare_with_desired_state(
        &self,
        project: &str,
        include_peers: bool,
    ) -> Result<Vec<ServiceStatus>, Error>;
}

#[derive(Debug)]
pub enum HealthCheckResult {
    NoResult,
    Passes,
    /// The check failed, with this explanation.
    Fails(String),
}

/// Call counts of one instance.
#[derive(Debug, Default)]
pub struct InstanceCallStats {
    pub id: String,
    pub total: u64,
    pub errors: u64,
    pub error_share: Option<f64>,
    /// Number of requests that have waited over a second for a response.
    pub waiting: u64,
}

/// The task number to use when no tasks run in parallel.
pub const DEFAULT_PROGRESS_TASK: usize = 0;

/// Reports progress to the user. Parallel tasks are identified by number, and each has one action
/// at a time.
pub trait ProgressReporter {
    /// Begins an action, and marks the task's previous action as successful.
    fn begin_action(&self, task: usize, subject: &str, action: &str);
    /// Whether the user sees the text from [`ProgressReporter::show_waiting_reason`] at once, as on
    /// a terminal.
    fn shows_waiting_live(&self) -> bool;

    /// Shows what the current action is waiting for.
    fn show_waiting_reason(&self, task: usize, show_detail: &str);
    /// Ends the task's current action, if it has one.
    fn end_action(&self, task: usize, ending: ActionOutcome<'_>);
    /// Prints a warning that the user may need to act on.
    fn warn(&self, text: &str);

    /// Prints an informational message.
    fn note(&self, text: &str);

    fn show_log(&self, container: &str, lines: &[String]);
}

#[derive(Debug, Clone, Copy)]
pub enum ActionOutcome<'a> {
    Done,
    Failed,
    /// The action neither passed nor failed, for this reason.
    Inconclusive(&'a str),
}

impl ActionOutcome<'_> {
    pub(crate) fn from_result<T>(outcome: &Result<T, Error>) -> Self {
        outcome.as_ref().map_or(Self::Failed, |_| Self::Done)
    }
}

/// Whether an error means that the agent is unreachable or busy, as during a restart.
pub fn is_agent_unavailable(error: &Error) -> bool {
    error.exit == CommandExitCode::Unreachable
        || error.problem.code == Some(ProblemCode::Unavailable)
}
