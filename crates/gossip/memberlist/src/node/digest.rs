//! Digest of the member table: equal if two members agree on all alive and suspect members, so that
//! they need not send each other their tables. Dead members and those that left are not included,
//! since they are reaped at different times. The hash is XXH3 (64 bits, no seed) over explicit
//! bytes: it must be the same in all versions and on all machines.

use std::net::IpAddr;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::Node;
use crate::wire::message::{NodeState, ProtocolVersions, RawIp};

/// The last computed digest, as (`members_version`, digest).
#[derive(Debug, Default)]
pub(super) struct CachedMemberTableDigest(pub(super) Option<(u64, u64)>);

impl Node {
    /// Returns the digest of all alive and suspect members: name, address, metadata, versions,
    /// incarnation and state. Computed at most once per [`Node::members_version`].
    pub fn table_digest(&mut self) -> u64 {
        if let Some((version, digest)) = self.digest.0
            && version == self.members_version
        {
            debug_assert_eq!(digest, self.compute_table_digest());
            return digest;
        }
        let digest = self.compute_table_digest();
        self.digest = CachedMemberTableDigest(Some((self.members_version, digest)));
        digest
    }

    fn compute_table_digest(&self) -> u64 {
        let live = self.table.iter().filter(|entry| entry.is_live());
        // Sum the hashes, so that the digest does not depend on the order of the table.
        live.map(|entry| row_hash(entry.hash, entry.incarnation, entry.state))
            .fold(0, u64::wrapping_add)
    }
}

/// Hashes the content of a node's alive message, except for the incarnation.
pub(super) fn announcement_hash(
    name: &str,
    addr: RawIp,
    port: u16,
    meta: &Bytes,
    versions: ProtocolVersions,
) -> u64 {
    let mut bytes = Vec::with_capacity(40 + name.len() + meta.len());
    for field in [name.as_bytes(), meta] {
        bytes.extend((field.len() as u64).to_le_bytes());
        bytes.extend_from_slice(field);
    }
    // Hash the parsed IP address rather than its raw bytes, because a peer may encode an IPv4
    // address in 4 or 16 bytes.
    match addr.ip() {
        IpAddr::V4(ip) => bytes.extend(ip.octets()),
        IpAddr::V6(ip) => bytes.extend(ip.octets()),
    }
    bytes.extend(port.to_le_bytes());
    bytes.extend(versions.0);
    xxh3_64(&bytes)
}

/// Hashes the table row of an alive or suspect node. `announcement_hash` is the hash of the rest of
/// its alive message.
pub(super) fn row_hash(announcement_hash: u64, incarnation: u32, state: NodeState) -> u64 {
    let mut bytes = [0; 13];
    bytes[..8].copy_from_slice(&announcement_hash.to_le_bytes());
    bytes[8..12].copy_from_slice(&incarnation.to_le_bytes());
    bytes[12] = u8::from(state == NodeState::Suspect);
    xxh3_64(&bytes)
}
