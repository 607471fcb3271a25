//! The instance that a client of a sticky route belongs to. Pure.
//!
//! No host remembers anything: a cookie names the instance, or weighted rendezvous hashing chooses it. Hosts of different
//! versions must agree, and browsers keep cookies, so the hashes and the cookie's format must never change.

use std::net::IpAddr;

use catalog::Sticky;
use xxhash_rust::xxh3::xxh3_64;

/// The wish of one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Affinity {
    /// The instance with this token.
    Instance(u64),
    /// The instance with the highest [`Score`] for this hash.
    Key(u64),
}

/// The label `Sticky` of one route.
#[derive(Debug)]
pub(super) struct Stickiness {
    kind: Sticky,
    /// Name of the proxy's cookie. Each service has its own, since cookies do not tell ports apart.
    cookie: String,
}

/// Header fields of a request, as the instance gets them.
pub(super) trait RequestFields {
    /// Returns the values of the fields with this name in lower case.
    fn values(&self, name: &str) -> impl Iterator<Item = &[u8]>;
}

/// The head of an HTTP/1.1 request as this proxy has written it. The body may follow.
impl RequestFields for [u8] {
    fn values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        let lines = self
            .split(|byte| *byte == b'\n')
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

impl RequestFields for hyper::HeaderMap {
    fn values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.get_all(name).into_iter().map(|value| value.as_bytes())
    }
}

impl Stickiness {
    pub(super) fn new(kind: Sticky, service: &str) -> Self {
        let cookie = format!("sidecar-{:08x}", xxh3_64(service.as_bytes()) >> 32);
        Self { kind, cookie }
    }

    pub(super) fn of_connection(&self, client: IpAddr) -> Option<Affinity> {
        (self.kind == Sticky::Client).then(|| Affinity::Key(xxh3_64(client.to_string().as_bytes())))
    }

    /// Returns `None` for a request without the cookie or field, which any instance may get.
    pub(super) fn of_request(&self, fields: &(impl RequestFields + ?Sized)) -> Option<Affinity> {
        let key = match &self.kind {
            Sticky::OwnCookie => {
                let token = str::from_utf8(cookie(fields, &self.cookie)?).ok()?;
                return u64::from_str_radix(token, 16).ok().map(Affinity::Instance);
            }
            Sticky::Cookie(name) => cookie(fields, name)?,
            Sticky::Header(name) => fields.values(name).next()?,
            // The proxy has appended its own client. Behind a reverse proxy, the user comes first.
            Sticky::Client => without_port(
                fields
                    .values("x-forwarded-for")
                    .next()?
                    .split(|byte| *byte == b',')
                    .next()?
                    .trim_ascii(),
            ),
        };
        (!key.is_empty()).then(|| Affinity::Key(xxh3_64(key)))
    }

    /// Returns the value of `Set-Cookie` for a response of the instance with this token, unless the client has it.
    pub(super) fn cookie_for(&self, token: u64, affinity: Option<Affinity>) -> Option<String> {
        let is_due = self.kind == Sticky::OwnCookie && affinity != Some(Affinity::Instance(token));
        is_due.then(|| format!("{}={token:016x}; Path=/; HttpOnly", self.cookie))
    }
}

/// Attributes of the cookie behind a reverse proxy with TLS. Pages of other sites can then keep a session too.
pub(super) fn cookie_attributes(fields: &(impl RequestFields + ?Sized)) -> &'static str {
    match fields.values("x-forwarded-proto").next() {
        Some(b"https" | b"wss") => "; Secure; SameSite=None",
        _ => "",
    }
}

fn cookie<'a>(fields: &'a (impl RequestFields + ?Sized), name: &str) -> Option<&'a [u8]> {
    let mut pairs = fields
        .values("cookie")
        .flat_map(|value| value.split(|byte| *byte == b';'));
    pairs.find_map(|pair| {
        pair.trim_ascii()
            .strip_prefix(name.as_bytes())?
            .strip_prefix(b"=")
    })
}

/// Some load balancers add the client's port, which differs for each connection.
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

/// Claim of an instance to a key.
#[derive(Debug, Clone, Copy)]
pub(super) struct Score {
    hash: u64,
    weight: u8,
}

impl Score {
    pub(super) fn new(key: u64, token: u64, weight: u8) -> Self {
        // The finaliser of SplitMix64.
        let mut hash = key ^ token;
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Self {
            hash: hash ^ (hash >> 31),
            weight,
        }
    }

    /// Compares `weight / -ln(hash)`, with the hash between 0 and 1. That gives each instance the share of its weight.
    pub(super) fn exceeds(self, other: Self) -> bool {
        let has_higher_hash = self.hash > other.hash;
        // Logarithms are needed only where hash and weight disagree.
        if self.weight == other.weight || has_higher_hash == (self.weight > other.weight) {
            return has_higher_hash;
        }
        let distance =
            |score: Self| -(score.hash as f64 / u64::MAX as f64).ln() / f64::from(score.weight);
        distance(self) < distance(other)
    }
}
