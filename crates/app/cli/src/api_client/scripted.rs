//! Mock API server with scripted responses, for tests.

use std::collections::BTreeMap;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    sync::mpsc,
};

use super::{address::ConnectionFlags, agent::AgentClient};

/// The responses of the mock agent: one for each scripted path (ignoring the query string), and a
/// default for all other paths.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResponseScript {
    by_path: BTreeMap<String, String>,
    otherwise: Option<String>,
}

impl ResponseScript {
    /// Returns a script that sends the same bytes for every request.
    pub(crate) fn always_raw(response: &str) -> Self {
        Self {
            otherwise: Some(response.to_owned()),
            ..Self::default()
        }
    }

    pub(crate) fn always_status(status: u16, body: &str) -> Self {
        Self::always_raw(&raw_http_response(status, body))
    }

    pub(crate) fn always_json(body: &str) -> Self {
        Self::always_status(200, body)
    }

    /// Adds a JSON response for this path below `/api/v2`.
    #[must_use]
    pub(crate) fn with_v2_response(self, path: &str, body: &str) -> Self {
        self.with_response(&format!("/api/v2/{path}"), 200, body)
    }

    /// Adds a response for this path.
    #[must_use]
    pub(crate) fn with_response(mut self, path: &str, status: u16, body: &str) -> Self {
        self.by_path
            .insert(path.to_owned(), raw_http_response(status, body));
        self
    }
}

fn raw_http_response(status: u16, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n\r\n{body}")
}

/// Returns the command-line flags that make a command connect to `agent`.
pub(crate) fn connection_flags_for(agent: &AgentClient) -> ConnectionFlags {
    let mut connection = ConnectionFlags::default();
    connection.addr = Some(agent.endpoint.address.to_string());
    connection
}

/// Starts a mock agent. Returns a client for it, and a channel with the head of each request that
/// it receives. For paths that the script does not cover, it responds like an agent that does not
/// know the requested instance.
pub(crate) async fn start_mock_agent(
    script: ResponseScript,
) -> (AgentClient, mpsc::UnboundedReceiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let http_bind = listener.local_addr().unwrap().to_string();
    let (heads_tx, heads_rx) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n")
                && let Ok(byte) = stream.read_u8().await
            {
                head.push(byte);
            }
            let head = String::from_utf8(head).unwrap();
            let path = head.split([' ', '?']).nth(1).unwrap_or_default();
            let unknown = raw_http_response(404, r#"{"message":"not known","status":"error"}"#);
            let with_query = script
                .by_path
                .get(head.split(' ').nth(1).unwrap_or_default());
            let text = with_query.or_else(|| script.by_path.get(path));
            let text = text.or(script.otherwise.as_ref());
            let text = text.unwrap_or(&unknown).clone();
            let _ = heads_tx.send(head);
            let _ = stream.write_all(text.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    let variables = config::testing::environment_map(&[("SIDECAR_HTTP_BIND", &http_bind)]);
    let place = ConnectionFlags::default()
        .select_endpoint(&variables, &[])
        .unwrap();
    (AgentClient::new(place).unwrap(), heads_rx)
}
