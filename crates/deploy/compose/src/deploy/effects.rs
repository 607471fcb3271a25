//! All that a rollout does to the world. Tests put fakes behind these traits.

#![allow(async_fn_in_trait, reason = "a rollout runs in one task")]

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use api_types::{Commanded, Instance, Turn, Waited};
use deploy_state::{DeployEvent, ServiceStatus};
use docker::LastRun;
use problem::{Code, Error, Exit};

use super::{record::Record, snapshots::Snapshot};
use crate::{
    engine::forwarder::Forwarder,
    files::Event,
    project::{ComposeService, LocalContainer},
};

/// The containers of one project on this host.
pub trait Engine {
    /// A container that does nothing but occupy addresses. It ends with this command at the latest.
    type Placeholder;

    /// The containers of a service, running or not.
    async fn containers(&self, service: &str) -> Result<Vec<LocalContainer>, Error>;
    /// The present state of a container.
    async fn inspect(&self, id: &str) -> Result<LocalContainer, Error>;
    /// The listening TCP sockets of a service's container; `None` if they cannot be seen.
    fn listeners(&self, container: &LocalContainer) -> Option<Vec<SocketAddr>>;
    async fn last_run(&self, id: &str) -> LastRun;
    /// The end of a container's log; empty if its log driver has none.
    async fn last_lines(&self, id: &str) -> Vec<String>;
    /// Runs `up` for these services alone.
    async fn up(&self, services: &[&str], existing: Existing) -> Result<(), Error>;
    async fn start(&self, id: &str) -> Result<(), Error>;
    /// Stops a container as Compose does: after the hooks of its service, and with its own grace period.
    async fn stop(
        &self,
        container: &LocalContainer,
        service: Option<&ComposeService>,
    ) -> Result<(), Error>;
    /// Removes a container, and keeps its volumes.
    async fn remove(&self, id: &str) -> Result<(), Error>;
    async fn rename(&self, id: &str, name: &str) -> Result<(), Error>;
    async fn has_image_of(&self, container: &LocalContainer) -> bool;
    async fn save(&self, container: &LocalContainer) -> Result<Snapshot, Error>;
    /// Creates the container of a snapshot, and returns its ID. `returned` has the old and new IDs of those that were created
    /// before it, since it may join one of them. Its own are added.
    async fn create(
        &self,
        snapshot: &Snapshot,
        returned: &mut BTreeMap<String, String>,
    ) -> Result<String, Error>;
    async fn discard(&self, snapshot: &Snapshot) -> Result<(), Error>;
    /// Starts a placeholder in a network, and returns it with its addresses.
    async fn occupy(&self, network: &str) -> Result<(Self::Placeholder, Vec<IpAddr>), Error>;
    async fn vacate(&self, placeholder: Self::Placeholder);
    /// Creates the image of forwarders, unless it exists.
    async fn prepare_forwarders(&self) -> Result<(), Error>;
    /// Starts a forwarder at the lowest free address of its network.
    async fn start_forwarder(&self, forwarder: &Forwarder<'_>) -> Result<LocalContainer, Error>;
    async fn store(&self, record: &Record) -> Result<(), Error>;
    /// Changes the files that `sidecar up` has sent for these services.
    fn change_files(&self, services: &[&str], event: Event) -> Result<(), Error>;
}

/// What `up` does with the containers that exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    ReplaceOutdated,
    ReplaceAll,
    Keep,
    /// It keeps them, and adds new ones up to this number.
    ScaleTo(usize),
}

/// This host's agent. Services have their names in the cluster.
pub trait Agent {
    async fn instances(&self, service: &str) -> Result<Vec<Instance>, Error>;
    /// The check of a local instance. Unlike its status, a drain does not hide that.
    async fn check(&self, id: &str) -> Result<Check, Error>;
    /// The calls of the last minute, from all hosts.
    async fn calls(&self, service: &str) -> Result<Vec<Calls>, Error>;
    async fn called_ports(&self, id: &str) -> Result<BTreeSet<u16>, Error>;
    /// Drains an instance for the `timeout`. Answers after a `wait` for all hosts, and one of `idle` for open calls.
    async fn drain(
        &self,
        id: &str,
        timeout: Duration,
        wait: Duration,
        idle: Duration,
    ) -> Result<Commanded, Error>;
    async fn undrain(&self, id: &str) -> Result<(), Error>;
    /// Waits until all hosts route to an instance.
    async fn wait(&self, id: &str, timeout: Duration) -> Result<Waited, Error>;
    /// Keeps calls from the other local instances of a service for some seconds, while any instance can take them.
    async fn hold(&self, service: &str, except: &[&str]) -> Result<(), Error>;
    async fn end_hold(&self, service: &str) -> Result<(), Error>;
    /// Makes one attempt to take or renew the cluster's lock for replacing a service.
    async fn acquire_lock(&self, service: &str) -> Result<Turn, Error>;
    async fn release_lock(&self, service: &str) -> Result<(), Error>;
    async fn note(&self, project: &str, event: &DeployEvent) -> Result<(), Error>;
    /// Compares this host's services with the goal of the deploy, and with `asks_peers` those of its other hosts.
    async fn compare(&self, project: &str, asks_peers: bool) -> Result<Vec<ServiceStatus>, Error>;
}

#[derive(Debug)]
pub enum Check {
    NoResult,
    Passes,
    /// With the evidence.
    Fails(String),
}

/// The calls of one instance.
#[derive(Debug, Default)]
pub struct Calls {
    pub id: String,
    pub total: u64,
    pub errors: u64,
    pub error_share: Option<f64>,
    /// The requests that it has not answered for over a second.
    pub waiting: u64,
}

/// The number of the task while there is only one.
pub const ONLY_TASK: usize = 0;

/// The output. Each of the tasks that run together has a number, and one action at a time.
pub trait Progress {
    /// Begins an action. The one before it has succeeded.
    fn begin(&self, task: usize, subject: &str, action: &str);
    /// Whether the user sees each [detail](Progress::detail) at once, as on a terminal.
    fn is_live(&self) -> bool;

    /// Gives the present reason for its wait.
    fn detail(&self, task: usize, detail: &str);
    /// Ends the action, if there is one.
    fn end(&self, task: usize, ending: Ending<'_>);
    /// Says something on which the user may need to act.
    fn warn(&self, text: &str);

    /// Says a routine fact.
    fn note(&self, text: &str);

    fn show_log(&self, container: &str, lines: &[String]);
}

#[derive(Debug, Clone, Copy)]
pub enum Ending<'a> {
    Done,
    Failed,
    /// It has proved nothing, for this reason.
    Inconclusive(&'a str),
}

impl Ending<'_> {
    pub(crate) fn of<T>(outcome: &Result<T, Error>) -> Self {
        outcome.as_ref().map_or(Self::Failed, |_| Self::Done)
    }
}

/// Whether an error says that the agent is away or busy, as in a restart.
pub fn is_away(error: &Error) -> bool {
    error.exit == Exit::Unreachable || error.problem.code == Some(Code::Unavailable)
}
