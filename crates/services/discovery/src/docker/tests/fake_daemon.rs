//! A fake Docker daemon on a Unix socket, and the discovery source that watches it. The daemon
//! responds from a list of containers that the test changes; the test writes the events byte by
//! byte.

use std::{ops::Deref, path::PathBuf, sync::Arc};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    sync::{Mutex, mpsc, watch},
    task::JoinHandle,
    time::timeout,
};

use super::super::*;
use crate::{Instance, SourceEvent, SourceName};

/// Timeout for expected events.
pub(super) const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(in crate::docker) const A: &str =
    "aaaaaaaaaaaa0000000000000000000000000000000000000000000000000000";
pub(in crate::docker) const B: &str =
    "bbbbbbbbbbbb0000000000000000000000000000000000000000000000000000";

/// Data that the test and the daemon's task share.
pub(in crate::docker) struct FakeDaemonState {
    /// Containers, as the daemon lists them.
    pub(super) containers: Mutex<Vec<Value>>,
    /// Inspections of images.
    pub(in crate::docker) images: Mutex<Vec<Value>>,
    /// The daemon's software, and whether it reports `live-restore`.
    pub(super) settings: Mutex<(&'static str, bool)>,
    /// Request lines, in order.
    pub(in crate::docker) requests: Mutex<Vec<String>>,
    streams_tx: mpsc::Sender<UnixStream>,
    /// The numbers of requests served: for the settings, and all others.
    answers_tx: watch::Sender<(usize, usize)>,
}

pub(in crate::docker) struct FakeDaemon {
    state: Arc<FakeDaemonState>,
    /// The event connections, in the order they were opened.
    streams_rx: mpsc::Receiver<UnixStream>,
    pub(super) task: JoinHandle<()>,
    pub(super) directory: tempfile::TempDir,
}

impl Deref for FakeDaemon {
    type Target = FakeDaemonState;

    fn deref(&self) -> &FakeDaemonState {
        &self.state
    }
}

impl FakeDaemon {
    pub(in crate::docker) fn start(containers: Vec<Value>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(directory.path().join("docker.sock")).unwrap();
        let (streams_tx, streams_rx) = mpsc::channel(8);
        let state = Arc::new(FakeDaemonState {
            containers: Mutex::new(containers),
            images: Mutex::default(),
            settings: Mutex::new(("Docker/20.10.24", false)),
            requests: Mutex::default(),
            streams_tx,
            answers_tx: watch::Sender::default(),
        });
        Self {
            task: tokio::spawn(serve(listener, state.clone())),
            state,
            streams_rx,
            directory,
        }
    }

    pub(in crate::docker) fn endpoint(&self) -> DaemonEndpoint {
        DaemonEndpoint::Unix(self.socket())
    }

    /// Stops listening, like a daemon that exits.
    async fn stop(&mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
        std::fs::remove_file(self.socket()).unwrap();
    }

    /// Opens the socket, like a daemon that is starting and does not respond yet.
    pub(super) fn open_socket(&self) -> UnixListener {
        UnixListener::bind(self.socket()).unwrap()
    }

    pub(super) fn start_again(&mut self) {
        self.serve_at(self.open_socket());
    }

    /// Serves requests, including those that the socket accepted earlier.
    pub(super) fn serve_at(&mut self, listener: UnixListener) {
        self.task = tokio::spawn(serve(listener, self.state.clone()));
    }

    /// Waits until the source has read the settings this many times.
    pub(super) async fn settings_read(&mut self, times: usize) {
        let mut answers_rx = self.answers_tx.subscribe();
        let read = answers_rx.wait_for(|(infos, _)| *infos >= times);
        timeout(EVENT_TIMEOUT, read).await.unwrap().unwrap();
    }

    pub(super) async fn event_stream(&mut self) -> UnixStream {
        let stream = timeout(EVENT_TIMEOUT, self.streams_rx.recv()).await;
        stream.expect("a subscription in time").unwrap()
    }

    pub(in crate::docker) fn socket(&self) -> PathBuf {
        self.directory.path().join("docker.sock")
    }

    /// Replaces the container at this position, without an event.
    pub(super) async fn set(&self, index: usize, container: Value) {
        self.containers.lock().await[index] = container;
    }
}

impl Drop for FakeDaemon {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(listener: UnixListener, state: Arc<FakeDaemonState>) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        respond(stream, &state).await;
        let latest = state.requests.lock().await.last().cloned();
        let is_info = latest.is_some_and(|request| request.contains("/info "));
        state.answers_tx.send_modify(|(infos, others)| {
            *if is_info { infos } else { others } += 1;
        });
    }
}

/// Serves one request. Event streams get their response headers and are then handed to the test.
async fn respond(mut stream: UnixStream, state: &FakeDaemonState) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else {
            return;
        };
        request.push(byte);
    }
    let request = String::from_utf8(request).unwrap();
    let line = request.lines().next().unwrap().to_owned();
    state.requests.lock().await.push(line.clone());
    let path = line.split(' ').nth(1).unwrap();
    if path.starts_with("/v1.41/events?filters=%7B") {
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        if !path.contains("daemon") {
            // Only the watcher asks for these events. No test creates containers, so another stream
            // is open and silent.
            tokio::spawn(async move { stream.read_u8().await });
        } else {
            state.streams_tx.send(stream).await.unwrap();
        }
        return;
    }
    let (software, live_restore) = *state.settings.lock().await;
    let containers = state.containers.lock().await.clone();
    let mut images = state.images.lock().await.clone().into_iter();
    let image = images
        .find(|image| path == format!("/v1.41/images/{}/json", image["Id"].as_str().unwrap()));
    let (status, body) = match image.or_else(|| response_body(path, &containers, live_restore)) {
        Some(body) => ("200 OK", body.to_string()),
        None => ("404 Not Found", json!({"message": "not found"}).to_string()),
    };
    let fields = format!("Api-Version: 1.41\r\nServer: {software} (linux)");
    let length = body.len();
    let response =
        format!("HTTP/1.1 {status}\r\n{fields}\r\nContent-Length: {length}\r\n\r\n{body}");
    // The source may have given up while the daemon was starting.
    let _ = stream.write_all(response.as_bytes()).await;
}

/// Returns the response body for an API path. Each network is named after its driver.
fn response_body(path: &str, containers: &[Value], live_restore: bool) -> Option<Value> {
    let has_id = |container: &&Value| path.contains(container["Id"].as_str().unwrap());
    let mut named = containers.iter().filter(has_id);
    Some(match path.split(['/', '?']).collect::<Vec<_>>()[1..] {
        ["_ping"] => json!("OK"),
        ["v1.41", "info"] => json!({"LiveRestoreEnabled": live_restore}),
        ["v1.41", "networks", driver] => json!({"Name": driver, "Driver": driver}),
        ["v1.41", "containers", "json", "all=1"] => containers.into(),
        ["v1.41", "containers", "json", _filter] => {
            let running = named.filter(|container| container["State"] != "exited");
            running.cloned().collect()
        }
        ["v1.41", "containers", _id, "json"] => named.next()?["Inspected"].clone(),
        _ => return None,
    })
}

pub(super) fn container(id: &str, name: &str, public_port: u16) -> Value {
    json!({
        "Id": id, "Names": [format!("/{name}_1")], "Image": "acme/web:1", "Created": 1_770_110_127,
        "Labels": {"ServiceName": name, "ServicePort_80": "10100"}, "State": "running",
        "Ports": [
            {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": public_port, "Type": "tcp"},
            {"IP": "::", "PrivatePort": 80, "PublicPort": public_port, "Type": "tcp"},
        ],
    })
}

pub(super) fn event(action: &str, id: &str) -> String {
    event_at(action, id, 1_000)
}

pub(super) fn event_at(action: &str, id: &str, nanos: i64) -> String {
    let attributes = json!({"ServiceName": "web", "name": "web_1"});
    event_line("container", action, id, attributes, nanos)
}

/// The event for a container that exits with an error.
pub(super) fn failure(exit_code: i64, id: &str) -> String {
    let attributes = json!({"exitCode": exit_code.to_string(), "name": "web_1"});
    event_line("container", "die", id, attributes, 1_000)
}

/// The event for a container that joins or leaves a network.
pub(super) fn network_event(action: &str, id: &str) -> String {
    let attributes = json!({"container": id, "name": "app"});
    event_line("network", action, "net", attributes, 1_000)
}

pub(super) fn kill(signal: u8, id: &str) -> String {
    let attributes = json!({"signal": signal.to_string()});
    event_line("container", "kill", id, attributes, 1_000)
}

fn event_line(kind: &str, action: &str, id: &str, attributes: Value, nanos: i64) -> String {
    let actor = json!({"ID": id, "Attributes": attributes});
    json!({"Type": kind, "Action": action, "Actor": actor, "timeNano": nanos}).to_string() + "\n"
}

/// A fake daemon, a source that follows it, and the event stream between them.
pub(super) struct Session {
    pub(super) daemon: FakeDaemon,
    pub(super) source: Source,
    pub(super) stream: UnixStream,
    /// The first listing of the source.
    pub(super) listed: Vec<String>,
}

impl Session {
    /// A session with the container `web`, which has the ID [`A`] and the port 32768.
    pub(super) async fn with_web() -> Self {
        Self::start([container(A, "web", 32768)]).await
    }

    pub(super) async fn start(containers: impl Into<Vec<Value>>) -> Self {
        Self::configured(containers, |_| {}).await
    }

    /// Starts both sides and waits for the first listing.
    pub(super) async fn configured(
        containers: impl Into<Vec<Value>>,
        change: impl FnOnce(&mut DockerConfig),
    ) -> Self {
        Self::with_daemon(FakeDaemon::start(containers.into()), change).await
    }

    /// Like [`Self::configured`], with a fake daemon that the test has prepared.
    pub(super) async fn with_daemon(
        mut daemon: FakeDaemon,
        change: impl FnOnce(&mut DockerConfig),
    ) -> Self {
        let mut config = config(daemon.endpoint());
        change(&mut config);
        let mut source = Source::with(config);
        let listed = source.listing().await;
        let stream = daemon.event_stream().await;
        Self {
            daemon,
            source,
            stream,
            listed,
        }
    }

    /// Sends each piece as a chunk of its own.
    pub(super) async fn send(&mut self, pieces: &[&str]) {
        for piece in pieces {
            let chunk = format!("{:x}\r\n{piece}\r\n", piece.len());
            self.stream.write_all(chunk.as_bytes()).await.unwrap();
        }
    }

    /// Sends an event and waits until the source has refreshed its container, with this number of
    /// requests.
    pub(super) async fn send_and_wait(&mut self, event: &str, requests: usize) {
        let mut answers_rx = self.daemon.answers_tx.subscribe();
        let (_, before) = *answers_rx.borrow();
        self.send(&[event]).await;

        let refreshed = answers_rx.wait_for(|(_, others)| *others >= before + requests);
        timeout(EVENT_TIMEOUT, refreshed).await.unwrap().unwrap();
    }

    /// Causes a listing by a malformed event, and returns it.
    pub(super) async fn relist(&mut self) -> Vec<String> {
        self.send(&["?\n"]).await;
        self.source.listing().await
    }

    /// Waits for the next complete listing.
    pub(super) async fn listing(&mut self) -> Vec<String> {
        self.source.listing().await
    }

    /// Asserts the next event of the source.
    pub(super) async fn expect(&mut self, event: impl AsRef<str>) {
        assert_eq!(self.source.next().await, event.as_ref());
    }

    /// Stops the fake daemon.
    pub(super) async fn stop_daemon(&mut self) {
        self.daemon.stop().await;
        self.stream.shutdown().await.unwrap();
    }
}

/// The running source and its events.
pub(super) struct Source {
    pub(super) events_rx: mpsc::Receiver<(SourceName, SourceEvent)>,
    pub(super) shutdown: CancellationToken,
    pub(super) task: JoinHandle<()>,
    pub(super) sources_tx: watch::Sender<DiscoveryStatus>,
}

impl Source {
    pub(super) fn start(endpoint: DaemonEndpoint) -> Self {
        Self::with(config(endpoint))
    }

    fn with(config: DockerConfig) -> Self {
        let (events_tx, events_rx) = mpsc::channel(1);
        let shutdown = CancellationToken::new();
        let sources_tx = config.sources_tx.clone();
        let running = run(config, Resolver::default(), events_tx, shutdown.clone());
        let task = tokio::spawn(running);
        Self {
            events_rx,
            shutdown,
            task,
            sources_tx,
        }
    }

    /// Status in `/api/v2/local`.
    pub(super) fn status(&self) -> Value {
        self.sources_tx.borrow().to_json()
    }

    /// The part of the status that describes this source.
    pub(super) fn docker_status(&self) -> Value {
        self.status()["sources"]["docker"].take()
    }

    pub(super) async fn silence(&mut self, period: Duration) {
        let silence = timeout(period, self.events_rx.recv()).await;
        assert!(silence.is_err(), "{silence:?}");
    }

    pub(super) async fn next(&mut self) -> String {
        let event = timeout(EVENT_TIMEOUT, self.events_rx.recv()).await;
        let (source, event) = event.expect("an event in time").expect("a running source");
        assert_eq!(source, SourceName::Docker);
        let describe = |instance: &Instance| {
            let service = &instance.record;
            let ports: Vec<_> = service.port_list().iter().map(|port| port.port).collect();
            let health = instance.docker_health.as_ref();
            let health = health.map(|health| format!(" {:?} {}", health.healthy, health.output));
            let health = health.unwrap_or_default();
            let leaving = if instance.is_leaving { " leaving" } else { "" };
            let crash = instance.crash.as_ref();
            let crash = crash.map_or_else(String::new, |crash| format!(" {crash}"));
            let (id, name) = (&service.id, &service.name);
            format!("{id} {name} {ports:?}{health}{leaving}{crash}")
        };
        match event {
            SourceEvent::Init => "init".into(),
            SourceEvent::InitApply(instance) => format!("listed {}", describe(&instance)),
            SourceEvent::InitDone => "done".into(),
            SourceEvent::Apply(instance) => format!("apply {}", describe(&instance)),
            SourceEvent::Delete { id } => format!("delete {id}"),
        }
    }

    /// Waits for a complete listing. Skips deletions before it, since the end of a container is
    /// reported at once.
    pub(super) async fn listing(&mut self) -> Vec<String> {
        let mut first = self.next().await;
        while first.starts_with("delete ") {
            first = self.next().await;
        }
        assert_eq!(first, "init");
        let mut listed = Vec::new();
        loop {
            let next = self.next().await;
            if next == "done" {
                return listed;
            }
            listed.push(next);
        }
    }
}

fn config(endpoint: DaemonEndpoint) -> DockerConfig {
    let advertise_ip = "10.20.0.11".parse().unwrap();
    DockerConfig {
        has_gossip_key: false,
        endpoint,
        naming: ServiceNaming::default(),
        rules: LabelValidationRules::default(),
        images: ImageLabelPolicy::default(),
        hold: None,
        hostname: "node-a".into(),
        advertise_ip,
        sources_tx: watch::Sender::default(),
        host_tx: watch::Sender::default(),
    }
}
