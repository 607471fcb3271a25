//! Identity of a cluster as members announce it. `identity` has the rules by which a node gets one.

use std::fmt;
use std::num::NonZeroU64;

use bytes::Bytes;

/// Identity of a cluster: a random number, shown as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterId(pub(super) NonZeroU64);

impl ClusterId {
    /// Parses the displayed form.
    pub fn parse(text: &str) -> Option<Self> {
        NonZeroU64::new(u64::from_str_radix(text, 16).ok()?).map(Self)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Cluster of a member, and the settings that led it there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Membership {
    /// `None` until the member has learned or founded it.
    pub cluster: Option<ClusterId>,
    /// Hash of its configured seeds; 0 if it has none.
    pub seeds: u32,
}

/// Encoding of a [`Membership`] in the application's metadata.
#[derive(Debug, Clone, Copy)]
pub struct MembershipCodec {
    /// Returns `None` for members without support for identities.
    pub read: fn(meta: &[u8]) -> Option<Membership>,
    /// Returns the metadata with another membership, at the same length.
    pub write: fn(meta: &[u8], Membership) -> Bytes,
}
