//! Client for the Docker Engine API: ping, info, list, inspect, events.
//!
//! Not a general client: a few GET requests over HTTP/1.1 on a Unix or TCP socket, a new connection for each, with a
//! limit for every wait and every body. Paths contain the API version that the engine reports in its answer to
//! `/_ping`, since it always accepts its own, and none if it reports none. Sources: the Docker Engine API reference,
//! and the answers of engine 20.10.

use std::{collections::BTreeMap, io, net::IpAddr, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request, StatusCode,
    header::{CONTENT_LENGTH, HOST, SERVER, USER_AGENT},
    http::response::Parts,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
    time::timeout,
};

use crate::{
    endpoint::{Encryption, EngineEndpoint},
    old_mount::is_old_mount,
    tls,
    types::{self, Container, EngineEvent, EventAction, Inspected, Listing, Network, short_id},
};
use net::{
    http_connection::{Body, BodyError, HttpConnection},
    interfaces::source_towards,
    lines::{Line, LineBuffer},
    percent_encoded,
    resolver::{ResolveError, Resolver},
};

/// Timeout for a connection and the head of an answer, and for each next part of a listing.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a listing. A container takes one to four kilobytes.
const LISTING_BYTES_MAX: usize = 64 << 20;
/// Maximum sizes of an event, and of the description of one container. Both hold the container's labels.
const EVENT_BYTES_MAX: usize = 4 << 20;
const INSPECTED_BYTES_MAX: usize = 8 << 20;
/// Maximum size of the description of the engine, which has a few kilobytes.
const INFO_BYTES_MAX: usize = 1 << 20;
/// Nanoseconds of a second.
const NANOS: i64 = 1_000_000_000;
/// Maximum length of an engine's name and version, in characters.
const SOFTWARE_CHARS_MAX: usize = 64;
/// Maximum size of an error's body that is read.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Idle time after which the kernel sends keepalive probes to a TCP engine.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Reason for a failed request to an engine. Nothing was changed; a retry may succeed.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The name of a TCP endpoint has no address.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The connection failed.
    #[error("cannot connect: {0}")]
    Connect(#[source] io::Error),
    /// The socket, or its directory, was deleted and exists only as a mount. A retry does not help.
    #[error("the mounted socket is stale: the engine deleted it when it stopped")]
    OldMount,
    /// TLS failed: certificates or keys do not match.
    #[error("cannot encrypt the connection: {0}")]
    Tls(String),
    /// The engine did not answer in time; it may have accepted the connection.
    #[error("no answer within {} s", .0.as_secs_f32())]
    Timeout(Duration),
    /// The connection failed or did not speak HTTP.
    #[error("the connection failed: {}", innermost(.0))]
    Connection(#[from] hyper::Error),
    /// The engine answered with an error.
    #[error("it answered {path} with {status}: {message}")]
    Status {
        /// Path of the request.
        path: String,
        /// The HTTP status.
        status: StatusCode,
        /// Message of the engine.
        message: String,
    },
    /// The answer is not the API's JSON.
    #[error("its answer does not match the Docker API: {0}")]
    Decode(#[from] serde_json::Error),
    /// The answer exceeds the size limit.
    #[error("the response is longer than {0} bytes")]
    TooLong(usize),
    /// The event stream ended, as it does when the engine stops.
    #[error("it closed the event stream")]
    Closed,
}

impl EngineError {
    /// Whether the engine does not know the subject of the request.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Status { status, .. } if *status == StatusCode::NOT_FOUND)
    }
}

/// The innermost cause: hyper's own text is only "client error".
fn innermost(error: &hyper::Error) -> String {
    let mut error: &dyn std::error::Error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Pings the engine at `endpoint`, and returns the API version that it reports.
///
/// # Errors
/// When the engine does not answer the ping successfully within `timeout`.
pub async fn ping_engine(
    endpoint: &EngineEndpoint,
    resolver: &Resolver,
    timeout: Duration,
) -> Result<Option<String>, EngineError> {
    let client = DockerClient {
        timeout,
        ..DockerClient::new(endpoint.clone(), resolver.clone())
    };
    Ok(client.get("/_ping").await?.version())
}

/// Limits the time of one or more requests.
pub async fn within<T>(
    limit: Duration,
    requests: impl Future<Output = Result<T, EngineError>>,
) -> Result<T, EngineError> {
    let result = timeout(limit, requests).await;
    result.map_err(|_| EngineError::Timeout(limit))?
}

impl DockerResponse {
    /// API version that the engine reports, if it is valid.
    fn version(&self) -> Option<String> {
        let named = self.head.headers.get("api-version")?;
        let named = named.to_str().ok()?.trim();
        is_version(named).then(|| named.to_owned())
    }

    /// Name and version of the engine, such as `Docker 20.10.24`, if it reports them.
    fn software(&self) -> Option<String> {
        let named = self.head.headers.get(SERVER)?.to_str().ok()?;
        let named = named.split_whitespace().next()?;
        let named: String = named.chars().take(SOFTWARE_CHARS_MAX).collect();
        Some(named.replacen('/', " ", 1))
    }
}

/// Client for one engine.
#[derive(Debug, Clone)]
pub struct DockerClient {
    endpoint: EngineEndpoint,
    resolver: Resolver,
    /// `/v1.41`, or empty.
    version_prefix: String,
    /// Name and version of the engine, as last reported.
    software: Option<String>,
    /// See [`DockerClient::is_local`].
    is_local: bool,
    /// See [`DockerClient::renews_ports`].
    renews_ports: bool,
    /// See [`DockerClient::is_rootless`]; `None` until the settings were read.
    is_rootless: Option<bool>,
    /// Image references of containers whose image has lost its tag, by the container's ID.
    images: BTreeMap<String, String>,
    timeout: Duration,
}

/// An answer with a body that is still to be read. Dropping it closes the connection.
struct DockerResponse {
    head: Parts,
    body: Body,
}

impl DockerClient {
    pub fn new(endpoint: EngineEndpoint, resolver: Resolver) -> Self {
        Self {
            endpoint,
            resolver,
            version_prefix: String::new(),
            software: None,
            is_local: false,
            renews_ports: false,
            is_rootless: None,
            images: BTreeMap::new(),
            timeout: RESPONSE_TIMEOUT,
        }
    }

    /// Selects the API version for the paths of later requests, and determines whether the engine is on this host.
    pub async fn negotiate(&mut self) -> Result<(), EngineError> {
        let version = match self.get("/_ping").await {
            Ok(response) => {
                self.software = response.software();
                response.version()
            }
            // A filter in front of the socket may refuse pings and allow other requests.
            Err(EngineError::Status { .. }) => None,
            Err(error) => return Err(error),
        };
        self.version_prefix = version.map_or_else(String::new, |version| format!("/v{version}"));
        self.is_local = self.has_own_address().await?;
        Ok(())
    }

    /// Whether one number of a published port serves IPv4 and IPv6. Docker 20.10, with version 1.41 of the API,
    /// gave each family a binding of its own.
    pub fn binds_both_families(&self) -> bool {
        let minor = self.version_prefix.strip_prefix("/v1.");
        let minor = minor.and_then(|minor| minor.parse::<u16>().ok());
        minor.is_some_and(|minor| minor < 41)
    }

    /// Name and version of the engine, such as `Docker 20.10.24`; `the engine` if it reported none.
    pub fn software(&self) -> &str {
        self.software.as_deref().unwrap_or("the engine")
    }

    /// Whether an event reports the signal with which the engine stops a container. Podman has none.
    pub fn reports_signals(&self) -> bool {
        !self.software().starts_with("Libpod")
    }

    /// Whether a new process of the engine ends the running containers and starts them with new ports, as Docker does
    /// without `live-restore`.
    pub fn renews_ports(&self) -> bool {
        self.renews_ports
    }

    /// Whether the engine runs without root, and so has its bridges in a network namespace of its own.
    pub async fn is_rootless(&mut self) -> Result<bool, EngineError> {
        if self.is_rootless.is_none() {
            self.read_settings().await?;
        }
        Ok(*self.is_rootless.get_or_insert(false))
    }

    /// Whether the engine was at an address of this host at the last [`DockerClient::negotiate`].
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    async fn has_own_address(&self) -> Result<bool, EngineError> {
        let EngineEndpoint::Tcp { host, port, .. } = &self.endpoint else {
            return Ok(true);
        };
        let is_own =
            |ip: IpAddr| ip.is_loopback() || ip.is_unspecified() || source_towards(ip) == Some(ip);
        let addresses = self.resolver.endpoints(host, *port).await?;
        Ok(addresses.iter().all(|address| is_own(address.ip())))
    }

    /// Reads the engine's settings. The known ones stay if a filter in front of the socket refuses this.
    pub async fn read_settings(&mut self) -> Result<(), EngineError> {
        let (info, is_docker) = match self.info().await {
            Err(EngineError::Status { .. }) => return Ok(()),
            described => described?,
        };
        // Podman, which keeps its containers, describes itself as an engine without `live-restore`.
        self.renews_ports = is_docker && info["LiveRestoreEnabled"] == false;
        let mut options = info["SecurityOptions"].as_array().into_iter().flatten();
        self.is_rootless = Some(options.any(|option| option == "name=rootless"));
        Ok(())
    }

    /// The engine's description of itself, and whether it is Docker.
    pub async fn info(&self) -> Result<(Value, bool), EngineError> {
        let response = self.get(&format!("{}/info", self.version_prefix)).await?;
        let software = response.software();
        let is_docker = software.is_some_and(|software| software.starts_with("Docker "));
        let body = self.body(response, INFO_BYTES_MAX).await?;
        Ok((serde_json::from_slice(&body).unwrap_or_default(), is_docker))
    }

    /// All containers, stopped ones included.
    pub async fn list(&mut self) -> Result<Listing, EngineError> {
        let listing = self.listing("/containers/json?all=1").await?;
        let listed = |id: &String| listing.containers.iter().any(|listed| listed.id == *id);
        self.images.retain(|id, _| listed(id));
        Ok(listing)
    }

    /// The container with this full ID, if it runs; nothing else.
    pub async fn list_one(&mut self, id: &str) -> Result<Listing, EngineError> {
        let filter = serde_json::json!({ "id": [id] }).to_string();
        let path = format!("/containers/json?filters={}", percent_encoded(&filter));
        let mut listing = self.listing(&path).await?;
        // The filter also matches longer IDs with this prefix.
        listing.containers.retain(|container| container.id == id);
        listing
            .unreadable
            .retain(|skipped| skipped.id.as_deref() == Some(id));
        Ok(listing)
    }

    /// All containers with this label, stopped ones included.
    pub async fn list_labelled(&self, label: &str) -> Result<Vec<Container>, EngineError> {
        let filter = percent_encoded(&serde_json::json!({ "label": [label] }).to_string());
        let path = format!("/containers/json?all=1&filters={filter}");
        Ok(types::listing(&self.fetch(&path, LISTING_BYTES_MAX).await?)?.containers)
    }

    /// Container events from now on, and since `since` as far as the engine remembers: nanoseconds since the epoch by
    /// its clock.
    pub async fn events(&self, since: Option<i64>) -> Result<EventStream, EngineError> {
        const FILTER: &str = r#"{"type":["container","network","daemon","volume"],"event":["reload","create","start","die","died","stop","kill","destroy","remove","pause","unpause","rename","oom","health_status","connect","disconnect"]}"#;
        self.events_of(FILTER, since).await
    }

    /// Events of containers that are created or removed from now on.
    pub async fn creations(&self) -> Result<EventStream, EngineError> {
        const FILTER: &str = r#"{"type":["container"],"event":["create","destroy","remove"]}"#;
        self.events_of(FILTER, None).await
    }

    /// Events of containers with this label that are created, start or end from now on.
    pub async fn events_of_labelled(&self, label: &str) -> Result<EventStream, EngineError> {
        let actions = [
            "create", "start", "die", "died", "stop", "destroy", "remove",
        ];
        let filter =
            serde_json::json!({ "type": ["container"], "event": actions, "label": [label] });
        self.events_of(&filter.to_string(), None).await
    }

    async fn events_of(
        &self,
        filter: &str,
        since: Option<i64>,
    ) -> Result<EventStream, EngineError> {
        let prefix = &self.version_prefix;
        let since = since.map_or_else(String::new, |at| {
            let (seconds, nanos) = (at.div_euclid(NANOS), at.rem_euclid(NANOS));
            format!("&since={seconds}.{nanos:09}")
        });
        let path = format!("{prefix}/events?filters={}{since}", percent_encoded(filter));
        let body = self.get(&path).await?.body;
        let lines = LineBuffer::new(EVENT_BYTES_MAX);
        Ok(EventStream { body, lines })
    }

    /// Checks that the engine still answers.
    pub async fn ping(&self, limit: Duration) -> Result<(), EngineError> {
        match within(limit, self.get("/_ping")).await {
            // A filter in front of the socket may refuse pings; its answer counts as well.
            Ok(_) | Err(EngineError::Status { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Details of the container with this full ID, running or not.
    pub async fn inspect(&self, id: &str) -> Result<Inspected, EngineError> {
        let path = format!("/containers/{}/json", percent_encoded(id));
        let body = self.fetch(&path, INSPECTED_BYTES_MAX).await?;
        Ok(types::inspected(&body)?)
    }

    /// The same where a failure is expected at times, for example for a container that was just removed.
    pub async fn try_inspect(&self, id: &str) -> Option<Inspected> {
        let container = short_id(id);
        let log = |error| tracing::debug!(container, %error, "cannot inspect a container");
        self.inspect(id).await.map_err(log).ok()
    }

    /// The whole inspections of the container with this full ID, and of its image.
    pub async fn describe(&self, id: &str) -> Result<(Value, Value), EngineError> {
        let path = format!("/containers/{}/json", percent_encoded(id));
        let container: Value = self.json(&path, INSPECTED_BYTES_MAX).await?;
        let image = percent_encoded(container["Image"].as_str().unwrap_or_default());
        let path = format!("/images/{image}/json");
        Ok((container, self.json(&path, INSPECTED_BYTES_MAX).await?))
    }

    /// The variables of the container with this full ID, as `NAME=value`. They may be secrets.
    pub async fn environment(&self, id: &str) -> Result<Vec<String>, EngineError> {
        let path = format!("/containers/{}/json", percent_encoded(id));
        let container: Value = self.json(&path, INSPECTED_BYTES_MAX).await?;
        let variables = container["Config"]["Env"].as_array().into_iter().flatten();
        Ok(variables
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect())
    }

    /// The aliases of the container with this full ID, in all its networks. Listings lack them.
    pub async fn aliases(&self, id: &str) -> Result<Vec<String>, EngineError> {
        let path = format!("/containers/{}/json", percent_encoded(id));
        let container: Value = self.json(&path, INSPECTED_BYTES_MAX).await?;
        let networks = container["NetworkSettings"]["Networks"].as_object();
        let lists = networks
            .into_iter()
            .flatten()
            .filter_map(|(_, network)| network["Aliases"].as_array());
        Ok(lists
            .flatten()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect())
    }

    /// The descriptions of the volumes with this label.
    pub async fn volumes(&self, label: &str) -> Result<Vec<Value>, EngineError> {
        let filter = serde_json::json!({ "label": [label] }).to_string();
        let path = format!("/volumes?filters={}", percent_encoded(&filter));
        let listing: Value = self.json(&path, LISTING_BYTES_MAX).await?;
        Ok(listing["Volumes"].as_array().cloned().unwrap_or_default())
    }

    /// All networks.
    pub async fn networks(&self) -> Result<Vec<Network>, EngineError> {
        self.json("/networks", LISTING_BYTES_MAX).await
    }

    /// The network with this name.
    pub async fn network(&self, name: &str) -> Result<Network, EngineError> {
        let path = format!("/networks/{}", percent_encoded(name));
        self.json(&path, INSPECTED_BYTES_MAX).await
    }

    async fn json<T: DeserializeOwned>(
        &self,
        path: &str,
        bytes_max: usize,
    ) -> Result<T, EngineError> {
        Ok(serde_json::from_slice(&self.fetch(path, bytes_max).await?)?)
    }

    /// The body for a path below the API's version.
    async fn fetch(&self, path: &str, bytes_max: usize) -> Result<Bytes, EngineError> {
        let response = self.get(&format!("{}{path}", self.version_prefix)).await?;
        self.body(response, bytes_max).await
    }

    async fn listing(&mut self, path: &str) -> Result<Listing, EngineError> {
        let mut listing = types::listing(&self.fetch(path, LISTING_BYTES_MAX).await?)?;
        let untagged = listing.containers.iter_mut();
        let untagged = untagged.filter(|container| container.has_image_id());
        for container in untagged.filter(|container| !container.is_stopped()) {
            if let Some(image) = self.image_reference(&container.id).await {
                container.set_image(image);
            }
        }
        Ok(listing)
    }

    /// The image reference with which a container was created. Listings have an ID in its place once the tag belongs to a
    /// newer image.
    async fn image_reference(&mut self, id: &str) -> Option<String> {
        if !self.images.contains_key(id) {
            let image = self.try_inspect(id).await?.image?;
            self.images.insert(id.to_owned(), image);
        }
        self.images.get(id).cloned()
    }

    async fn body(&self, response: DockerResponse, bytes_max: usize) -> Result<Bytes, EngineError> {
        let whole = response.body.whole(bytes_max, Some(self.timeout)).await;
        whole.map_err(|error| match error {
            BodyError::Http(error) => error.into(),
            BodyError::TooLong(bytes_max) => EngineError::TooLong(bytes_max),
            BodyError::Silent(limit) => EngineError::Timeout(limit),
        })
    }

    /// Sends one request, and returns the head of a successful answer.
    async fn get(&self, path: &str) -> Result<DockerResponse, EngineError> {
        let response = within(self.timeout, self.exchange(path)).await?;
        let status = response.head.status;
        if status.is_success() {
            return Ok(response);
        }
        let message = match response.head.headers.get(CONTENT_LENGTH) {
            Some(length) if length == "0" => String::new(),
            _ => {
                let body = self.body(response, MESSAGE_BYTES_MAX).await;
                message(&body.unwrap_or_default())
            }
        };
        let path = path.split('?').next().unwrap_or(path).to_owned();
        Err(EngineError::Status {
            path,
            status,
            message,
        })
    }

    async fn exchange(&self, path: &str) -> Result<DockerResponse, EngineError> {
        match &self.endpoint {
            EngineEndpoint::Unix(socket) => {
                let stream = UnixStream::connect(socket).await;
                let stream = stream.map_err(|error| {
                    if is_old_mount(socket) {
                        EngineError::OldMount
                    } else {
                        EngineError::Connect(error)
                    }
                })?;
                self.request(stream, path).await
            }
            EngineEndpoint::Tcp {
                host,
                port,
                encryption,
            } => {
                let stream = self.connect_tcp(host, *port).await?;
                match encryption {
                    Encryption::None => self.request(stream, path).await,
                    Encryption::Tls { certificates } => {
                        let encrypted = tls::encrypt(stream, host, certificates.as_deref()).await;
                        self.request(encrypted.map_err(EngineError::Tls)?, path)
                            .await
                    }
                }
            }
        }
    }

    async fn connect_tcp(&self, host: &str, port: u16) -> Result<TcpStream, EngineError> {
        let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for address in self.resolver.lookup(host).await? {
            match TcpStream::connect((address, port)).await {
                Ok(stream) => {
                    // Without keepalive, an engine on a vanished host would look like one without events.
                    let keepalive = socket2::TcpKeepalive::new().with_time(KEEPALIVE);
                    let socket = socket2::SockRef::from(&stream);
                    socket
                        .set_tcp_keepalive(&keepalive)
                        .map_err(EngineError::Connect)?;
                    return Ok(stream);
                }
                Err(error) => failure = error,
            }
        }
        Err(EngineError::Connect(failure))
    }

    async fn request(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        path: &str,
    ) -> Result<DockerResponse, EngineError> {
        let mut connection = HttpConnection::open(stream).await?;
        let request = Request::get(path)
            .header(HOST, self.endpoint.authority())
            .header(USER_AGENT, concat!("sidecar/", env!("CARGO_PKG_VERSION")))
            .body(Full::default());
        let request = request.map_err(|error| {
            EngineError::Connect(io::Error::new(io::ErrorKind::InvalidInput, error))
        })?;
        let (head, body) = connection.send(request).await?;
        Ok(DockerResponse { head, body })
    }
}

/// The event stream of one connection.
#[derive(Debug)]
pub struct EventStream {
    body: Body,
    lines: LineBuffer,
}

impl EventStream {
    /// The next event. Cancel safe.
    pub async fn next(&mut self) -> Result<EngineEvent, EngineError> {
        loop {
            match self.lines.pop() {
                Some(Line::Whole(line)) => return Ok(types::event(&line)),
                Some(Line::TooLong) => {
                    let reason = format!("it is longer than {EVENT_BYTES_MAX} bytes");
                    let action = EventAction::Unreadable(reason);
                    return Ok(EngineEvent { action, at: None });
                }
                None => {}
            }
            let data = self.body.next().await?.ok_or(EngineError::Closed)?;
            self.lines.push(&data);
        }
    }
}

/// Whether a text is digits, a dot and digits, and so may become part of a path.
fn is_version(text: &str) -> bool {
    let number =
        |part: &str| (1..=4).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_digit());
    text.split_once('.')
        .is_some_and(|(major, minor)| number(major) && number(minor))
}

/// The `message` of an error body, or the body itself, in one readable line.
fn message(body: &[u8]) -> String {
    let value: Option<Value> = serde_json::from_slice(body).ok();
    let message = value
        .as_ref()
        .and_then(|json| json.get("message")?.as_str());
    let whole = String::from_utf8_lossy(body);
    let line = message.unwrap_or(&whole).lines().next().unwrap_or_default();
    line.chars()
        .filter(|char| !char.is_control())
        .take(200)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_versions_are_used_in_paths() {
        for version in ["1.24", "1.41", "1.5", "2.0"] {
            assert!(is_version(version), "{version}");
        }
        for version in [
            "",
            "1",
            "1.",
            ".1",
            "1.41/../x",
            "1.41 x",
            "99999.1",
            "1.2.3",
        ] {
            assert!(!is_version(version), "{version}");
        }
    }

    #[test]
    fn error_bodies_become_one_line() {
        assert_eq!(message(br#"{"message":"too old"}"#), "too old");
        assert_eq!(message(b"<html>\nno</html>"), "<html>");
        assert_eq!(message(b""), "");
        assert_eq!(message("x".repeat(900).as_bytes()).len(), 200);
    }
}
