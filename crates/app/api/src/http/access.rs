//! Access control for the HTTP API. No I/O: takes a request's head and the two addresses of its
//! connection, and decides whether to reject it.
//!
//! The rules:
//!
//! - A request that changes state must come from a local client, or carry a token.
//! - A read request needs a token if the operator requires one. It also needs one if the API is
//!   closed to public addresses and the client's address may be public.
//! - The web UI's static files need no token, because the UI itself prompts for it.
//! - A web page of another origin cannot change state.
//! - The `Host` header must name this host. This prevents DNS rebinding: a browser that resolves
//!   `evil.example` to 127.0.0.1 sends that name in `Host`. The check is skipped for the read
//!   endpoints inherited from Go Sidecar, and for a request with a valid token, which a foreign web
//!   page cannot have.
//!
//! A client is local if both ends of its connection are addresses of this host. Connections through
//! a data plane are never local; they are recognised because they arrive at a [separate loopback
//! address](net::api_alias).
//!
//! The clients of a reverse proxy on this host count as local, since existing scripts may drain
//! through one. But if a header reveals such a proxy, they need a token for deploy locks, for
//! traffic holds, and to change a home (the host that holds a stateful service's data).

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use axum::{
    http::{HeaderMap, Method, StatusCode, header, request::Parts},
    response::Response,
};
use problem::{Problem, ProblemReporter};
use tokio::sync::watch;
use tracing::warn;

use super::response::{json_error_response, with_header};
use crate::{api_tokens::ApiTokens, redaction::ClientTrustLevel, schema::ClientWriteAccess};
use net::{api_alias::is_api_alias, public_address::is_public};
use sys::log::log_limiter::LogLimiter;

/// Interval between log lines about wrong tokens from one address.
const WRONG_TOKEN_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long the warning about a reverse proxy stays active after the last forwarded request that
/// was treated as local.
const REVERSE_PROXY_WARNING_TTL: Duration = Duration::from_secs(3600);
/// Maximum number of characters of a rejected `Host` header that the error message quotes.
const QUOTED_HOST_CHARS_MAX: usize = 64;

/// The two ends of a client's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ConnectionAddresses {
    /// Address of the client.
    pub(super) peer: SocketAddr,
    /// Local address that accepted the connection.
    pub(super) local: SocketAddr,
}

impl ConnectionAddresses {
    /// Returns `true` if the client runs on this host and does not connect through a data plane. A
    /// connection with the same IP address at both ends is local, because no remote connection can
    /// have that.
    fn is_local(self) -> bool {
        let peer = self.peer.ip().to_canonical();
        let local = self.local.ip().to_canonical();
        (peer.is_loopback() || peer == local) && !is_api_alias(local)
    }
}

/// Returns the IP address of a request's client, or `None` if the client is local.
pub(super) fn remote_client(head: &Parts) -> Option<IpAddr> {
    let client = head.extensions.get::<ConnectionAddresses>()?;
    (!client.is_local()).then(|| client.peer.ip().to_canonical())
}

/// Returns whether the client may have a public IP address, that is, it is not known to be on this
/// host or in a local network.
///
/// A client that connects through a data plane may be public, because its real address is hidden.
/// Cluster members are treated like any other client, because agents do not call each other's API.
fn may_have_public_address(client: Option<ConnectionAddresses>) -> bool {
    client.is_none_or(|client| {
        is_api_alias(client.local.ip()) || (is_public(client.peer.ip()) && !client.is_local())
    })
}

/// The rules that decide which clients may use which parts of the API.
#[derive(Debug)]
pub struct AccessPolicy {
    tokens_rx: Option<watch::Receiver<Arc<ApiTokens>>>,
    token_reads: bool,
    closed_to_public: bool,
    names: Vec<String>,
    warnings: Mutex<LogLimiter>,
    /// State of the warning that clients which come through a reverse proxy on this host are
    /// trusted as local clients. It holds the time of the last request from such a client, and the
    /// reporter that keeps the warning active. Dropping the reporter clears the warning.
    forwarded: Mutex<Option<(Instant, ProblemReporter)>>,
}

/// Permission that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    /// The liveness and readiness probes, `/`, and CORS preflight requests; open to all clients.
    Probe,
    /// Read access to the endpoints inherited from Go Sidecar.
    Read,
    /// The static files of the web UI, which contain no data.
    UiFile,
    /// Read access to `/api/v2`, which the web UI uses.
    ReadV2,
    /// Requests that change state, and those below `/debug/`, such as a CPU profile.
    Change,
}

impl Permission {
    fn required_for(method: &Method, path: &str) -> Self {
        let is_read = *method == Method::GET || *method == Method::HEAD;
        match path {
            // A CORS preflight is open to all: its response contains only the CORS headers.
            _ if *method == Method::OPTIONS => Self::Probe,
            _ if !is_read || path.starts_with("/debug/") => Self::Change,
            "/" | "/health" | "/ready" => Self::Probe,
            _ if path == "/ui" || path.starts_with("/ui/") => Self::UiFile,
            _ if path.starts_with("/api/v2/") => Self::ReadV2,
            _ => Self::Read,
        }
    }
}

/// Reason why a request is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AccessError {
    /// A page of another origin tries to change state.
    Origin,
    /// The request's `Host` header does not name this host.
    Misdirected(String),
    /// Only clients on this host may make the request, as no tokens are configured.
    NotLocal,
    /// The client may have a public IP address, and such clients need a token. But no tokens are
    /// configured, so the client cannot get access at all.
    Closed,
    /// The client may have a public address, and the request has no token.
    PublicWithoutToken,
    /// The request has no token.
    NoToken,
    /// A reverse proxy has forwarded a request without a token, and the request is one that needs a
    /// token in that case; see `needs_token_via_reverse_proxy`.
    Forwarded,
    /// The token is invalid.
    WrongToken,
}

impl AccessPolicy {
    /// Creates the policy. With `token_reads`, clients on other hosts need a token even to read.
    /// `names` are the accepted values of the `Host` header; `*.NAME` matches all subdomains of
    /// `NAME`. Without `tokens_rx`, no token is ever accepted.
    pub fn new(
        tokens_rx: Option<watch::Receiver<Arc<ApiTokens>>>,
        token_reads: bool,
        names: Vec<String>,
    ) -> Self {
        Self {
            tokens_rx,
            token_reads,
            closed_to_public: false,
            names,
            warnings: Mutex::new(LogLimiter::new(WRONG_TOKEN_LOG_INTERVAL)),
            forwarded: Mutex::default(),
        }
    }

    /// Sets whether clients with public IP addresses need a token even to read.
    #[must_use]
    pub fn with_public_token_required(self, closed_to_public: bool) -> Self {
        Self {
            closed_to_public,
            ..self
        }
    }

    /// Returns `true` if clients with public addresses need a token to read.
    pub(super) fn requires_token_from_public_ips(&self) -> bool {
        self.token_reads || self.closed_to_public
    }

    /// Returns the error response for a request, or `None` if it is permitted. The client's
    /// addresses are in the request's extensions; a request without them is treated as remote.
    pub(super) fn rejection_response(&self, head: &Parts) -> Option<Response> {
        let client = head.extensions.get::<ConnectionAddresses>().copied();
        self.update_reverse_proxy_warning(client, &head.headers, Instant::now());
        let refused = self.authorize(client, head).err()?;
        if refused == AccessError::WrongToken {
            self.log_wrong_token(client);
        }
        let message = self.rejection_message(&refused, client);
        Some(match refused {
            AccessError::Misdirected(_) => {
                json_error_response(StatusCode::MISDIRECTED_REQUEST, &message)
            }
            // The header tells the web UI that a token would help (RFC 6750, section 3).
            AccessError::PublicWithoutToken
            | AccessError::Forwarded
            | AccessError::NoToken
            | AccessError::WrongToken => {
                let response = json_error_response(StatusCode::FORBIDDEN, &message);
                with_header(response, header::WWW_AUTHENTICATE, "Bearer")
            }
            AccessError::Origin | AccessError::NotLocal | AccessError::Closed => {
                json_error_response(StatusCode::FORBIDDEN, &message)
            }
        })
    }

    /// Raises or clears the warning that clients which come through a reverse proxy on this host
    /// are trusted as local clients. A request from such a client raises the warning. Once the
    /// warning has expired, the next request from any client clears it.
    ///
    /// Expiry needs no timer: the warning can only be read with an API request, and every request
    /// calls this function first.
    fn update_reverse_proxy_warning(
        &self,
        client: Option<ConnectionAddresses>,
        headers: &HeaderMap,
        now: Instant,
    ) {
        let mut forwarded = sys::lock(&self.forwarded);
        forwarded.take_if(|(last, _)| *last + REVERSE_PROXY_WARNING_TTL < now);
        if is_from_reverse_proxy(headers) && client.is_some_and(ConnectionAddresses::is_local) {
            let (last, reporter) =
                forwarded.get_or_insert_with(|| (now, ProblemReporter::default()));
            *last = now;
            reporter.replace_problems([
                Problem::warning("api", "the clients of a reverse proxy count as local, and need no token")
                    .with_cause("in the last hour, a local request had the header Forwarded or X-Forwarded-For")
                    .with_remedy("give that proxy a password, or point it at an address that is never local: see docs/reference/security.md"),
            ]);
        }
    }

    /// Determines whether the client of a permitted request may see unredacted responses.
    pub(super) fn audience_of(&self, head: &Parts) -> ClientTrustLevel {
        let client = head.extensions.get::<ConnectionAddresses>().copied();
        let token = bearer_token(&head.headers);
        if client.is_some_and(ConnectionAddresses::is_local) || self.accepts_token(token) {
            return ClientTrustLevel::Operator;
        }
        // Log a wrong token even though the request is permitted without one. Only a valid token
        // gets an unredacted response, so a client could use such requests to test guessed tokens.
        if token.is_some() && self.tokens_rx.is_some() {
            self.log_wrong_token(client);
        }
        ClientTrustLevel::Anonymous
    }

    fn accepts_token(&self, token: Option<&[u8]>) -> bool {
        matches!((token, &self.tokens_rx), (Some(token), Some(valid)) if valid.borrow().accepts(token))
    }

    fn log_wrong_token(&self, client: Option<ConnectionAddresses>) {
        let Some(client) = client else { return };
        let peer = client.peer.ip().to_canonical();
        let mut warnings = sys::lock(&self.warnings);
        if warnings.try_admit_message(&peer.to_string(), Instant::now()) {
            warn!(%peer, remedy = "set the same SIDECAR_API_TOKEN", "a request has a wrong API token");
        }
    }

    /// Returns `true` if this client cannot read without a token.
    fn needs_token_to_read(&self, client: Option<ConnectionAddresses>) -> bool {
        let is_remote = !client.is_some_and(ConnectionAddresses::is_local);
        (self.token_reads && is_remote)
            || (self.closed_to_public && may_have_public_address(client))
    }

    /// Returns whether the client of a request may change state: always, only with a token, or
    /// never.
    ///
    /// The result does not depend on any token in the request, so that it cannot be used to test
    /// guessed tokens.
    pub(super) fn write_access_for_request(&self, head: &Parts) -> ClientWriteAccess {
        self.tokenless_access(head.extensions.get::<ConnectionAddresses>().copied())
    }

    fn tokenless_access(&self, client: Option<ConnectionAddresses>) -> ClientWriteAccess {
        if client.is_some_and(ConnectionAddresses::is_local) {
            ClientWriteAccess::Allowed
        } else if self.tokens_rx.is_some() {
            ClientWriteAccess::NeedToken
        } else {
            ClientWriteAccess::LocalOnly
        }
    }

    /// Decides whether a request is permitted.
    fn authorize(
        &self,
        client: Option<ConnectionAddresses>,
        head: &Parts,
    ) -> Result<(), AccessError> {
        let permission = Permission::required_for(&head.method, head.uri.path());
        if permission == Permission::Probe {
            return Ok(());
        }
        if permission == Permission::Change && is_cross_origin(&head.headers) {
            return Err(AccessError::Origin);
        }
        let token = bearer_token(&head.headers);
        let has_good_token = self.accepts_token(token);
        // Skip the `Host` check if the request has a valid token. The check protects against web
        // pages of other sites, and such a page cannot know a token.
        if permission != Permission::Read && !has_good_token {
            self.check_host_header(&head.headers)?;
        }
        let needs_token = match permission {
            Permission::Probe | Permission::UiFile => false,
            Permission::Read | Permission::ReadV2 => self.needs_token_to_read(client),
            Permission::Change => true,
        };
        if !needs_token || has_good_token {
            return Ok(());
        }
        if permission == Permission::Change
            && needs_token_via_reverse_proxy(head.uri.path())
            && is_from_reverse_proxy(&head.headers)
        {
            return Err(token.map_or(AccessError::Forwarded, |_| AccessError::WrongToken));
        }
        let is_for_address = permission != Permission::Change && !self.token_reads;
        match (self.tokenless_access(client), token) {
            (ClientWriteAccess::Allowed, _) => Ok(()),
            (ClientWriteAccess::LocalOnly, _) if is_for_address => Err(AccessError::Closed),
            (ClientWriteAccess::NeedToken, None) if is_for_address => {
                Err(AccessError::PublicWithoutToken)
            }
            (ClientWriteAccess::LocalOnly, _) => Err(AccessError::NotLocal),
            (ClientWriteAccess::NeedToken, None) => Err(AccessError::NoToken),
            (ClientWriteAccess::NeedToken, Some(_)) => Err(AccessError::WrongToken),
        }
    }

    fn check_host_header(&self, headers: &HeaderMap) -> Result<(), AccessError> {
        let mut hosts = headers.get_all(header::HOST).iter();
        // Allow a request without `Host`: it is not from a browser, so DNS rebinding cannot apply.
        let Some(host) = hosts.next() else {
            return Ok(());
        };
        let text = host.to_str().unwrap_or_default();
        let is_own_name = hosts.next().is_none()
            && parse_host(text).is_some_and(|host| self.is_accepted_host_header(host));
        if is_own_name {
            return Ok(());
        }
        Err(AccessError::Misdirected(
            text.chars().take(QUOTED_HOST_CHARS_MAX).collect(),
        ))
    }

    fn is_accepted_host_header(&self, host: HostHeader<'_>) -> bool {
        let HostHeader::Name(name) = host else {
            return true;
        };
        let name = name.strip_suffix('.').unwrap_or(name).to_lowercase();
        self.names.iter().any(|own| match own.strip_prefix('*') {
            Some(below) => name.len() > below.len() && name.ends_with(below),
            None => *own == name,
        })
    }

    fn rejection_message(
        &self,
        refused: &AccessError,
        client: Option<ConnectionAddresses>,
    ) -> String {
        let text = match refused {
            AccessError::Misdirected(host) => {
                let names = match self.needs_token_to_read(client) {
                    true => "one of its own names".to_owned(),
                    false => self.names.join(", "),
                };
                return format!(
                    "{host:?} is not a known name of this host: use an IP address or {names}, or add the \
                     name to SIDECAR_API_HOSTS"
                );
            }
            AccessError::Closed => {
                "clients with public addresses need a token, as do clients of a service port, but this agent has \
                 none: restart it with one in SIDECAR_API_TOKEN or SIDECAR_API_TOKEN_FILE, and send it as \
                 Authorization: Bearer TOKEN"
            }
            AccessError::PublicWithoutToken => {
                "clients with public addresses need a token, as do clients of a service port: send one from the \
                 agent's SIDECAR_API_TOKEN or SIDECAR_API_TOKEN_FILE as Authorization: Bearer TOKEN"
            }
            AccessError::Forwarded => {
                "a request with Forwarded or X-Forwarded-For needs a token to change a home or a lock: send one \
                 from the agent's SIDECAR_API_TOKEN or SIDECAR_API_TOKEN_FILE as Authorization: Bearer TOKEN"
            }
            AccessError::Origin => "a web page of another origin may not change the state",
            AccessError::NotLocal => {
                "only allowed from this host itself (127.0.0.1); for access from other hosts or through a \
                 service port, set a token in SIDECAR_API_TOKEN or SIDECAR_API_TOKEN_FILE and send it as \
                 Authorization: Bearer TOKEN"
            }
            AccessError::NoToken => {
                "other hosts need a token for this, as do clients of a service port: send one from the agent's \
                 SIDECAR_API_TOKEN or SIDECAR_API_TOKEN_FILE as Authorization: Bearer TOKEN, or send the \
                 request from the host itself (127.0.0.1)"
            }
            AccessError::WrongToken => {
                "the token in Authorization: Bearer is not one of this agent's (SIDECAR_API_TOKEN, \
                 SIDECAR_API_TOKEN_FILE)"
            }
        };
        text.to_owned()
    }
}

/// Returns `true` if a header shows that a reverse proxy has forwarded the request.
fn is_from_reverse_proxy(headers: &HeaderMap) -> bool {
    headers.contains_key(header::FORWARDED) || headers.contains_key("x-forwarded-for")
}

/// Returns whether a request for `path` needs a token if it comes through a reverse proxy on this
/// host. That is the case for the paths that change:
///
/// - a service's home (the host that holds its data)
/// - a deploy lock
/// - a traffic hold, which keeps traffic away from new instances during a deploy
fn needs_token_via_reverse_proxy(path: &str) -> bool {
    path.starts_with("/api/v2/homes/")
        || path.starts_with("/api/v2/turns/")
        || path.starts_with("/api/v2/holds/")
}

/// Returns the bearer token of a request.
fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked(7)?;
    let is_bearer = scheme.eq_ignore_ascii_case(b"bearer ");
    is_bearer.then(|| token.trim_ascii())
}

#[derive(Debug, Clone, Copy)]
enum HostHeader<'a> {
    Address,
    Name(&'a str),
}

/// Parses a `Host` header, and drops its port; `None` if it is invalid.
fn parse_host(text: &str) -> Option<HostHeader<'_>> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (inner, port) = rest.split_once(']')?;
            inner.parse::<Ipv6Addr>().ok()?;
            (HostHeader::Address, port)
        }
        None => {
            let (host, port) = text.split_at(text.find(':').unwrap_or(text.len()));
            let host = match host.parse::<Ipv4Addr>() {
                Ok(_) => HostHeader::Address,
                Err(_) if host.is_empty() => return None,
                Err(_) => HostHeader::Name(host),
            };
            (host, port)
        }
    };
    let is_port = match port.strip_prefix(':') {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_digit()),
        None => port.is_empty(),
    };
    is_port.then_some(host)
}

/// Returns `true` if a browser sent this request on behalf of a page of another origin. Clients
/// other than browsers send no `Origin` header, so they never count as cross-origin.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else {
        return false;
    };
    let host = headers.get(header::HOST).map(|host| host.as_bytes());
    let authority = origin.to_str().unwrap_or_default().split_once("://");
    match (authority, host) {
        (Some((_, authority)), Some(host)) => !authority.as_bytes().eq_ignore_ascii_case(host),
        _ => true,
    }
}

#[cfg(test)]
mod tests;
