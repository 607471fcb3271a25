//! Facts about tunnels, the encrypted connections between the proxies of two hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
};

use serde::{Deserialize, Serialize};

use crate::{Fingerprint, Scope, Timestamp};

/// All that a proxy knows of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestAccess {
    /// Key of the passes by which members prove themselves to it. It admits nobody.
    pub key: TunnelKey,
    /// End of its invitation, by the clock of each member.
    pub until: Timestamp,
    /// Its services.
    pub only: Scope,
}

/// A member that accepts tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelHost {
    /// Its gossip address, which also accepts the tunnels.
    pub address: SocketAddr,
    /// Whether its public ports, too, are reached through tunnels: `SIDECAR_PRIVATE`.
    pub is_private: bool,
}

/// Identity of this host in tunnels, the peers that it refuses, and its guests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TunnelTrust {
    /// Seed of this host's key pair. Older agents have none.
    pub host_key: Option<TunnelKey>,
    /// Keys of the expelled hosts.
    pub expelled: BTreeSet<Fingerprint>,
    /// Guests by their keys.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub guests: BTreeMap<Fingerprint, GuestAccess>,
}

impl TunnelTrust {
    /// Whether it has no content, as for a host without a gossip key.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Secret of a proxy: the seed of its host's key pair, or one by which it proves that its host has a gossip key. The gossip
/// key cannot be calculated from it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelKey(pub [u8; 32]);

/// Hides the secret.
impl fmt::Debug for TunnelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TunnelKey(hidden)")
    }
}
