//! The headers by which a browser reveals a page of another site: `Origin`, and `Host` after DNS
//! rebinding. A browser that resolves `evil.example` to 127.0.0.1 still sends that name in `Host`.

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::http::{HeaderMap, HeaderValue, header};

/// The host names that the API accepts, in lower case.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNames {
    /// The names of this host, `localhost` among them.
    pub own: Vec<String>,
    /// The names in `SIDECAR_API_HOSTS`. `*.NAME` matches all subdomains of `NAME`.
    pub listed: Vec<String>,
}

impl HostNames {
    /// Returns the names that a host with these `own_names` accepts.
    pub fn new(own_names: &[&str], listed: Vec<String>) -> Self {
        let mut own = vec!["localhost".to_owned()];
        for name in own_names.iter().map(|name| name.to_lowercase()) {
            if !own.contains(&name) {
                // The `.local` name is resolved in the local network by mDNS.
                own.extend([name.clone(), format!("{name}.local")]);
            }
        }
        Self { own, listed }
    }

    /// Returns the request's `Host` header, unless it is an address or one of these names. A request
    /// without the header is not from a browser.
    pub(super) fn foreign_host<'a>(&self, headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
        let mut hosts = headers.get_all(header::HOST).iter();
        let host = hosts.next()?;
        let is_known = |name: &str| {
            is_address(name) || matches(&self.own, name) || matches(&self.listed, name)
        };
        let name = host.to_str().ok().and_then(without_port);
        (hosts.next().is_some() || !name.is_some_and(is_known)).then_some(host)
    }

    /// Whether the page of this `Origin` is of a listed site. Other ports of this host may serve
    /// anybody's pages, so its own names do not count.
    pub(super) fn lists_origin(&self, origin: &HeaderValue) -> bool {
        let name = authority(origin).and_then(without_port);
        name.is_some_and(|name| matches(&self.listed, name))
    }
}

fn matches(patterns: &[String], name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name).to_lowercase();
    patterns
        .iter()
        .any(|pattern| match pattern.strip_prefix('*') {
            Some(below) => name.len() > below.len() && name.ends_with(below),
            None => *pattern == name,
        })
}

fn is_address(host: &str) -> bool {
    match host.strip_circumfix('[', ']') {
        Some(inner) => inner.parse::<Ipv6Addr>().is_ok(),
        None => host.parse::<Ipv4Addr>().is_ok(),
    }
}

/// Drops the port of `HOST[:PORT]`; `None` if the port is invalid.
fn without_port(text: &str) -> Option<&str> {
    match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => port
            .bytes()
            .all(|byte| byte.is_ascii_digit())
            .then_some(host),
        _ => Some(text),
    }
}

fn authority(origin: &HeaderValue) -> Option<&str> {
    Some(origin.to_str().ok()?.split_once("://")?.1)
}

/// Returns the `Origin` header, if a browser sent this request for a page of another origin. Other
/// clients send no such header.
pub(super) fn other_origin(headers: &HeaderMap) -> Option<&HeaderValue> {
    let origin = headers.get(header::ORIGIN)?;
    let is_same = authority(origin)
        .zip(headers.get(header::HOST))
        .is_some_and(|(origin, host)| origin.as_bytes().eq_ignore_ascii_case(host.as_bytes()));
    (!is_same).then_some(origin)
}

/// Whether a browser may have sent this request for a page in plain HTTP, as DNS rebinding needs.
/// Such a page can neither drop the first header nor add the second, which Node's `fetch` sends.
pub(super) fn may_be_rebound_page(headers: &HeaderMap) -> bool {
    headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode")
}
