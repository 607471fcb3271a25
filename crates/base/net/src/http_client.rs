//! A small HTTP/1.1 client for health checks and webhooks. Each request has its own connection and
//! one overall deadline.
//!
//! There is no connection pool, proxy support or HTTP/2. A health check must open a connection just
//! as the service's clients would, and its timing must depend only on the instance. Redirects are
//! followed as in Go's client, because checks written for Go Sidecar rely on that. [`Dialer`] opens
//! the connections. Dropping a request closes its connection.

mod target;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http_body_util::Full;
pub use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{
    Request, StatusCode,
    client::conn::http1,
    header::{
        AUTHORIZATION, CONNECTION, CONTENT_TYPE, COOKIE, HOST, LOCATION, SET_COOKIE, USER_AGENT,
    },
    http::{response::Parts, uri::Scheme},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, timeout_at},
};
use tokio_util::io::InspectReader;

use self::target::HttpUrl;
pub use self::target::{redact_reason, without_credentials};
use super::{
    connector::{AlpnProtocol, Deadline, DialError, Dialer, TimedOut},
    http_connection::{Body, HttpConnection},
};

/// Maximum number of redirects that a request follows.
pub const REDIRECTS_MAX: usize = 10;
/// Maximum number of bytes of a response body that are read. The connection is closed after that.
pub const RESPONSE_BODY_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of bytes from the start of a response body that are kept for use in messages.
pub const BODY_PREVIEW_BYTES_MAX: usize = 1024;
/// Limits on a response head: its size in bytes, and its number of header fields. Cookies and
/// security policies can take tens of kilobytes. The connection's buffer grows this large only when
/// needed.
pub const RESPONSE_HEAD_BYTES_MAX: usize = 256 * 1024;
const RESPONSE_HEADERS_MAX: usize = 2000;
/// Maximum number of cookies taken from a response.
const RESPONSE_COOKIES_MAX: usize = 32;
/// How long to keep reading the body after the status has arrived. This lets a server finish its
/// response, while an endless body cannot hold up the result.
const BODY_PREVIEW_TIMEOUT: Duration = Duration::from_millis(200);
/// Checks that a URL can be requested.
///
/// # Errors
/// Returns the reason if it cannot.
pub fn validate_url(url: &str) -> Result<(), HttpError> {
    HttpUrl::parse(url).map(|_| ())
}

/// Returns the host and port of a URL; `None` if it cannot be requested.
pub fn url_host_and_port(url: &str) -> Option<crate::connector::Address> {
    HttpUrl::parse(url).ok().map(|url| url.address)
}

/// Value of the `User-Agent` header.
pub const USER_AGENT_VALUE: &str = concat!("sidecar/", env!("CARGO_PKG_VERSION"));

/// Sends requests. Cheap to clone; clones share the loaded root certificates.
#[derive(Debug, Clone)]
pub struct HttpClient {
    dialer: Dialer,
}

/// The response after the last redirect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The HTTP status code, which may be an error status.
    pub status: u16,
    /// The body's beginning, at most [`BODY_PREVIEW_BYTES_MAX`]; shorter when the body is slow.
    pub body_preview: Bytes,
    /// The `Set-Cookie` values of the final response, at most [`RESPONSE_COOKIES_MAX`]. Cookies set
    /// by redirect responses are not included.
    pub cookies: Vec<String>,
}

/// Parts of a request besides its URL.
#[derive(Debug, Clone, Default)]
struct RequestParts {
    /// The JSON request body. If it is set, the request is a POST.
    json: Option<Bytes>,
    cookie: String,
    /// Whether to send a POST even without a JSON body. Requests that trigger an action in the
    /// agent's API need this.
    force_post: bool,
    headers: HeaderMap,
}

/// Reason for a failed request. A retry may succeed for all but [`HttpError::InvalidUrl`].
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The URL cannot be requested; nothing was sent.
    #[error("{url:?} is not a valid URL: {reason}")]
    InvalidUrl {
        /// The given URL or the target of a redirect, without credentials.
        url: String,
        /// Why the URL is invalid.
        reason: String,
    },
    /// The connection failed.
    #[error("cannot request {url}: {cause}")]
    Dial {
        /// The requested URL, without credentials.
        url: String,
        /// The connection error; never [`DialError::Timeout`].
        #[source]
        cause: DialError,
    },
    /// The server has sent bytes that are not HTTP.
    #[error("no HTTP answer from {url}: it speaks another protocol")]
    OtherProtocol {
        /// The requested URL, without credentials.
        url: String,
    },
    /// The connection broke, or the response is malformed.
    #[error("no HTTP answer from {url}: {reason}")]
    InvalidResponse {
        /// The requested URL, without credentials.
        url: String,
        /// Description of the I/O or protocol error.
        reason: String,
    },
    /// More than [`REDIRECTS_MAX`] redirects.
    #[error("{url} redirects more than {REDIRECTS_MAX} times, most recently to {last}")]
    TooManyRedirects {
        /// The URL of the first request.
        url: String,
        /// Target of the last redirect.
        last: String,
    },
    /// A request with custom headers failed after a redirect. The message omits the cause, because
    /// the cause would quote the redirect's URL, and the server may have copied secrets from the
    /// headers into that URL.
    #[error(
        "{url} redirects to a URL that cannot be requested; it may repeat header fields, so it is not shown"
    )]
    FailedAfterRedirect {
        /// The URL of the first request.
        url: String,
        /// The error of the redirected request.
        #[source]
        cause: Box<Self>,
    },
    /// The request did not finish before its deadline.
    #[error("{url}: {timed_out}")]
    Timeout {
        /// The requested URL, without credentials.
        url: String,
        /// The operation that was in progress.
        #[source]
        timed_out: TimedOut,
    },
}

/// A response with a body that is still arriving. Dropping it closes the connection.
#[derive(Debug)]
pub struct StreamingResponse {
    /// The HTTP status code, which may be an error status.
    pub status: u16,
    /// The `Set-Cookie` values of the final response, at most [`RESPONSE_COOKIES_MAX`]. Cookies set
    /// by redirect responses are not included.
    cookies: Vec<String>,
    url: String,
    body: Body,
}

impl StreamingResponse {
    /// Returns the next chunk of the body; `None` at its end.
    ///
    /// # Errors
    /// If the connection breaks.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        self.body
            .next_chunk()
            .await
            .map_err(|error| HttpError::InvalidResponse {
                url: self.url.clone(),
                reason: format_error_chain(&error),
            })
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// If it is not complete by `deadline`, or is longer than `bytes_max`.
    pub async fn read_body(self, bytes_max: usize, deadline: Deadline) -> Result<Bytes, HttpError> {
        let url = self.url;
        let reading = self.body.read_to_end(bytes_max, None);
        let document = match deadline
            .run_until_deadline("reading the answer", reading)
            .await
        {
            Ok(document) => document,
            Err(late) => {
                return Err(HttpError::Timeout {
                    url,
                    timed_out: late,
                });
            }
        };
        document.map_err(|error| HttpError::InvalidResponse {
            url,
            reason: format_error_chain(&error),
        })
    }
}

/// Result of a single request in the redirect loop.
enum HopOutcome {
    Done(StreamingResponse),
    /// The server redirected the request. `keeps_body` is set if the body must be sent again.
    Redirect {
        to: String,
        keeps_body: bool,
    },
}

impl HttpClient {
    /// A client that connects through `dialer`.
    pub fn new(dialer: Dialer) -> Self {
        Self { dialer }
    }

    /// Sends a GET request to `url` (`http` or `https`), following up to [`REDIRECTS_MAX`]
    /// redirects.
    ///
    /// An empty host with a port, as in `http://:9090/x`, means this machine. The server then
    /// receives `Host: :9090`, as it would from Go's client. The whole request takes at most
    /// `limit`. `headers` override the client's default headers, and are not sent after a redirect
    /// to another server.
    ///
    /// # Errors
    /// If there is no HTTP response. An error status is returned as a normal response.
    pub async fn get(
        &self,
        url: &str,
        headers: HeaderMap,
        limit: Duration,
    ) -> Result<Response, HttpError> {
        let parts = RequestParts {
            headers,
            ..RequestParts::default()
        };
        self.send_and_read_preview(url, parts, limit).await
    }

    /// Like [`HttpClient::get`], but sends a JSON document by POST, with a `Cookie` header unless
    /// `cookie` is empty. Redirects are handled as in Go: after 307 and 308 the document is sent
    /// again, and after other redirects the new URL is requested without it.
    ///
    /// # Errors
    /// If there is no HTTP response. An error status is returned as a normal response.
    pub async fn post_json(
        &self,
        url: &str,
        cookie: &str,
        document: String,
        limit: Duration,
    ) -> Result<Response, HttpError> {
        let parts = RequestParts {
            json: Some(document.into()),
            cookie: cookie.to_owned(),
            ..RequestParts::default()
        };
        self.send_and_read_preview(url, parts, limit).await
    }

    /// Requests `url` like [`HttpClient::get`], but returns as soon as the response headers have
    /// arrived. Reading the body has no timeout.
    ///
    /// # Errors
    /// If there is no HTTP response. An error status is returned as a normal response.
    pub async fn get_streaming(
        &self,
        url: &str,
        limit: Duration,
    ) -> Result<StreamingResponse, HttpError> {
        let deadline = Deadline::after(limit);
        self.follow_redirects(url, RequestParts::default(), deadline)
            .await
    }

    /// Requests `url` like [`HttpClient::get`], and reads the whole body.
    ///
    /// # Errors
    /// When there is no response, when it is not complete in time, or when it is longer than
    /// `bytes_max`.
    pub async fn get_body(
        &self,
        url: &str,
        bytes_max: usize,
        limit: Duration,
    ) -> Result<(u16, Bytes), HttpError> {
        let deadline = Deadline::after(limit);
        let response = self
            .follow_redirects(url, RequestParts::default(), deadline)
            .await?;
        let status = response.status;
        Ok((status, response.read_body(bytes_max, deadline).await?))
    }

    /// Requests `url` with these headers, and returns once the response headers have arrived. The
    /// request is a POST if `json` is given or `force_post` is true, and a GET otherwise. Redirects
    /// are not followed, because the headers are meant for this server alone.
    ///
    /// # Errors
    /// If there is no HTTP response, or the response is a redirect. An error status is returned as
    /// a normal response.
    pub async fn open_without_redirects(
        &self,
        url: &str,
        force_post: bool,
        json: Option<String>,
        headers: HeaderMap,
        deadline: Deadline,
    ) -> Result<StreamingResponse, HttpError> {
        let target = HttpUrl::parse(url)?;
        let parts = RequestParts {
            force_post,
            headers,
            json: json.map(Bytes::from),
            ..RequestParts::default()
        };
        match self.connect_and_send(&target, &parts, deadline).await? {
            HopOutcome::Done(response) => Ok(response),
            HopOutcome::Redirect { to, .. } => Err(HttpError::InvalidResponse {
                url: target.to_string(),
                reason: format!("it redirects to {:?}", without_credentials(&to)),
            }),
        }
    }

    async fn send_and_read_preview(
        &self,
        url: &str,
        parts: RequestParts,
        limit: Duration,
    ) -> Result<Response, HttpError> {
        let deadline = Deadline::after(limit);
        let response = self.follow_redirects(url, parts, deadline).await?;
        let body_deadline = deadline.at.min(Instant::now() + BODY_PREVIEW_TIMEOUT);
        Ok(Response {
            status: response.status,
            cookies: response.cookies,
            body_preview: read_body_preview(response.body, body_deadline).await,
        })
    }

    /// Sends the request and follows redirects. Returns the first response that is not a redirect.
    async fn follow_redirects(
        &self,
        url: &str,
        parts: RequestParts,
        deadline: Deadline,
    ) -> Result<StreamingResponse, HttpError> {
        let has_headers = !parts.headers.is_empty();
        let mut is_redirected = false;
        let response = self.send_until_not_redirected(url, parts, deadline, &mut is_redirected);
        response
            .await
            .map_err(|error| match is_redirected && has_headers {
                true => HttpError::FailedAfterRedirect {
                    url: without_credentials(url),
                    cause: Box::new(error),
                },
                false => error,
            })
    }

    async fn send_until_not_redirected(
        &self,
        url: &str,
        mut parts: RequestParts,
        deadline: Deadline,
        is_redirected: &mut bool,
    ) -> Result<StreamingResponse, HttpError> {
        let mut target = HttpUrl::parse(url)?;
        for _ in 0..=REDIRECTS_MAX {
            match self.connect_and_send(&target, &parts, deadline).await? {
                HopOutcome::Done(response) => return Ok(response),
                HopOutcome::Redirect { to, keeps_body } => {
                    *is_redirected = true;
                    let next = target.join(&to)?;
                    if !next.is_same_origin(&target) {
                        parts.headers.clear();
                    }
                    target = next;
                    parts.json = parts.json.filter(|_| keeps_body);
                }
            }
        }
        Err(HttpError::TooManyRedirects {
            url: without_credentials(url),
            last: target.to_string(),
        })
    }

    /// Opens a connection and sends one request, without following redirects. The future is boxed,
    /// because otherwise each calling crate would compile its own copy of this code.
    fn connect_and_send<'a>(
        &'a self,
        target: &'a HttpUrl,
        parts: &'a RequestParts,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<HopOutcome, HttpError>> {
        Box::pin(async move {
            let fail = |error| dial_error(target, error);
            let stream = self.dialer.connect(&target.address, deadline).await;
            let stream = stream.map_err(fail)?;
            if target.scheme == Scheme::HTTP {
                return send_request(stream, target, parts, deadline).await;
            }
            let stream = self
                .dialer
                .start_tls(stream, &target.address.host, AlpnProtocol::Http1, deadline)
                .await
                .map_err(fail)?;
            send_request(stream, target, parts, deadline).await
        })
    }
}

/// Maps a connection error to an [`HttpError`] for `target`.
fn dial_error(target: &HttpUrl, error: DialError) -> HttpError {
    let url = target.to_string();
    match error {
        DialError::Timeout(late) => HttpError::Timeout {
            url,
            timed_out: late,
        },
        cause => HttpError::Dial { url, cause },
    }
}

/// Sends the request over a new connection and waits for the head of the response.
async fn send_request<S>(
    stream: S,
    target: &HttpUrl,
    parts: &RequestParts,
    deadline: Deadline,
) -> Result<HopOutcome, HttpError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    // Record whether the first received bytes look like HTTP. This distinguishes a server that
    // speaks another protocol from a broken connection. If the server sends data before it gets the
    // request, hyper reports the same error in both cases.
    let is_http = Arc::new(OnceLock::new());
    let is_http_writer = is_http.clone();
    let stream = InspectReader::new(stream, move |bytes: &[u8]| {
        if !bytes.is_empty() {
            is_http_writer.get_or_init(|| may_be_http_response(bytes));
        }
    });
    let fail = |error: hyper::Error| {
        let url = target.to_string();
        match is_http.get() {
            Some(false) => HttpError::OtherProtocol { url },
            _ => HttpError::InvalidResponse {
                url,
                reason: format_error_chain(&error),
            },
        }
    };
    let request = build_request(target, parts)?;
    let mut settings = http1::Builder::new();
    settings.max_buf_size(RESPONSE_HEAD_BYTES_MAX);
    settings.max_headers(RESPONSE_HEADERS_MAX);
    let connection = HttpConnection::open_with_settings(&settings, stream).await;
    let mut connection = connection.map_err(fail)?;
    let (head, body) = deadline
        .run_until_deadline("waiting for the answer", connection.send(request))
        .await
        .map_err(|late| dial_error(target, late.into()))?
        .map_err(fail)?;
    if let Some(to) = redirect_location(&head) {
        let keeps_body = matches!(
            head.status,
            StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
        );
        return Ok(HopOutcome::Redirect { to, keeps_body });
    }
    let status = head.status.as_u16();
    let cookies = head.headers.get_all(SET_COOKIE).iter();
    let cookies = cookies.filter_map(|cookie| cookie.to_str().ok().map(str::to_owned));
    let cookies = cookies.take(RESPONSE_COOKIES_MAX).collect();
    Ok(HopOutcome::Done(StreamingResponse {
        status,
        cookies,
        url: target.to_string(),
        body,
    }))
}

/// Whether these can be the first bytes of an HTTP/1 response.
fn may_be_http_response(bytes: &[u8]) -> bool {
    let mut pairs = bytes.trim_ascii_start().iter().zip(b"HTTP/");
    pairs.all(|(byte, expected)| byte == expected)
}

fn build_request(
    target: &HttpUrl,
    parts: &RequestParts,
) -> Result<Request<Full<Bytes>>, HttpError> {
    let path = target.path.as_str();
    let mut request = match parts.json {
        Some(_) => Request::post(path).header(CONTENT_TYPE, "application/json"),
        None if parts.force_post => Request::post(path),
        None => Request::get(path),
    };
    request = request
        .header(HOST, &target.authority)
        .header(USER_AGENT, USER_AGENT_VALUE)
        .header(CONNECTION, "close");
    if let Some(credentials) = target.authorization_header() {
        request = request.header(AUTHORIZATION, credentials);
    }
    if !parts.cookie.is_empty() {
        request = request.header(COOKIE, parts.cookie.as_bytes());
    }
    let request = request.body(Full::new(parts.json.clone().unwrap_or_default()));
    let mut request = request.map_err(|error| HttpError::InvalidUrl {
        url: target.to_string(),
        reason: error.to_string(),
    })?;
    request.headers_mut().extend(parts.headers.clone());
    Ok(request)
}

/// Returns the `Location` header of a redirect response. Returns `None` for other statuses, and for
/// a redirect without that header, which is then treated as an ordinary response.
fn redirect_location(head: &Parts) -> Option<String> {
    let moved = matches!(
        head.status,
        StatusCode::MOVED_PERMANENTLY
            | StatusCode::FOUND
            | StatusCode::SEE_OTHER
            | StatusCode::TEMPORARY_REDIRECT
            | StatusCode::PERMANENT_REDIRECT
    );
    let location = head.headers.get(LOCATION).filter(|_| moved)?;
    let location = String::from_utf8_lossy(location.as_bytes())
        .trim()
        .to_owned();
    (!location.is_empty()).then_some(location)
}

/// Reads as much of the start of a response body as is available. Errors are ignored: the status is
/// already known, and the body may be endless, slow or broken.
async fn read_body_preview(mut body: Body, body_deadline: Instant) -> Bytes {
    let mut start = BytesMut::new();
    let mut seen = 0;
    while seen < RESPONSE_BODY_BYTES_MAX
        && let Ok(Ok(Some(data))) = timeout_at(body_deadline, body.next_chunk()).await
    {
        seen += data.len();
        let capacity = BODY_PREVIEW_BYTES_MAX - start.len();
        start.extend_from_slice(&data[..data.len().min(capacity)]);
    }
    start.freeze()
}

/// Formats an error with its chain of causes. Hyper's own message says only which step failed, not
/// why.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}
