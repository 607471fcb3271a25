//! Tests of the source against servers that imitate a cluster's API.

use std::{path::Path, sync::Mutex};

use proptest::prelude::*;
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};

use super::*;
use net::connector::Address;
use net::test_tls::acceptor;

/// A server that responds with an empty list to each request with the right `Authorization`.
/// Watches stay open.
pub(super) struct Server {
    pub(super) authorization: String,
    /// Beginning of all paths.
    pub(super) prefix: String,
    /// Recorded responses for the next requests, in reverse order.
    pub(super) faults: Mutex<Vec<&'static str>>,
}

impl Server {
    pub(super) fn new(authorization: &str) -> Self {
        Self {
            authorization: authorization.to_lowercase(),
            prefix: String::new(),
            faults: Mutex::default(),
        }
    }

    fn respond(&self, head: &str) -> Vec<u8> {
        let fault = self.faults.lock().unwrap().pop();
        let is_known = head.to_lowercase().contains(&self.authorization);
        let is_found = head.starts_with(&format!("GET {}/api/v1/", self.prefix));
        match fault {
            Some(fault) => test_recordings::recorded_raw_response(fault),
            None if !is_known || !is_found => test_recordings::recorded_raw_response("401-expired"),
            None if head.contains("watch=true") => {
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec()
            }
            None => test_recordings::recorded_raw_response("list-empty"),
        }
    }

    async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin) {
        let mut stream = BufReader::new(stream);
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if stream.read_line(&mut head).await.unwrap_or(0) == 0 {
                    return;
                }
            }
            let response = self.respond(&head);
            stream.get_mut().write_all(&response).await.unwrap();
            stream.get_mut().flush().await.unwrap();
        }
    }

    /// Starts the server, with TLS or without, and returns its port.
    pub(super) async fn start(self, has_tls: bool) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = Arc::new(self);
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let server = server.clone();
                tokio::spawn(async move {
                    if !has_tls {
                        server.serve(stream).await;
                    } else if let Ok(stream) = acceptor(b"http/1.1").accept(stream).await {
                        server.serve(stream).await;
                    }
                });
            }
        });
        port
    }
}

pub(super) async fn count_instances(access: ApiAccess) -> Result<usize, String> {
    let config = KubernetesConfig {
        access,
        namespace: None,
        all_nodes: true,
        timeout: Duration::from_secs(10),
        hold: None,
    };
    preview_discovery(config, "node-a", Resolver::default())
        .await
        .map(|(instances, _)| instances)
        .map_err(|problem| problem.cause)
}

/// Access with the service account in `directory`.
fn account(directory: &Path, host: &str, port: u16, has_tls: bool) -> ApiAccess {
    let (host, directory) = (host.to_owned(), directory.to_owned());
    ApiAccess::Account {
        server: Address { host, port },
        has_tls,
        directory,
    }
}

#[tokio::test]
async fn account_token_is_trimmed_and_kept_out_of_errors() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::new("authorization: Bearer secret\r\n");
    let port = server.start(false).await;
    let account = |port| account(directory.path(), "127.0.0.1", port, port == 443);
    // A proxy such as kubectl's requires no token.
    let error = count_instances(account(port)).await.unwrap_err();
    assert!(error.contains("401"), "{error}");
    std::fs::write(directory.path().join("token"), "secret\n").unwrap();
    assert_eq!(count_instances(account(port)).await, Ok(0));
    std::fs::write(directory.path().join("token"), "one-half\nother-half").unwrap();
    let error = count_instances(account(port)).await.unwrap_err();
    assert!(
        error.contains("more than one token") && !error.contains("-half"),
        "{error}"
    );
    std::fs::remove_file(directory.path().join("token")).unwrap();
    let error = count_instances(account(443)).await.unwrap_err();
    assert!(error.contains("no service account token at"), "{error}");
}

#[tokio::test]
async fn token_is_sent_only_over_tls_or_loopback() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("token"), "secret").unwrap();
    for (host, has_tls, is_sent) in [
        ("10.0.0.2", false, false),
        ("api.example", false, false),
        ("127.0.0.1", false, true),
        ("::1", false, true),
        ("localhost", false, true),
        ("10.0.0.2", true, true),
    ] {
        let access = account(directory.path(), host, 7445, has_tls);
        let credentials = CredentialCache::new(access).current().await.unwrap();
        assert_eq!(credentials.tls.is_some(), has_tls);
        assert_eq!(credentials.headers.len(), usize::from(is_sent), "{host}");
    }
}

proptest! {
    /// Any JSON in place of any part of a pod, a Service or a node.
    #[test]
    fn arbitrary_objects_never_panic(parts in proptest::collection::vec(("[a-zA-Z]{1,8}", ".{0,12}", 0..7_u8), 0..6)) {
        let mut value = json!({ "metadata": { "uid": "a", "labels": { "ServiceName": "web" } } });
        for (name, text, shape) in parts {
            let names = ["metadata", "spec", "status", "labels", "ports", "conditions", &name];
            let name = names[usize::from(shape)].to_owned();
            value = match shape % 3 {
                0 => json!({ name: value, "other": text }),
                1 => json!({ name: [value, text, 7] }),
                _ => json!([value, text]),
            };
        }
        let text = value.to_string();
        let mut store = KubernetesStore::new(None);
        let pod: objects::KeyedObject<Pod> = serde_json::from_str(&text).unwrap();
        let service: objects::KeyedObject<KubeService> = serde_json::from_str(&text).unwrap();
        let node: objects::KeyedObject<Node> = serde_json::from_str(&text).unwrap();
        use ObjectEvent::{Apply, InitDone};
        store.apply_pod_event(InitDone);
        store.apply_service_event(InitDone);
        store.apply_node(InitDone);
        store.apply_node(Apply(node));
        store.apply_service_event(Apply(service));
        store.apply_pod_event(Apply(pod));
    }
}
