//! Tests of the API from the client's side: a real server on a loopback port against recorded
//! responses, and single connections with virtual time for timeouts.

mod closed;
mod commands;
mod description;
mod events;
mod host_drain;
mod openapi;
mod recorded;
mod released;
mod streams;
mod v2;
mod wait;

use std::{fs, path::PathBuf, sync::Arc};

use axum::{
    body::{BodyDataStream, to_bytes},
    http::{HeaderMap, Request, request::Parts},
};
use catalog::{
    CatalogInstanceChange, CatalogState, InstanceRecord, Moment, Port, RecordAuthor,
    RecordExpiryPolicy, Snapshot, Status, Timestamp, json,
};
use futures_util::{FutureExt as _, StreamExt as _};
use memberlist::Member;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

use super::{request_handler::RequestHandler, *};
use cluster_state::{
    drains::drains_file::DrainsWriteResult,
    writer::{ConfirmRoutingRequest, DrainOperation, DrainOutcome, DrainRequest, HostDrainRequest},
};
use health::{CheckResultReport, CheckStatus, CheckStatuses};
use proxy::{
    builtin::BuiltinProxyStatus,
    plane::{PlaneReport, PlaneReports, PlaneSpecificStatus},
};
use routes::Routes;
use sys::journal::{Cursor, Journal, SharedJournal};

/// Returns a recorded body. The recordings are stored with the catalog's tests, which use them for
/// its JSON.
pub(super) fn recorded_body(file: &str) -> String {
    let root =
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../base/catalog/tests/vectors/http");
    let path = root.join(file);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn merged(records: Vec<InstanceRecord>) -> Snapshot {
    let wall = records.iter().map(|record| record.updated).max();
    let wall = wall.unwrap_or(Timestamp::EPOCH);
    let now = Moment {
        wall,
        monotonic: Instant::now(),
    };
    let mut state = CatalogState::new("web-01", "lab");
    for member in ["web-01", "web-02", "web-03"] {
        state.mark_member_up(member, RecordExpiryPolicy::Refresh, now);
    }
    for record in records {
        state.merge_record(record, RecordAuthor::Peer, now).unwrap();
    }
    state.snapshot().clone()
}

/// Returns the snapshot from which a recorded state document was written.
pub(super) fn recorded_state(file: &str) -> Snapshot {
    let text = recorded_body(file);
    let records = json::decode_state_records(text.as_bytes()).unwrap();
    let mut snapshot = merged(records.into_iter().map(Result::unwrap).collect());
    let document: Value = serde_json::from_str(&text).unwrap();
    let time = |value: &Value| value.as_str().unwrap().parse::<Timestamp>().unwrap();
    snapshot.last_changed = time(&document["LastChanged"]);
    for (name, server) in document["Servers"].as_object().unwrap() {
        let host = Arc::make_mut(snapshot.hosts.get_mut(name.as_str()).unwrap());
        host.last_changed = time(&server["LastChanged"]);
        host.last_updated = time(&server["LastUpdated"]);
    }
    snapshot
}

/// Returns the snapshot from which a recorded document of services was written.
fn recorded_services(file: &str) -> Snapshot {
    let document: Value = serde_json::from_str(&recorded_body(file)).unwrap();
    let lists = document["Services"].as_object().unwrap().values();
    let records = lists.flat_map(|list| list.as_array().unwrap());
    let records = records.map(|record| json::decode_record(record.to_string().as_bytes()).unwrap());
    let mut snapshot = merged(records.collect());
    if let Some(members) = document["ClusterMembers"].as_object() {
        let member = |name: &String| (Arc::from(name.as_str()), RecordExpiryPolicy::Refresh);
        snapshot.members = members.keys().map(member).collect();
    }
    snapshot
}

/// Watcher permits in these tests.
const WATCHERS: usize = 8;

/// The agent's side of an [`Api`].
struct Agent {
    views_tx: watch::Sender<Arc<RoutingView>>,
    ready_tx: watch::Sender<Vec<&'static str>>,
    drain_rx: mpsc::Receiver<DrainRequest>,
    host_drain_rx: mpsc::Receiver<HostDrainRequest>,
    routing_rx: mpsc::Receiver<ConfirmRoutingRequest>,
    members_tx: watch::Sender<Arc<Vec<Member>>>,
    reports: PlaneReports,
    changes: SharedJournal<CatalogInstanceChange>,
    event_log: Arc<EventLog>,
    epoch: String,
}

impl Agent {
    fn publish(&self, change: impl FnOnce(&mut Snapshot)) {
        self.views_tx.send_modify(|view| {
            let catalog = &mut Arc::make_mut(view).catalog;
            let snapshot = Arc::make_mut(catalog);
            snapshot.version += 1;
            change(snapshot);
        });
    }

    fn route(&self, routes: Routes) {
        self.views_tx
            .send_modify(|view| Arc::make_mut(view).routes = Arc::new(routes));
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        self.views_tx.borrow().catalog.clone()
    }

    /// Publishes a change that clients must receive; `name` identifies it.
    fn publish_change(&self, name: &str) {
        self.publish(|snapshot| {
            snapshot.changes += 1;
            snapshot.cluster_name = name.into();
        });
    }

    /// Publishes a new instance as the writer does: first the snapshot, then the change.
    fn announce(&self, status: Status) {
        self.publish(|snapshot| snapshot.changes += 1);
        let service = Arc::new(instance("web-01", "0f", status, 1));
        let change = CatalogInstanceChange {
            time: service.updated,
            record: service,
            previous: Status::Unknown,
            address_changes: Vec::new(),
            derived: false,
        };
        self.changes.send_modify(|journal| journal.push(change));
    }

    /// Waits until the event log has taken all changes.
    async fn recorded(&self) {
        let last = format!(
            r#""last":"{}-{}""#,
            self.epoch,
            self.changes.borrow().last_entry_number()
        );
        while !self.event_log.changes_since_as_json(None).contains(&last) {
            tokio::task::yield_now().await;
        }
    }

    /// Returns the ID of a change.
    fn id(&self, number: usize) -> String {
        format!("{}-{number}", self.epoch)
    }
}

/// Returns a passing health check for an instance of `web`, keyed by the instance's ID.
pub(crate) fn passed_check(id: &str) -> std::collections::BTreeMap<String, CheckStatus> {
    let check = CheckStatus {
        service: "web".to_owned(),
        kind: "HttpGet".into(),
        args: "http://:1/".to_owned(),
        notices: Vec::new(),
        interval_ms: 3000,
        timeout_ms: 2999,
        rise: 1,
        fall: 1,
        status: Status::Alive,
        in_a_row: 1,
        last: Some(CheckResultReport {
            healthy: true,
            at: "2026-02-03T09:16:02Z".to_owned(),
            ended: tokio::time::Instant::now(),
            took: Duration::from_millis(20),
            summary: "status 200".to_owned(),
            verdict: "status 200".to_owned(),
            output: String::new(),
        }),
        damped: None,
    };
    [(id.to_owned(), check)].into()
}

/// An instance with its timestamp at second `updated` of 2026-02-03 09:15.
pub(crate) fn instance(hostname: &str, id: &str, status: Status, updated: u8) -> InstanceRecord {
    let time = format!("2026-02-03T09:15:{updated:02}Z").parse().unwrap();
    InstanceRecord {
        id: id.into(),
        name: "web".into(),
        image: "registry:5000/web:1.2".into(),
        created: time,
        hostname: hostname.into(),
        ports: Some(vec![Port {
            kind: "tcp".into(),
            port: 32_768,
            service_port: 8080,
            ip: "10.0.0.1".into(),
            reachability: catalog::PortReachability::Public,
            claim_state: catalog::ServicePortOwnership::Holding,
        }]),
        updated: time,
        proxy_mode: "http".into(),
        weight: None,
        locality: None,
        tags: catalog::Tags::default(),
        status,
    }
}

/// Settings as the agent writes them.
const SETTINGS: &str = r#"{"settings":[{"name":"SIDECAR_SEEDS","value":"10.0.0.1","source":"environment"}],
    "warnings":[],"directory":"/","network":null}"#;

fn api(snapshot: Snapshot) -> (Api, Agent) {
    let (views_tx, views_rx) = watch::channel(Arc::new(RoutingView::from_snapshot(snapshot)));
    let (ready_tx, ready_rx) = watch::channel(Vec::new());
    let (members_tx, members_rx) = watch::channel(Arc::default());
    let (drain_tx, drain_rx) = mpsc::channel(4);
    let (routing_tx, routing_rx) = mpsc::channel(4);
    let hosts = Arc::new(HostListCache::new(views_rx.clone(), members_rx));
    let event_log = Arc::new(EventLog::starting_now());
    let changes = SharedJournal::new(Journal::new(8));
    tokio::spawn(event_log.clone().follow_journal(Cursor::new(&changes)));
    let mut local = ComponentStatusReceivers::with_no_running_components();
    let (by_instance, results) = (passed_check("0f"), Default::default());
    local.checks_rx = watch::channel(CheckStatuses {
        by_instance,
        results,
    })
    .1;
    let (host_drain_tx, host_drain_rx) = mpsc::channel(1);
    let written = DrainsWriteResult {
        revision: u64::MAX,
        is_saved: true,
    };
    let api = Api {
        views_rx,
        local,
        envoy_v1: EnvoyV1Settings {
            bind: "192.168.168.168".parse().unwrap(),
            use_hostnames: false,
            api_alias: net::api_alias::ApiLoopbackAlias::new(([0, 0, 0, 0], 7777).into(), 7946),
        },
        routing_tx,
        traffic: traffic::ClusterTrafficCollector::default(),
        history: history::collect::ClusterHistoryReader::default(),
        access: Arc::new(AccessPolicy::new(AccessRules::open(HostNames {
            own: vec!["web-01".to_owned()],
            listed: Vec::new(),
        }))),
        tls: None,
        metrics: Arc::new(|| "sidecar_up 1\n".to_owned()),
        ready_rx,
        event_log,
        hosts,
        proxy: DataPlaneInfo {
            stand_ins: None,
            plane: "builtin".into(),
            bind_ip: Some([192, 168, 168, 168].into()),
        },
        daemon: None,
        web_ui: Arc::new(WebUi::load(None)),
        profiler: None,
        settings: SETTINGS.into(),
        encrypted: Arc::new(|| true),
        role: ProcessRole::Member(Box::new(AgentCommandChannels {
            forget_companion_tx: None,
            drain_tx,
            host_drain_tx,
            hold_tx: mpsc::channel(1).0,
            locks_tx: mpsc::channel(1).0,
            departures: None,
            homes: None,
            inventories: None,
            problems: None,
            drains_written_rx: channel::channel(written).1,
            keys: None,
            state_directory: Default::default(),
            join_tx: mpsc::channel(1).0,
        })),
    };
    tokio::spawn(publish_polled_events(api.clone()));
    let agent = Agent {
        views_tx,
        ready_tx,
        drain_rx,
        host_drain_rx,
        routing_rx,
        members_tx,
        reports: api.local.planes.clone(),
        changes,
        event_log: api.event_log.clone(),
        epoch: api.event_log.epoch.clone(),
    };
    (api, agent)
}

fn empty() -> Snapshot {
    Snapshot::empty("web-01", "lab")
}

fn handler(snapshot: Snapshot) -> (Arc<RequestHandler>, Agent) {
    let (api, agent) = api(snapshot);
    let handler = RequestHandler::new(api, WATCHERS, CancellationToken::new());
    (Arc::new(handler), agent)
}

/// A request from this host.
pub(super) fn head(method: &str, path: &str, headers: &[(&str, &str)]) -> Parts {
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut head = request.body(()).unwrap().into_parts().0;
    let here = ([127, 0, 0, 1], 7777).into();
    let (peer, local) = (here, here);
    head.extensions.insert(ConnectionAddresses { peer, local });
    head
}

/// A complete response.
struct Reply {
    status: u16,
    headers: HeaderMap,
    bytes: bytes::Bytes,
}

impl Reply {
    fn text(&self) -> &str {
        str::from_utf8(&self.bytes).unwrap()
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.bytes).unwrap()
    }

    /// Returns a header's value; empty if the header is missing.
    fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    }

    #[track_caller]
    fn assert_error(&self, status: u16, fragment: &str) {
        let error = self.json();
        assert_eq!((self.status, &error["status"]), (status, &json!("error")));
        let message = error["message"].as_str().unwrap();
        assert!(message.contains(fragment), "{message}");
    }
}

impl RequestHandler {
    async fn send(&self, request: Parts) -> Reply {
        let (head, body) = self.handle(&request).await.into_parts();
        let (status, headers) = (head.status.as_u16(), head.headers);
        let bytes = to_bytes(body, 1 << 20).await.unwrap();
        Reply {
            status,
            headers,
            bytes,
        }
    }

    async fn get(&self, path: &str) -> Reply {
        self.send(head("GET", path, &[])).await
    }

    async fn get_with(&self, path: &str, name: &str, value: &str) -> Reply {
        self.send(head("GET", path, &[(name, value)])).await
    }

    async fn document(&self, path: &str) -> Value {
        let reply = self.get(path).await;
        assert_eq!(reply.status, 200, "{path}");
        reply.json()
    }

    async fn open(&self, path: &str, headers: &[(&str, &str)]) -> Stream {
        let response = self.handle(&head("GET", path, headers)).await;
        assert_eq!(response.status(), 200, "{path}");
        Stream(response.into_body().into_data_stream())
    }
}

/// A streaming response body.
struct Stream(BodyDataStream);

impl Stream {
    async fn part(&mut self) -> String {
        let part = timeout(Duration::from_secs(60), self.0.next()).await;
        String::from_utf8(part.unwrap().unwrap().unwrap().into()).unwrap()
    }

    fn is_silent(&mut self) -> bool {
        tokio::task::unconstrained(self.0.next())
            .now_or_never()
            .is_none()
    }
}

/// Returns the values at these paths of a document, such as `ports/0/ip`.
fn pick<const N: usize>(document: &Value, paths: [&str; N]) -> Value {
    let value = |path| document.pointer(&format!("/{path}")).expect(path).clone();
    Value::from_iter(paths.map(value))
}

/// Returns one field of each element of a list.
fn column(list: &Value, key: &str) -> Value {
    Value::from_iter(list.as_array().unwrap().iter().map(|row| row[key].clone()))
}

/// A running server.
struct Server {
    address: std::net::SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<()>,
    agent: Agent,
}

impl Server {
    async fn start(snapshot: Snapshot) -> Self {
        let (api, agent) = api(snapshot);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let task = tokio::spawn(serve(vec![listener], api, stop.clone()));
        Self {
            address,
            stop,
            task,
            agent,
        }
    }

    async fn connect(&self, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    /// Sends one request and returns the header lines and the body.
    async fn request(&self, line: &str, headers: &str) -> (Vec<String>, String) {
        let host = self.address;
        let request =
            format!("{line} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}\r\n");
        let (mut stream, mut response) = (self.connect(&request).await, String::new());
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.lines().map(str::to_owned).collect(), body.to_owned())
    }
}
