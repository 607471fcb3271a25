//! Code that request and response heads share: it interprets the framing and connection headers,
//! and encodes header fields. No I/O.
//!
//! httparse parses the heads. A head is never forwarded as received. It is re-encoded from the
//! parsed fields, so that the receiver cannot interpret it differently from the proxy. RFC 9112
//! sections 5 and 6.

use std::mem::MaybeUninit;

use super::super::{
    MESSAGE_HEAD_BYTES_MAX,
    head_error::{HEADER_FIELDS_MAX, HeadError},
};
use crate::builtin::http::header_fields::{
    HeaderKind, comma_list_contains, is_connection_auth, parse_digits, split_comma_list,
};

/// Maximum total length of the Connection headers, in bytes. The limit bounds the cost of searching
/// their value for the name of every other header.
const CONNECTION_HEADER_BYTES_MAX: usize = 1024;
/// Number of header fields that fit into the array on the stack. Nearly all heads have fewer.
const HEADERS_ON_STACK_MAX: usize = 100;

/// Runs `parse` with stack arrays for a head's fields and their kinds. If it fails with
/// [`HeadError::TooLarge`], runs it again with larger arrays on the heap.
pub(super) fn with_field_buffers<'a, T>(
    mut parse: impl FnMut(
        &mut [MaybeUninit<httparse::Header<'a>>],
        &mut [HeaderKind],
    ) -> Result<T, HeadError>,
) -> Result<T, HeadError> {
    let mut fields = [const { MaybeUninit::uninit() }; HEADERS_ON_STACK_MAX];
    match parse(&mut fields, &mut [HeaderKind::Other; HEADERS_ON_STACK_MAX]) {
        Err(HeadError::TooLarge) => {
            let mut fields = vec![MaybeUninit::uninit(); HEADER_FIELDS_MAX];
            parse(&mut fields, &mut vec![HeaderKind::Other; HEADER_FIELDS_MAX])
        }
        parsed => parsed,
    }
}

/// Checks that a head, which may be incomplete, is within the size limit.
///
/// # Errors
/// When `bytes` exceeds the limit.
pub(super) fn check_head_size(bytes: &[u8]) -> Result<(), HeadError> {
    if bytes.len() <= MESSAGE_HEAD_BYTES_MAX {
        return Ok(());
    }
    Err(if bytes.contains(&b'\n') {
        HeadError::TooLarge
    } else {
        HeadError::LineTooLong
    })
}

/// Returns whether the bytes after the first `searched` ones may contain the blank line that ends a
/// head. If not, the caller can skip parsing, which would be expensive for a client that sends one
/// byte at a time.
pub(super) fn may_contain_head_end(bytes: &[u8], searched: usize) -> bool {
    let lines = bytes[searched.saturating_sub(3)..].split(|byte| *byte == b'\n');
    // Ignore the first and last piece: neither is known to be a whole line.
    let mut lines = lines.skip(1).peekable();
    while let Some(line) = lines.next() {
        if lines.peek().is_some() && (line.is_empty() || line == b"\r") {
            return true;
        }
    }
    false
}

/// How the receiver of a message finds the end of its body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Empty,
    Length(u64),
    Chunked,
    /// The body ends with the connection.
    UntilEof,
}

/// Properties of a message and its connection, according to the fields of the head.
#[derive(Debug)]
pub(super) struct ParsedHeaderProperties<'a> {
    /// Kind of each header field, in the order of the fields.
    pub(super) kinds: &'a [HeaderKind],
    pub(super) length: Option<u64>,
    pub(super) is_chunked: bool,
    /// Whether the Connection header contains `close`: this message is the last one.
    pub(super) closes: bool,
    /// Whether the Connection header contains `keep-alive`.
    pub(super) keep_alive: bool,
    /// Whether the Connection header contains `upgrade`.
    pub(super) connection_lists_upgrade: bool,
    /// Whether the Connection header lists other header names, which makes them hop-by-hop.
    connection_lists_headers: bool,
    /// Protocol that is requested or accepted: the first Upgrade field.
    pub(super) upgrade: Option<&'a [u8]>,
    pub(super) host: Option<&'a [u8]>,
    pub(super) has_many_hosts: bool,
    pub(super) expects_continue: bool,
    pub(super) takes_trailers: bool,
    pub(super) has_forwarded_proto: bool,
    pub(super) has_date: bool,
    pub(super) authenticates_connection: bool,
    /// Value of Max-Forwards: how many more proxies may forward the message.
    pub(super) max_forwards: Option<u64>,
    /// Idle timeout of the sender for this connection, in seconds.
    pub(super) keep_alive_secs: Option<u64>,
}

impl<'a> ParsedHeaderProperties<'a> {
    /// Extracts the message's properties from its header fields, and writes the kind of each field
    /// to `kinds`.
    ///
    /// # Errors
    /// When the end of the message is ambiguous, or the Connection header is too long.
    pub(super) fn from_fields(
        fields: &[httparse::Header<'a>],
        kinds: &'a mut [HeaderKind],
        is_1_1: bool,
    ) -> Result<Self, HeadError> {
        let mut info = Self {
            kinds: &[],
            length: None,
            is_chunked: false,
            closes: false,
            keep_alive: false,
            connection_lists_upgrade: false,
            connection_lists_headers: false,
            upgrade: None,
            host: None,
            has_many_hosts: false,
            expects_continue: false,
            takes_trailers: false,
            has_forwarded_proto: false,
            has_date: false,
            authenticates_connection: false,
            max_forwards: None,
            keep_alive_secs: None,
        };
        let mut connection_bytes = 0;
        for (field, kind) in fields.iter().zip(&mut *kinds) {
            *kind = HeaderKind::from_name(field.name.as_bytes());
            let value = field.value;
            match *kind {
                HeaderKind::ContentLength => {
                    let length = parse_digits(value).ok_or(HeadError::Length)?;
                    if info.length.is_some_and(|earlier| earlier != length) {
                        return Err(HeadError::Length);
                    }
                    info.length = Some(length);
                }
                HeaderKind::TransferEncoding => {
                    // Reject any other transfer coding, and a repeated `chunked`, since the proxy
                    // would have to decode them.
                    if info.is_chunked || !is_1_1 || !value.eq_ignore_ascii_case(b"chunked") {
                        return Err(HeadError::Coding);
                    }
                    info.is_chunked = true;
                }
                HeaderKind::Connection => {
                    connection_bytes += value.len();
                    if connection_bytes > CONNECTION_HEADER_BYTES_MAX {
                        return Err(HeadError::TooLarge);
                    }
                    for word in split_comma_list(value) {
                        if word.eq_ignore_ascii_case(b"close") {
                            info.closes = true;
                        } else if word.eq_ignore_ascii_case(b"keep-alive") {
                            info.keep_alive = true;
                        } else if word.eq_ignore_ascii_case(b"upgrade") {
                            info.connection_lists_upgrade = true;
                        } else {
                            info.connection_lists_headers = true;
                        }
                    }
                }
                HeaderKind::Upgrade => drop(info.upgrade.get_or_insert(value)),
                HeaderKind::Host => {
                    info.has_many_hosts |= info.host.is_some();
                    info.host = Some(value);
                }
                HeaderKind::Expect => {
                    info.expects_continue |= value.eq_ignore_ascii_case(b"100-continue");
                }
                HeaderKind::Te => info.takes_trailers |= comma_list_contains(value, b"trailers"),
                HeaderKind::ForwardedProto => info.has_forwarded_proto = true,
                HeaderKind::Date => info.has_date = true,
                HeaderKind::Authorization | HeaderKind::ProxyAuthorization => {
                    info.authenticates_connection |= is_connection_auth(value);
                }
                HeaderKind::MaxForwards => info.max_forwards = parse_digits(value),
                HeaderKind::KeepAlive => {
                    let mut limits =
                        split_comma_list(value).filter_map(|item| item.strip_prefix(b"timeout="));
                    info.keep_alive_secs = limits.next().and_then(parse_digits);
                }
                _ => {}
            }
        }
        info.kinds = kinds;
        Ok(info)
    }

    /// Returns whether the field at index `at` is forwarded unchanged: it is neither rewritten nor
    /// hop-by-hop.
    pub(super) fn is_forwarded_unchanged(
        &self,
        fields: &[httparse::Header<'_>],
        at: usize,
    ) -> bool {
        let kind = self.kinds[at];
        let is_written_anew = matches!(kind, HeaderKind::ContentLength | HeaderKind::Via);
        if is_written_anew || kind.is_hop_by_hop() {
            return false;
        }
        if !self.connection_lists_headers || kind.is_always_forwarded() {
            return true;
        }
        let name = fields[at].name.as_bytes();
        let mut connections = fields
            .iter()
            .zip(self.kinds)
            .filter(|(_, kind)| **kind == HeaderKind::Connection);
        !connections.any(|(connection, _)| comma_list_contains(connection.value, name))
    }

    /// Merges all header fields of this `kind` into one comma-separated line, and appends the item
    /// that `write_last` writes.
    pub(super) fn write_extended_list(
        &self,
        kind: HeaderKind,
        name: &str,
        fields: &[httparse::Header<'_>],
        out: &mut Vec<u8>,
        write_last: impl FnOnce(&mut Vec<u8>),
    ) {
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b": ");
        for (field, field_kind) in fields.iter().zip(self.kinds) {
            if *field_kind == kind && !field.value.is_empty() {
                out.extend_from_slice(field.value);
                out.extend_from_slice(b", ");
            }
        }
        write_last(out);
        out.extend_from_slice(b"\r\n");
    }
}

/// Writes a field, with its name in lower case as in all later versions of HTTP.
#[inline]
pub(super) fn write_field(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    let start = out.len();
    out.extend_from_slice(name.as_bytes());
    out[start..].make_ascii_lowercase();
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

/// Writes a header field whose value is a number.
pub(super) fn write_numeric_field(out: &mut Vec<u8>, name: &str, number: u64) {
    write_field(out, name, itoa::Buffer::new().format(number).as_bytes());
}
