//! The reasons for which a request is rejected, and their messages. Each names the setting that
//! admits the client.

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::Response,
};

use super::client::Client;
use crate::http::response::{json_error_response, with_header};

/// Maximum number of characters of a rejected header that a message quotes.
const QUOTED_CHARS_MAX: usize = 64;

/// Reason why a request is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AccessError {
    /// A page of another origin tries to change state.
    Origin,
    /// A page of this origin tries to read from a closed host.
    UnlistedPage(String),
    /// The request has this `Host` header, which does not name this host.
    Misdirected(String),
    /// The client is no part of the cluster, and has no token.
    NotInCluster,
    /// The client is not on this host, and has no token.
    NotLocal,
    /// The token is invalid.
    WrongToken,
}

/// Returns the beginning of a header, for a message.
pub(super) fn quote(value: &HeaderValue) -> String {
    let text = value.to_str().unwrap_or_default();
    text.chars().take(QUOTED_CHARS_MAX).collect()
}

impl AccessError {
    /// `names` describes the accepted host names. `has_tokens` is whether the agent has any token.
    pub(super) fn message(&self, client: Client, names: &str, has_tokens: bool) -> String {
        let token = match has_tokens {
            true => "send one from the agent's SIDECAR_API_TOKEN or SIDECAR_API_TOKEN_FILE as",
            false => "set a token in SIDECAR_API_TOKEN or SIDECAR_API_TOKEN_FILE and send it as",
        };
        let why = match client {
            Client::Forwarded => {
                "a request in HTTP/1.0, or with Forwarded, X-Forwarded-For, X-Real-IP or Via, counts \
                 as coming from a visitor of a reverse proxy; "
            }
            Client::WebServer => "a request from a web server's account may be a visitor's; ",
            Client::Operator | Client::Remote(_) | Client::Hidden => "",
        };
        match self {
            Self::Origin => "a web page of another origin may not change the state".to_owned(),
            Self::UnlistedPage(origin) => format!(
                "the page of {origin:?} may not read from this host: add its host name to \
                 SIDECAR_API_HOSTS"
            ),
            Self::Misdirected(host) => format!(
                "{host:?} is not a known name of this host: use an IP address or {names}, or add the \
                 name to SIDECAR_API_HOSTS"
            ),
            Self::NotInCluster => format!(
                "{why}without a token, only this host, its containers and the members of its cluster \
                 can read, and not through a service port: to admit everybody, set \
                 SIDECAR_API_TOKEN_READS=false on this host; or use `ssh -L`; or {token} \
                 Authorization: Bearer TOKEN"
            ),
            Self::NotLocal => format!(
                "{why}other hosts need a token for this, as do clients of a service port: {token} \
                 Authorization: Bearer TOKEN, or send the request from the host itself (127.0.0.1)"
            ),
            Self::WrongToken => {
                "the token in Authorization: Bearer is not one of this agent's (SIDECAR_API_TOKEN, \
                 SIDECAR_API_TOKEN_FILE)"
                    .to_owned()
            }
        }
    }

    pub(super) fn response(&self, message: &str, has_tokens: bool) -> Response {
        let forbidden = || json_error_response(StatusCode::FORBIDDEN, message);
        match self {
            Self::Misdirected(_) => json_error_response(StatusCode::MISDIRECTED_REQUEST, message),
            // The header tells the web UI that a token would help (RFC 6750, section 3).
            Self::NotInCluster | Self::NotLocal | Self::WrongToken if has_tokens => {
                with_header(forbidden(), header::WWW_AUTHENTICATE, "Bearer")
            }
            _ => forbidden(),
        }
    }
}
