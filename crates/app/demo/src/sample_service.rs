//! Minimal web server for the demo and for experiments. It returns its name, can call other
//! services, and its health can be changed by a request.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use axum::{
    Router,
    extract::{Query, State},
    http::StatusCode,
    routing::get,
};
use net::{
    connector::Dialer,
    http_client::{self, HeaderMap, HttpClient},
    http_server,
    resolver::Resolver,
};
use serde::Deserialize;
use sys::process::signals::Signals;
use tokio_util::sync::CancellationToken;

/// Timeout for a call to a sample service. All of them respond well within this time.
const SAMPLE_CALL_TIMEOUT: Duration = Duration::from_secs(1);

struct SampleService {
    name: String,
    /// The HTTP status that health checks return.
    health: AtomicU16,
    /// URLs of the services that this one calls.
    calls: Vec<String>,
    client: HttpClient,
}

#[derive(Debug, Deserialize)]
struct SetHealthQuery {
    status: u16,
}

/// Serves until SIGTERM or SIGINT arrives. Installs handlers for both, because PID 1 in a container
/// would otherwise ignore them.
///
/// # Errors
/// If a URL is invalid, the address cannot be bound, or signal handlers cannot be installed.
pub async fn run(listen: SocketAddr, name: &str, calls: &[String]) -> anyhow::Result<()> {
    for url in calls {
        http_client::validate_url(url).context("--calls")?;
    }
    let mut signals = Signals::listen()?;
    let listener = tokio::net::TcpListener::bind(listen)
        .await
        .with_context(|| format!("sample service cannot listen on {listen}"))?;
    let service = SampleService {
        name: name.to_owned(),
        health: AtomicU16::new(200),
        calls: calls.to_vec(),
        client: client(),
    };
    let app = Router::new()
        .route("/", get(handle_request))
        .route("/health", get(handle_health_check).post(set_health))
        .with_state(Arc::new(service));
    let server = http_server::serve(
        listener,
        app,
        http_server::http1_and_http2_config(),
        CancellationToken::new(),
    );
    tokio::select! {
        () = server => Ok(()),
        _ = signals.wait_for_stop() => Ok(()),
    }
}

/// Returns a client for [`request_succeeds`].
pub(crate) fn client() -> HttpClient {
    HttpClient::new(Dialer::new(Resolver::default()))
}

/// Calls a sample service, and returns whether that succeeds.
pub(crate) async fn request_succeeds(client: &HttpClient, url: &str) -> bool {
    let response = client.get(url, HeaderMap::new(), SAMPLE_CALL_TIMEOUT).await;
    response.is_ok_and(|response| response.status == 200)
}

async fn handle_request(State(service): State<Arc<SampleService>>) -> String {
    for url in &service.calls {
        // Ignore a failed call. Otherwise, stopping one agent in the demo would look like failed
        // requests on all hosts.
        request_succeeds(&service.client, url).await;
    }
    format!("{}\n", service.name)
}

async fn handle_health_check(State(service): State<Arc<SampleService>>) -> StatusCode {
    StatusCode::from_u16(service.health.load(Ordering::Relaxed)).unwrap_or(StatusCode::OK)
}

async fn set_health(
    State(service): State<Arc<SampleService>>,
    Query(new): Query<SetHealthQuery>,
) -> (StatusCode, String) {
    let status = new.status;
    if StatusCode::from_u16(status).is_err() {
        let text = format!("status={status} is not usable: expected 100 to 999\n");
        return (StatusCode::BAD_REQUEST, text);
    }
    service.health.store(status, Ordering::Relaxed);
    (
        StatusCode::OK,
        format!("health checks now answer {status}\n"),
    )
}
