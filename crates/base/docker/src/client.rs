//! The Docker API client and its read-only requests. Every wait has a timeout and every body a size
//! limit.
//!
//! After [`DockerClient::negotiate_api_version`], paths contain the API version that the daemon
//! reports, since it always accepts its own. An unversioned path means the same version. Sources:
//! the Docker Engine API reference, and the responses of Docker 20.10.

mod mutations;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use futures_util::stream::try_unfold;
use hyper::Method;
use net::{
    lines::{LineBuffer, LineTooLong},
    percent_encoded,
    resolver::Resolver,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::AsyncRead;
use tokio_util::io::StreamReader;

use crate::{
    endpoint::DaemonEndpoint,
    error::{DaemonError, with_timeout},
    response::Response,
    transport::{RequestBody, Transport},
    types::{
        self, Container, ContainerDetails, ContainerInspect, ContainerListing, DaemonEvent,
        DaemonInfo, EventAction, IdResponse, Image, LastContainerRun, Network, Volume,
        VolumeListResponse, short_id,
    },
};

/// Timeout for connecting and receiving the response headers, and for each further chunk of a
/// listing.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for fetching past events. If the daemon's clock is behind ours, it keeps the stream open
/// until the requested end time.
const PAST_EVENTS_TIMEOUT: Duration = Duration::from_secs(1);
/// The events that describe a run of a container. `died` is Podman's name for `die`.
const CONTAINER_RUN_EVENTS: [&str; 5] = ["start", "kill", "oom", "die", "died"];
/// Maximum size of a list response, such as the container list. One container takes one to four
/// kilobytes.
pub const LIST_RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of one Docker event, in bytes. The limit is large because an event includes all of
/// the container's labels, as does an inspect response.
const EVENT_BYTES_MAX: usize = 4 << 20;
const INSPECT_RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum size of the `/info` response, which is usually a few kilobytes.
const DAEMON_INFO_BYTES_MAX: usize = 1 << 20;
/// Maximum size of the last lines of a log.
const LOG_TAIL_BYTES_MAX: usize = 8 << 20;
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Pings the Docker daemon at `endpoint`, and returns the API version that it reports.
///
/// # Errors
/// Fails if the daemon does not respond successfully to the ping within `timeout`.
pub async fn ping_daemon(
    endpoint: &DaemonEndpoint,
    resolver: &Resolver,
    timeout: Duration,
) -> Result<Option<String>, DaemonError> {
    let client = DockerClient {
        timeout,
        ..DockerClient::new(endpoint.clone(), resolver.clone())
    };
    Ok(client.get("/_ping").await?.api_version())
}

/// A client for one Docker or Podman daemon.
#[derive(Debug, Clone)]
pub struct DockerClient {
    transport: Transport,
    /// The API version prefix of paths, such as `/v1.41`, or empty.
    version_prefix: String,
    /// Name and version of the Docker daemon, as last reported.
    software: Option<String>,
    /// Whether the Docker daemon is on this host.
    is_local: bool,
    /// Whether a daemon restart gives containers new published ports.
    reassigns_ports_on_restart: bool,
    /// Whether the daemon runs without root; `None` until its settings have been read.
    is_rootless: Option<bool>,
    /// See [`DockerClient::default_stop_timeout`].
    default_stop_timeout: Option<Duration>,
    /// Image references of containers whose image has lost its tag, by the container's ID.
    original_image_references: BTreeMap<String, String>,
    timeout: Duration,
}

impl DockerClient {
    /// A client for the Docker daemon at an endpoint.
    pub fn new(endpoint: DaemonEndpoint, resolver: Resolver) -> Self {
        Self::with_transport(Transport::Socket { endpoint, resolver }, RESPONSE_TIMEOUT)
    }

    /// Creates a client that connects through the user's `docker` CLI. No `docker` process is
    /// started until the first request. Clones of the client share their connections.
    pub fn via_cli(timeout: Duration) -> Self {
        Self::with_transport(Transport::CommandLine(Arc::default()), timeout)
    }

    fn with_transport(transport: Transport, timeout: Duration) -> Self {
        Self {
            transport,
            version_prefix: String::new(),
            software: None,
            is_local: false,
            reassigns_ports_on_restart: false,
            is_rootless: None,
            default_stop_timeout: None,
            original_image_references: BTreeMap::new(),
            timeout,
        }
    }

    /// Selects the API version for the paths of later requests, and determines whether the Docker
    /// daemon is on this host.
    pub async fn negotiate_api_version(&mut self) -> Result<(), DaemonError> {
        let version = match self.get("/_ping").await {
            Ok(response) => {
                self.software = response.daemon_name_and_version();
                response.api_version()
            }
            // A Docker socket proxy may deny pings but allow other requests.
            Err(DaemonError::Status { .. } | DaemonError::NotFound { .. }) => None,
            Err(error) => return Err(error),
        };
        self.version_prefix = version.map_or_else(String::new, |version| format!("/v{version}"));
        self.is_local = self.transport.is_daemon_local().await?;
        Ok(())
    }

    /// Whether a published port number covers both IPv4 and IPv6. Since Docker 20.10 (API 1.41),
    /// each family has its own binding.
    pub fn port_bindings_are_dual_stack(&self) -> bool {
        let minor = self.version_prefix.strip_prefix("/v1.");
        let minor = minor.and_then(|minor| minor.parse::<u16>().ok());
        minor.is_some_and(|minor| minor < 41)
    }

    /// Name and version of the daemon, such as `Docker 20.10.24`; the text `the engine` if it
    /// reported none.
    pub fn daemon_name_and_version(&self) -> &str {
        self.software.as_deref().unwrap_or("the engine")
    }

    /// Whether the daemon emits an event for the signal with which it stops a container. Podman
    /// does not.
    pub fn emits_stop_signal_events(&self) -> bool {
        !self.daemon_name_and_version().starts_with("Libpod")
    }

    /// Whether a restarted daemon stops the running containers and starts them with new ports, as
    /// Docker does without `live-restore`.
    pub fn reassigns_ports_on_restart(&self) -> bool {
        self.reassigns_ports_on_restart
    }

    /// The grace period of containers without their own, if the configuration of a daemon on this
    /// host sets one.
    pub fn default_stop_timeout(&self) -> Option<Duration> {
        self.default_stop_timeout
    }

    /// Whether the Docker daemon runs without root, and so has its bridges in a network namespace
    /// of its own.
    pub async fn is_rootless(&mut self) -> Result<bool, DaemonError> {
        if self.is_rootless.is_none() {
            self.refresh_daemon_settings().await?;
        }
        Ok(*self.is_rootless.get_or_insert(false))
    }

    /// Whether the Docker daemon runs on this host, as determined by the last
    /// [`DockerClient::negotiate_api_version`].
    pub fn is_daemon_on_this_host(&self) -> bool {
        self.is_local
    }

    /// Fetches the daemon's settings. If a Docker socket proxy denies the request, the previously
    /// known settings are kept.
    pub async fn refresh_daemon_settings(&mut self) -> Result<(), DaemonError> {
        let info = match self.daemon_info().await {
            Err(DaemonError::Status { .. } | DaemonError::NotFound { .. }) => return Ok(()),
            described => described?,
        };
        self.reassigns_ports_on_restart = info.reassigns_ports_on_restart();
        self.is_rootless = Some(info.is_rootless());
        if self.is_local {
            let read = move || info.daemon_variant().stop_timeout;
            self.default_stop_timeout = sys::task::run_blocking_work(read).await;
        }
        Ok(())
    }

    /// Fetches the daemon's `/info`.
    pub async fn daemon_info(&self) -> Result<DaemonInfo, DaemonError> {
        let response = self.get(&format!("{}/info", self.version_prefix)).await?;
        let software = response.daemon_name_and_version();
        let body = response.read_body(DAEMON_INFO_BYTES_MAX).await?;
        let mut info: DaemonInfo = serde_json::from_slice(&body).unwrap_or_default();
        info.is_podman = software
            .as_ref()
            .is_some_and(|software| software.starts_with("Libpod"));
        info.is_docker = software.is_some_and(|software| software.starts_with("Docker "));
        Ok(info)
    }

    /// All containers, stopped ones included.
    pub async fn list_containers(&mut self) -> Result<ContainerListing, DaemonError> {
        let listing = self
            .fetch_container_listing("/containers/json?all=1")
            .await?;
        let listed = |id: &String| listing.containers.iter().any(|listed| listed.id == *id);
        self.original_image_references.retain(|id, _| listed(id));
        Ok(listing)
    }

    /// Lists only the container with this full ID. The listing is empty if it is not running.
    pub async fn list_running_by_id(&mut self, id: &str) -> Result<ContainerListing, DaemonError> {
        let path = format!(
            "/containers/json?{}",
            filters_query_string(&[Filter::Id(id)])
        );
        let mut listing = self.fetch_container_listing(&path).await?;
        // Docker's `id` filter matches by prefix, so keep only the exact match.
        listing.containers.retain(|container| container.id == id);
        listing
            .undecodable
            .retain(|skipped| skipped.id.as_deref() == Some(id));
        Ok(listing)
    }

    /// All containers with this label, stopped ones included.
    pub async fn list_with_label(&self, label: &str) -> Result<Vec<Container>, DaemonError> {
        let path = format!(
            "/containers/json?all=1&{}",
            filters_query_string(&[Filter::Label(label)])
        );
        Ok(types::parse_listing(&self.get_body(&path, LIST_RESPONSE_BYTES_MAX).await?)?.containers)
    }

    /// Subscribes to container events. With `since` (Unix nanoseconds by the daemon's clock), also
    /// replays past events as far as the daemon still has them.
    pub async fn watch_discovery_events(
        &self,
        since: Option<i64>,
    ) -> Result<EventStream, DaemonError> {
        const DISCOVERY_EVENT_FILTER: &str = r#"{"type":["container","network","daemon","volume"],"event":["reload","create","start","die","died","stop","kill","destroy","remove","pause","unpause","rename","oom","health_status","connect","disconnect"]}"#;
        self.watch_events_with_filter(DISCOVERY_EVENT_FILTER, since)
            .await
    }

    /// Subscribes to the create and remove events of all containers.
    pub async fn watch_creations_and_removals(&self) -> Result<EventStream, DaemonError> {
        const CREATE_REMOVE_EVENT_FILTER: &str =
            r#"{"type":["container"],"event":["create","destroy","remove"]}"#;
        self.watch_events_with_filter(CREATE_REMOVE_EVENT_FILTER, None)
            .await
    }

    /// Subscribes to the create, start, exit and remove events of containers with this label.
    pub async fn watch_lifecycle_by_label(&self, label: &str) -> Result<EventStream, DaemonError> {
        let actions = [
            "create", "start", "die", "died", "stop", "destroy", "remove",
        ];
        let filter = json!({ "type": ["container"], "event": actions, "label": [label] });
        self.watch_events_with_filter(&filter.to_string(), None)
            .await
    }

    /// Subscribes to the start, kill, OOM, exit and remove events of containers with this label, as
    /// input for a [`ContainerRunTracker`](types::ContainerRunTracker). `since` works as in
    /// [`DockerClient::watch_discovery_events`].
    pub async fn watch_run_events_by_label(
        &self,
        label: &str,
        since: Option<i64>,
    ) -> Result<EventStream, DaemonError> {
        let actions = [&CONTAINER_RUN_EVENTS[..], &["destroy", "remove"]].concat();
        let filter = json!({ "type": ["container"], "event": actions, "label": [label] });
        self.watch_events_with_filter(&filter.to_string(), since)
            .await
    }

    /// The last completed run of a container, from the Docker daemon's recent events.
    pub async fn fetch_last_container_run(&self, id: &str) -> LastContainerRun {
        let filter =
            json!({ "type": ["container"], "event": CONTAINER_RUN_EVENTS, "container": [id] });
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let path = format!(
            "/events?filters={}&since=1&until={}.{:09}",
            percent_encoded(&filter.to_string()),
            now.as_secs(),
            now.subsec_nanos()
        );
        let lines = with_timeout(
            PAST_EVENTS_TIMEOUT,
            self.get_body(&path, LIST_RESPONSE_BYTES_MAX),
        )
        .await;
        LastContainerRun::from_events(
            lines
                .unwrap_or_default()
                .split(|byte| *byte == b'\n')
                .map(types::parse_event),
        )
    }

    async fn watch_events_with_filter(
        &self,
        filter: &str,
        since: Option<i64>,
    ) -> Result<EventStream, DaemonError> {
        let prefix = &self.version_prefix;
        let since = since.map_or_else(String::new, |at| {
            let (seconds, nanos) = (
                at.div_euclid(NANOS_PER_SECOND),
                at.rem_euclid(NANOS_PER_SECOND),
            );
            format!("&since={seconds}.{nanos:09}")
        });
        let path = format!("{prefix}/events?filters={}{since}", percent_encoded(filter));
        let response = self.get(&path).await?;
        let lines = LineBuffer::new(EVENT_BYTES_MAX);
        Ok(EventStream { response, lines })
    }

    /// Checks that the daemon still responds.
    pub async fn ping(&self, limit: Duration) -> Result<(), DaemonError> {
        match with_timeout(limit, self.get("/_ping")).await {
            // A Docker socket proxy may deny pings, but that still counts as a response.
            Ok(_) | Err(DaemonError::Status { .. } | DaemonError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Inspects a container, running or not.
    pub async fn inspect_container(&self, id: &str) -> Result<ContainerInspect, DaemonError> {
        self.get_json(&container_api_path(id, "/json"), INSPECT_RESPONSE_BYTES_MAX)
            .await
    }

    /// Inspects all containers that match these filters, newest first. Containers that are removed
    /// in the meantime are left out.
    pub async fn inspect_matching(
        &self,
        filters: &[Filter<'_>],
    ) -> Result<Vec<ContainerInspect>, DaemonError> {
        let path = format!("/containers/json?all=1&{}", filters_query_string(filters));
        let listed: Option<Vec<IdResponse>> = self.get_json(&path, LIST_RESPONSE_BYTES_MAX).await?;
        let mut descriptions = Vec::new();
        for container in listed.unwrap_or_default() {
            match self.inspect_container(&container.id).await {
                Err(DaemonError::NotFound { .. }) => {}
                described => descriptions.push(described?),
            }
        }
        Ok(descriptions)
    }

    /// Inspects a container, and returns only the fields that the agent keeps.
    pub async fn inspect_container_details(
        &self,
        id: &str,
    ) -> Result<ContainerDetails, DaemonError> {
        self.inspect_container(id).await.map(ContainerDetails::from)
    }

    /// Like [`Self::inspect_container_details`], but only logs errors. For callers that expect
    /// occasional failures, e.g. for a container that was just removed.
    pub async fn inspect_container_or_log(&self, id: &str) -> Option<ContainerDetails> {
        let container = short_id(id);
        let log = |error| tracing::debug!(container, %error, "cannot inspect a container");
        self.inspect_container_details(id).await.map_err(log).ok()
    }

    /// Returns a container's complete inspection as raw JSON, for copying its settings.
    pub async fn inspect_container_json(&self, id: &str) -> Result<Value, DaemonError> {
        self.get_json(&container_api_path(id, "/json"), INSPECT_RESPONSE_BYTES_MAX)
            .await
    }

    /// Returns the raw inspections of a container and of its image.
    pub async fn inspect_raw_with_image(&self, id: &str) -> Result<(Value, Value), DaemonError> {
        let container = self.inspect_container_json(id).await?;
        let path = image_api_path(container["Image"].as_str().unwrap_or_default(), "/json");
        Ok((
            container,
            self.get_json(&path, INSPECT_RESPONSE_BYTES_MAX).await?,
        ))
    }

    /// The files and directories that a container has added to those of its image, or changed.
    pub async fn written_paths(&self, id: &str) -> Result<Vec<String>, DaemonError> {
        const DELETED: u64 = 2;
        let path = container_api_path(id, "/changes");
        let changes: Value = self.get_json(&path, LIST_RESPONSE_BYTES_MAX).await?;
        let changes = changes.as_array().into_iter().flatten();
        let written = changes.filter(|change| change["Kind"] != DELETED);
        Ok(Vec::from_iter(written.filter_map(|change| {
            Some(change["Path"].as_str()?.to_owned())
        })))
    }

    /// The size of those files, in bytes.
    pub async fn container_size(&self, id: &str) -> Result<u64, DaemonError> {
        let path = container_api_path(id, "/json?size=1");
        let described: Value = self.get_json(&path, INSPECT_RESPONSE_BYTES_MAX).await?;
        Ok(described["SizeRw"].as_u64().unwrap_or_default())
    }

    /// The last lines of a container's log: first those of standard output, then those of standard
    /// error.
    pub async fn tail_logs(&self, id: &str, lines: usize) -> Result<String, DaemonError> {
        let path = container_api_path(id, &format!("/logs?stdout=1&stderr=1&tail={lines}"));
        Ok(types::demultiplex_log(
            &self.get_body(&path, LOG_TAIL_BYTES_MAX).await?,
        ))
    }

    /// Downloads a path in a container as a tar stream. The size is not limited, so the caller must
    /// bound how much it reads. It may stop early.
    pub async fn download_archive(
        &self,
        id: &str,
        path: &str,
    ) -> Result<impl AsyncRead + Unpin + use<>, DaemonError> {
        let path = container_api_path(id, &format!("/archive?path={}", percent_encoded(path)));
        let response = self.get(&format!("{}{path}", self.version_prefix)).await?;
        let pieces = try_unfold(response, |mut response| async move {
            let piece = response.next_chunk().await.map_err(io::Error::other)?;
            io::Result::Ok(piece.map(|piece| (piece, response)))
        });
        Ok(StreamReader::new(Box::pin(pieces)))
    }

    /// The names, with their tags, of the images that pass these filters.
    pub async fn image_names(&self, filters: &[Filter<'_>]) -> Result<Vec<String>, DaemonError> {
        let path = format!("/images/json?{}", filters_query_string(filters));
        let listed: Option<Vec<Image>> = self.get_json(&path, LIST_RESPONSE_BYTES_MAX).await?;
        Ok(listed
            .into_iter()
            .flatten()
            .flat_map(Image::into_repo_tags)
            .collect())
    }

    /// The image with this name.
    pub async fn inspect_image(&self, name: &str) -> Result<Image, DaemonError> {
        self.get_json(&image_api_path(name, "/json"), INSPECT_RESPONSE_BYTES_MAX)
            .await
    }

    /// The volumes that pass these filters, in no order.
    pub async fn list_volumes(&self, filters: &[Filter<'_>]) -> Result<Vec<Volume>, DaemonError> {
        let path = format!("/volumes?{}", filters_query_string(filters));
        let listed: VolumeListResponse = self.get_json(&path, LIST_RESPONSE_BYTES_MAX).await?;
        Ok(listed.volumes.unwrap_or_default())
    }

    /// The volume with this name.
    pub async fn inspect_volume(&self, name: &str) -> Result<Volume, DaemonError> {
        let path = format!("/volumes/{}", percent_encoded(name));
        self.get_json(&path, INSPECT_RESPONSE_BYTES_MAX).await
    }

    /// All networks.
    pub async fn list_networks(&self) -> Result<Vec<Network>, DaemonError> {
        self.get_json("/networks", LIST_RESPONSE_BYTES_MAX).await
    }

    /// The network with this name.
    pub async fn inspect_network(&self, name: &str) -> Result<Network, DaemonError> {
        let path = format!("/networks/{}", percent_encoded(name));
        self.get_json(&path, INSPECT_RESPONSE_BYTES_MAX).await
    }

    async fn get_json<T: DeserializeOwned>(
        &self,
        path: &str,
        bytes_max: usize,
    ) -> Result<T, DaemonError> {
        Ok(serde_json::from_slice(
            &self.get_body(path, bytes_max).await?,
        )?)
    }

    /// GETs a path under the API version prefix, and returns the response body.
    async fn get_body(&self, path: &str, bytes_max: usize) -> Result<Bytes, DaemonError> {
        let response = self.get(&format!("{}{path}", self.version_prefix)).await?;
        response.read_body(bytes_max).await
    }

    async fn fetch_container_listing(
        &mut self,
        path: &str,
    ) -> Result<ContainerListing, DaemonError> {
        let mut listing =
            types::parse_listing(&self.get_body(path, LIST_RESPONSE_BYTES_MAX).await?)?;
        let untagged = listing.containers.iter_mut();
        let untagged = untagged.filter(|container| container.is_image_listed_by_id());
        for container in untagged.filter(|container| !container.is_stopped()) {
            if let Some(image) = self.image_reference_at_creation(&container.id).await {
                container.set_image(image);
            }
        }
        Ok(listing)
    }

    /// Returns the image reference with which a container was created. This is needed once the tag
    /// has moved to a newer image, because container listings then show only the image ID.
    pub async fn image_reference_at_creation(&mut self, id: &str) -> Option<String> {
        if !self.original_image_references.contains_key(id) {
            let image = self.inspect_container_or_log(id).await?.image?;
            self.original_image_references.insert(id.to_owned(), image);
        }
        self.original_image_references.get(id).cloned()
    }

    /// Sends a GET, and returns a successful response whose body is still unread.
    async fn get(&self, path: &str) -> Result<Response, DaemonError> {
        self.transport
            .send(Method::GET, path, RequestBody::None, self.timeout)
            .await
    }
}

/// An open subscription to the Docker daemon's events.
#[derive(Debug)]
pub struct EventStream {
    response: Response,
    lines: LineBuffer,
}

impl EventStream {
    /// Waits for the next event. Cancel safe.
    pub async fn next(&mut self) -> Result<DaemonEvent, DaemonError> {
        loop {
            match self.lines.pop() {
                Some(Ok(line)) => return Ok(types::parse_event(&line)),
                Some(Err(LineTooLong)) => {
                    let reason = format!("it is longer than {EVENT_BYTES_MAX} bytes");
                    let action = EventAction::Unreadable(reason);
                    return Ok(DaemonEvent { action, at: None });
                }
                None => {}
            }
            let data = self
                .response
                .next_chunk()
                .await?
                .ok_or(DaemonError::Closed)?;
            self.lines.push(&data);
        }
    }
}

/// A filter for list requests. An object is listed if it matches all `Label` filters and, for each
/// other kind of filter that is given, at least one filter of that kind.
#[derive(Debug, Clone, Copy)]
pub enum Filter<'a> {
    /// Matches containers whose ID has this prefix.
    Id(&'a str),
    /// Matches a label, given as `NAME` or `NAME=value`.
    Label(&'a str),
    /// Matches containers that are running and not paused.
    Running,
    /// Matches containers that have a mount at this path.
    MountAt(&'a str),
    /// Matches containers that are attached to the network with this name.
    Network(&'a str),
    /// Matches images whose name fits this pattern.
    Reference(&'a str),
}

fn filters_query_string(filters: &[Filter<'_>]) -> String {
    let mut lists = json!({});
    for filter in filters {
        let (key, value) = match *filter {
            Filter::Id(id) => ("id", id),
            Filter::Label(label) => ("label", label),
            Filter::Running => ("status", "running"),
            Filter::MountAt(path) => ("volume", path),
            Filter::Network(name) => ("network", name),
            Filter::Reference(pattern) => ("reference", pattern),
        };
        match &mut lists[key] {
            Value::Array(list) => list.push(value.into()),
            absent => *absent = json!([value]),
        }
    }
    format!("filters={}", percent_encoded(&lists.to_string()))
}

fn container_api_path(id: &str, rest: &str) -> String {
    format!("/containers/{}{rest}", percent_encoded(id))
}

fn image_api_path(name: &str, rest: &str) -> String {
    format!("/images/{}{rest}", percent_encoded(name))
}
