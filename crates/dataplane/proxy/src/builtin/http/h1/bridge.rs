//! Translation between HTTP/2 clients and endpoints that support only HTTP/1.1.
//!
//! It needs the internals of both protocols, so `h1` and `h2` import each other.

use std::{
    future::poll_fn,
    io,
    pin::pin,
    task::{Context, Poll, ready},
    time::Instant,
};

use hyper::{
    HeaderMap, Method, Response, StatusCode, Version,
    header::{self, HeaderName, HeaderValue},
    http::{request, response},
};

use super::{
    super::{
        attempt::{Attempt, AttemptError},
        exchange::HttpExchange,
        h2::{
            body::{self, BodyPart, BodySource, H2Body},
            client::{H2Request, H2Responder},
        },
        head_error::HeadParseResult,
        host_watch::WatchedConnection,
        upload::{RequestBodyUpload, UploadProgress},
    },
    body::BodyRelay,
    buffer::WriteBuffer,
    chunks::{ChunkedBodyOrigin, OutgoingBodyEncoding},
    endpoint::H1EndpointAttempt,
    endpoint_connection::H1Connection,
    head::{Framing, write_field},
    request::TE_TRAILERS_HEADERS,
    response::{ParsedResponseHead, parse_head},
    socket::{Reader, Writer},
};
use crate::builtin::{
    http::{
        error_responses::ProxyError,
        header_fields::{HeaderKind, is_connection_auth},
    },
    tcp::copy::CopyError,
    upstream::h1_pool::KeepAliveTimeout,
};

/// Response head, with the framing of its body.
pub(in super::super) struct ResponseHeadForH2Client {
    parts: response::Parts,
    framing: Framing,
    keep_alive: Option<KeepAliveTimeout>,
}

/// Sends a request on an HTTP/1.1 connection, and relays the response.
///
/// # Errors
/// When the endpoint does not respond.
pub(in super::super) async fn forward_over_http1(
    client: &mut H2Responder<'_>,
    request: &mut H2Request,
    exchange: &mut HttpExchange<'_>,
    attempt: &Attempt<'_>,
) -> Result<(), AttemptError> {
    let mut link = H1Connection::reuse_or_connect(attempt, Instant::now(), None).await?;
    let failed = move |failure| attempt.detect_stale(failure, link.is_fresh);
    // All requests of an HTTP/2 client share the endpoint connections, so connection-based
    // authentication (NTLM, Negotiate) lasts for this request only.
    let _login = has_connection_auth(&request.head.headers)
        .then(|| link.reserve_for_client(attempt.upstream()));
    let progress = UploadProgress::new(!request.body.is_empty());
    let mut out = WriteBuffer::new();
    let encoding = write_request(&request.head, !progress.has_body, &mut out);
    let keep_alive = {
        let (mut endpoint, to) = H1EndpointAttempt::new(&mut link, attempt, &mut out, &progress);
        let sending = pin!(async {
            progress
                .record_upload_result(send_body(&mut request.body, encoding, &to, &progress).await)
        });
        let mut upload = RequestBodyUpload::new(sending, &progress);
        let waiting = exchange.await_response_head(
            attempt,
            client,
            &mut endpoint,
            WatchedConnection::Own(to.half),
            &mut upload,
            Instant::now(),
        );
        let head = waiting.await.map_err(failed)?;
        if head.parts.status == StatusCode::SWITCHING_PROTOCOLS {
            // HTTP/2 has no upgrade.
            return Err(failed(ProxyError::unrequested_upgrade().into()));
        }
        if head.keep_alive.is_none() {
            progress.mark_endpoint_closing();
        }
        let mut body = ResponseBody {
            from: endpoint.from,
            relay: BodyRelay::new(
                ChunkedBodyOrigin::Endpoint,
                head.framing,
                OutgoingBodyEncoding::Plain,
            ),
        };
        let relaying = client.send_response(head.parts, &mut body, &mut upload, exchange, attempt);
        let is_reusable = relaying.await;
        head.keep_alive.filter(|_| is_reusable)
    };
    link.pool_if_reusable(keep_alive, &progress, Instant::now(), attempt);
    Ok(())
}

/// Parses a response head. An informational (1xx) response is sent on to the client, and its parsed
/// value is `None`.
pub(in super::super) fn parse_head_and_relay_if_1xx(
    bytes: &[u8],
    client: &mut H2Responder<'_>,
) -> HeadParseResult<Option<ResponseHeadForH2Client>> {
    parse_head(bytes, client.is_head, |head| {
        if head.is_interim_response() {
            client.send_1xx_response(to_h2_response_head(&head));
            return None;
        }
        Some(ResponseHeadForH2Client {
            parts: to_h2_response_head(&head),
            framing: head.framing,
            keep_alive: head.keep_alive,
        })
    })
}

/// Returns whether the request's credentials authenticate the whole endpoint connection (NTLM,
/// Negotiate) rather than one request.
fn has_connection_auth(fields: &HeaderMap) -> bool {
    let names = [header::AUTHORIZATION, header::PROXY_AUTHORIZATION];
    let mut credentials = names.iter().filter_map(|name| fields.get(name));
    credentials.any(|value| is_connection_auth(value.as_bytes()))
}

/// Encodes an HTTP/2 request head as HTTP/1.1 into `out`. Returns the encoding for the body.
fn write_request(head: &request::Parts, is_empty: bool, out: &mut Vec<u8>) -> OutgoingBodyEncoding {
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
    for part in [head.method.as_str(), " ", path, " HTTP/1.1\r\n"] {
        out.extend_from_slice(part.as_bytes());
    }
    for (name, value) in &head.headers {
        if name == header::TE {
            out.extend_from_slice(TE_TRAILERS_HEADERS);
        } else {
            write_field(out, name.as_str(), value.as_bytes());
        }
    }
    let is_measured = head.headers.contains_key(header::CONTENT_LENGTH);
    let encoding = if is_empty || is_measured {
        OutgoingBodyEncoding::Plain
    } else {
        out.extend_from_slice(b"transfer-encoding: chunked\r\n");
        OutgoingBodyEncoding::Chunks
    };
    let may_have_body = matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
    if is_empty && !is_measured && may_have_body {
        out.extend_from_slice(b"content-length: 0\r\n");
    }
    out.extend_from_slice(b"\r\n");
    encoding
}

/// Sends the body of a request.
///
/// # Errors
/// When reading from the client or writing to the endpoint fails.
async fn send_body(
    body: &mut H2Body,
    encoding: OutgoingBodyEncoding,
    to: &Writer<'_>,
    progress: &UploadProgress,
) -> Result<(), CopyError> {
    let mut is_over = body.is_empty();
    while !is_over {
        let part = poll_fn(|cx| body.poll_part(cx)).await;
        let mut out = WriteBuffer::new();
        let mut trailers = HeaderMap::new();
        match part.map_err(CopyError::From)? {
            BodyPart::Data { bytes, is_last } => {
                encoding.write_data(&mut out, &bytes);
                is_over = is_last;
            }
            BodyPart::Trailers(fields) => (trailers, is_over) = (fields, true),
        }
        if is_over && encoding != OutgoingBodyEncoding::Plain {
            out.extend_from_slice(b"0\r\n");
            for (name, value) in &trailers {
                write_field(&mut out, name.as_str(), value.as_bytes());
            }
            out.extend_from_slice(b"\r\n");
        }
        let written = body::run_while_coalescing_frames(body, to.write(&out)).await;
        written.map_err(CopyError::To)?;
        progress.record_sent_bytes(out.len());
    }
    Ok(())
}

/// Converts an HTTP/1.1 response head for an HTTP/2 client. Hop-by-hop fields are removed later.
fn to_h2_response_head(head: &ParsedResponseHead<'_>) -> response::Parts {
    let mut parts = Response::new(()).into_parts().0;
    parts.status = StatusCode::from_u16(head.status).unwrap_or(StatusCode::BAD_GATEWAY);
    parts.version = if head.is_1_1 {
        Version::HTTP_11
    } else {
        Version::HTTP_10
    };
    for (field, kind) in head.fields.iter().zip(head.info.kinds) {
        if *kind == HeaderKind::ContentLength {
            continue;
        }
        append_header(&mut parts.headers, field);
    }
    let is_framed = !head.info.is_chunked && !matches!(head.status, 100..200 | 204);
    if let Some(length) = head.info.length.filter(|_| is_framed) {
        parts.headers.insert(header::CONTENT_LENGTH, length.into());
    }
    parts
}

/// Adds a parsed field. A field that is invalid in HTTP/2 is dropped.
fn append_header(fields: &mut HeaderMap, field: &httparse::Header<'_>) {
    if let Ok(name) = HeaderName::from_bytes(field.name.as_bytes())
        && let Ok(value) = HeaderValue::from_bytes(field.value)
    {
        fields.append(name, value);
    }
}

/// Reads an HTTP/1.1 response body and strips its framing, for an HTTP/2 client.
struct ResponseBody<'a> {
    from: Reader<'a>,
    relay: BodyRelay,
}

impl BodySource for ResponseBody<'_> {
    fn is_empty(&self) -> bool {
        self.relay.is_finished()
    }

    fn received_bytes(&self) -> u64 {
        self.relay.data_bytes
    }

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<BodyPart>> {
        if self.relay.is_finished() {
            let mut trailers = HeaderMap::new();
            for field in &self.relay.trailers() {
                append_header(&mut trailers, field);
            }
            return Poll::Ready(Ok(BodyPart::Trailers(trailers)));
        }
        let mut out = Vec::new();
        while out.is_empty() && !self.relay.is_finished() {
            ready!(
                self.relay
                    .poll_move_body_bytes(cx, &mut self.from, &mut out)
            )?;
        }
        let is_last = self.relay.is_finished() && self.relay.trailers().is_empty();
        let bytes = out.into();
        Poll::Ready(Ok(BodyPart::Data { bytes, is_last }))
    }
}
