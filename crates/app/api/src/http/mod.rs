//! The agent's HTTP API: read endpoints and commands.
//!
//! Every response is built from the newest immutable snapshot and written without any lock, so a
//! slow client delays no other. This module keeps no cluster state of its own: routes come from the
//! `routes` crate, instances from the catalog, and commands are forwarded to the agent. Paths,
//! bodies and headers match responses recorded from Go Sidecar, so its clients work unchanged.
//! `/metrics`, `/health`, `/ready` and `/api/v2/` are additions.
//!
//! The main submodules:
//!
//! - `router`: maps a method and path to an endpoint
//! - `request_handler`: state that all requests share
//! - `handlers`: request handlers
//! - `query`, `response`: query parameters, and helpers to build responses
//! - `v2`: the responses and events of `/api/v2`
//! - `service_responses`: the bodies of `/api/v2` for services and instances
//! - `response_cache`: cache of the large response bodies, encoded once per snapshot
//! - `traffic_cache`: cache of the traffic summaries
//! - `encoded`: the plain and gzipped bodies that both caches store
//! - `watch`: Go Sidecar's streaming endpoint
//! - `streaming`: streaming response bodies
//! - `limits`: limits on the number of connections
//! - `connection`: limits and timeouts of one connection
//! - `access`, `tls`: access control, and encryption of connections
//! - `key_commands`: changes of the gossip keys
//! - `commands`, `host_drain`: drain and undrain of an instance, and of the whole host
//! - `profile`: CPU profiles

mod access;
pub(crate) mod commands;
pub(crate) mod connection;
mod deploy_locks;
mod embedded;
mod encoded;
mod envoy_v1;
mod forget;
mod handlers;
mod holds;
mod homes;
mod host_drain;
mod inventories;
mod key_commands;
pub(crate) mod limits;
mod open_connections;
mod problems;
pub(crate) mod profile;
mod proxy_response;
mod query;
pub(crate) mod request_body;
mod request_handler;
mod response;
mod response_cache;
mod router;
pub mod routes_response;
mod servers_page;
mod service_responses;
mod streaming;
mod tls;
mod traffic_cache;
mod ui;
pub(crate) mod v2;
mod watch;

#[cfg(test)]
pub(crate) mod tests;

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

pub use access::{AccessPolicy, AccessRules, HostNames, Readers};
use catalog::{InstanceRecord, Snapshot, Status};
pub use envoy_v1::EnvoyV1Settings;
use futures_util::future::{join_all, select_all};
pub use host_drain::await_clients_moved;
pub use key_commands::JoinRequest;
use limits::ConnectionLimits;
use net::http_connection::Stream;
use net::http_server::ConnectionAddresses;
pub use profile::ProfilerLock;
use request_handler::RequestHandler;
use routes::RoutingView;
use socket2::{SockRef, TcpKeepalive};
use sys::{files::state_file::StateDirectory, log::repeated_failure::FailureStreak};
pub use tls::{CertificateReloader, TlsFiles, TlsTerminator};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc, watch as channel},
    task::JoinSet,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
pub use ui::WebUi;
pub use v2::{EventLog, HostListCache, RETAINED_CHANGES_MAX, publish_polled_events};

use crate::{
    explain::DockerSettings,
    local_status::ComponentStatusReceivers,
    redaction::{ClientTrustLevel, REDACTED_PLACEHOLDER},
    schema::{DataPlaneInfo, HealthCheckFailures},
};

/// How long open connections may take to finish once the agent begins to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed accept, so that running out of file descriptors does not become a busy
/// loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a connection may be idle before TCP keepalive probes begin. The connection of a client
/// that has vanished is closed after this time plus three unanswered probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Interval between keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of unhealthy instances per response for which the agent fetches the reason of the
/// failed health check from the instance's host.
const CHECK_FAILURES_MAX: usize = 8;

/// Everything that the API serves: its data sources, and the channels that carry out its commands.
#[derive(Clone, derive_more::Debug)]
#[debug("Api(awaiting {:?})", *ready_rx.borrow())]
pub struct Api {
    /// The newest catalog with its routes.
    pub views_rx: channel::Receiver<Arc<RoutingView>>,
    /// The status of each component of the agent.
    pub local: ComponentStatusReceivers,
    /// Settings of Envoy's v1 API.
    pub envoy_v1: EnvoyV1Settings,
    /// Channel for requests that ask all agents whether they route to certain instances.
    pub routing_tx: mpsc::Sender<cluster_state::writer::ConfirmRoutingRequest>,
    /// Collects the event history from all agents.
    pub history: history::collect::ClusterHistoryReader,
    /// Collects the traffic statistics from all hosts.
    pub traffic: traffic::ClusterTrafficCollector,
    /// The rules that decide which clients may use the API.
    pub access: Arc<AccessPolicy>,
    /// Performs the TLS handshake of each connection; `None` if the API uses plain HTTP.
    pub tls: Option<TlsTerminator>,
    /// Returns the agent's metrics as Prometheus text. Called once per scrape; must not block.
    pub metrics: Arc<dyn Fn() -> String + Send + Sync>,
    /// Names of the agent's components that are not ready yet; empty means ready.
    pub ready_rx: channel::Receiver<Vec<&'static str>>,
    /// Log of the latest events, for `/api/v2/events` and `/api/v2/changes`.
    pub event_log: Arc<EventLog>,
    /// The list of cluster members and other known hosts.
    pub hosts: Arc<HostListCache>,
    /// The kind and bind address of this host's data plane.
    pub proxy: DataPlaneInfo,
    /// Settings of the Docker daemon, if Docker is a discovery source.
    pub daemon: Option<DockerSettings>,
    /// The web UI's files.
    pub web_ui: Arc<WebUi>,
    /// Lock that allows one CPU profile at a time; `None` if the profiler is off.
    pub profiler: Option<ProfilerLock>,
    /// The response body of `/api/v2/settings`.
    pub settings: Arc<str>,
    /// Returns `true` if gossip is encrypted; must not block.
    pub encrypted: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Whether this process is an agent in the cluster, or a guest (`sidecar connect`).
    pub role: ProcessRole,
}

/// The kind of process that serves the API.
#[derive(Debug, Clone)]
pub enum ProcessRole {
    /// An agent, with the channels that carry out its commands.
    Member(Box<AgentCommandChannels>),
    /// `sidecar connect`, with its status. It takes no commands.
    Guest(guest::GuestStatusReader),
}

/// Channels and handles to the agent components that carry out API commands.
#[derive(Clone, derive_more::Debug)]
#[debug("AgentCommandChannels")]
pub struct AgentCommandChannels {
    /// Channel for drain and undrain commands for a single instance.
    pub drain_tx: mpsc::Sender<cluster_state::writer::DrainRequest>,
    /// Channel for drain and undrain commands for the whole host.
    pub host_drain_tx: mpsc::Sender<cluster_state::writer::HostDrainRequest>,
    /// Channel for commands that keep traffic away from new instances during a deploy.
    pub hold_tx: mpsc::Sender<cluster_state::writer::TrafficHoldRequest>,
    /// Channel for requests to acquire or release a deploy lock.
    pub locks_tx: mpsc::Sender<cluster_state::locks::HolderRequest>,
    /// Carries out commands to forget a dead host; `None` without gossip.
    pub departures: Option<cluster_state::departures::DepartedHostsSync>,
    /// Carries out commands that set a service's home (the host with its data); `None` without
    /// gossip.
    pub homes: Option<cluster_state::data_homes::HomesReplicator>,
    /// Reads the container inventories of all hosts; `None` without gossip.
    pub inventories: Option<cluster_state::inventories::InventoryReader>,
    /// Collects the problems and the deployed versions of all hosts; `None` without gossip.
    pub problems: Option<Arc<crate::cluster_problems::ClusterProblemCollector>>,
    /// Version of the drain state last written to disk.
    pub drains_written_rx: channel::Receiver<cluster_state::drains::drains_file::DrainsWriteResult>,
    /// The store of the gossip keys. It exists only if the agent was started with a join line (the
    /// token that holds a cluster's key and seeds), because only then does it manage the keys
    /// itself.
    pub keys: Option<Arc<keys::store::KeyStore>>,
    /// The agent's state directory. To authorise a command that changes the gossip keys, a client
    /// writes a single-use file there, which proves that it has access to the directory.
    pub state_directory: StateDirectory,
    /// Channel for requests to join a cluster.
    pub join_tx: mpsc::Sender<JoinRequest>,
    /// Channel for the command to forget a companion; `None` if the agent has a data plane.
    pub forget_companion_tx: Option<mpsc::Sender<drivers::companion::ForgetRequest>>,
}

impl Api {
    /// Returns the agent's command channels, or an error message if this process accepts no
    /// commands.
    fn agent_command_channels(&self) -> Result<&AgentCommandChannels, &'static str> {
        match &self.role {
            ProcessRole::Member(commands) => Ok(commands),
            ProcessRole::Guest(_) => {
                Err("this is a guest, which only uses services: run the command on a member")
            }
        }
    }

    /// Asks the hosts of the first few unhealthy instances why their health checks failed. Hosts
    /// that do not respond are left out.
    async fn fetch_check_failures(
        &self,
        snapshot: &Snapshot,
        mut records: Vec<&Arc<InstanceRecord>>,
        trust_level: ClientTrustLevel,
    ) -> HealthCheckFailures {
        records.retain(|record| record.status == Status::Unhealthy);
        let mut queries = Vec::new();
        for record in records.into_iter().take(CHECK_FAILURES_MAX) {
            let key = (record.hostname.clone(), record.id.clone());
            let failure = self.fetch_check_failure(snapshot, record, trust_level);
            queries.push(async { Some((key, failure.await?)) });
        }
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn fetch_check_failure(
        &self,
        snapshot: &Snapshot,
        record: &InstanceRecord,
        trust_level: ClientTrustLevel,
    ) -> Option<String> {
        let is_redacted = trust_level == ClientTrustLevel::Anonymous;
        let failure = self
            .history
            .fetch_last_check_failure(&self.local.checks_rx, snapshot, record, is_redacted)
            .await;
        failure.or_else(|| is_redacted.then(|| REDACTED_PLACEHOLDER.to_owned()))
    }

    /// Returns the error that keeps a data plane from applying new routes. If several data planes
    /// have errors, returns the error of the one with the oldest routes.
    fn data_plane_error(&self) -> Option<String> {
        let reports = self.local.planes.all().into_values();
        let problems =
            reports.filter_map(|report| Some((report.served?.routes, report.error?.to_string())));
        problems.min().map(|(_, error)| error)
    }
}

/// Serves requests on `listeners`, which must not be empty. After `shutdown`, open connections get
/// 5 s to finish.
pub async fn serve(listeners: Vec<TcpListener>, api: Api, shutdown: CancellationToken) {
    let limits = ConnectionLimits::for_this_process();
    let tls = api.tls.clone();
    let handler = Arc::new(RequestHandler::new(api, limits.watchers, shutdown.clone()));
    let permits = Arc::new(Semaphore::new(limits.connections));
    let mut connections = JoinSet::new();
    let mut failure = FailureStreak::default();
    loop {
        let accepted = async {
            // Fails only if the semaphore is closed, which never happens.
            let permit = permits.clone().acquire_owned().await.ok();
            let accepts = listeners.iter().map(|listener| Box::pin(listener.accept()));
            (permit, select_all(accepts).await.0)
        };
        let (permit, stream) = tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next() => continue,
            (permit, accepted) = accepted => match accepted {
                Ok((stream, _)) => (permit, stream),
                Err(error) => {
                    if failure.record_failure(Instant::now()) {
                        tracing::warn!(%error, remedy = "raise the limit of open files", "cannot accept an API connection");
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            },
        };
        if let Some(failures) = failure.take_count_if_resolved(Instant::now()) {
            tracing::info!(failures, "API connections are accepted again");
        }
        if let Err(error) = set_socket_options(&stream) {
            tracing::debug!(%error, "cannot set options of an API connection");
        }
        // A client without addresses is treated as remote.
        let client = ConnectionAddresses::of(&stream);
        let (handler, shutdown, tls) = (handler.clone(), shutdown.clone(), tls.clone());
        sys::task::spawn_in_join_set(&mut connections, async move {
            let stream: Box<dyn Stream> = match tls {
                None => Box::new(stream),
                // Box the handshake's future. Otherwise its memory would be part of this task, and
                // stay allocated until the connection closes.
                Some(tls) => match Box::pin(tls.accept(stream)).await {
                    Some(encrypted) => Box::new(encrypted),
                    None => return,
                },
            };
            connection::serve_connection(stream, client, handler, permit, shutdown).await;
        });
    }
    drop(listeners);
    let finish = async { while connections.join_next().await.is_some() {} };
    if timeout(SHUTDOWN_TIMEOUT, finish).await.is_err() {
        tracing::debug!(left = connections.len(), "API connections cut at shutdown");
    }
}

fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}
