//! The cookies of one listener. No I/O.
//!
//! The requests of each listener carry a unique cookie, for load balancers that choose a backend by
//! cookie. Cookies that the receiver sets are sent back, as a browser would. Their scope is
//! ignored, as there is only one URL.

use catalog::Timestamp;

/// Name of the cookie that ties requests to a backend.
const SESSION_COOKIE: &str = "sidecar-session-host";
/// Maximum number of cookies, and maximum length of each in bytes.
const COOKIES_MAX: usize = 32;
const COOKIE_BYTES_MAX: usize = 4096;

/// The cookies to send to one webhook listener, as name and value, oldest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cookies(Vec<(String, String)>);

impl Cookies {
    /// Creates a listener's cookie store with its session cookie, whose value is made unique by
    /// `hostname` and `now`.
    pub(super) fn new(hostname: &str, now: Timestamp) -> Self {
        let fits =
            |char: &char| (' '..='~').contains(char) && !matches!(char, '"' | '\\' | ';' | ',');
        let hostname: String = hostname.chars().filter(fits).collect();
        // Cannot fail: both timestamp types have the same range.
        let now = jiff::Timestamp::from_nanosecond(now.as_unix_nanos()).unwrap_or_default();
        // The value contains the time in Go's format. It is quoted because that format has spaces.
        let value = format!("\"{hostname}-{}\"", gotemplate::Time::utc(now));
        Self(vec![(SESSION_COOKIE.to_owned(), value)])
    }

    /// Returns the value of the `Cookie` header.
    pub(super) fn cookie_header_value(&self) -> String {
        let pairs = self.0.iter().map(|(name, value)| format!("{name}={value}"));
        pairs.collect::<Vec<_>>().join("; ")
    }

    /// Stores the cookie of a `Set-Cookie` header.
    pub(super) fn store(&mut self, set_cookie: &str) {
        let mut parts = set_cookie.split(';').map(str::trim);
        let Some((name, value)) = parts.next().and_then(|pair| pair.split_once('=')) else {
            return;
        };
        let usable = |text: &str| text.bytes().all(|byte| (0x20..0x7f).contains(&byte));
        if name.is_empty() || set_cookie.len() > COOKIE_BYTES_MAX || !usable(name) || !usable(value)
        {
            return;
        }
        self.0.retain(|(other, _)| other != name);
        let ended = parts.any(|attribute| {
            let age = attribute
                .split_once('=')
                .filter(|(key, _)| key.eq_ignore_ascii_case("max-age"));
            age.is_some_and(|(_, age)| age.trim().parse::<i64>().is_ok_and(|age| age <= 0))
        });
        if !ended && self.0.len() < COOKIES_MAX {
            self.0.push((name.to_owned(), value.to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_cookie_is_unique_and_received_cookies_are_kept() {
        let at = "2026-11-22T07:32:54.719440362Z".parse().unwrap();
        let mut cookies = Cookies::new("web-01", at);
        let session = "sidecar-session-host=\"web-01-2026-11-22 07:32:54.719440362 +0000 UTC\"";
        assert_eq!(cookies.cookie_header_value(), session);
        cookies.store("SRV=a1; Path=/; HttpOnly");
        assert_eq!(cookies.cookie_header_value(), format!("{session}; SRV=a1"));
        cookies.store("SRV=b2; Max-Age=60");
        assert_eq!(cookies.cookie_header_value(), format!("{session}; SRV=b2"));
        for odd in [
            "",
            "novalue",
            "=x",
            "a=\u{1}",
            &format!("a={}", "x".repeat(5000)),
        ] {
            cookies.store(odd);
        }
        cookies.store("SRV=; Max-Age=0");
        assert_eq!(cookies.cookie_header_value(), session);
        for number in 0..100 {
            cookies.store(&format!("c{number}=x"));
        }
        assert_eq!(cookies.0.len(), COOKIES_MAX);
    }

    #[test]
    fn special_characters_in_hostnames_are_removed() {
        let cookies = Cookies::new("a\"; b=c\r\nX: y", Timestamp::EPOCH);
        let header = cookies.cookie_header_value();
        assert_eq!(header.matches('"').count(), 2, "{header}");
        assert!(!header.contains([';', '\r', '\n']), "{header}");
    }
}
