//! The header fields that a proxy treats specially, and the rules for forwarding them. All HTTP
//! versions share these rules. No I/O.
//!
//! RFC 9110 sections 7.6 (forwarding) and 7.8 (upgrade).

/// Via entries of this proxy, by the HTTP version in which a message was received.
pub(super) const VIA_HTTP_1_1: &str = "1.1 sidecar";
pub(super) const VIA_HTTP_1_0: &str = "1.0 sidecar";
pub(super) const VIA_HTTP_2: &str = "2 sidecar";

/// The header fields that the proxy treats specially, identified by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum HeaderKind {
    Authorization,
    Connection,
    ContentLength,
    Cookie,
    Date,
    Expect,
    ForwardedFor,
    ForwardedProto,
    Host,
    Http2Settings,
    KeepAlive,
    MaxForwards,
    ProxyAuthorization,
    ProxyConnection,
    Te,
    Trailer,
    TransferEncoding,
    Upgrade,
    Via,
    #[default]
    Other,
}

impl HeaderKind {
    /// Classifies a header field by its name, ignoring case.
    pub(super) fn from_name(name: &[u8]) -> Self {
        // Match on the length first, so that `name` has to be compared with only a few of the known
        // header names.
        let (known, field): (&[u8], _) = match name.len() {
            2 => (b"te", Self::Te),
            3 => (b"via", Self::Via),
            4 if matches!(name[0], b'd' | b'D') => (b"date", Self::Date),
            4 => (b"host", Self::Host),
            6 if matches!(name[0], b'c' | b'C') => (b"cookie", Self::Cookie),
            6 => (b"expect", Self::Expect),
            7 if matches!(name[0], b'u' | b'U') => (b"upgrade", Self::Upgrade),
            7 => (b"trailer", Self::Trailer),
            10 if matches!(name[0], b'c' | b'C') => (b"connection", Self::Connection),
            10 => (b"keep-alive", Self::KeepAlive),
            12 => (b"max-forwards", Self::MaxForwards),
            13 => (b"authorization", Self::Authorization),
            14 if matches!(name[0], b'c' | b'C') => (b"content-length", Self::ContentLength),
            14 => (b"http2-settings", Self::Http2Settings),
            15 => (b"x-forwarded-for", Self::ForwardedFor),
            16 => (b"proxy-connection", Self::ProxyConnection),
            17 if matches!(name[0], b't' | b'T') => (b"transfer-encoding", Self::TransferEncoding),
            17 => (b"x-forwarded-proto", Self::ForwardedProto),
            19 => (b"proxy-authorization", Self::ProxyAuthorization),
            _ => return Self::Other,
        };
        // This takes half the instructions of `eq_ignore_ascii_case`, which converts both sides.
        let mut pairs = name.iter().zip(known);
        if pairs.all(|(byte, known)| byte.to_ascii_lowercase() == *known) {
            field
        } else {
            Self::Other
        }
    }

    /// Returns whether the field applies to one connection only, even if the Connection header does
    /// not list it.
    pub(super) fn is_hop_by_hop(self) -> bool {
        matches!(
            self,
            Self::Connection
                | Self::Http2Settings
                | Self::KeepAlive
                | Self::ProxyConnection
                | Self::Te
                | Self::TransferEncoding
                | Self::Upgrade
        )
    }

    /// Returns whether the header is forwarded even if the Connection header lists it as
    /// hop-by-hop. Removing such a header would change the meaning of the message.
    pub(super) fn is_always_forwarded(self) -> bool {
        matches!(
            self,
            Self::Authorization
                | Self::ContentLength
                | Self::Cookie
                | Self::Date
                | Self::ForwardedFor
                | Self::ForwardedProto
                | Self::Host
                | Self::Trailer
                | Self::Via
        )
    }
}

/// Items of a comma-separated list, as in Connection.
pub(super) fn split_comma_list(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    let words = list.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    words.filter(|item| !item.is_empty())
}

/// Returns whether a comma-separated header value contains `word`, ignoring case.
pub(super) fn comma_list_contains(list: &[u8], word: &[u8]) -> bool {
    split_comma_list(list).any(|item| item.eq_ignore_ascii_case(word))
}

/// Returns whether credentials authenticate the connection rather than the request (NTLM,
/// Negotiate). The server then attributes all requests on the connection to this user (RFC 4559,
/// section 6).
pub(super) fn is_connection_auth(credentials: &[u8]) -> bool {
    let scheme = credentials.split(|byte| *byte == b' ').next();
    scheme.is_some_and(|scheme| {
        scheme.eq_ignore_ascii_case(b"NTLM") || scheme.eq_ignore_ascii_case(b"Negotiate")
    })
}

/// Returns whether Max-Forwards limits requests with this method (RFC 9110, 7.6.2).
pub(super) fn uses_max_forwards(method: &str) -> bool {
    matches!(method, "OPTIONS" | "TRACE")
}

/// Parses a number that consists of digits only.
pub(super) fn parse_digits(text: &[u8]) -> Option<u64> {
    // Require a leading digit, since `str::parse` would also accept a plus sign.
    text.first().filter(|byte| byte.is_ascii_digit())?;
    str::from_utf8(text).ok()?.parse().ok()
}

/// Returns whether `method` does not write (RFC 9110, 9.2.1), so that a request can be retried even if
/// the server may already have received it. Idempotence is not enough: a second PUT or DELETE may
/// undo what another client has written since the first, or report a conflict with its own result.
pub(super) fn is_safe_method(method: &str) -> bool {
    matches!(method, "GET" | "HEAD" | "OPTIONS" | "TRACE")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_names_are_case_insensitive_and_exact() {
        for (name, field) in [
            ("Authorization", HeaderKind::Authorization),
            ("CONNECTION", HeaderKind::Connection),
            ("Content-Length", HeaderKind::ContentLength),
            ("cookie", HeaderKind::Cookie),
            ("Date", HeaderKind::Date),
            ("Expect", HeaderKind::Expect),
            ("X-Forwarded-For", HeaderKind::ForwardedFor),
            ("x-forwarded-proto", HeaderKind::ForwardedProto),
            ("host", HeaderKind::Host),
            ("HTTP2-Settings", HeaderKind::Http2Settings),
            ("Keep-Alive", HeaderKind::KeepAlive),
            ("Max-Forwards", HeaderKind::MaxForwards),
            ("Proxy-Authorization", HeaderKind::ProxyAuthorization),
            ("Proxy-Connection", HeaderKind::ProxyConnection),
            ("TE", HeaderKind::Te),
            ("trailer", HeaderKind::Trailer),
            ("transfer-Encoding", HeaderKind::TransferEncoding),
            ("UPGRADE", HeaderKind::Upgrade),
            ("via", HeaderKind::Via),
        ] {
            assert_eq!(HeaderKind::from_name(name.as_bytes()), field, "{name}");
            let other = format!("{}_", &name[1..]);
            assert_eq!(
                HeaderKind::from_name(other.as_bytes()),
                HeaderKind::Other,
                "{other}"
            );
        }
        assert_eq!(HeaderKind::from_name(b""), HeaderKind::Other);
    }

    #[test]
    fn ntlm_and_negotiate_authenticate_a_connection() {
        for (credentials, expected) in [
            ("NTLM TlRMTVNTUAAB", true),
            ("negotiate YII=", true),
            ("Basic TlRMTQ==", false),
            ("Bearer NTLM", false),
            ("", false),
        ] {
            let authenticates = is_connection_auth(credentials.as_bytes());
            assert_eq!(authenticates, expected, "{credentials}");
        }
    }

    #[test]
    fn list_items_are_found_regardless_of_white_space() {
        for list in ["close", "a, Close ,b", ",,close", "\tCLOSE\t"] {
            assert!(comma_list_contains(list.as_bytes(), b"close"), "{list}");
        }
        for list in ["", "closed", "a close", "not-close, clos"] {
            assert!(!comma_list_contains(list.as_bytes(), b"close"), "{list}");
        }
    }
}
