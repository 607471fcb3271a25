//! Sticky sessions: ways to keep a client on the same instance.

use serde::{Deserialize, Serialize};

/// Maximum length of the name of a cookie or header field, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// How the proxy keeps a client on the same instance, as set by the label `Sticky`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum StickyMode {
    /// The proxy sets a cookie that names the instance.
    #[display("cookie")]
    OwnCookie,
    /// The value of this cookie selects the instance.
    #[display("cookie:{_0}")]
    Cookie(String),
    /// The value of this header selects the instance. The name is in lower case.
    #[display("header:{_0}")]
    Header(String),
    /// The client's address selects the instance.
    #[display("client")]
    Client,
}

impl StickyMode {
    /// Parses `cookie`, `cookie:NAME`, `header:NAME` or `client`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(2, ':').map(str::trim);
        match (parts.next()?.to_ascii_lowercase().as_str(), parts.next()) {
            ("cookie", None) => Some(Self::OwnCookie),
            ("client", None) => Some(Self::Client),
            ("cookie", Some(name)) if is_http_token(name) => Some(Self::Cookie(name.to_owned())),
            ("header", Some(name)) if is_http_token(name) => {
                Some(Self::Header(name.to_ascii_lowercase()))
            }
            _ => None,
        }
    }

    /// Whether this mode has an effect only on HTTP requests.
    pub fn needs_http(&self) -> bool {
        *self != Self::Client
    }
}

/// Whether `name` is an HTTP token (RFC 9110, 5.6.2) of acceptable length.
fn is_http_token(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}
