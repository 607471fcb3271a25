//! Parses HTTP URLs into the address to connect to and the request target. No I/O.
//!
//! The parser is as tolerant as Go's `net/url` and `net/http` where users may rely on it (an empty
//! host, blanks in a path, credentials). It also accepts an IPv6 address without brackets, since
//! `http://{{ host }}:{{ tcp 80 }}/` expands to one on an IPv6 host.

use std::fmt;

use data_encoding::BASE64;
use hyper::http::uri::Scheme;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::HttpError;
use crate::connector::{Address, split_authority};

/// Characters that a request line cannot contain.
const PATH_ENCODE_SET: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// Maximum number of digits in a port.
const PORT_DIGITS_MAX: usize = 5;

/// A parsed URL.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("HttpUrl({})", self)]
pub(super) struct HttpUrl {
    pub(super) scheme: Scheme,
    /// The URL's credentials as `user:password`, still percent-encoded.
    userinfo: Option<String>,
    /// Host and port for the `Host` header.
    pub(super) authority: String,
    /// Address to connect to.
    pub(super) address: Address,
    /// Path and query, percent-encoded; starts with a slash.
    pub(super) path: String,
}

impl HttpUrl {
    /// Reads an absolute URL; blanks around it are ignored.
    pub(super) fn parse(url: &str) -> Result<Self, HttpError> {
        let fail = |reason: String| HttpError::InvalidUrl {
            url: without_credentials(url),
            reason,
        };
        let text = url.trim();
        if text.is_empty() {
            return Err(fail("it is empty".to_owned()));
        }
        if let Some(odd) = text.chars().find(|char| char.is_control()) {
            return Err(fail(format!("it holds the control character {odd:?}")));
        }
        let (scheme, rest) = text
            .split_once("://")
            .ok_or_else(|| fail("it does not begin with http:// or https://".to_owned()))?;
        let (scheme, default_port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (Scheme::HTTP, 80),
            "https" => (Scheme::HTTPS, 443),
            other => {
                let other = without_credentials(other);
                return Err(fail(format!("its scheme {other:?} is not http or https")));
            }
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (userinfo, authority) = match authority.rsplit_once('@') {
            Some((userinfo, authority)) => (Some(userinfo.to_owned()), authority),
            None => (None, authority),
        };
        let (host, port) =
            split_authority(authority).map_err(|reason| fail(redact_reason(url, reason)))?;
        let authority = match (host.contains(':'), port) {
            (false, _) => authority.to_owned(),
            (true, Some(port)) => format!("[{host}]:{port}"),
            (true, None) => format!("[{host}]"),
        };
        Ok(Self {
            scheme,
            userinfo,
            authority,
            address: Address {
                host,
                port: port.unwrap_or(default_port),
            },
            path: encode_path(path),
        })
    }

    /// Resolves the value of a `Location` header against this URL.
    pub(super) fn join(&self, location: &str) -> Result<Self, HttpError> {
        if has_scheme(location) {
            return Self::parse(location);
        }
        if location.starts_with("//") {
            return Self::parse(&format!("{}:{location}", self.scheme));
        }
        let base = self.path.split('?').next().unwrap_or("/");
        let path = if location.starts_with('/') {
            location.to_owned()
        } else if location.starts_with(['?', '#']) {
            format!("{base}{location}")
        } else {
            format!("{}{location}", &base[..=base.rfind('/').unwrap_or(0)])
        };
        Ok(Self {
            path: encode_path(&remove_dot_segments(&path)),
            ..self.clone()
        })
    }

    /// Whether both URLs have the same origin: scheme, host and port.
    pub(super) fn is_same_origin(&self, other: &Self) -> bool {
        let (this, that) = (&self.address, &other.address);
        self.scheme == other.scheme
            && this.port == that.port
            && this.host.eq_ignore_ascii_case(&that.host)
    }

    /// The `Authorization` header for credentials in the URL.
    pub(super) fn authorization_header(&self) -> Option<String> {
        let userinfo = self.userinfo.as_ref()?;
        let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
        let mut plain: Vec<u8> = percent_decode_str(user).collect();
        plain.push(b':');
        plain.extend(percent_decode_str(password));
        Some(format!("Basic {}", BASE64.encode(&plain)))
    }
}

/// Formats the URL without its credentials, so that it is safe to show in messages.
impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = format!("{}://{}{}", self.scheme, self.authority, self.path);
        f.write_str(&without_credentials(&url))
    }
}

/// Returns the URL with its credentials replaced by an ellipsis, for use in messages.
///
/// Everything up to the last `@` counts as credentials, because users forget to percent-encode `/`,
/// `?`, `#` and `@` in passwords. The `@` may also just be part of a path. If the text before it
/// starts with a valid host and port followed by a path, that host and port therefore stay visible.
pub fn without_credentials(url: &str) -> String {
    let scheme = url.find("://").map_or("", |end| &url[..end + "://".len()]);
    // If the text before `://` contains a colon or an `@`, it may hold credentials, so do not show
    // it as the scheme.
    let is_scheme = !scheme.trim_end_matches("://").contains([':', '@']);
    let scheme = if is_scheme { scheme } else { "" };
    let rest = &url[scheme.len()..];
    let Some((hidden, host)) = rest.rsplit_once('@') else {
        // If the user forgot the `@`, the password appears where the port should be.
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        return match authority.split_once(':') {
            Some((user, port))
                if !scheme.is_empty()
                    && port.len() > PORT_DIGITS_MAX
                    && !port.contains('{')
                    && split_authority(authority).is_err() =>
            {
                format!("{scheme}{user}:…")
            }
            _ => url.to_owned(),
        };
    };
    if scheme.is_empty() && !hidden.contains(':') {
        return url.to_owned();
    }
    let visible = match hidden.find(['/', '?', '#']) {
        Some(end) if split_authority(&hidden[..end]).is_ok() => &hidden[..=end],
        _ => "",
    };
    format!("{scheme}{visible}…@{host}")
}

/// Returns `reason`, the explanation of why `url` was rejected, for use in an error message. If the
/// URL may contain a password, returns a generic text instead, because `reason` could quote the
/// password.
pub fn redact_reason(url: &str, reason: String) -> String {
    if url.contains('@') || without_credentials(url) != url {
        return "its host or port is invalid, or its password has characters that are not \
                percent-encoded"
            .to_owned();
    }
    reason
}

/// Whether a URL reference, such as the value of a `Location` header, starts with a scheme and is
/// therefore an absolute URL.
fn has_scheme(reference: &str) -> bool {
    let Some(colon) = reference.find(':') else {
        return false;
    };
    let scheme = &reference[..colon];
    scheme.starts_with(|char: char| char.is_ascii_alphabetic())
        && scheme
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "+-.".contains(char))
}

/// Path and query as sent: with a leading slash, without fragment, and with all characters
/// percent-encoded that are not allowed in a request line. Existing percent-encoding is kept.
fn encode_path(path: &str) -> String {
    let path = path.split('#').next().unwrap_or_default();
    let slash = if path.starts_with('/') { "" } else { "/" };
    format!("{slash}{}", utf8_percent_encode(path, PATH_ENCODE_SET))
}

/// Removes `.` and `..` from a path (RFC 3986 §5.2.4); the query is left alone.
fn remove_dot_segments(path: &str) -> String {
    let (path, rest) = path.split_at(path.find(['?', '#']).unwrap_or(path.len()));
    let mut kept: Vec<&str> = Vec::new();
    let mut segments = path.split('/').skip(1).peekable();
    while let Some(segment) = segments.next() {
        let last = segments.peek().is_none();
        match segment {
            "." | ".." => {
                if segment == ".." {
                    kept.pop();
                }
                if last {
                    kept.push("");
                }
            }
            _ => kept.push(segment),
        }
    }
    format!("/{}{rest}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> HttpUrl {
        HttpUrl::parse(url).unwrap()
    }

    #[test]
    fn urls_are_split_into_address_and_request_target() {
        // Host, port, authority and path.
        for (url, expected) in [
            (
                "http://10.0.0.1:81/health",
                "10.0.0.1 81 10.0.0.1:81 /health",
            ),
            ("http://web", "web 80 web /"),
            ("HTTPS://web/", "web 443 web /"),
            ("http://web:/x", "web 80 web: /x"),
            ("http://web?x=1#part", "web 80 web /?x=1"),
            ("http://:9090/x", " 9090 :9090 /x"),
            ("http://[::1]:81/", "::1 81 [::1]:81 /"),
            ("http://[::1]/", "::1 80 [::1] /"),
            ("http://fd00::12:8080/", "fd00::12 8080 [fd00::12]:8080 /"),
            (
                "http://1:2:3:4:5:6:7:8/",
                "1:2:3:4:5:6:7:8 80 [1:2:3:4:5:6:7:8] /",
            ),
            ("http://fd00::12/", "fd00::12 80 [fd00::12] /"),
            (
                "http://u:p@web:1/a b/ü?{x}",
                "web 1 web:1 /a%20b/%C3%BC?%7Bx%7D",
            ),
            (" http://web/%41%zz ", "web 80 web /%41%zz"),
            ("http://web/\n", "web 80 web /"),
        ] {
            let target = parse(url);
            let Address { host, port } = target.address;
            let parts = format!("{host} {port} {} {}", target.authority, target.path);
            assert_eq!(parts, expected, "{url}");
        }
    }

    #[test]
    fn error_messages_omit_passwords() {
        for url in [
            "http://me:secret@web:x/",
            "https://me:secret@web/a b",
            "ftp://me:secret@web/",
        ] {
            let text =
                HttpUrl::parse(url).map_or_else(|error| error.to_string(), |url| url.to_string());
            assert!(!text.contains("secret") && text.contains("web"), "{text}");
        }
    }

    #[test]
    fn passwords_are_hidden_wherever_they_end() {
        for (url, expected) in [
            ("http://me:secret@web:1/x", "http://…@web:1/x"),
            ("http://secret@web", "http://…@web"),
            ("http://me:se/cret@web/x", "http://…@web/x"),
            ("http://me:se@cr/et@web/x", "http://…@web/x"),
            ("http://me:1/secret@web", "http://me:1/…@web"),
            ("me:secret@web:1", "…@web:1"),
            ("me:secret@http://web", "…@http://web"),
            (
                "curl http://me:secret@web/reload",
                "curl http://…@web/reload",
            ),
            ("http://web:1/?to=ops@example", "http://web:1/…@example"),
            ("http://me:secret:web/x", "http://me:…"),
            (
                "http://{{ host }}:{{ tcp 80 }}/x",
                "http://{{ host }}:{{ tcp 80 }}/x",
            ),
            ("ops@example", "ops@example"),
            ("http://web:1/x", "http://web:1/x"),
        ] {
            assert_eq!(without_credentials(url), expected, "{url}");
            if let Err(error) = HttpUrl::parse(url) {
                let text = format!("{error} {error:?}");
                assert!(!text.contains("se/cr") && !text.contains("\"se"), "{text}");
            }
        }
    }

    #[test]
    fn invalid_urls_are_rejected_with_a_reason() {
        for (url, reason) in [
            ("", "empty"),
            ("  ", "empty"),
            ("web:80/x", "http://"),
            ("ftp://web/", "\"ftp\""),
            ("http:///x", "no host"),
            ("http://:/x", "no host"),
            ("http://10.0.0.1:-1/", "\"-1\""),
            ("http://10.0.0.1:65536/", "\"65536\""),
            ("http://[::1/", "bracket"),
            ("http://[web]/", "IPv6"),
            ("http://[::1]x/", "\"x\""),
            ("http://we b/", "\"we b\""),
            ("http://web/\nx", "control character"),
            ("http://{{ host }}/", "host"),
        ] {
            let error = HttpUrl::parse(url).unwrap_err().to_string();
            assert!(error.contains(reason), "{url}: {error}");
            assert!(error.contains(&format!("{url:?}")), "{url}: {error}");
        }
    }

    #[test]
    fn relative_redirects_are_resolved() {
        let base = parse("http://u:p@web:8080/a/b/c?x=1");
        for (location, url) in [
            ("http://other/y", "http://other/y"),
            ("https://other", "https://other/"),
            ("//other:1/y", "http://other:1/y"),
            ("/y?z", "http://web:8080/y?z"),
            ("y", "http://web:8080/a/b/y"),
            ("../y", "http://web:8080/a/y"),
            ("../../../../y/./z", "http://web:8080/y/z"),
            ("..", "http://web:8080/a/"),
            ("?z=a/../b", "http://web:8080/a/b/c?z=a/../b"),
            ("#part", "http://web:8080/a/b/c"),
            ("y:1/../z", "error"),
            ("/y:1", "http://web:8080/y:1"),
        ] {
            let joined = base
                .join(location)
                .map_or_else(|_| "error".to_owned(), |url| url.to_string());
            assert_eq!(joined, url, "{location}");
        }
        assert!(base.join("y").unwrap().authorization_header().is_some());
        assert!(
            base.join("http://other/")
                .unwrap()
                .authorization_header()
                .is_none()
        );
    }

    #[test]
    fn servers_are_compared_by_scheme_host_and_port() {
        let base = parse("http://web:80/health");
        for (url, is_same) in [
            ("http://web/health/", true),
            ("http://WEB:/", true),
            ("http://web:81/", false),
            ("https://web:80/", false),
            ("http://web.example/", false),
        ] {
            assert_eq!(parse(url).is_same_origin(&base), is_same, "{url}");
        }
    }

    #[test]
    fn credentials_are_sent_as_a_header_and_not_displayed() {
        for (userinfo, header) in [
            (
                "Aladdin:open%20sesame",
                "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==",
            ),
            ("a", "Basic YTo="),
            ("a:b", "Basic YTpi"),
            ("a:b%4", "Basic YTpiJTQ="),
        ] {
            let target = parse(&format!("http://{userinfo}@web/"));
            assert_eq!(target.authorization_header().as_deref(), Some(header));
            assert_eq!(target.to_string(), "http://web/");
        }
        assert_eq!(parse("http://web/").authorization_header(), None);
    }

    proptest::proptest! {
        #[test]
        fn parser_never_panics(base in "(http://)?.{0,30}", location in "[ -~]{0,20}") {
            if let Ok(target) = HttpUrl::parse(&base) {
                proptest::prop_assert!(target.path.starts_with('/'));
                let _ = target.join(&location);
            }
            let _ = parse("http://web/a/b").join(&location);
        }
    }
}
