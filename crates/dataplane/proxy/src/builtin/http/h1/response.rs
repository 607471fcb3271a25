//! Parses an endpoint's response head and re-encodes it for the client. No I/O.
//!
//! RFC 9112 section 6.3 (the end of a body), RFC 9110 section 15.2 (informational responses).

use super::{
    super::{
        date,
        head_error::{HeadError, HeadParseResult},
        upload::is_success,
    },
    chunks::OutgoingBodyEncoding,
    folding::unfold_header_lines,
    head::{
        Framing, ParsedHeaderProperties, check_head_size, with_field_buffers, write_field,
        write_numeric_field,
    },
    request::RequestProperties,
};
use crate::builtin::{
    http::{
        error_responses::ProxyError,
        header_fields::{HeaderKind, VIA_HTTP_1_0, VIA_HTTP_1_1},
    },
    upstream::h1_pool::KeepAliveTimeout,
};

/// Headers that tell a client that its connection stays open. The real timeout,
/// [`crate::builtin::ProxyLimits::idle_timeout`], is a little longer than the announced one.
const KEEP_ALIVE_HEADERS: &[u8] = b"connection: keep-alive\r\nkeep-alive: timeout=600\r\n";

/// Maximum number of bytes of a header name that an error message quotes.
const QUOTED_NAME_BYTES_MAX: usize = 64;

/// Properties of a response that are needed while it is relayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ResponseProperties {
    pub(super) status: u16,
    /// Framing of the body as received. `encoding` is how it is sent to the client.
    pub(super) framing: Framing,
    pub(super) encoding: OutgoingBodyEncoding,
    /// The endpoint's keep-alive timeout; `None` if its connection cannot be reused.
    pub(super) keep_alive: Option<KeepAliveTimeout>,
    /// Whether the client's connection stays open.
    pub(super) keeps_client: bool,
}

/// Whether a client's connection can serve another request, as far as that is known before the
/// response arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientConnectionReuse {
    Possible,
    /// Reusable only if the rest of the request body can be sent, since the next request follows
    /// it.
    AfterUpload,
    Never,
}

/// An informational or final response from an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ResponseMessage {
    /// Informational (1xx) response; the final one is still to come. Holds the bytes for the
    /// client, which are empty for an HTTP/1.0 client.
    Interim(Vec<u8>),
    Response(ResponseProperties),
}

/// Parsed head of an endpoint's HTTP/1.1 response.
pub(super) struct ParsedResponseHead<'a> {
    pub(super) status: u16,
    reason: &'a str,
    pub(super) fields: &'a [httparse::Header<'a>],
    pub(super) info: &'a ParsedHeaderProperties<'a>,
    pub(super) is_1_1: bool,
    pub(super) framing: Framing,
    /// The endpoint's keep-alive timeout; `None` if its connection cannot be reused.
    pub(super) keep_alive: Option<KeepAliveTimeout>,
}

impl ParsedResponseHead<'_> {
    /// Returns whether the final response is still to come.
    pub(super) fn is_interim_response(&self) -> bool {
        self.status / 100 == 1 && self.status != 101
    }
}

/// Parses the head of a response and passes it to `on_head`. `is_head` means that the request had
/// the method HEAD. Returns `None` while the head is incomplete; otherwise its length and the
/// result of `on_head`.
///
/// # Errors
/// When the head is invalid.
pub(super) fn parse_head<T>(
    bytes: &[u8],
    is_head: bool,
    mut on_head: impl FnMut(ParsedResponseHead<'_>) -> T,
) -> HeadParseResult<T> {
    match parse_unfolded_head(bytes, is_head, &mut on_head) {
        // httparse reports a folded line as an invalid header name, so only then is unfolding
        // needed.
        Err(HeadError::Malformed(httparse::Error::HeaderName)) => {
            parse_unfolded_head(&unfold_head(bytes)?, is_head, &mut on_head)
        }
        parsed => parsed,
    }
}

fn parser_config() -> httparse::ParserConfig {
    let mut parser = httparse::ParserConfig::default();
    // A proxy has to remove spaces after a header name (RFC 9112, 5.1), and may accept multiple
    // spaces in the status line (section 4).
    parser
        .allow_spaces_after_header_name_in_responses(true)
        .allow_multiple_spaces_in_response_status_delimiters(true);
    parser
}

/// Position of the first field of a head. Empty lines may precede the status line.
fn first_field_offset(head: &[u8]) -> usize {
    let line = head.trim_ascii_start();
    let end = line.iter().position(|byte| *byte == b'\n');
    end.map_or(head.len(), |end| head.len() - line.len() + end + 1)
}

/// Copies a head, with each field on one line.
#[cold]
fn unfold_head(head: &[u8]) -> Result<Vec<u8>, HeadError> {
    let mut copy = head.to_vec();
    unfold_header_lines(&mut copy[first_field_offset(head)..])?;
    Ok(copy)
}

/// Converts the error with which [`parse_head`] has rejected `head` to an error for the client. The
/// message quotes no header value, since values may be secrets.
#[cold]
pub(super) fn invalid_head_error(head: &[u8], error: HeadError) -> ProxyError {
    let fault = match error {
        HeadError::TooLarge | HeadError::LineTooLong => return ProxyError::ResponseTooLarge,
        HeadError::Length => "the field Content-Length is not one number on one line".to_owned(),
        HeadError::Coding => {
            "the field Transfer-Encoding is not `chunked` alone on one line, or the version is HTTP/1.0".to_owned()
        }
        HeadError::Malformed(httparse::Error::HeaderName | httparse::Error::HeaderValue) => {
            match first_invalid_field_name(head) {
                Some(name) => format!("the field \"{name}\" has an invalid character"),
                None => "a line of the head is not a field".to_owned(),
            }
        }
        HeadError::Malformed(error) => error.to_string(),
    };
    ProxyError::MalformedResponse(fault.into())
}

/// Finds the first malformed header line, and returns its field name if it has one.
fn first_invalid_field_name(head: &[u8]) -> Option<String> {
    let joined = unfold_head(head);
    let head = joined.as_deref().unwrap_or(head);
    let mut lines = head[first_field_offset(head)..].split_inclusive(|byte| *byte == b'\n');
    let line = lines.find(|line| {
        let alone = [b"HTTP/1.1 200\r\n", *line].concat();
        let mut header_slots = [httparse::EMPTY_HEADER];
        let mut parsed = httparse::Response::new(&mut header_slots);
        parser_config().parse_response(&mut parsed, &alone).is_err()
    })?;
    let colon = line.iter().position(|byte| *byte == b':')?;
    let name = &line[..colon.min(QUOTED_NAME_BYTES_MAX)];
    Some(name.escape_ascii().to_string())
}

/// Like [`parse_head`], but rejects header fields that continue on a second line (obsolete line
/// folding).
fn parse_unfolded_head<T>(
    bytes: &[u8],
    is_head: bool,
    on_head: &mut impl FnMut(ParsedResponseHead<'_>) -> T,
) -> HeadParseResult<T> {
    with_field_buffers(|header_slots, kinds| {
        let mut head = httparse::Response::new(&mut []);
        let parsed =
            parser_config().parse_response_with_uninit_headers(&mut head, bytes, header_slots)?;
        let length = match parsed {
            httparse::Status::Complete(length) => length,
            httparse::Status::Partial => {
                check_head_size(bytes)?;
                return Ok(None);
            }
        };
        check_head_size(&bytes[..length])?;
        let (Some(status), Some(minor)) = (head.code, head.version) else {
            return Ok(None);
        };
        if !(100..=999).contains(&status) {
            return Err(HeadError::Malformed(httparse::Error::Status));
        }
        let is_1_1 = minor == 1;
        let info = ParsedHeaderProperties::from_fields(head.headers, kinds, is_1_1)?;
        let framing = match info.length {
            _ if is_head || matches!(status, 101 | 204 | 304) => Framing::Empty,
            _ if info.is_chunked => Framing::Chunked,
            Some(0) => Framing::Empty,
            Some(length) => Framing::Length(length),
            None => Framing::UntilEof,
        };
        // A response with both Content-Length and chunked encoding has an ambiguous end, so the
        // connection is not reused.
        let is_unambiguous = !(info.is_chunked && info.length.is_some());
        let keeps = !info.closes
            && (is_1_1 || info.keep_alive)
            && framing != Framing::UntilEof
            && is_unambiguous;
        let taken = on_head(ParsedResponseHead {
            status,
            reason: head.reason.unwrap_or_default(),
            fields: head.headers,
            info: &info,
            is_1_1,
            framing,
            keep_alive: keeps.then_some(KeepAliveTimeout(info.keep_alive_secs)),
        });
        Ok(Some((length, taken)))
    })
}

/// Parses a head, and replaces the contents of `out` by the head for the client. Returns `None`
/// while the head is incomplete; otherwise its length and the message.
///
/// # Errors
/// When the head is invalid; `out` is unchanged then.
pub(super) fn parse_and_rewrite_head(
    bytes: &[u8],
    request: &RequestProperties,
    reuse: ClientConnectionReuse,
    out: &mut Vec<u8>,
) -> HeadParseResult<ResponseMessage> {
    parse_head(bytes, request.is_head, |head| {
        if head.is_interim_response() {
            return ResponseMessage::Interim(if request.is_1_1 {
                encode_1xx_response(&head)
            } else {
                Vec::new()
            });
        }
        let has_known_length = matches!(head.framing, Framing::Empty | Framing::Length(_));
        let encoding = if has_known_length || !request.is_1_1 {
            OutgoingBodyEncoding::Plain
        } else if request.takes_trailers {
            OutgoingBodyEncoding::Chunks
        } else {
            OutgoingBodyEncoding::ChunksWithShortTrailers
        };
        let is_reused = match reuse {
            ClientConnectionReuse::Possible => true,
            // Close the connection: the client got no `100 Continue`, so its next bytes could be
            // either the body or another request.
            ClientConnectionReuse::AfterUpload if request.expects_continue => false,
            // The upload is still running. After an error status, close the connection, which makes
            // clients such as curl stop uploading. But keep it open if the error status is a step
            // of a connection-based login (NTLM, Negotiate).
            ClientConnectionReuse::AfterUpload => {
                head.keep_alive.is_some()
                    && (is_success(head.status) || request.authenticates_connection)
            }
            ClientConnectionReuse::Never => false,
        };
        let response = ResponseProperties {
            status: head.status,
            framing: head.framing,
            encoding,
            keep_alive: head.keep_alive,
            keeps_client: is_reused
                && request.keeps_alive
                && (has_known_length || encoding != OutgoingBodyEncoding::Plain),
        };
        out.clear();
        write_forwarded_head(&head, request, &response, out);
        ResponseMessage::Response(response)
    })
}

fn write_forwarded_head(
    head: &ParsedResponseHead<'_>,
    request: &RequestProperties,
    response: &ResponseProperties,
    out: &mut Vec<u8>,
) {
    write_status_line(out, request.is_1_1, head.status, head.reason);
    write_forwarded_fields(head, out);
    if !head.info.has_date {
        write_field(out, "date", &date::current_http_date());
    }
    // Forward Upgrade: it names the accepted protocol (101) or the required ones (426).
    if matches!(head.status, 101 | 426) {
        out.extend_from_slice(b"connection: upgrade\r\n");
        for (field, kind) in head.fields.iter().zip(head.info.kinds) {
            if *kind == HeaderKind::Upgrade {
                write_field(out, field.name, field.value);
            }
        }
    }
    if head.status != 101 {
        write_connection_headers(out, response.keeps_client);
    }
    match (response.framing, head.info.length) {
        (Framing::Chunked | Framing::UntilEof, _) => {
            if response.encoding != OutgoingBodyEncoding::Plain {
                out.extend_from_slice(b"transfer-encoding: chunked\r\n");
            }
        }
        // A response without a body (such as one to HEAD) may state the length that the body would
        // have. Forward that length.
        (Framing::Empty | Framing::Length(_), Some(length))
            if !matches!(head.status, 101 | 204) =>
        {
            write_numeric_field(out, "content-length", length);
        }
        (Framing::Empty | Framing::Length(_), _) => {}
    }
    out.extend_from_slice(b"\r\n");
}

/// Adds a field to the head that [`parse_and_rewrite_head`] has written.
pub(super) fn append_field(head: &mut Vec<u8>, name: &str, value: &str) {
    head.truncate(head.len() - b"\r\n".len());
    write_field(head, name, value.as_bytes());
    head.extend_from_slice(b"\r\n");
}

/// Encodes an informational response for the client, such as 103 Early Hints.
fn encode_1xx_response(head: &ParsedResponseHead<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    write_status_line(&mut out, true, head.status, head.reason);
    write_forwarded_fields(head, &mut out);
    out.extend_from_slice(b"\r\n");
    out
}

/// Writes the fields to forward, and adds a Via entry.
fn write_forwarded_fields(head: &ParsedResponseHead<'_>, out: &mut Vec<u8>) {
    let ParsedResponseHead { fields, info, .. } = head;
    for (at, field) in fields.iter().enumerate() {
        if info.is_forwarded_unchanged(fields, at) {
            write_field(out, field.name, field.value);
        }
    }
    let via = if head.is_1_1 {
        VIA_HTTP_1_1
    } else {
        VIA_HTTP_1_0
    };
    let sign = |out: &mut Vec<u8>| out.extend_from_slice(via.as_bytes());
    info.write_extended_list(HeaderKind::Via, "via", fields, out, sign);
}

/// Writes the status line, in the HTTP version of the client.
fn write_status_line(out: &mut Vec<u8>, is_1_1: bool, status: u16, reason: &str) {
    let version: &[u8] = if is_1_1 { b"HTTP/1.1 " } else { b"HTTP/1.0 " };
    out.extend_from_slice(version);
    out.extend_from_slice(itoa::Buffer::new().format(status).as_bytes());
    out.push(b' ');
    out.extend_from_slice(reason.as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Writes the head of a response generated by the proxy.
pub(super) fn write_error_head(
    out: &mut Vec<u8>,
    is_1_1: bool,
    error: &ProxyError,
    length: usize,
    keeps_client: bool,
) {
    let status = error.status();
    let reason = status.canonical_reason().unwrap_or_default();
    write_status_line(out, is_1_1, status.as_u16(), reason);
    for (name, value) in error.response_headers() {
        write_field(out, name, value.as_bytes());
    }
    write_field(out, "date", &date::current_http_date());
    write_connection_headers(out, keeps_client);
    write_numeric_field(out, "content-length", length as u64);
    out.extend_from_slice(b"\r\n");
}

/// Writes whether the client's connection stays open, and its idle timeout.
fn write_connection_headers(out: &mut Vec<u8>, keeps_client: bool) {
    out.extend_from_slice(if keeps_client {
        KEEP_ALIVE_HEADERS
    } else {
        b"connection: close\r\n"
    });
}
