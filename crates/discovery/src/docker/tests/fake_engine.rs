//! Fake Docker engine on a Unix socket, and the source that follows it. The engine answers from a list of
//! containers that the test changes; the test writes the events byte by byte.

use std::sync::Arc;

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
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

pub(super) const A: &str = "aaaaaaaaaaaa0000000000000000000000000000000000000000000000000000";
pub(super) const B: &str = "bbbbbbbbbbbb0000000000000000000000000000000000000000000000000000";

/// Running containers, as the engine lists them.
type Containers = Arc<Mutex<Vec<Value>>>;
/// The engine's software, and whether it reports `live-restore`.
type Settings = Arc<Mutex<(&'static str, bool)>>;

pub(super) struct FakeEngine {
    pub(super) containers: Containers,
    pub(super) settings: Settings,
    /// The event connections, in the order they were opened.
    streams_rx: mpsc::Receiver<UnixStream>,
    /// Request lines, in order.
    pub(super) requests: Arc<Mutex<Vec<String>>>,
    /// The numbers of answered requests since the engine was started: for its settings, and others.
    answers_rx: watch::Receiver<(usize, usize)>,
    pub(super) task: JoinHandle<()>,
    pub(super) directory: tempfile::TempDir,
}

impl FakeEngine {
    pub(super) fn start(containers: Vec<Value>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let containers: Containers = Arc::new(Mutex::new(containers));
        let settings = Arc::new(Mutex::new(("Docker/20.10.24", false)));
        let requests = Arc::default();
        let listener = UnixListener::bind(directory.path().join("docker.sock")).unwrap();
        let (task, streams_rx, answers_rx) =
            Self::serve(listener, &containers, &settings, &requests);
        Self {
            containers,
            settings,
            streams_rx,
            requests,
            answers_rx,
            task,
            directory,
        }
    }

    fn serve(
        listener: UnixListener,
        containers: &Containers,
        settings: &Settings,
        requests: &Arc<Mutex<Vec<String>>>,
    ) -> (
        JoinHandle<()>,
        mpsc::Receiver<UnixStream>,
        watch::Receiver<(usize, usize)>,
    ) {
        let (streams_tx, streams_rx) = mpsc::channel(8);
        let (containers, requests) = (Arc::clone(containers), Arc::clone(requests));
        let settings = Arc::clone(settings);
        let (answers_tx, answers_rx) = watch::channel((0, 0));
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                answer(stream, &containers, &settings, &requests, &streams_tx).await;
                let latest = requests.lock().await.last().cloned();
                let is_info = latest.is_some_and(|request| request.contains("/info "));
                answers_tx.send_modify(|(infos, others)| {
                    *if is_info { infos } else { others } += 1;
                });
            }
        });
        (task, streams_rx, answers_rx)
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        Endpoint::Unix(self.directory.path().join("docker.sock"))
    }

    /// Stops listening, like an engine that ends.
    pub(super) async fn stop(&mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
        std::fs::remove_file(self.directory.path().join("docker.sock")).unwrap();
    }

    /// Opens the socket, like an engine that starts and does not answer yet.
    pub(super) fn open_socket(&self) -> UnixListener {
        UnixListener::bind(self.directory.path().join("docker.sock")).unwrap()
    }

    pub(super) fn start_again(&mut self) {
        self.serve_at(self.open_socket());
    }

    /// Answers requests, also those that the socket has accepted before.
    pub(super) fn serve_at(&mut self, listener: UnixListener) {
        (self.task, self.streams_rx, self.answers_rx) =
            Self::serve(listener, &self.containers, &self.settings, &self.requests);
    }

    /// Waits until the source has read the settings this many times.
    pub(super) async fn settings_read(&mut self, times: usize) {
        let read = self.answers_rx.wait_for(|(infos, _)| *infos >= times);
        let read = timeout(PATIENCE, read).await;
        read.expect("a request in time").expect("a running engine");
    }

    pub(super) async fn event_stream(&mut self) -> UnixStream {
        let stream = timeout(PATIENCE, self.streams_rx.recv()).await;
        stream
            .expect("a subscription in time")
            .expect("a running engine")
    }
}

/// Sends an event and waits until the source has refreshed its container, with this number of requests.
pub(super) async fn send_and_wait(
    engine: &mut FakeEngine,
    stream: &mut UnixStream,
    event: &str,
    requests: usize,
) {
    let (_, before) = *engine.answers_rx.borrow_and_update();
    send(stream, &[event]).await;
    let looked = engine
        .answers_rx
        .wait_for(|(_, others)| *others >= before + requests);
    let looked = timeout(PATIENCE, looked).await;
    looked.expect("a look in time").expect("a running engine");
}

impl Drop for FakeEngine {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Answers one request. Event connections get their head and are passed to the test.
async fn answer(
    mut stream: UnixStream,
    containers: &Containers,
    settings: &Settings,
    requests: &Mutex<Vec<String>>,
    streams_tx: &mpsc::Sender<UnixStream>,
) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else {
            return;
        };
        request.push(byte);
    }
    let request = String::from_utf8(request).unwrap();
    let line = request.lines().next().unwrap().to_owned();
    requests.lock().await.push(line.clone());
    let path = line.split(' ').nth(1).unwrap();
    if path == "/_ping" {
        let head = "HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nContent-Length: 2\r\n\r\nOK";
        // The source may have given up while the engine was starting.
        let _ = stream.write_all(head.as_bytes()).await;
    } else if path == "/v1.41/info" {
        let (software, live_restore) = *settings.lock().await;
        let body = json!({"LiveRestoreEnabled": live_restore}).to_string();
        let head = format!(
            "HTTP/1.1 200 OK\r\nServer: {software} (linux)\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream
            .write_all(format!("{head}{body}").as_bytes())
            .await
            .unwrap();
    } else if path.starts_with("/v1.41/events?filters=%7B") {
        let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\
                    Transfer-Encoding: chunked\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        if path.contains("create") {
            // No test creates containers: the stream is open and silent.
            tokio::spawn(async move { stream.read_u8().await });
        } else {
            streams_tx.send(stream).await.unwrap();
        }
    } else if let Some(id) = path
        .strip_prefix("/v1.41/containers/")
        .and_then(|it| it.strip_suffix("/json"))
    {
        let listed = containers.lock().await.clone();
        let found = listed.iter().find(|it| it["Id"] == id);
        let (status, body) = match found {
            Some(container) => ("200 OK", container["Inspected"].to_string()),
            None => (
                "404 Not Found",
                r#"{"message":"No such container"}"#.to_owned(),
            ),
        };
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream
            .write_all(format!("{head}{body}").as_bytes())
            .await
            .unwrap();
    } else if let Some(driver) = path.strip_prefix("/v1.41/networks/") {
        let body = json!({ "Name": driver, "Driver": driver }).to_string();
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
        stream
            .write_all(format!("{head}{body}").as_bytes())
            .await
            .unwrap();
    } else if path.starts_with("/v1.41/containers/json") {
        let listed = containers.lock().await.clone();
        let asked = |it: &&Value| {
            if it["State"] == "exited" && !path.ends_with("?all=1") {
                return false;
            }
            let id = it["Id"].as_str().unwrap_or("none");
            path.ends_with("/json") || path.ends_with("?all=1") || path.contains(id)
        };
        let body = Value::from_iter(listed.iter().filter(asked).cloned()).to_string();
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
        stream
            .write_all(format!("{head}{body}").as_bytes())
            .await
            .unwrap();
    } else {
        let head = "HTTP/1.1 404 Not Found\r\nContent-Length: 26\r\n\r\n";
        let body = r#"{"message":"page not found"}"#;
        stream
            .write_all(format!("{head}{body}").as_bytes())
            .await
            .unwrap();
    }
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
    let actor = json!({"ID": id, "Attributes": attributes});
    json!({"Type": "container", "Action": action, "Actor": actor, "timeNano": nanos}).to_string()
        + "\n"
}

/// The event for a container that ends with an error.
pub(super) fn failure(exit_code: i64, id: &str) -> String {
    let attributes = json!({"exitCode": exit_code.to_string(), "name": "web_1"});
    let actor = json!({"ID": id, "Attributes": attributes});
    json!({"Type": "container", "Action": "die", "Actor": actor, "timeNano": 1_000}).to_string()
        + "\n"
}

/// The event for a container that joins or leaves a network.
pub(super) fn network_event(action: &str, id: &str) -> String {
    let actor = json!({"ID": "net", "Attributes": {"container": id, "name": "app"}});
    json!({"Type": "network", "Action": action, "Actor": actor, "timeNano": 1_000}).to_string()
        + "\n"
}

pub(super) fn kill(signal: u8, id: &str) -> String {
    let actor = json!({"ID": id, "Attributes": {"signal": signal.to_string()}});
    json!({"Type": "container", "Action": "kill", "Actor": actor, "timeNano": 1_000}).to_string()
        + "\n"
}

/// Sends each piece as a chunk of its own.
pub(super) async fn send(stream: &mut UnixStream, pieces: &[&str]) {
    for piece in pieces {
        let chunk = format!("{:x}\r\n{piece}\r\n", piece.len());
        stream.write_all(chunk.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
    }
}

/// The running source and its events.
pub(super) struct Source {
    pub(super) events_rx: mpsc::Receiver<(SourceName, SourceEvent)>,
    pub(super) shutdown: CancellationToken,
    pub(super) task: JoinHandle<()>,
    sources_tx: watch::Sender<Sources>,
}

impl Source {
    pub(super) fn start(endpoint: Endpoint) -> Self {
        Self::with(config(endpoint))
    }

    pub(super) fn with(config: DockerConfig) -> Self {
        let (events_tx, events_rx) = mpsc::channel(1);
        let shutdown = CancellationToken::new();
        let sources_tx = config.sources_tx.clone();
        let task = tokio::spawn(run(
            config,
            Resolver::default(),
            events_tx,
            shutdown.clone(),
        ));
        Self {
            events_rx,
            shutdown,
            task,
            sources_tx,
        }
    }

    /// Status in `/api/v2/local`.
    pub(super) fn shown(&self) -> Value {
        self.sources_tx.borrow().document()
    }

    pub(super) async fn silence(&mut self, period: Duration) {
        let silence = timeout(period, self.events_rx.recv()).await;
        assert!(silence.is_err(), "{silence:?}");
    }

    pub(super) async fn next(&mut self) -> String {
        let event = timeout(PATIENCE, self.events_rx.recv()).await;
        let (source, event) = event.expect("an event in time").expect("a running source");
        assert_eq!(source, SourceName::Docker);
        let instance = |instance: &Instance| {
            let service = &instance.service;
            let ports: Vec<_> = service.port_list().iter().map(|it| it.port).collect();
            let health = instance.engine_health.as_ref();
            let health =
                health.map_or_else(String::new, |it| format!(" {:?} {}", it.healthy, it.output));
            let leaving = if instance.is_leaving { " leaving" } else { "" };
            let crash = instance.crash.as_ref();
            let crash = crash.map_or_else(String::new, |crash| format!(" {crash}"));
            let (id, name) = (&service.id, &service.name);
            format!("{id} {name} {ports:?}{health}{leaving}{crash}")
        };
        match event {
            SourceEvent::Init => "init".into(),
            SourceEvent::InitApply(it) => format!("listed {}", instance(&it)),
            SourceEvent::InitDone => "done".into(),
            SourceEvent::Apply(it) => format!("apply {}", instance(&it)),
            SourceEvent::Delete { id } => format!("delete {id}"),
        }
    }

    /// Waits for a complete listing. Skips deletions before it, since the end of a container is reported at once.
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

pub(super) fn config(endpoint: Endpoint) -> DockerConfig {
    let advertise_ip = "10.20.0.11".parse().unwrap();
    DockerConfig {
        has_gossip_key: false,
        endpoint,
        naming: Naming::default(),
        rules: LabelRules::default(),
        hold: None,
        hostname: "node-a".into(),
        advertise_ip,
        sources_tx: watch::Sender::default(),
        host_tx: watch::Sender::default(),
    }
}
