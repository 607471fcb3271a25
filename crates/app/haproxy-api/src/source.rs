//! Client that fetches states from an agent's API, and rejects those of an agent that is still
//! starting.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use axum::http::header::AUTHORIZATION;
use bytes::Bytes;
use net::{
    connector::Deadline,
    http_client::{
        HeaderMap, HeaderValue, HttpClient, HttpError, StreamingResponse, without_credentials,
    },
};
use problem::{Problem, ProblemReporter};
use serde::Deserialize;
use sys::{backoff::Backoff, text::pluralize};
use tokio::{sync::mpsc, time::timeout};
use tracing::{info, warn};

use super::mirror::DecodedCatalog;

/// Fetch timeout, the same as in the original haproxy-api.
const STATE_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the agent's state document, in bytes. This is ten times the size of a state with
/// 10,000 instances.
pub(super) const STATE_DOCUMENT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Read timeout after which a watch is reopened, as in the original haproxy-api. It is the only way
/// to detect a peer that vanished without closing the connection.
pub(super) const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Backoff between attempts to reach the agent. The original haproxy-api always waits 5 s. Retrying
/// at least once a second costs little, and notices a restarted agent sooner.
const AGENT_RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// How long this process waits for a restarted agent to learn the cluster state, if the agent has
/// no readiness endpoint. Go Sidecar has no such endpoint, and joins the cluster within this time.
const AGENT_STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(10);
pub(super) const TOKEN_REMEDY: &str = "set SIDECAR_API_TOKEN to a token of the agent";

/// Sends requests to an agent, with the token if there is one.
#[derive(Clone)]
pub(super) struct AgentClient {
    pub(super) http: HttpClient,
    pub(super) authorization: Option<HeaderValue>,
    /// Whether the agent has refused the latest request. Unlike an outage, that does not pass.
    pub(super) is_refused: Arc<AtomicBool>,
}

impl AgentClient {
    async fn open(&self, url: &str) -> Result<StreamingResponse, HttpError> {
        let response = match self.authorization.clone() {
            None => self.http.get_streaming(url, STATE_FETCH_TIMEOUT).await?,
            Some(authorization) => {
                let headers = HeaderMap::from_iter([(AUTHORIZATION, authorization)]);
                let deadline = Deadline::after(STATE_FETCH_TIMEOUT);
                self.http
                    .open_without_redirects(url, false, None, headers, deadline)
                    .await?
            }
        };
        self.is_refused.store(is_refusal(response.status), Relaxed);
        Ok(response)
    }

    /// Returns the status and the body of the response.
    async fn get(&self, url: &str) -> Result<(u16, Bytes), HttpError> {
        let deadline = Deadline::after(STATE_FETCH_TIMEOUT);
        let response = self.open(url).await?;
        let status = response.status;
        let body = response.read_body(STATE_DOCUMENT_BYTES_MAX, deadline);
        Ok((status, body.await?))
    }
}

/// Whether an agent that responds with this status wants a token, or another one.
fn is_refusal(status: u16) -> bool {
    matches!(status, 401 | 403)
}

/// The part of `/api/v2/overview` that says whether the agent is closed. 0.9.0 lacks it.
#[derive(Deserialize)]
struct Overview {
    network: String,
}

/// Error of a fetch.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    /// The HTTP request failed.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The agent responded with a status other than 200.
    #[error("{url} answers with status {status}")]
    Status { url: String, status: u16 },
    /// The agent does not know all running services yet.
    #[error("the agent is not ready: it waits for {0}")]
    NotReady(String),
    /// The response is not a valid state.
    #[error("the answer of {url} is not a valid state: {reason}")]
    InvalidState { url: String, reason: String },
    /// The agent has just restarted, and knows fewer healthy instances than the state that this
    /// process already has.
    #[error(
        "the agent has just restarted and knows only {healthy} of {}",
        pluralize(.previous, "healthy instance")
    )]
    Settling { healthy: usize, previous: usize },
}

/// HTTP client that fetches the catalog state from one agent.
pub(super) struct CatalogFetchClient {
    client: AgentClient,
    /// Whether the agent was closed at the latest fetch.
    pub(super) is_agent_closed: bool,
    /// URL from which the state is fetched.
    url: String,
    /// When the agent started responding; `None` while it is unreachable.
    responding_since: Option<Instant>,
    /// Whether this process has ever failed to reach the agent. If not, the agent was already
    /// running when this process started, and is assumed to know the cluster state.
    was_unreachable: bool,
}

impl CatalogFetchClient {
    pub(super) fn new(client: AgentClient, url: &str) -> Self {
        Self {
            client,
            is_agent_closed: false,
            url: url.to_owned(),
            responding_since: None,
            was_unreachable: false,
        }
    }

    /// Fetches the agent's state. `previous` is the number of healthy instances in the state that
    /// this process already has. That number is used to reject the incomplete state of an agent
    /// that has just restarted.
    pub(super) async fn fetch_state(
        &mut self,
        previous: Option<usize>,
    ) -> Result<DecodedCatalog, FetchError> {
        let fetched = self.fetch_state_if_ready(previous).await;
        if let Err(FetchError::Http(_)) = fetched {
            self.responding_since = None;
            self.was_unreachable = true;
        }
        fetched
    }

    async fn fetch_state_if_ready(
        &mut self,
        previous: Option<usize>,
    ) -> Result<DecodedCatalog, FetchError> {
        let reports_readiness = self.check_readiness().await?;
        let responding_since = *self.responding_since.get_or_insert_with(Instant::now);
        let url = without_credentials(&self.url);
        let (status, bytes) = self.client.get(&self.url).await?;
        if status != 200 {
            return Err(FetchError::Status { url, status });
        }
        let document = parse_catalog_json(&bytes)
            .map_err(|reason| FetchError::InvalidState { url, reason })?;
        let (healthy, previous) = (
            document.alive_instance_count(),
            previous.unwrap_or_default(),
        );
        if !reports_readiness
            && self.was_unreachable
            && healthy < previous
            && responding_since.elapsed() < AGENT_STARTUP_GRACE_PERIOD
        {
            return Err(FetchError::Settling { healthy, previous });
        }
        // Go Sidecar, which has no readiness endpoint, is always open.
        self.is_agent_closed = reports_readiness && self.check_closed().await?;
        Ok(document)
    }

    /// Asks the agent whether it is closed. That changes when it gets a key.
    async fn check_closed(&self) -> Result<bool, FetchError> {
        let url = url_on_same_server(&self.url, "/api/v2/overview").unwrap_or_default();
        Ok(match self.client.get(&url).await? {
            (200, body) => sys::json::decode::<Overview>(&String::from_utf8_lossy(&body))
                .is_ok_and(|overview| overview.network != "open"),
            (404, _) => false,
            // An agent that does not say, as under a name outside `SIDECAR_API_HOSTS`, may be closed.
            _ => true,
        })
    }

    /// Asks the agent whether it is ready. Returns `true` if it is, and `false` if the agent has no
    /// readiness endpoint. Fails with [`FetchError::NotReady`] while the agent is still starting.
    async fn check_readiness(&self) -> Result<bool, FetchError> {
        let Some(url) = url_on_same_server(&self.url, "/ready") else {
            return Ok(false);
        };
        let response = self
            .client
            .http
            .get(&url, HeaderMap::new(), STATE_FETCH_TIMEOUT)
            .await?;
        let reason = String::from_utf8_lossy(&response.body_preview);
        match response.status {
            200 => Ok(true),
            503 => Err(FetchError::NotReady(reason.trim().to_owned())),
            _ => Ok(false),
        }
    }

    /// Repeats [`Self::fetch_state`] with backoff until it succeeds.
    pub(super) async fn fetch_state_with_retry(
        &mut self,
        previous: impl Fn() -> Option<usize>,
    ) -> DecodedCatalog {
        let mut retries = AGENT_RETRY_BACKOFF;
        let mut reporter = ProblemReporter::default();
        loop {
            match self.fetch_state(previous()).await {
                Ok(document) => return document,
                Err(error) => {
                    let problem =
                        Problem::failed("source", "cannot get the state, keeping the previous one");
                    let remedy = match error {
                        FetchError::Status { status, .. } if is_refusal(status) => TOKEN_REMEDY,
                        _ => {
                            "check that the agent is running and ready, and that --follow and the state URL point to it"
                        }
                    };
                    reporter.replace_problems([problem.with_cause(&error).with_remedy(remedy)]);
                    if matches!(error, FetchError::NotReady(_) | FetchError::Settling { .. }) {
                        retries.reset();
                    }
                }
            }
            tokio::time::sleep_until(retries.schedule_next_attempt()).await;
        }
    }
}

fn parse_catalog_json(bytes: &Bytes) -> Result<DecodedCatalog, String> {
    let text = String::from_utf8_lossy(bytes);
    let document =
        DecodedCatalog::decode(&text, Instant::now()).map_err(|error| error.to_string())?;
    if document.undecodable_record_count > 0 {
        warn!(
            records = document.undecodable_record_count,
            "ignored invalid records"
        );
    }
    Ok(document)
}

/// Returns the URL of another path on the same server.
fn url_on_same_server(url: &str, path: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    Some(format!("{scheme}://{authority}{path}"))
}

/// Watches an agent, and notifies `refetch_tx` of possible changes: at the start of each watch and
/// after each message. Retries for ever.
pub(super) async fn watch_agent_for_changes(
    client: AgentClient,
    authority: String,
    idle_max: Duration,
    refetch_tx: mpsc::Sender<()>,
) {
    let url = format!("http://{authority}/watch");
    let public_url = without_credentials(&url);
    let mut retries = AGENT_RETRY_BACKOFF;
    let mut reporter = ProblemReporter::default();
    loop {
        let response = client.open(&url).await;
        let remedy = match &response {
            Ok(response) if is_refusal(response.status) => TOKEN_REMEDY,
            _ => "check that --follow is the API address of a running sidecar agent",
        };
        let reason = match response {
            Ok(response) if response.status != 200 => format!("status {}", response.status),
            Ok(mut response) => {
                info!(url = public_url, "watching the agent for changes");
                retries.reset();
                reporter.replace_problems(None);
                loop {
                    // If the channel is full, a notification is already pending.
                    let _ = refetch_tx.try_send(());
                    match timeout(idle_max, response.next_chunk()).await {
                        Ok(Ok(Some(_))) => {}
                        Ok(Ok(None)) => break "the agent closed the connection".to_owned(),
                        Ok(Err(error)) => break error.to_string(),
                        Err(_) => break format!("no data received for {idle_max:?}"),
                    }
                }
            }
            Err(error) => error.to_string(),
        };
        let what = format!("cannot watch {public_url} for changes, retrying");
        reporter.replace_problems([Problem::warning("source", what)
            .with_cause(reason)
            .with_remedy(remedy)]);
        tokio::time::sleep_until(retries.schedule_next_attempt()).await;
    }
}

#[cfg(test)]
mod tests {
    use net::{connector::Dialer, resolver::Resolver};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    fn client() -> AgentClient {
        AgentClient {
            http: HttpClient::new(Dialer::new(Resolver::default())),
            authorization: None,
            is_refused: Arc::default(),
        }
    }

    #[test]
    fn readiness_url_has_the_same_authority() {
        let ready = |url| url_on_same_server(url, "/ready");
        assert_eq!(ready("http://a:1/state?x=1").unwrap(), "http://a:1/ready");
        assert_eq!(ready("https://[::1]").unwrap(), "https://[::1]/ready");
        assert_eq!(ready("a:7777"), None);
    }

    /// A silent watch is reopened, and each new watch sends a notification.
    #[tokio::test]
    async fn idle_watch_is_reopened() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let authority = listener.local_addr().unwrap().to_string();
        let (refetch_tx, mut refetch_rx) = mpsc::channel(1);
        let silence = Duration::from_millis(50);
        let watching = tokio::spawn(watch_agent_for_changes(
            client(),
            authority,
            silence,
            refetch_tx,
        ));
        let mut streams = Vec::new();
        for _ in 0..3 {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let count = stream.read(&mut request).await.unwrap();
            assert!(request[..count].starts_with(b"GET /watch "));
            let head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n";
            stream.write_all(head).await.unwrap();
            refetch_rx.recv().await.unwrap();
            // The connection stays open, so only the read timeout ends the watch.
            streams.push(stream);
        }
        watching.abort();
    }

    /// Starts a server that sends these statuses and bodies, one connection each.
    async fn server(responses: Vec<(u16, &'static str)>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/state.json", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for (status, body) in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let _ = stream.read(&mut request).await.unwrap();
                let response = format!(
                    "HTTP/1.1 {status} X\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                    body.len()
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        url
    }

    const EMPTY: &str = r#"{"Servers":{},"LastChanged":"2026-01-01T00:00:00Z"}"#;

    #[tokio::test]
    async fn each_fetch_learns_whether_the_agent_is_closed() {
        let cases = [
            ((200, r#"{"network":"closed"}"#), true),
            ((200, r#"{"network":"open"}"#), false),
            ((403, ""), true),
            ((200, "{}"), false),
            ((404, ""), false),
        ];
        let responses = cases.map(|(overview, _)| [(200, "ready"), (200, EMPTY), overview]);
        let mut source = CatalogFetchClient::new(client(), &server(responses.concat()).await);
        for (overview, expected) in cases {
            source.fetch_state(None).await.unwrap();
            assert_eq!(source.is_agent_closed, expected, "{overview:?}");
        }
    }

    #[tokio::test]
    async fn states_of_an_unready_agent_are_rejected() {
        let responses = vec![(503, "join"), (200, "ready"), (200, EMPTY), (200, "{}")];
        let url = server(responses).await;
        let mut source = CatalogFetchClient::new(client(), &url);
        let error = source.fetch_state(Some(3)).await.unwrap_err();
        assert!(matches!(error, FetchError::NotReady(awaited) if awaited == "join"));
        assert_eq!(
            source
                .fetch_state(Some(3))
                .await
                .unwrap()
                .alive_instance_count(),
            0
        );
    }

    #[tokio::test]
    async fn returning_agent_without_readiness_has_time_to_settle() {
        let url = server([(404, ""), (200, EMPTY)].repeat(2)).await;
        let mut source = CatalogFetchClient::new(client(), &url);
        assert!(
            source.fetch_state(Some(3)).await.is_ok(),
            "never unreachable"
        );
        source.was_unreachable = true;
        source.responding_since = None;
        let error = source.fetch_state(Some(3)).await.unwrap_err();
        assert!(error.to_string().contains("knows only 0 of 3"), "{error}");
        // The server is gone.
        assert!(matches!(
            source.fetch_state(None).await,
            Err(FetchError::Http(_))
        ));
        assert_eq!(source.responding_since, None);
    }
}
