//! The cluster ID that members announce in their metadata. The `identity` module defines how a node
//! gets one.

use std::num::NonZeroU64;

use bytes::Bytes;

/// Identity of a cluster: a random number, shown as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{:016x}", self.0)]
pub struct ClusterId(pub(super) NonZeroU64);

impl ClusterId {
    /// Parses a cluster ID from its hexadecimal form.
    pub fn parse(text: &str) -> Option<Self> {
        NonZeroU64::new(u64::from_str_radix(text, 16).ok()?).map(Self)
    }
}

/// The ID of a member's cluster and a hash of the member's seed list, as announced in its metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterAffiliation {
    /// The cluster's identity; `None` until the member has learned or generated it.
    pub cluster: Option<ClusterId>,
    /// Hash of the member's configured seeds; 0 if it has none.
    pub seeds: u32,
}

/// Encoding of a [`ClusterAffiliation`] in the application's metadata.
#[derive(Debug, Clone, Copy)]
pub struct ClusterIdCodec {
    /// Reads the cluster ID and the seed list's hash from a member's metadata. Returns `None` for
    /// members that do not support cluster identities.
    pub read: fn(meta: &[u8]) -> Option<ClusterAffiliation>,
    /// Returns a copy of `meta` in which the [`ClusterAffiliation`] is replaced by the given one.
    /// The copy has the same length as `meta`.
    pub write: fn(meta: &[u8], ClusterAffiliation) -> Bytes,
}
