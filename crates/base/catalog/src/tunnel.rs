//! Keys, addresses and access rights for tunnels, the encrypted connections between the proxies of
//! two hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use serde::{Deserialize, Serialize};

use crate::{Fingerprint, GuestScope, Timestamp};

/// What a proxy needs to know to admit a guest: a machine that uses services through tunnels
/// without being a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestTunnelAuthorization {
    /// Key with which members prove to the guest that they belong to the cluster. It grants no
    /// access by itself.
    pub key: TunnelKey,
    /// When the guest's invitation expires. Each member checks this against its own clock.
    pub until: Timestamp,
    /// The services that the guest may use.
    pub only: GuestScope,
}

/// How to reach a cluster member that accepts tunnels (encrypted connections between proxies).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelHost {
    /// The member's gossip address, which also accepts tunnels.
    pub address: SocketAddr,
    /// Whether the member's public ports are also reached through tunnels (`SIDECAR_PRIVATE`).
    pub is_private: bool,
}

/// What this host needs to authenticate tunnels: its own key, the expelled hosts that it rejects,
/// and the guests that it admits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TunnelAuthConfig {
    /// Seed of this host's key pair. A host without a gossip key has none.
    pub host_key: Option<TunnelKey>,
    /// Public key fingerprints of the hosts that were expelled from the cluster.
    pub expelled: BTreeSet<Fingerprint>,
    /// Access rights of guests (non-member machines), by the fingerprint of their public key.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub guests: BTreeMap<Fingerprint, GuestTunnelAuthorization>,
}

impl TunnelAuthConfig {
    /// Whether nothing is set, as on a host without a gossip key.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A secret that the proxy uses for tunnels. It is either the seed of the host's key pair, or a key
/// derived from a gossip key, with which the proxy proves cluster membership. Neither reveals the
/// gossip key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
// Omits the secret from debug output.
#[debug("TunnelKey(hidden)")]
pub struct TunnelKey(pub [u8; 32]);
