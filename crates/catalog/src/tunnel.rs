//! Facts about tunnels, the encrypted connections between the proxies of two hosts.

use std::{fmt, net::SocketAddr};

use serde::{Deserialize, Serialize};

/// A member that accepts tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelHost {
    /// Its gossip address, which also accepts the tunnels.
    pub address: SocketAddr,
    /// Whether its public ports, too, are reached through tunnels: `SIDECAR_PRIVATE`.
    pub is_private: bool,
}

/// Secret by which a proxy proves that its host has a gossip key. The gossip key cannot be calculated from it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelKey(pub [u8; 32]);

/// Hides the secret.
impl fmt::Debug for TunnelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TunnelKey(hidden)")
    }
}
