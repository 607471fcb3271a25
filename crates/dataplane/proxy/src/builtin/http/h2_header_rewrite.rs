//! Rewrites the headers of HTTP/2 clients' requests and of the responses to them: removes
//! hop-by-hop headers, and adds X-Forwarded-For and the like. No I/O. [`super::h1`] does this for
//! HTTP/1.1 clients, by the same rules.
//!
//! RFC 9110 sections 7.6 (forwarding), 7.8 (upgrade); RFC 9112 section 3.2 (the request's target).

use std::net::SocketAddr;

use hyper::{
    HeaderMap, Method, Uri, Version,
    header::{self, Entry, HeaderName, HeaderValue},
    http::{
        request, response,
        uri::{Authority, PathAndQuery},
    },
};

use super::{
    date,
    header_fields::{
        HeaderKind, VIA_HTTP_1_0, VIA_HTTP_1_1, VIA_HTTP_2, comma_list_contains, parse_digits,
        split_comma_list, uses_max_forwards,
    },
};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const TE_TRAILERS_VALUE: HeaderValue = HeaderValue::from_static("trailers");

/// Reason why a request is not forwarded at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(in crate::builtin) enum RequestRejection {
    /// The request has no Host field, which HTTP/1.1 requires.
    #[error("the request has no Host")]
    NoHost,
    /// The request has several Host fields, which the proxy and the endpoint might read
    /// differently.
    #[error("the request has more than one Host")]
    ManyHosts,
    /// The request target (the URI in the request line) is invalid.
    #[error("the target of the request is not valid for a reverse proxy")]
    BadTarget,
    /// The method is CONNECT, which only a forward proxy supports.
    #[error("CONNECT is not supported")]
    Connect,
    /// Max-Forwards is 0, so the proxy has to respond itself.
    #[error("Max-Forwards is 0, and this proxy is in front of the service")]
    LastHop,
    /// Max-Forwards is 0 on a TRACE request, whose response would have to echo the request.
    #[error("Max-Forwards is 0, and this proxy does not answer TRACE")]
    Trace,
}

impl RequestRejection {
    /// Returns the rejection for a request with this method and a Max-Forwards of 0.
    pub(super) fn for_zero_max_forwards(method: &str) -> Self {
        if method == "TRACE" {
            Self::Trace
        } else {
            Self::LastHop
        }
    }
}

/// Converts a client's request to one for an endpoint.
///
/// # Errors
/// When the request must not be forwarded.
pub(super) fn rewrite_request(
    head: &mut request::Parts,
    client: &HeaderValue,
    server: SocketAddr,
) -> Result<(), RequestRejection> {
    if head.method == Method::CONNECT {
        return Err(RequestRejection::Connect);
    }
    normalize_uri_and_host(head, server)?;
    let fields = &mut head.headers;
    if uses_max_forwards(head.method.as_str())
        && let Some(hops) = fields.get(header::MAX_FORWARDS)
        && let Some(hops) = parse_digits(hops.as_bytes())
    {
        let left = hops.checked_sub(1);
        let left =
            left.ok_or_else(|| RequestRejection::for_zero_max_forwards(head.method.as_str()))?;
        fields.insert(header::MAX_FORWARDS, left.into());
    }
    join_cookies(fields);
    let mut te = fields.get_all(header::TE).iter();
    let wants_trailers = te.any(|value| comma_list_contains(value.as_bytes(), b"trailers"));
    remove_hop_by_hop(fields);
    if wants_trailers {
        fields.insert(header::TE, TE_TRAILERS_VALUE);
    }
    append_list_item(fields, FORWARDED_FOR, client.clone());
    if let Entry::Vacant(vacant) = fields.entry(FORWARDED_PROTO) {
        vacant.insert(HeaderValue::from_static("http"));
    }
    append_list_item(fields, header::VIA, via_header_value(head.version));
    Ok(())
}

/// Converts an endpoint's response to one for the client.
pub(super) fn rewrite_response(head: &mut response::Parts) {
    remove_hop_by_hop(&mut head.headers);
    if !head.headers.contains_key(header::DATE) {
        head.headers.insert(header::DATE, current_date());
    }
    append_list_item(
        &mut head.headers,
        header::VIA,
        via_header_value(head.version),
    );
}

/// Request target for an endpoint: the path alone, and the authority if the target has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestTarget<'a> {
    pub(super) path: &'a str,
    pub(super) authority: Option<&'a str>,
}

impl<'a> RequestTarget<'a> {
    /// Parses the target of a request line. A path is accepted as sent: clients and services use
    /// more characters than the standard allows.
    ///
    /// # Errors
    /// When the target is not valid for a server behind a proxy.
    pub(super) fn parse(target: &'a str, is_options: bool) -> Result<Self, RequestRejection> {
        // Strip any `#fragment`, which is not meant for the server.
        let target = target.split('#').next().unwrap_or_default();
        if target.starts_with('/') || (is_options && target == "*") {
            return Ok(Self {
                path: target,
                authority: None,
            });
        }
        let (_, rest) = target
            .split_once("://")
            .ok_or(RequestRejection::BadTarget)?;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        if authority.contains('@') || authority.parse::<Authority>().is_err() {
            return Err(RequestRejection::BadTarget);
        }
        let path = match path {
            "" => "/",
            path if path.starts_with('/') => path,
            _ => return Err(RequestRejection::BadTarget),
        };
        Ok(Self {
            path,
            authority: Some(authority),
        })
    }

    /// Target of a request received over HTTP/2.
    ///
    /// # Errors
    /// When the target is not valid for a server behind a proxy.
    pub(super) fn from_uri(uri: &'a Uri, is_options: bool) -> Result<Self, RequestRejection> {
        let authority = uri.authority().map(Authority::as_str);
        if authority.is_some_and(|authority| authority.contains('@')) {
            return Err(RequestRejection::BadTarget);
        }
        // Accept only paths and `OPTIONS *`. This rejects a target without a path, such as
        // `host:80`.
        let path = match uri.path_and_query().map(PathAndQuery::as_str) {
            Some(path) if path.starts_with('/') => path,
            Some("*") if is_options => "*",
            None if uri.scheme().is_some() => "/",
            _ => return Err(RequestRejection::BadTarget),
        };
        Ok(Self { path, authority })
    }
}

/// Sets the target to the path alone, and Host to the authority that the client requested.
fn normalize_uri_and_host(
    head: &mut request::Parts,
    server: SocketAddr,
) -> Result<(), RequestRejection> {
    let mut hosts = head.headers.get_all(header::HOST).iter();
    let (host, more) = (hosts.next(), hosts.next());
    if more.is_some() {
        return Err(RequestRejection::ManyHosts);
    }
    let target = RequestTarget::from_uri(&head.uri, head.method == Method::OPTIONS)?;
    // An authority in the target overrides the Host field (RFC 9112, 3.2.2).
    if let Some(authority) = target.authority {
        let host = HeaderValue::from_str(authority).map_err(|_| RequestRejection::BadTarget)?;
        let path = target
            .path
            .parse()
            .map_err(|_| RequestRejection::BadTarget)?;
        head.headers.insert(header::HOST, host);
        head.uri = path;
    } else if host.is_none() {
        if head.version == Version::HTTP_11 {
            return Err(RequestRejection::NoHost);
        }
        head.headers
            .insert(header::HOST, address_header_value(server));
    }
    Ok(())
}

/// Joins several Cookie fields, which HTTP/2 allows, into one (RFC 9113, 8.2.3).
fn join_cookies(fields: &mut HeaderMap) {
    let cookies = fields.get_all(header::COOKIE).iter();
    let cookies: Vec<&[u8]> = cookies.map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        fields.insert(header::COOKIE, joined);
    }
}

/// Removes the fields that apply to one connection only.
fn remove_hop_by_hop(fields: &mut HeaderMap) {
    // Most messages have no hop-by-hop fields, and a check is cheaper than a removal.
    if !fields.keys().any(|name| field_kind(name).is_hop_by_hop()) {
        return;
    }
    let named: Vec<HeaderName> = fields
        .get_all(header::CONNECTION)
        .iter()
        .flat_map(|value| split_comma_list(value.as_bytes()))
        .filter_map(|word| HeaderName::from_bytes(word).ok())
        .filter(|name| !field_kind(name).is_always_forwarded())
        .collect();
    let hop_by_hop = fields
        .keys()
        .filter(|name| field_kind(name).is_hop_by_hop());
    let gone: Vec<HeaderName> = hop_by_hop.cloned().chain(named).collect();
    for name in gone {
        fields.remove(name);
    }
}

fn field_kind(name: &HeaderName) -> HeaderKind {
    HeaderKind::from_name(name.as_str().as_bytes())
}

/// Appends `value` to the comma-separated header `name`, merging repeated fields into one.
fn append_list_item(fields: &mut HeaderMap, name: HeaderName, value: HeaderValue) {
    let values: Vec<&[u8]> = fields
        .get_all(&name)
        .iter()
        .map(HeaderValue::as_bytes)
        .filter(|value| !value.is_empty())
        .collect();
    if values.is_empty() {
        fields.insert(name, value);
        return;
    }
    let mut list = values.join(&b", "[..]);
    list.extend_from_slice(b", ");
    list.extend_from_slice(value.as_bytes());
    // This cannot fail: valid header values joined by commas form a valid value.
    if let Ok(list) = HeaderValue::from_maybe_shared(bytes::Bytes::from(list)) {
        fields.insert(name, list);
    }
}

/// Formats an address as a header value.
pub(super) fn address_header_value(address: impl ToString) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).unwrap_or(HeaderValue::from_static("unknown"))
}

/// The current time as the value of Date.
pub(super) fn current_date() -> HeaderValue {
    HeaderValue::from_bytes(&date::current_http_date()).unwrap_or(HeaderValue::from_static(""))
}

fn via_header_value(version: Version) -> HeaderValue {
    HeaderValue::from_static(match version {
        Version::HTTP_10 => VIA_HTTP_1_0,
        Version::HTTP_2 => VIA_HTTP_2,
        _ => VIA_HTTP_1_1,
    })
}

#[cfg(test)]
mod tests {
    use hyper::{Request, Response};

    use super::*;

    const CLIENT: &str = "10.1.2.3";

    fn request(method: &str, target: &str, fields: &[(&str, &str)]) -> request::Parts {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    /// Prepares a request, and checks that the HTTP/1.1 relay produces the same result.
    fn prepared(mut head: request::Parts) -> Result<request::Parts, RequestRejection> {
        let server = "192.168.168.168:10000".parse().unwrap();
        let relayed = crate::builtin::http::h1::tests::relayed(&head);
        let prepared = rewrite_request(&mut head, &HeaderValue::from_static(CLIENT), server);
        let prepared = prepared.map(|()| head);
        assert_eq!(prepared.as_ref().err(), relayed.as_ref().err());
        if let (Ok(head), Ok((target, mut fields))) = (&prepared, relayed) {
            assert_eq!(head.uri.to_string(), target);
            // The relay adds its own framing.
            fields.retain(|field| {
                !field.starts_with("transfer-encoding:") && field != "connection: te"
            });
            let line =
                |(name, value): (_, &HeaderValue)| format!("{name}: {}", value.to_str().unwrap());
            let mut expected = Vec::from_iter(head.headers.iter().map(line));
            fields.sort();
            expected.sort();
            assert_eq!(fields, expected);
        }
        prepared
    }

    fn field<'a>(head: &'a request::Parts, name: &str) -> Vec<&'a str> {
        let values = head.headers.get_all(name).iter();
        values.map(|value| value.to_str().unwrap()).collect()
    }

    #[test]
    fn forwarded_fields_name_the_client() {
        let head = prepared(request("GET", "/a?b", &[("host", "web")])).unwrap();
        assert_eq!(field(&head, "x-forwarded-for"), [CLIENT]);
        assert_eq!(field(&head, "x-forwarded-proto"), ["http"]);
        assert_eq!(field(&head, "via"), ["1.1 sidecar"]);
        assert_eq!(head.uri, "/a?b");
    }

    #[test]
    fn forwarded_fields_of_earlier_proxies_are_kept() {
        let fields = [
            ("host", "web"),
            ("x-forwarded-for", "1.1.1.1"),
            ("x-forwarded-for", "2.2.2.2, 3.3.3.3"),
            ("x-forwarded-proto", "https"),
            ("via", "1.1 edge"),
        ];
        let head = prepared(request("GET", "/", &fields)).unwrap();
        let chain = "1.1.1.1, 2.2.2.2, 3.3.3.3, 10.1.2.3";
        assert_eq!(field(&head, "x-forwarded-for"), [chain]);
        assert_eq!(field(&head, "x-forwarded-proto"), ["https"]);
        assert_eq!(field(&head, "via"), ["1.1 edge, 1.1 sidecar"]);
    }

    #[test]
    fn hop_by_hop_fields_are_removed() {
        let fields = [
            ("host", "web"),
            ("connection", "close, X-Secret , upgrade"),
            ("connection", "te"),
            ("x-secret", "1"),
            ("keep-alive", "timeout=5"),
            ("proxy-connection", "keep-alive"),
            ("te", "trailers, deflate"),
            ("transfer-encoding", "chunked"),
            ("x-other", "stays"),
        ];
        let head = prepared(request("GET", "/", &fields)).unwrap();
        for name in ["connection", "x-secret", "keep-alive", "proxy-connection"] {
            assert!(field(&head, name).is_empty(), "{name}");
        }
        assert!(field(&head, "transfer-encoding").is_empty());
        assert_eq!(field(&head, "te"), ["trailers"]);
        assert_eq!(field(&head, "x-other"), ["stays"]);
    }

    #[test]
    fn connection_field_cannot_remove_essential_fields() {
        let fields = [
            ("host", "web"),
            ("content-length", "3"),
            ("cookie", "a=b"),
            ("x-forwarded-for", "1.1.1.1"),
            ("connection", "host, content-length"),
            ("connection", "cookie, x-forwarded-for"),
        ];
        let head = prepared(request("POST", "/", &fields)).unwrap();
        for name in ["host", "content-length", "cookie"] {
            assert_eq!(field(&head, name).len(), 1, "{name}");
        }
        assert_eq!(field(&head, "x-forwarded-for"), ["1.1.1.1, 10.1.2.3"]);
    }

    #[test]
    fn authority_in_the_target_overrides_the_host() {
        let head = prepared(request("GET", "http://a.b:81/x", &[("host", "other")])).unwrap();
        assert_eq!(field(&head, "host"), ["a.b:81"]);
        assert_eq!(head.uri, "/x");
        let head = prepared(request("OPTIONS", "*", &[("host", "web")])).unwrap();
        assert_eq!(head.uri, "*");
        let mut old = request("GET", "/", &[]);
        old.version = Version::HTTP_10;
        let head = prepared(old).unwrap();
        assert_eq!(field(&head, "host"), ["192.168.168.168:10000"]);
    }

    #[test]
    fn cookies_in_several_fields_become_one() {
        let fields = [("host", "web"), ("cookie", "a=1"), ("cookie", "b=2")];
        let mut head = request("GET", "/", &fields);
        let server = "192.168.168.168:10000".parse().unwrap();
        rewrite_request(&mut head, &HeaderValue::from_static(CLIENT), server).unwrap();
        assert_eq!(field(&head, "cookie"), ["a=1; b=2"]);
    }

    #[test]
    fn max_forwards_counts_proxies_for_options_and_trace() {
        for (method, hops, left) in [
            ("OPTIONS", "2", Ok("1")),
            ("OPTIONS", "x", Ok("x")),
            ("TRACE", "1", Ok("0")),
            ("GET", "0", Ok("0")),
            ("OPTIONS", "0", Err(RequestRejection::LastHop)),
            ("TRACE", "0", Err(RequestRejection::Trace)),
        ] {
            let fields = [("host", "web"), ("max-forwards", hops)];
            let head = prepared(request(method, "/", &fields));
            let seen = head.as_ref().map(|head| field(head, "max-forwards")[0]);
            assert_eq!(seen.map_err(|refusal| *refusal), left, "{method} {hops}");
        }
    }

    #[test]
    fn requests_that_must_not_be_forwarded_are_refused() {
        let two = [("host", "a"), ("host", "b")];
        for (head, refusal) in [
            (request("GET", "/", &[]), RequestRejection::NoHost),
            (request("GET", "/", &two), RequestRejection::ManyHosts),
            (request("CONNECT", "a:1", &[]), RequestRejection::Connect),
            (
                request("GET", "a:1", &[("host", "a")]),
                RequestRejection::BadTarget,
            ),
            (
                request("GET", "*", &[("host", "a")]),
                RequestRejection::BadTarget,
            ),
            (
                request("GET", "http://u@a/", &[]),
                RequestRejection::BadTarget,
            ),
        ] {
            assert_eq!(prepared(head).unwrap_err(), refusal);
        }
    }

    #[test]
    fn hop_by_hop_fields_of_responses_are_removed() {
        let response = Response::builder()
            .header("connection", "close, x-hop")
            .header("x-hop", "1")
            .header("keep-alive", "timeout=5")
            .header("transfer-encoding", "chunked")
            .header("content-length", "3");
        let mut head = response.body(()).unwrap().into_parts().0;
        rewrite_response(&mut head);
        let names: Vec<_> = head.headers.keys().map(HeaderName::as_str).collect();
        assert_eq!(names, ["content-length", "date", "via"]);
    }
}
