//! Response helpers: status, headers, body, and conditional requests.

use axum::{
    body::Body,
    http::{HeaderName, HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use catalog::json;

pub(super) const JSON: &str = "application/json";
pub(super) const PLAIN: &str = "text/plain; charset=utf-8";

/// Marks an endless answer: its connection counts as a watcher from now on.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamingResponse;

/// Status and message of a request that has failed.
#[derive(Debug)]
pub(super) struct Rejection(pub(super) StatusCode, pub(super) String);

/// Result of a handler.
pub(super) type Outcome<T = Response> = Result<T, Rejection>;

/// Rejects a request.
pub(super) fn reject<T>(status: StatusCode, message: impl ToString) -> Outcome<T> {
    Err(Rejection(status, message.to_string()))
}

/// An answer without a body.
pub(super) fn empty(status: StatusCode) -> Response {
    status.into_response()
}

/// An answer with a body.
pub(super) fn body(status: StatusCode, kind: &'static str, content: impl Into<Body>) -> Response {
    let kind = [(header::CONTENT_TYPE, HeaderValue::from_static(kind))];
    (status, kind, content.into()).into_response()
}

/// An error in the format of Go Sidecar.
pub(super) fn error(status: StatusCode, message: &str) -> Response {
    let mut document = String::from("{\"message\":");
    json::write_text(&mut document, message);
    document.push_str(",\"status\":\"error\"}");
    body(status, JSON, document)
}

/// An answer with JSON.
pub(super) fn json(content: impl Into<Body>) -> Response {
    body(StatusCode::OK, JSON, content)
}

/// Adds a header. An invalid value, which may come from a request, is omitted.
pub(super) fn with_header(mut answer: Response, name: HeaderName, value: &str) -> Response {
    if let Ok(value) = HeaderValue::from_maybe_shared(Bytes::copy_from_slice(value.as_bytes())) {
        answer.headers_mut().insert(name, value);
    }
    answer
}

/// Permits pages of other origins to read an answer.
pub(super) fn allow_any_origin(answer: Response) -> Response {
    let answer = with_header(answer, header::ACCESS_CONTROL_ALLOW_METHODS, "GET");
    with_header(answer, header::ACCESS_CONTROL_ALLOW_ORIGIN, "*")
}

/// A permanent redirect.
pub(super) fn redirect(location: &str) -> Response {
    with_header(
        empty(StatusCode::MOVED_PERMANENTLY),
        header::LOCATION,
        location,
    )
}

/// Returns `true` if the client has the document with this entity tag (in quotes), compressed or
/// not.
pub(super) fn has_matching_etag(head: &Parts, tag: &str) -> bool {
    let known = head.headers.get_all(header::IF_NONE_MATCH).iter();
    known
        .filter_map(|value| value.to_str().ok())
        .flat_map(|list| list.split(','))
        .map(|known| known.trim().trim_start_matches("W/"))
        .any(|known| known == "*" || known == tag || known == compressed_tag(tag))
}

/// The entity tag of the compressed form: a strong tag identifies exact bytes.
fn compressed_tag(tag: &str) -> String {
    format!("{}-gzip\"", tag.trim_end_matches('"'))
}

/// The answer `304 Not Modified`.
pub(super) fn not_modified(tag: &str) -> Response {
    with_etag(empty(StatusCode::NOT_MODIFIED), tag)
}

/// Returns the answer with its entity tag, or `304 Not Modified` if the client has it already.
pub(super) fn unless_known(head: &Parts, tag: &str, answer: impl FnOnce() -> Response) -> Response {
    if has_matching_etag(head, tag) {
        return not_modified(tag);
    }
    with_etag(answer(), tag)
}

/// Adds the entity tag, and requires clients to revalidate each time.
pub(super) fn with_etag(answer: Response, tag: &str) -> Response {
    let answer = with_header(answer, header::CACHE_CONTROL, "no-cache");
    with_header(answer, header::ETAG, tag)
}

/// Returns `true` if the client accepts gzip.
pub(super) fn accepts_gzip(head: &Parts) -> bool {
    let accepted = head.headers.get_all(header::ACCEPT_ENCODING).iter();
    accepted
        .filter_map(|value| value.to_str().ok())
        .flat_map(|list| list.split(','))
        .any(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            let is_gzip = parts
                .next()
                .is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
            let weight = parts.find_map(|part| part.strip_prefix("q="));
            is_gzip && weight.is_none_or(|weight| weight.parse::<f32>().is_ok_and(|it| it > 0.0))
        })
}

/// Marks the body as gzip, and changes its entity tag, if any.
pub(super) fn mark_gzipped(mut answer: Response) -> Response {
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    let tag = headers.get(header::ETAG).and_then(|tag| tag.to_str().ok());
    match tag.map(compressed_tag) {
        Some(tag) => with_header(answer, header::ETAG, &tag),
        None => answer,
    }
}
