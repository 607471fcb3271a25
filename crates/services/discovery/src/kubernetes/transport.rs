//! Transport for requests to the API server, with credentials, TLS and limits.
//!
//! Each watch loop has its own transport. Its requests are sent sequentially over one connection,
//! which a watch then occupies. This module does not interpret the responses.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request, StatusCode,
    header::{HOST, HeaderValue, RETRY_AFTER, USER_AGENT},
    http::response::Parts,
};
use socket2::{SockRef, TcpKeepalive};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;

use super::{
    access::CredentialCache,
    credentials::ClusterCredentials,
    watch::{ApiRequest, WATCH_TIMEOUT_SECONDS},
};
use net::{
    connector::{Deadline, DialError, Dialer},
    http_connection::{Body, BodyError, HttpConnection},
};

/// Maximum size of one page of a list response, in bytes.
const LIST_PAGE_BYTES_MAX: usize = 64 << 20;
/// Minimum time between the starts of two watches. It prevents a busy loop if the server ends every
/// watch immediately.
const WATCH_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// How long a watch may deliver no data before it is abandoned. This exceeds the server's own
/// timeout, so it only expires if the server ended the watch without this host noticing.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(WATCH_TIMEOUT_SECONDS + 5);
/// Keepalive interval. A server that vanished is detected after about three times this.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Upper limit for a server's `Retry-After` delay.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Why a request got no response. A retry may succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    /// The credentials or settings are not sufficient for a request.
    #[error("{0}")]
    Credentials(String),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("TLS failed: {0}")]
    Tls(std::io::Error),
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    #[error("the connection broke: {0}")]
    Http(#[from] hyper::Error),
    #[error("its answer has more than {} bytes at once", LIST_PAGE_BYTES_MAX)]
    TooLong,
}

/// The credentials, dialer and timeout for connecting to the API server; cheap to clone.
#[derive(Clone)]
pub(super) struct ApiConnector {
    pub(super) credential_cache: Arc<CredentialCache>,
    pub(super) dialer: Dialer,
    /// Timeout for each step: connecting, receiving the response headers, and each chunk of a page.
    pub(super) timeout: Duration,
}

/// Connection to the API server.
pub(super) struct Transport {
    connector: ApiConnector,
    /// The idle connection, for the next request with the same credentials.
    idle: Option<(Arc<ClusterCredentials>, HttpConnection)>,
    next_watch: Instant,
}

impl Transport {
    pub(super) fn new(connector: ApiConnector) -> Self {
        Self {
            connector,
            idle: None,
            next_watch: Instant::now(),
        }
    }

    /// Sends a request. If the server rejects the credentials, reads the files again and retries
    /// once.
    pub(super) async fn send_request(
        &mut self,
        api_request: &ApiRequest,
    ) -> Result<ApiResponse, ApiError> {
        if api_request.is_watch {
            sleep_until(self.next_watch).await;
            self.next_watch = Instant::now() + WATCH_INTERVAL_MIN;
        }
        let credential_cache = self.connector.credential_cache.clone();
        let mut is_first = true;
        loop {
            let credentials = credential_cache
                .current()
                .await
                .map_err(ApiError::Credentials)?;
            let response = self.send_request_once(api_request, &credentials).await;
            let is_unknown =
                matches!(&response, Ok(response) if response.status == StatusCode::UNAUTHORIZED);
            let is_rejected = is_unknown && is_first;
            if is_rejected || response.is_err() {
                credential_cache
                    .discard_failed(&credentials, is_rejected)
                    .await;
            }
            if !is_rejected {
                return response;
            }
            is_first = false;
        }
    }

    async fn send_request_once(
        &mut self,
        api_request: &ApiRequest,
        credentials: &Arc<ClusterCredentials>,
    ) -> Result<ApiResponse, ApiError> {
        let limit = self.connector.timeout;
        let request =
            build_http_request(api_request, credentials).map_err(ApiError::Credentials)?;
        let sent = timeout(limit, self.send_pooled(request, credentials)).await;
        let (head, body, connection) = sent.map_err(|_| ApiError::TimedOut(limit))??;
        let status = head.status;
        let is_stream = api_request.is_watch && status.is_success();
        if !is_stream {
            self.idle = Some((credentials.clone(), connection));
        }
        Ok(ApiResponse {
            status,
            retry_after: head.headers.get(RETRY_AFTER).and_then(parse_retry_after),
            body,
            read_timeout: if is_stream { WATCH_IDLE_TIMEOUT } else { limit },
        })
    }

    /// Sends a request over the idle connection, or over a new one.
    async fn send_pooled(
        &mut self,
        request: Request<Full<Bytes>>,
        credentials: &Arc<ClusterCredentials>,
    ) -> Result<(Parts, Body, HttpConnection), ApiError> {
        if let Some((used, mut connection)) = self.idle.take()
            && Arc::ptr_eq(&used, credentials)
            && connection.is_open().await
            && let Ok((head, body)) = connection.send(request.clone()).await
        {
            return Ok((head, body, connection));
        }
        // There is no usable idle connection (the server may close one at any time), so open a new
        // one.
        let mut connection = self.connect(credentials).await?;
        let (head, body) = connection.send(request).await?;
        Ok((head, body, connection))
    }

    async fn connect(&self, credentials: &ClusterCredentials) -> Result<HttpConnection, ApiError> {
        let deadline = Deadline::after(self.connector.timeout);
        let dialer = &self.connector.dialer;
        let stream = dialer.connect(&credentials.server, deadline).await?;
        // Keepalive is best effort: without it, a vanished server is detected later.
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_INTERVAL)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(2);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
        match &credentials.tls {
            None => Ok(HttpConnection::open(stream).await?),
            Some(tls) => {
                let connector = TlsConnector::from(tls.config.clone());
                let encrypted = connector.connect(tls.name.clone(), stream).await;
                Ok(HttpConnection::open(encrypted.map_err(ApiError::Tls)?).await?)
            }
        }
    }
}

/// Builds the HTTP request for an API request.
fn build_http_request(
    api_request: &ApiRequest,
    credentials: &ClusterCredentials,
) -> Result<Request<Full<Bytes>>, String> {
    let path = format!("{}{}", credentials.path, api_request.path);
    let mut request = Request::get(&path)
        .header(HOST, credentials.server.authority())
        .header(USER_AGENT, concat!("sidecar/", env!("CARGO_PKG_VERSION")))
        .body(Full::default())
        .map_err(|error| {
            format!(
                "cannot request {path:?} from {}: {error}",
                credentials.server
            )
        })?;
    request.headers_mut().extend(credentials.headers.clone());
    Ok(request)
}

/// Parses a `Retry-After` header given in seconds, the form that API servers use.
fn parse_retry_after(value: &HeaderValue) -> Option<Duration> {
    let seconds = value.to_str().ok()?.trim().parse().ok()?;
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

/// A response from the API server, whose body is still to be read.
pub(super) struct ApiResponse {
    pub(super) status: StatusCode,
    /// The response's `Retry-After` delay.
    pub(super) retry_after: Option<Duration>,
    body: Body,
    /// Timeout for each chunk of the body.
    read_timeout: Duration,
}

impl ApiResponse {
    /// Returns the next chunk of the body, or `None` at the end.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<Bytes>, ApiError> {
        let piece = timeout(self.read_timeout, self.body.next_chunk()).await;
        Ok(piece.map_err(|_| ApiError::TimedOut(self.read_timeout))??)
    }

    /// The whole body, up to the size limit.
    pub(super) async fn read_body(self) -> Result<Bytes, ApiError> {
        let whole = self
            .body
            .read_to_end(LIST_PAGE_BYTES_MAX, Some(self.read_timeout))
            .await;
        whole.map_err(|error| match error {
            BodyError::Http(error) => error.into(),
            BodyError::TooLong(_) => ApiError::TooLong,
            BodyError::IdleTimeout(limit) => ApiError::TimedOut(limit),
        })
    }
}
