//! Access control for the HTTP API: decides from a request's head and its [`Client`] whether to
//! reject it.
//!
//! - A request that changes state must come from an operator on this host, or carry a token.
//! - A read request must come from one of the [`Readers`], or carry a token.
//! - The probes need no token. Nor do the web UI's static files, because the UI prompts for it.
//! - A web page of another origin cannot change state. On a closed host, it can read only if its
//!   site is listed.
//! - The `Host` header must name this host, unless the request has a token, which a foreign page
//!   cannot have. Programs reach `/metrics` and Go Sidecar's endpoints under any name, so there only
//!   a closed host checks it, and only where a browser can be the client.

mod browser;
mod client;
mod rejection;

use std::{
    mem::discriminant,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use api_types::NetworkAccess;
use axum::{
    http::{HeaderMap, HeaderValue, Method, header, request::Parts},
    response::Response,
};
use sys::log::log_limiter::LogLimiter;
use tokio::sync::watch;
use tracing::warn;

pub use self::browser::HostNames;
pub(super) use self::client::{WebServerAccount, remote_client};
use self::{
    client::{Client, peer_ip},
    rejection::{AccessError, quote},
};
use crate::{api_tokens::ApiTokens, redaction::ClientTrustLevel, schema::ClientWriteAccess};

/// Interval between log lines about wrong tokens from one address.
const WRONG_TOKEN_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between log lines about one kind of rejection, from any address: a public port is
/// scanned all day.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_hours(24);

/// The clients that may read without a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readers {
    /// Programs of this host.
    Host,
    /// Also this host's containers, and the addresses of the members.
    Cluster,
    /// Any client.
    Everybody,
}

/// The settings of an [`AccessPolicy`].
#[derive(derive_more::Debug)]
#[debug("AccessRules")]
pub struct AccessRules {
    /// The valid tokens; `None` if no token is ever accepted.
    pub tokens_rx: Option<watch::Receiver<Arc<ApiTokens>>>,
    /// The clients that may read without a token.
    pub readers: Readers,
    /// Whether a client's address is that of a container of this host, or of a member.
    pub is_in_cluster: Box<dyn Fn(SocketAddr) -> bool + Send + Sync>,
    /// Whether the host is closed, and so keeps pages of other sites from reading.
    pub is_closed: bool,
    /// The accepted host names.
    pub names: HostNames,
}

impl AccessRules {
    /// Returns the rules of an open host without tokens.
    pub fn open(names: HostNames) -> Self {
        Self {
            tokens_rx: None,
            readers: Readers::Everybody,
            is_in_cluster: Box::new(|_| false),
            is_closed: false,
            names,
        }
    }
}

/// Decides which clients may use which parts of the API, and logs those that it rejects.
#[derive(Debug)]
pub struct AccessPolicy {
    rules: AccessRules,
    wrong_tokens: Mutex<LogLimiter>,
    rejections: Mutex<LogLimiter>,
}

/// Permission that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    /// The liveness and readiness probes, `/`, and CORS preflight requests; open to all clients.
    Probe,
    /// Read access to the endpoints inherited from Go Sidecar.
    Read,
    /// Read access to `/metrics`.
    Scrape,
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
            "/metrics" => Self::Scrape,
            _ if path == "/ui" || path.starts_with("/ui/") => Self::UiFile,
            _ if path.starts_with("/api/v2/") => Self::ReadV2,
            _ => Self::Read,
        }
    }
}

impl AccessPolicy {
    /// Creates the policy.
    pub fn new(rules: AccessRules) -> Self {
        Self {
            rules,
            wrong_tokens: Mutex::new(LogLimiter::new(WRONG_TOKEN_LOG_INTERVAL)),
            rejections: Mutex::new(LogLimiter::new(REJECTION_LOG_INTERVAL)),
        }
    }

    /// Returns `true` if some clients need a token to read.
    pub(super) fn restricts_readers(&self) -> bool {
        self.rules.readers != Readers::Everybody
    }

    pub(super) fn network(&self) -> NetworkAccess {
        match self.rules.is_closed {
            true => NetworkAccess::Closed,
            false => NetworkAccess::Open,
        }
    }

    /// Returns the error response for a request, or `None` if it is permitted. The client's
    /// addresses are in the request's extensions; a request without them is treated as remote.
    pub(super) fn rejection_response(&self, head: &Parts) -> Option<Response> {
        let error = self.authorize(head).err()?;
        let (client, names) = (Client::of(head), &self.rules.names);
        let names = match self.may_read(head) {
            true => [&names.own[..], &names.listed].concat().join(", "),
            false => "one of its own names".to_owned(),
        };
        let has_tokens = self.rules.tokens_rx.is_some();
        let message = error.message(client, &names, has_tokens);
        let kind = format!("{:?}", (discriminant(&error), discriminant(&client)));
        if error == AccessError::WrongToken {
            self.log_wrong_token(head);
        } else if let Some(peer) = peer_ip(head)
            && sys::lock(&self.rejections).try_admit_message(&kind, Instant::now())
        {
            warn!(%peer, "the API has refused a request: {message}");
        }
        Some(error.response(&message, has_tokens))
    }

    /// On a closed host, narrows a response's permission for all pages to the requesting one, if its
    /// site is listed.
    pub(super) fn restrict_cors(&self, head: &Parts, mut response: Response) -> Response {
        let (headers, name) = (response.headers_mut(), header::ACCESS_CONTROL_ALLOW_ORIGIN);
        if self.rules.is_closed && headers.remove(&name).is_some() {
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
            let origin = head.headers.get(header::ORIGIN);
            let origin = origin.filter(|origin| self.rules.names.lists_origin(origin));
            headers.extend(origin.map(|origin| (name, origin.clone())));
        }
        response
    }

    /// Determines whether the client of a permitted request may see unredacted responses.
    pub(super) fn audience_of(&self, head: &Parts) -> ClientTrustLevel {
        if Client::of(head) == Client::Operator || self.has_valid_token(head) {
            return ClientTrustLevel::Operator;
        }
        // Log a wrong token even though the request is permitted without one. Only a valid token
        // gets an unredacted response, so a client could use such requests to test guessed tokens.
        if self.has_token_to_check(head) {
            self.log_wrong_token(head);
        }
        ClientTrustLevel::Anonymous
    }

    /// Returns whether the client of a request may change state: always, only with a token, or
    /// never.
    ///
    /// The result does not depend on any token in the request, so that it cannot be used to test
    /// guessed tokens.
    pub(super) fn write_access_for_request(&self, head: &Parts) -> ClientWriteAccess {
        match (Client::of(head), &self.rules.tokens_rx) {
            (Client::Operator, _) => ClientWriteAccess::Allowed,
            (_, Some(_)) => ClientWriteAccess::NeedToken,
            (_, None) => ClientWriteAccess::LocalOnly,
        }
    }

    /// Returns whether the client of a request is one of the readers, or has a token.
    pub(super) fn may_read(&self, head: &Parts) -> bool {
        let is_reader = match (self.rules.readers, Client::of(head)) {
            (Readers::Everybody, _) => true,
            (Readers::Cluster, Client::Remote(address)) => (self.rules.is_in_cluster)(address),
            (_, client) => client.is_on_this_host(),
        };
        is_reader || self.has_valid_token(head)
    }

    /// Returns whether a request may see the services, for another server that has a copy of them.
    pub fn permits_read(&self, head: &Parts) -> bool {
        self.check_page(Permission::Read, head).is_ok() && self.may_read(head)
    }

    /// Decides whether a request is permitted.
    fn authorize(&self, head: &Parts) -> Result<(), AccessError> {
        use Permission::*;
        let permission = Permission::required_for(&head.method, head.uri.path());
        self.check_page(permission, head)?;
        let is_permitted = match permission {
            Probe | UiFile => true,
            Read | Scrape | ReadV2 => self.may_read(head),
            Change => Client::of(head) == Client::Operator || self.has_valid_token(head),
        };
        if is_permitted {
            Ok(())
        } else if self.has_token_to_check(head) {
            Err(AccessError::WrongToken)
        } else if permission != Change && self.rules.readers == Readers::Cluster {
            Err(AccessError::NotInCluster)
        } else {
            Err(AccessError::NotLocal)
        }
    }

    /// Rejects a request that a page of another site may have sent.
    fn check_page(&self, permission: Permission, head: &Parts) -> Result<(), AccessError> {
        use Permission::*;
        let (rules, headers) = (&self.rules, &head.headers);
        match (permission, browser::other_origin(headers)) {
            (Change, Some(_)) => return Err(AccessError::Origin),
            (Read | Scrape | ReadV2, Some(origin))
                if rules.is_closed && !rules.names.lists_origin(origin) =>
            {
                return Err(AccessError::UnlistedPage(quote(origin)));
            }
            _ => {}
        }
        let is_loopback = || peer_ip(head).is_some_and(|ip| ip.is_loopback());
        let checks_host = match permission {
            Probe => false,
            // Debian resolves the host's full name, a usual target of Prometheus, to loopback.
            Scrape => rules.is_closed && browser::may_be_rebound_page(headers),
            Read => rules.is_closed && (is_loopback() || browser::may_be_rebound_page(headers)),
            UiFile | ReadV2 | Change => true,
        };
        match rules.names.foreign_host(headers) {
            Some(host) if checks_host && !self.has_valid_token(head) => {
                Err(AccessError::Misdirected(quote(host)))
            }
            _ => Ok(()),
        }
    }

    fn has_valid_token(&self, head: &Parts) -> bool {
        let tokens = bearer_token(&head.headers).zip(self.rules.tokens_rx.as_ref());
        tokens.is_some_and(|(token, valid)| valid.borrow().accepts(token))
    }

    fn has_token_to_check(&self, head: &Parts) -> bool {
        bearer_token(&head.headers).is_some() && self.rules.tokens_rx.is_some()
    }

    fn log_wrong_token(&self, head: &Parts) {
        let Some(peer) = peer_ip(head) else { return };
        if sys::lock(&self.wrong_tokens).try_admit_message(&peer.to_string(), Instant::now()) {
            warn!(%peer, remedy = "set the same SIDECAR_API_TOKEN", "a request has a wrong API token");
        }
    }
}

/// Returns the bearer token of a request.
fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked(7)?;
    let is_bearer = scheme.eq_ignore_ascii_case(b"bearer ");
    is_bearer.then(|| token.trim_ascii())
}

#[cfg(test)]
mod tests;
