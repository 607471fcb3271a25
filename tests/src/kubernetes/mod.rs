//! A scripted Kubernetes API server. It lists and watches with resource versions, pages, selectors and bookmarks. Its
//! errors are recorded responses of a real server.
//!
//! It stores pods, Services and nodes, and can require a token and permissions. The test alone decides about the objects:
//! there is no scheduler, and no port is open unless the test opens it.

#[path = "../../../crates/services/discovery/src/kubernetes/test_recordings.rs"]
mod recordings;
mod rules;
mod server;
mod store;

use std::{
    collections::VecDeque,
    net::{SocketAddr, TcpStream},
    path::Path,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
};

use serde_json::{Value, json};

use self::{rules::Rules, store::Store};
use crate::{host::Host, tls::Identity};

const PLURALS: [&str; 3] = ["pods", "services", "nodes"];

/// Failure of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The recorded response with this name.
    Answer(&'static str),
    /// The connection closes without a response.
    HangUp,
}

/// Place at which a watch is cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// Between two events, as after a watch's timeout.
    AtAnEnd,
    /// In the middle of an event, as when the server crashes.
    InTheMiddle,
}

#[derive(Debug)]
struct Script {
    store: Store,
    /// State that the server has in its cache; `None` if that is the latest.
    cache: Option<Store>,
    /// The required token; `None` accepts all clients.
    token: Option<String>,
    /// Permissions of the clients; `None` allows everything.
    rules: Option<Rules>,
    /// Failures of the next requests.
    faults: VecDeque<Fault>,
    /// Number of commands to cut all watches, and the place of the last cut.
    cuts: u64,
    cut: Cut,
    /// Number of commands to send bookmarks.
    bookmarks: u64,
    /// Whether listings wait.
    is_holding: bool,
    requests: Vec<String>,
    is_closed: bool,
}

/// State that all connections share.
#[derive(Debug)]
struct Cluster {
    script: Mutex<Script>,
    changed: Condvar,
}

impl Cluster {
    fn script(&self) -> MutexGuard<'_, Script> {
        self.script.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update<T>(&self, change: impl FnOnce(&mut Script) -> T) -> T {
        let result = change(&mut self.script());
        self.changed.notify_all();
        result
    }
}

/// A pod, with the fields that matter here.
#[derive(Debug, Clone)]
pub struct KubePod {
    /// Its namespace.
    pub namespace: String,
    /// Its name, from which its UID is derived.
    pub name: String,
    /// Node on which it runs.
    pub node: String,
    /// All its labels.
    pub labels: Vec<(String, String)>,
    /// Whether it is ready.
    pub is_ready: bool,
    /// Whether it is being deleted.
    pub is_terminating: bool,
}

impl KubePod {
    /// A ready pod of a service, in the namespace `default`.
    pub fn new(name: &str, node: &str, service: &str) -> Self {
        Self {
            namespace: "default".to_owned(),
            name: name.to_owned(),
            node: node.to_owned(),
            labels: vec![("ServiceName".to_owned(), service.to_owned())],
            is_ready: true,
            is_terminating: false,
        }
    }

    /// Adds a label.
    #[must_use]
    pub fn label(mut self, name: &str, value: &str) -> Self {
        self.labels.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Its UID.
    pub fn uid(&self) -> String {
        let hash = self.name.bytes().fold(7_u64, |sum, byte| {
            sum.wrapping_mul(1_000_003).wrapping_add(byte.into())
        });
        format!("5b5e0000-0000-4000-8000-{:012x}", hash & 0xffff_ffff_ffff)
    }

    fn object(&self) -> Value {
        let labels: serde_json::Map<_, _> = self
            .labels
            .iter()
            .map(|(name, value)| (name.clone(), value.as_str().into()))
            .collect();
        let (ready, reason) = match self.is_ready {
            true => ("True", None),
            false => ("False", Some("ContainersNotReady")),
        };
        let mut object = json!({
            "metadata": {
                "name": self.name, "namespace": self.namespace, "uid": self.uid(), "labels": labels,
                "creationTimestamp": "2026-02-03T09:15:27Z",
                "managedFields": [{ "manager": "kubelet", "fieldsV1": { "f:status": {} } }],
            },
            "spec": {
                "nodeName": self.node,
                "containers": [{ "name": "main", "image": "acme/web:1.8.2", "ports": [{ "containerPort": 80 }] }],
            },
            "status": {
                "phase": "Running",
                "conditions": [{ "type": "Initialized", "status": "True" },
                    { "type": "Ready", "status": ready, "reason": reason }],
            },
        });
        if self.is_terminating {
            object["metadata"]["deletionTimestamp"] = "2026-02-03T10:15:27Z".into();
        }
        object
    }
}

/// A backup of all objects.
#[derive(Debug, Clone)]
pub struct Backup(Store);

/// The objects of a manifest in the project.
///
/// # Panics
/// When it cannot be read.
pub fn manifest(path: &Path) -> Vec<Value> {
    rules::objects(path)
}

/// The API server.
#[derive(Debug)]
pub struct KubeApi {
    /// Listen address.
    pub at: SocketAddr,
    cluster: Arc<Cluster>,
    host: Arc<Host>,
}

impl KubeApi {
    /// Starts an API server without TLS.
    ///
    /// # Panics
    /// When the address is in use.
    pub fn start(host: &Arc<Host>, port: u16) -> Self {
        Self::serve(host, port, None)
    }

    /// Starts an API server with TLS, and writes `ca.crt` of its certificate authority into the directory.
    ///
    /// # Panics
    /// When the address is in use, or `openssl` is missing.
    pub fn start_with_tls(host: &Arc<Host>, port: u16, directory: &Path) -> Self {
        let identity = Identity::generate(directory, &host.ip.to_string());
        Self::serve(host, port, Some(identity))
    }

    fn serve(host: &Arc<Host>, port: u16, identity: Option<Identity>) -> Self {
        let at = SocketAddr::from((host.ip, port));
        let listener = host.listen(at);
        let cluster = Arc::new(Cluster {
            script: Mutex::new(Script {
                store: Store::new(),
                cache: None,
                token: None,
                rules: None,
                faults: VecDeque::new(),
                cuts: 0,
                cut: Cut::AtAnEnd,
                bookmarks: 0,
                is_holding: false,
                requests: Vec::new(),
                is_closed: false,
            }),
            changed: Condvar::new(),
        });
        let shared = Arc::clone(&cluster);
        thread::spawn(move || {
            for stream in listener.incoming() {
                if shared.script().is_closed {
                    return;
                }
                let Ok(stream) = stream else { continue };
                let (cluster, identity) = (Arc::clone(&shared), identity.clone());
                thread::spawn(move || converse(stream, identity.as_ref(), &cluster));
            }
        });
        Self {
            at,
            cluster,
            host: Arc::clone(host),
        }
    }

    /// Creates a node with this address.
    pub fn node(&self, name: &str, ip: &str) {
        let object = json!({
            "metadata": { "name": name },
            "status": { "addresses": [{ "type": "Hostname", "address": name },
                { "type": "InternalIP", "address": ip }] },
        });
        self.set("nodes", name, Some(object));
    }

    /// Creates a Service with its own name as the label `ServiceName`, a port and a node port.
    pub fn service(&self, namespace: &str, name: &str, port: u16, node_port: u16) {
        let object = json!({
            "metadata": { "name": name, "namespace": namespace, "uid": name,
                "labels": { "ServiceName": name } },
            "spec": { "type": "NodePort", "ports": [
                { "port": port, "nodePort": node_port, "protocol": "TCP" }] },
        });
        self.set("services", &format!("{namespace}/{name}"), Some(object));
    }

    /// Creates a pod, or changes it.
    pub fn pod(&self, pod: &KubePod) {
        self.set(
            "pods",
            &format!("{}/{}", pod.namespace, pod.name),
            Some(pod.object()),
        );
    }

    /// Deletes a pod.
    pub fn delete(&self, pod: &KubePod) {
        self.set("pods", &format!("{}/{}", pod.namespace, pod.name), None);
    }

    /// Creates or replaces an object without validation.
    pub fn set(&self, plural: &'static str, key: &str, object: Option<Value>) {
        self.cluster
            .update(|script| script.store.set(plural, key, object));
    }

    /// The object as stored.
    pub fn object(&self, plural: &'static str, key: &str) -> Option<Value> {
        self.cluster.script().store.object(plural, key).cloned()
    }

    /// Creates the objects of a recorded list, such as `list-pods`, with this label `ServiceName`.
    ///
    /// # Panics
    /// When there is no such recording.
    pub fn load(&self, recording: &str, service: &str) {
        let plural = PLURALS
            .into_iter()
            .find(|plural| recording.ends_with(plural));
        let plural = plural.expect("the name of a list ends with the kind of its objects");
        for mut object in recordings::recorded_list_items(recording) {
            let meta = &mut object["metadata"];
            meta["labels"]["ServiceName"] = service.into();
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let key = format!("{}/{}", text(&meta["namespace"]), text(&meta["name"]));
            self.set(plural, key.trim_start_matches('/'), Some(object));
        }
    }

    /// Allows only what these manifests grant from now on.
    pub fn grant(&self, manifests: &[&Path]) {
        let rules = Rules::read(manifests);
        self.cluster.update(|script| script.rules = Some(rules));
    }

    /// Accepts only this token from now on.
    pub fn expect_token(&self, token: &str) {
        self.cluster
            .update(|script| script.token = Some(token.to_owned()));
    }

    /// Lets this many of the next requests fail.
    pub fn fail(&self, times: usize, fault: Fault) {
        self.cluster
            .update(|script| script.faults.extend(vec![fault; times]));
    }

    /// Ends all failures.
    pub fn fail_no_more(&self) {
        self.cluster.update(|script| script.faults.clear());
    }

    /// Ends all watches.
    pub fn cut(&self, cut: Cut) {
        self.cluster.update(|script| {
            script.cuts += 1;
            script.cut = cut;
        });
    }

    /// Interrupts all watches and drops the watch history, as a restart does. A watch from an older version gets the
    /// error 410.
    pub fn forget(&self) {
        self.cluster.update(|script| {
            script.store.set("nodes", "forgotten", None);
            script.store.forget();
            script.cuts += 1;
            script.cut = Cut::InTheMiddle;
        });
    }

    /// Keeps the current state in the cache. Listings that accept any version get it from now on.
    pub fn age(&self) {
        self.cluster
            .update(|script| script.cache = Some(script.store.clone()));
    }

    /// Restores this state from a backup, after which versions are lower than before. Ends all watches without an
    /// error, as a server does whose store is replaced.
    pub fn restore(&self, backup: Backup) {
        self.cluster.update(|script| {
            script.store = backup.0;
            script.cuts += 1;
            script.cut = Cut::AtAnEnd;
        });
    }

    /// A backup of the current state.
    pub fn back_up(&self) -> Backup {
        Backup(self.cluster.script().store.clone())
    }

    /// Lets listings wait, or answers them.
    pub fn hold_lists(&self, is_holding: bool) {
        self.cluster.update(|script| script.is_holding = is_holding);
    }

    /// Sends a bookmark to all watches.
    pub fn bookmark(&self) {
        self.cluster.update(|script| script.bookmarks += 1);
    }

    /// Paths and queries of all requests so far, with the header `Authorization` if they have one.
    pub fn requests(&self) -> Vec<String> {
        self.cluster.script().requests.clone()
    }
}

fn converse(stream: TcpStream, identity: Option<&Identity>, cluster: &Cluster) {
    // Without this, each event waits for the acknowledgement of the previous one.
    let _ = stream.set_nodelay(true);
    // The client may disconnect at any time.
    let _ = match identity {
        Some(identity) => identity
            .accept(stream)
            .and_then(|stream| server::converse(stream, cluster)),
        None => server::converse(stream, cluster),
    };
}

impl Drop for KubeApi {
    fn drop(&mut self) {
        self.cluster.update(|script| script.is_closed = true);
        // A connection wakes the accepting thread.
        let _ = self.host.connect(self.at);
    }
}
