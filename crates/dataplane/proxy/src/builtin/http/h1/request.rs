//! Parses a client's request head and re-encodes it for an endpoint. No I/O.
//!
//! RFC 9112 section 3.2 (targets), RFC 9110 sections 7.6 and 7.8.

use std::net::SocketAddr;

use super::{
    super::head_error::HeadParseResult,
    head::{
        Framing, ParsedHeaderProperties, check_head_size, with_field_buffers, write_field,
        write_numeric_field,
    },
};
use crate::builtin::http::{
    h2_header_rewrite::{RequestRejection, RequestTarget},
    header_fields::{HeaderKind, VIA_HTTP_1_0, VIA_HTTP_1_1, is_safe_method, uses_max_forwards},
};

/// Headers that ask an endpoint for trailers. TE is hop-by-hop, so Connection has to name it (RFC
/// 9110, 10.1.4).
pub(super) const TE_TRAILERS_HEADERS: &[u8] = b"te: trailers\r\nconnection: te\r\n";

/// Properties of a request that are needed until its response is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestProperties {
    pub(super) framing: Framing,
    pub(super) is_1_1: bool,
    pub(super) is_head: bool,
    pub(super) has_safe_method: bool,
    /// Whether the client may send another request on the connection.
    pub(super) keeps_alive: bool,
    pub(super) asks_upgrade: bool,
    /// Whether the client has asked for `100 Continue`, and has not got it yet.
    pub(super) expects_continue: bool,
    /// Whether the client has asked for trailers.
    pub(super) takes_trailers: bool,
    /// Whether the credentials authenticate the whole connection, so that the endpoint attributes
    /// later requests on it to this user.
    pub(super) authenticates_connection: bool,
    /// Reason why the request must not be forwarded.
    pub(super) rejection: Option<RequestRejection>,
}

/// Request line, for the access log.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestLine<'a> {
    pub(super) method: &'a str,
    pub(super) target: &'a str,
    pub(super) is_1_1: bool,
}

/// Parses a head, and writes the head for the endpoint to `out`. Returns `None` while the head is
/// incomplete; otherwise its length and the request. `client` is the client's address as text,
/// `server` the address that the client has connected to.
///
/// # Errors
/// When the head is invalid.
pub(super) fn parse_and_rewrite_head(
    bytes: &[u8],
    client: &[u8],
    server: SocketAddr,
    out: &mut Vec<u8>,
    mut on_request_line: impl FnMut(RequestLine<'_>),
) -> HeadParseResult<RequestProperties> {
    with_field_buffers(|header_slots, kinds| {
        let mut head = httparse::Request::new(&mut []);
        let length = match head.parse_with_uninit_headers(bytes, header_slots)? {
            httparse::Status::Complete(length) => length,
            httparse::Status::Partial => {
                check_head_size(bytes)?;
                return Ok(None);
            }
        };
        check_head_size(&bytes[..length])?;
        let (Some(method), Some(target), Some(minor)) = (head.method, head.path, head.version)
        else {
            return Ok(None);
        };
        let is_1_1 = minor == 1;
        let info = ParsedHeaderProperties::from_fields(head.headers, kinds, is_1_1)?;
        on_request_line(RequestLine {
            method,
            target,
            is_1_1,
        });
        let framing = match info.length {
            _ if info.is_chunked => Framing::Chunked,
            None | Some(0) => Framing::Empty,
            Some(length) => Framing::Length(length),
        };
        // Upgrading to HTTP/2 is obsolete (RFC 9113, 3.1), so `Upgrade: h2c` is not forwarded.
        let names_protocol = info
            .upgrade
            .is_some_and(|protocol| !protocol.eq_ignore_ascii_case(b"h2c"));
        let mut request = RequestProperties {
            framing,
            is_1_1,
            is_head: method == "HEAD",
            has_safe_method: is_safe_method(method),
            // A request with both Content-Length and chunked encoding has an ambiguous end, so
            // close the connection after it (RFC 9112, 6.3).
            keeps_alive: !info.closes
                && (is_1_1 || info.keep_alive)
                && !(info.is_chunked && info.length.is_some()),
            asks_upgrade: is_1_1 && names_protocol && info.connection_lists_upgrade,
            expects_continue: is_1_1 && info.expects_continue,
            takes_trailers: info.takes_trailers,
            authenticates_connection: info.authenticates_connection,
            rejection: None,
        };
        match forwarded_target(method, target, &info, is_1_1) {
            Ok(target) => {
                let from_to = (client, server);
                write_forwarded_head(method, &target, head.headers, &info, &request, from_to, out);
            }
            Err(rejection) => request.rejection = Some(rejection),
        }
        Ok(Some((length, request)))
    })
}

/// Determines the request target for the endpoint.
fn forwarded_target<'a>(
    method: &str,
    target: &'a str,
    info: &ParsedHeaderProperties<'_>,
    is_1_1: bool,
) -> Result<RequestTarget<'a>, RequestRejection> {
    if method == "CONNECT" {
        return Err(RequestRejection::Connect);
    }
    if info.has_many_hosts {
        return Err(RequestRejection::ManyHosts);
    }
    let target = RequestTarget::parse(target, method == "OPTIONS")?;
    if info.host.is_none() && target.authority.is_none() && is_1_1 {
        return Err(RequestRejection::NoHost);
    }
    if uses_max_forwards(method) && info.max_forwards == Some(0) {
        return Err(RequestRejection::for_zero_max_forwards(method));
    }
    Ok(target)
}

fn write_forwarded_head(
    method: &str,
    target: &RequestTarget<'_>,
    fields: &[httparse::Header<'_>],
    info: &ParsedHeaderProperties<'_>,
    request: &RequestProperties,
    (client, server): (&[u8], SocketAddr),
    out: &mut Vec<u8>,
) {
    for part in [method, " ", target.path, " HTTP/1.1\r\n"] {
        out.extend_from_slice(part.as_bytes());
    }
    // An authority in the target overrides the Host field (RFC 9112, 3.2.2).
    if let Some(host) = target.authority {
        write_field(out, "host", host.as_bytes());
    } else if info.host.is_none() {
        write_field(out, "host", server.to_string().as_bytes());
    }
    for (at, field) in fields.iter().enumerate() {
        let is_written_anew = match info.kinds[at] {
            HeaderKind::Host => target.authority.is_some(),
            HeaderKind::ForwardedFor => true,
            HeaderKind::MaxForwards => uses_max_forwards(method) && info.max_forwards.is_some(),
            _ => false,
        };
        if !is_written_anew && info.is_forwarded_unchanged(fields, at) {
            write_field(out, field.name, field.value);
        }
    }
    if let Some(hops) = info.max_forwards.filter(|_| uses_max_forwards(method)) {
        write_numeric_field(out, "max-forwards", hops.saturating_sub(1));
    }
    if info.takes_trailers && !request.asks_upgrade {
        out.extend_from_slice(TE_TRAILERS_HEADERS);
    }
    if request.asks_upgrade {
        out.extend_from_slice(b"connection: upgrade\r\n");
        for (field, kind) in fields.iter().zip(info.kinds) {
            if *kind == HeaderKind::Upgrade {
                write_field(out, field.name, field.value);
            }
        }
    }
    let add_client = |out: &mut Vec<u8>| out.extend_from_slice(client);
    info.write_extended_list(
        HeaderKind::ForwardedFor,
        "x-forwarded-for",
        fields,
        out,
        add_client,
    );
    if !info.has_forwarded_proto {
        out.extend_from_slice(b"x-forwarded-proto: http\r\n");
    }
    let via = if request.is_1_1 {
        VIA_HTTP_1_1
    } else {
        VIA_HTTP_1_0
    };
    let sign = |out: &mut Vec<u8>| out.extend_from_slice(via.as_bytes());
    info.write_extended_list(HeaderKind::Via, "via", fields, out, sign);
    if info.is_chunked {
        out.extend_from_slice(b"transfer-encoding: chunked\r\n");
    } else if let Some(length) = info.length {
        write_numeric_field(out, "content-length", length);
    }
    out.extend_from_slice(b"\r\n");
}
