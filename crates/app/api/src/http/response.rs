//! Response helpers: status, headers, body, and conditional requests.

use axum::{
    body::Body,
    http::{HeaderName, HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use catalog::json;

use super::encoded::EncodedBody;

pub(super) const JSON_CONTENT_TYPE: &str = "application/json";
pub(super) const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// Response extension that marks a streaming response. Once such a response begins, its connection
/// counts towards the limit on streaming clients.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamingResponseMarker;

/// Status and message of a request that has failed.
#[derive(Debug)]
pub(super) struct RequestRejection(pub(super) StatusCode, pub(super) String);

pub(super) type HandlerResult<T = Response> = Result<T, RequestRejection>;

/// Rejects a request.
pub(super) fn reject<T>(status: StatusCode, message: impl ToString) -> HandlerResult<T> {
    Err(RequestRejection(status, message.to_string()))
}

/// A response without a body.
pub(super) fn empty(status: StatusCode) -> Response {
    status.into_response()
}

/// Returns a response whose body is `content`, with the media type `kind`.
pub(super) fn response_with_body(
    status: StatusCode,
    kind: &'static str,
    content: impl Into<Body>,
) -> Response {
    let kind = [(header::CONTENT_TYPE, HeaderValue::from_static(kind))];
    (status, kind, content.into()).into_response()
}

/// Returns an error response with a JSON body in Go Sidecar's format.
pub(super) fn json_error_response(status: StatusCode, message: &str) -> Response {
    let document = format!(
        r#"{{"message":{},"status":"error"}}"#,
        go_json_string(message)
    );
    response_with_body(status, JSON_CONTENT_TYPE, document)
}

/// Returns a JSON string, escaped the way Go Sidecar does it.
pub(super) fn go_json_string(text: &str) -> String {
    let mut string = String::new();
    json::write_json_string(&mut string, text);
    string
}

/// A response with JSON.
pub(super) fn json(content: impl Into<Body>) -> Response {
    response_with_body(StatusCode::OK, JSON_CONTENT_TYPE, content)
}

/// Returns `response` with a header added. If `value` is not a valid header value, which can happen
/// if it comes from a request, the header is left out.
pub(super) fn with_header(mut response: Response, name: HeaderName, value: &str) -> Response {
    if let Ok(value) = HeaderValue::from_maybe_shared(Bytes::copy_from_slice(value.as_bytes())) {
        response.headers_mut().insert(name, value);
    }
    response
}

/// Permits pages of other origins to read a response. A closed host narrows that in
/// [`AccessPolicy::restrict_cors`](super::AccessPolicy::restrict_cors).
pub(super) fn with_cors_for_any_origin(response: Response) -> Response {
    let response = with_header(response, header::ACCESS_CONTROL_ALLOW_METHODS, "GET");
    with_header(response, header::ACCESS_CONTROL_ALLOW_ORIGIN, "*")
}

/// Returns a permanent redirect to `location`.
pub(super) fn redirect(location: &str) -> Response {
    let response = empty(StatusCode::MOVED_PERMANENTLY);
    with_header(response, header::LOCATION, location)
}

/// Returns `true` if `If-None-Match` lists this entity tag (in quotes), or its gzip variant.
pub(super) fn has_matching_etag(head: &Parts, tag: &str) -> bool {
    let mut cached =
        header_values(head, header::IF_NONE_MATCH).map(|tag| tag.trim_start_matches("W/"));
    cached.any(|cached| cached == "*" || cached == tag || cached == gzip_etag(tag))
}

/// Returns the elements of a header whose value is a comma-separated list.
fn header_values(head: &Parts, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = head.headers.get_all(name).iter();
    let values = values.filter_map(|value| value.to_str().ok());
    values.flat_map(|list| list.split(',')).map(str::trim)
}

/// Returns the entity tag of the gzipped body. It must differ from the plain body's `tag`, because
/// a strong entity tag identifies exact bytes.
fn gzip_etag(tag: &str) -> String {
    format!("{}-gzip\"", tag.trim_end_matches('"'))
}

/// Returns a `304 Not Modified` response with the entity tag `tag`.
pub(super) fn not_modified(tag: &str) -> Response {
    with_etag(empty(StatusCode::NOT_MODIFIED), tag)
}

/// Returns the response with its entity tag, or `304 Not Modified` if the client has it already.
pub(super) fn conditional_response(
    head: &Parts,
    tag: &str,
    response: impl FnOnce() -> Response,
) -> Response {
    if has_matching_etag(head, tag) {
        return not_modified(tag);
    }
    with_etag(response(), tag)
}

/// Adds the entity tag, and requires clients to revalidate each time.
fn with_etag(response: Response, tag: &str) -> Response {
    with_header(no_cache(response), header::ETAG, tag)
}

/// Returns `true` if the client accepts gzip.
pub(super) fn accepts_gzip(head: &Parts) -> bool {
    header_values(head, header::ACCEPT_ENCODING).any(|coding| {
        let mut parts = coding.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let weight = parts.find_map(|part| part.strip_prefix("q="));
        name.eq_ignore_ascii_case("gzip") && weight.unwrap_or("1").parse().unwrap_or(0.0) > 0.0
    })
}

/// Builds a response from a plain or gzipped JSON body, with the matching variant of `tag` if one
/// is given.
pub(super) fn encoded_json(content: EncodedBody, tag: Option<&str>) -> Response {
    let mut response = json(content.bytes);
    // Omit the `Vary` header from an uncompressed response without an entity tag, to match Go
    // Sidecar's responses.
    if content.is_gzipped || tag.is_some() {
        response = with_header(response, header::VARY, "Accept-Encoding");
    }
    if content.is_gzipped {
        response = with_header(response, header::CONTENT_ENCODING, "gzip");
    }
    match tag {
        Some(tag) if content.is_gzipped => with_etag(response, &gzip_etag(tag)),
        Some(tag) => with_etag(response, tag),
        None => response,
    }
}

/// Requires clients to revalidate each time.
pub(super) fn no_cache(response: Response) -> Response {
    with_header(response, header::CACHE_CONTROL, "no-cache")
}
