//! Session affinity: maps a client of a sticky route to its instance. No I/O.
//!
//! No host stores session state. Either a cookie names the instance, or weighted rendezvous hashing
//! selects it. The hashes and the cookie format must never change, because hosts of different
//! versions must select the same instance and browsers keep cookies.

use std::{fmt::Write as _, net::IpAddr};

use catalog::StickyMode;
use memchr::memchr_iter;
use xxhash_rust::xxh3::xxh3_64;

/// Number of hexadecimal digits in the instance token that the proxy's sticky-session cookie holds.
const COOKIE_TOKEN_HEX_DIGITS: usize = 16;

/// The instance that a client should be sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) enum Affinity {
    /// The instance that this token (from the session cookie) identifies.
    Instance(u64),
    /// The instance with the highest [`RendezvousScore`] for this hash.
    Key(u64),
}

/// Sticky-session settings of one route, from the label `Sticky`.
#[derive(Debug)]
pub(in crate::builtin) struct StickySessionConfig {
    kind: StickyMode,
    /// Name of the proxy's session cookie. Each service uses a different name, because browsers
    /// send the same cookies to all ports of a host.
    cookie: String,
}

/// Access to the header fields of a request, after the proxy has rewritten them for the instance.
pub(in crate::builtin) trait RequestHeaders {
    /// Returns the values of all header fields called `name`, which must be in lower case.
    fn header_values(&self, name: &str) -> impl Iterator<Item = &[u8]>;
}

/// Reads fields from an HTTP/1.1 request head that this proxy has encoded. The body may follow.
impl RequestHeaders for [u8] {
    fn header_values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        let lines = split_bytes(self, b'\n')
            .skip(1)
            .take_while(|line| line.len() > 1);
        lines.filter_map(move |line| {
            Some(
                line.strip_prefix(name.as_bytes())?
                    .strip_prefix(b":")?
                    .trim_ascii(),
            )
        })
    }
}

impl RequestHeaders for hyper::HeaderMap {
    fn header_values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.get_all(name).into_iter().map(|value| value.as_bytes())
    }
}

impl StickySessionConfig {
    pub(in crate::builtin) fn new(kind: StickyMode, service: &str) -> Self {
        let cookie = format!("sidecar-{:08x}", xxh3_64(service.as_bytes()) >> 32);
        Self { kind, cookie }
    }

    pub(in crate::builtin) fn connection_affinity(&self, client: IpAddr) -> Option<Affinity> {
        (self.kind == StickyMode::Client)
            .then(|| Affinity::Key(xxh3_64(client.to_string().as_bytes())))
    }

    /// Returns the affinity of a request; `None` if it lacks the cookie or header, so that any
    /// instance may serve it.
    pub(in crate::builtin) fn request_affinity(
        &self,
        fields: &(impl RequestHeaders + ?Sized),
    ) -> Option<Affinity> {
        let key = match &self.kind {
            StickyMode::OwnCookie => {
                let token = str::from_utf8(find_cookie(fields, &self.cookie)?).ok()?;
                return u64::from_str_radix(token, 16).ok().map(Affinity::Instance);
            }
            StickyMode::Cookie(name) => find_cookie(fields, name)?,
            StickyMode::Header(name) => fields.header_values(name).next()?,
            // Use the first entry of X-Forwarded-For. Behind a reverse proxy, that entry is the end
            // user. Otherwise it is the direct client, which this proxy has already appended.
            StickyMode::Client => without_port(
                fields
                    .header_values("x-forwarded-for")
                    .next()?
                    .split(|byte| *byte == b',')
                    .next()?
                    .trim_ascii(),
            ),
        };
        (!key.is_empty()).then(|| Affinity::Key(xxh3_64(key)))
    }

    /// Returns the attributes of the proxy's cookie for a request, or `None` if the route sets no
    /// cookie.
    pub(in crate::builtin) fn cookie_attributes(
        &self,
        fields: &(impl RequestHeaders + ?Sized),
    ) -> Option<&'static str> {
        (self.kind == StickyMode::OwnCookie).then(|| {
            match fields.header_values("x-forwarded-proto").next() {
                // The client uses TLS (terminated at a reverse proxy), so the cookie can have
                // `Secure; SameSite=None`. With these attributes, browsers also send the cookie
                // with cross-site requests.
                Some(b"https" | b"wss") => "; Path=/; HttpOnly; Secure; SameSite=None",
                _ => "; Path=/; HttpOnly",
            }
        })
    }

    /// Returns the value of `Set-Cookie` for the instance with this token.
    pub(in crate::builtin) fn format_set_cookie_header(
        &self,
        token: u64,
        attributes: &str,
    ) -> String {
        // Preallocate the string, since `format!` would reallocate it several times.
        let mut cookie = String::with_capacity(
            self.cookie.len() + "=".len() + COOKIE_TOKEN_HEX_DIGITS + attributes.len(),
        );
        let _ = write!(
            cookie,
            "{}={token:0COOKIE_TOKEN_HEX_DIGITS$x}{attributes}",
            self.cookie
        );
        cookie
    }
}

fn find_cookie<'a>(fields: &'a (impl RequestHeaders + ?Sized), name: &str) -> Option<&'a [u8]> {
    let mut pairs = fields
        .header_values("cookie")
        .flat_map(|value| split_bytes(value, b';'));
    pairs.find_map(|pair| {
        pair.trim_ascii()
            .strip_prefix(name.as_bytes())?
            .strip_prefix(b"=")
    })
}

/// Like `slice::split`, but uses `memchr`: comparing one byte at a time is too slow for a browser's
/// request headers.
fn split_bytes(bytes: &[u8], separator: u8) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    let ends = memchr_iter(separator, bytes).chain([bytes.len()]);
    ends.map(move |end| {
        let part = &bytes[start..end];
        start = end + 1;
        part
    })
}

/// Strips the port from a client address. Some load balancers add it, and it differs for each
/// connection.
fn without_port(address: &[u8]) -> &[u8] {
    if let Some(bracketed) = address.strip_prefix(b"[") {
        return bracketed
            .split(|byte| *byte == b']')
            .next()
            .unwrap_or(address);
    }
    let mut parts = address.split(|byte| *byte == b':');
    match (parts.next(), parts.count()) {
        (Some(ip), 1) => ip,
        _ => address,
    }
}

/// Weighted rendezvous-hashing score of an instance for a key. The highest score wins.
#[derive(Debug, Clone, Copy)]
pub(in crate::builtin) struct RendezvousScore {
    hash: u64,
    weight: u8,
}

impl RendezvousScore {
    pub(in crate::builtin) fn new(key: u64, token: u64, weight: u8) -> Self {
        // Mix the bits with the finaliser of the SplitMix64 generator.
        let mut hash = key ^ token;
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Self {
            hash: hash ^ (hash >> 31),
            weight,
        }
    }

    /// Compares `weight / -ln(hash)`, with the hash between 0 and 1. Each instance thus wins a
    /// share of the keys that is proportional to its weight.
    pub(in crate::builtin) fn ranks_higher_than(self, other: Self) -> bool {
        let has_higher_hash = self.hash > other.hash;
        // Avoid computing logarithms where possible. They are needed only if one of the two
        // candidates has the higher hash and the other has the higher weight.
        if self.weight == other.weight || has_higher_hash == (self.weight > other.weight) {
            return has_higher_hash;
        }
        let distance =
            |score: Self| -(score.hash as f64 / u64::MAX as f64).ln() / f64::from(score.weight);
        distance(self) < distance(other)
    }
}
