//! Tests of the API from the client's side: a real server on a loopback port against recorded
//! answers, and single connections with virtual time for timeouts.

mod commanding;
mod described;
mod events;
mod openapi;
mod recorded;
mod v2;
mod waiting;
mod watching;

use std::{fs, path::PathBuf, sync::Arc};

use axum::http::{Request, request::Parts};
use catalog::{
    Author, Change, Now, Port, Service, Snapshot, State, Status, Timestamp, Upkeep, json,
};
use memberlist::Member;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{broadcast, mpsc, watch},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

use super::{handlers::RequestHandler, *};
use cluster::registry::{DrainOrder, DrainOutcome, DrainRequest, RoutingRequest};
use health::Checks;
use proxy::{
    builtin::PlaneStatus,
    haproxy::HaproxyStatus,
    plane::{Report, Reports, Served},
};
use routes::Routes;

/// Returns a recorded body. The recordings are stored with the catalog's tests, which use them for
/// its JSON.
pub(super) fn vector(file: &str) -> String {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../catalog/tests/vectors/http");
    let path = root.join(file);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn merged(records: Vec<Service>) -> Snapshot {
    let wall = records.iter().map(|record| record.updated).max().unwrap();
    let now = Now {
        wall,
        monotonic: Instant::now(),
    };
    let mut state = State::new("web-01", "lab");
    for member in ["web-01", "web-02", "web-03"] {
        state.member_up(member, Upkeep::Refresh, now);
    }
    for record in records {
        state.apply(record, Author::Peer, now).unwrap();
    }
    state.snapshot().clone()
}

/// Returns the snapshot from which a recorded state document was written.
pub(super) fn recorded_state(file: &str) -> Snapshot {
    let text = vector(file);
    let records = json::decode_state(text.as_bytes()).unwrap();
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
    let document: Value = serde_json::from_str(&vector(file)).unwrap();
    let lists = document["Services"].as_object().unwrap().values();
    let records = lists.flat_map(|list| list.as_array().unwrap());
    let records =
        records.map(|record| json::decode_service(record.to_string().as_bytes()).unwrap());
    let mut snapshot = merged(records.collect());
    if let Some(members) = document["ClusterMembers"].as_object() {
        snapshot.members = members
            .keys()
            .map(|name| (Arc::from(name.as_str()), Upkeep::Refresh))
            .collect();
    }
    snapshot
}

/// Watcher permits in these tests.
const WATCHERS: usize = 8;

/// The agent's side of an [`Api`].
struct Agent {
    views_tx: watch::Sender<Arc<View>>,
    ready_tx: watch::Sender<Vec<&'static str>>,
    drain_rx: mpsc::Receiver<DrainRequest>,
    routing_rx: mpsc::Receiver<RoutingRequest>,
    members_tx: watch::Sender<Arc<Vec<Member>>>,
    reports: Reports,
    checks_tx: watch::Sender<Checks>,
    changes_tx: broadcast::Sender<Change>,
    journal: Arc<EventLog>,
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

    /// Publishes a change of an instance as the writer does: first the snapshot, then the change.
    fn tell(&self, service: Service, previous: Status) {
        self.publish(|snapshot| snapshot.changes += 1);
        let change = Change {
            time: service.updated,
            service: Arc::new(service),
            previous,
            derived: false,
        };
        // Fails if the journal has ended, which the test will detect.
        let _ = self.changes_tx.send(change);
    }
}

/// An instance with its timestamp at second `updated` of 2026-02-03 09:15.
fn instance(hostname: &str, id: &str, status: Status, updated: u8) -> Service {
    let time = format!("2026-02-03T09:15:{updated:02}Z").parse().unwrap();
    Service {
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
            access: catalog::Access::Public,
        }]),
        updated: time,
        proxy_mode: "http".into(),
        weight: None,
        locality: None,
        status,
    }
}

/// Settings as the agent writes them.
const SETTINGS: &str = r#"{"settings":[{"name":"SIDECAR_SEEDS","value":"10.0.0.1","source":"environment"}],
    "warnings":[],"directory":"/","network":null}"#;

fn api(snapshot: Snapshot) -> (Api, Agent) {
    let (views_tx, views_rx) = watch::channel(Arc::new(View::of(snapshot)));
    let (ready_tx, ready_rx) = watch::channel(Vec::new());
    let (members_tx, members_rx) = watch::channel(Arc::default());
    let (drain_tx, drain_rx) = mpsc::channel(4);
    let (routing_tx, routing_rx) = mpsc::channel(4);
    let hosts = Arc::new(Hosts::new(views_rx.clone(), members_rx));
    let journal = Arc::new(EventLog::starting_now());
    let (changes_tx, changes_rx) = broadcast::channel(8);
    tokio::spawn(journal.clone().run(changes_rx, hosts.clone()));
    let (checks_tx, checks_rx) = watch::channel(Checks::default());
    let api = Api {
        views_rx,
        local: LocalStatus {
            checks_rx,
            ..LocalStatus::idle()
        },
        envoy_v1: EnvoyV1 {
            bind: "192.168.168.168".parse().unwrap(),
            use_hostnames: false,
        },
        drain_tx,
        routing_tx,
        traffic: traffic::ClusterTraffic::default(),
        history: history::collect::ClusterHistory::default(),
        drains_written_rx: channel::channel(u64::MAX).1,
        access: Arc::new(Access::new(None, false, vec!["web-01".to_owned()])),
        tls: None,
        metrics: Arc::new(|| "sidecar_up 1\n".to_owned()),
        ready_rx,
        journal: journal.clone(),
        hosts,
        proxy: Plane {
            plane: "builtin".to_owned(),
            bind_ip: Some([192, 168, 168, 168].into()),
        },
        engine: None,
        page: Arc::new(Page::load(None)),
        profiler: None,
        settings: SETTINGS.into(),
        encrypted: Arc::new(|| true),
        keys: None,
    };
    let reports = api.local.planes.clone();
    tokio::spawn(poll_status(api.clone()));
    (
        api,
        Agent {
            views_tx,
            ready_tx,
            drain_rx,
            routing_rx,
            members_tx,
            reports,
            checks_tx,
            changes_tx,
            journal,
        },
    )
}

fn handler(snapshot: Snapshot) -> (Arc<RequestHandler>, Agent) {
    let (api, agent) = api(snapshot);
    let handler = RequestHandler::new(api, WATCHERS, CancellationToken::new());
    (Arc::new(handler), agent)
}

fn head(method: &str, path: &str, headers: &[(&str, &str)]) -> Parts {
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut head = request.body(()).unwrap().into_parts().0;
    let here = (std::net::Ipv4Addr::LOCALHOST, 7777).into();
    head.extensions.insert(ClientAddresses {
        peer: here,
        local: here,
    });
    head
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
        let listener = TcpListener::bind((std::net::Ipv4Addr::LOCALHOST, 0))
            .await
            .unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let task = tokio::spawn(serve(listener, api, stop.clone()));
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
    async fn ask(&self, request_line: &str, headers: &str) -> (Vec<String>, String) {
        let request = format!(
            "{request_line} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n{headers}\r\n",
            self.address
        );
        let mut stream = self.connect(&request).await;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        let answer = String::from_utf8(answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        (
            head.split("\r\n").map(str::to_owned).collect(),
            body.to_owned(),
        )
    }
}

async fn body_text(answer: axum::response::Response) -> String {
    let bytes = axum::body::to_bytes(answer.into_body(), 1 << 20)
        .await
        .unwrap();
    String::from_utf8(bytes.to_vec()).unwrap()
}
