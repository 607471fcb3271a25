//! Tunnels: TLS 1.3 connections between the proxies of two hosts, on their gossip ports.
//!
//! A *stream* is one proxied connection inside a tunnel. A TLS connection carries one stream at a
//! time and is then reused, so a new client needs no handshake. Streams are not multiplexed as in
//! HTTP/2. Each thus gets the kernel's flow control and dead-peer detection, and a lost packet
//! delays no other stream. Multiplexing would save CPU time with many concurrent small requests,
//! but is slower for large bodies.
//!
//! A stream begins with the client's [`OpenStreamRequest`] and the server's [`OpenStreamResponse`].
//! The client therefore learns of a rejection before it sends data, and can try another endpoint.
//!
//! Submodules:
//! - [`tls_config`]: TLS settings. [`peer_trust`]: peer authentication. [`tls_channel`]: encryption
//!   and framing.
//! - [`outbound`]: the client side. [`datagrams`]: UDP sessions in a stream. [`guests`]: invited
//!   machines that are not cluster members.
//!
//! The server side is the separate module [`super::tunnel_server`], because it uses the proxy's
//! code for connecting to instances.
//!
//! The last hop to the instance uses no BPF sockmap. That would be a little faster for large
//! bodies, but breaks the instance's `splice` and flow control.
//!
//! A request costs 12 system calls in both proxies together. About 70 % of their CPU time is spent
//! in the kernel, mostly on delivering the packets that they send.

pub(super) mod datagrams;
#[cfg(any(test, feature = "fuzz"))]
pub(super) mod fuzz;
mod guests;
pub(super) mod handshake_slots;
pub(super) mod outbound;
mod outbound_handshakes;
mod peer_trust;
#[cfg(test)]
mod tests;
mod tls_channel;
mod tls_config;

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use catalog::Fingerprint;
use net::host_key::GossipKeyProof;
use tokio::sync::watch;

pub use self::guests::GuestTunnels;
use self::{handshake_slots::HandshakeSlots, outbound::TunnelPool, tls_config::Keyring};
pub(super) use self::{
    outbound::TunnelStream,
    tls_channel::{BYTES_PER_SYSCALL_MAX, TlsChannel},
};
use super::{
    TunnelStatus,
    limits::{BuiltinProxyOptions, client_capacity},
    metrics::port_counters::PortCounters,
};
use crate::lock;

/// The client's first message in a stream, which names the target port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OpenStreamRequest {
    /// Identifies the target port of an instance: see [`routes::TunneledPort::tag`].
    pub(super) tag: u64,
    /// Port at which the client's host accepts tunnels.
    pub(super) gossip_port: u16,
}

/// The server's response to a stream request: its first byte. A client treats any other value as a
/// rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenStreamResponse {
    Connected = 0,
    /// The server has no target with the requested tag.
    Unknown = 1,
    /// The instance does not accept the connection.
    Refused = 2,
}

/// State of all inbound and outbound tunnels of one proxy: keys, connections and counters.
#[derive(Debug, Default)]
pub(super) struct Tunnels {
    /// Source IP address for connections to other hosts; `None` unless gossip is bound to a
    /// specific address.
    source: Option<IpAddr>,
    gossip_port: u16,
    /// Maximum number of idle connections in each direction.
    pub(super) idle_max: usize,
    settings: Mutex<Arc<routes::TunnelProxyConfig>>,
    /// TLS settings for the current keys; `None` without keys.
    pub(super) keyring_tx: watch::Sender<Option<Arc<Keyring>>>,
    /// Idle connections by the address of their server.
    pools: Mutex<HashMap<SocketAddr, Arc<TunnelPool>>>,
    /// All open connections, so that key changes can be applied to them.
    channels: Mutex<Vec<Weak<TlsChannel>>>,
    /// The key proofs that each peer host has sent to show that it has a gossip key. All
    /// connections with that host share them.
    key_proofs_by_host: Mutex<HashMap<Fingerprint, Weak<Mutex<Vec<GossipKeyProof>>>>>,
    pub(super) handshakes: Arc<HandshakeSlots>,
    /// Number of inbound connections that are idle between streams.
    pub(super) idle_inbound: AtomicU64,
    /// Counters of inbound streams.
    pub(super) counts: PortCounters,
    handshakes_total: AtomicU64,
    pub(super) rejected_total: AtomicU64,
}

impl OpenStreamRequest {
    pub(super) const ENCODED_BYTES: usize = 10;

    fn encode(self) -> [u8; Self::ENCODED_BYTES] {
        let mut bytes = [0; Self::ENCODED_BYTES];
        bytes[..8].copy_from_slice(&self.tag.to_be_bytes());
        bytes[8..].copy_from_slice(&self.gossip_port.to_be_bytes());
        bytes
    }

    pub(super) fn decode([tag @ .., high, low]: [u8; Self::ENCODED_BYTES]) -> Self {
        Self {
            tag: u64::from_be_bytes(tag),
            gossip_port: u16::from_be_bytes([high, low]),
        }
    }
}

impl Tunnels {
    pub(super) fn new(options: &BuiltinProxyOptions, descriptors: usize) -> Self {
        Self {
            source: options.gossip_ip,
            gossip_port: options.gossip_port,
            idle_max: client_capacity::idle_tunnels_max(descriptors),
            handshakes: Arc::new(HandshakeSlots::new(
                client_capacity::inbound_handshakes_max(descriptors),
            )),
            ..Self::default()
        }
    }

    /// Returns whether `settings` points to the very settings that are already applied. Compares
    /// pointers, not contents.
    pub(super) fn is_same_settings_arc(&self, settings: &Arc<routes::TunnelProxyConfig>) -> bool {
        Arc::ptr_eq(&lock(&self.settings), settings)
    }

    /// Applies the TLS keys and the trust settings that came with new routes.
    pub(super) fn apply_settings(self: &Arc<Self>, settings: &Arc<routes::TunnelProxyConfig>) {
        let before = std::mem::replace(&mut *lock(&self.settings), settings.clone());
        let host_key = settings.trust.host_key.as_ref();
        let has_other_identity = before.trust.host_key.as_ref() != host_key;
        let have_keys_changed = before.keys != settings.keys;
        if have_keys_changed || has_other_identity {
            let host_key = host_key.filter(|_| !settings.keys.is_empty());
            let keyring = host_key.and_then(|host_key| {
                Keyring::new(&settings.keys, net::host_key::KeyPair::new(host_key))
                    .inspect_err(|error| tracing::error!(%error, "cannot use the keys for tunnels"))
                    .ok()
            });
            self.keyring_tx.send_replace(keyring.map(Arc::new));
        }
        if has_other_identity {
            // Stop reusing the open connections: new streams need connections that were
            // authenticated with the new key.
            self.open_channels()
                .iter()
                .for_each(|open| open.mark_not_reusable());
        }
        if have_keys_changed || before.trust != settings.trust {
            self.recheck_peer_trust(have_keys_changed);
        }
    }

    /// Closes expired connections, and forgets those that are already closed.
    pub(super) fn close_expired(&self, now: Instant) {
        self.disconnect_expired_guests();
        lock(&self.pools).retain(|_, pool| pool.close_expired(now) || Arc::strong_count(pool) > 1);
        lock(&self.channels).retain(|channel| channel.strong_count() > 0);
        lock(&self.key_proofs_by_host).retain(|_, passes| passes.strong_count() > 0);
    }

    /// Closes the idle connections to other hosts.
    pub(super) fn close_idle_connections(&self) {
        lock(&self.pools).values().for_each(|pool| pool.clear());
    }

    /// Returns the status of the tunnels; `None` without keys.
    pub(super) fn status(&self, reached_addresses: Vec<SocketAddr>) -> Option<TunnelStatus> {
        self.keyring()?;
        let pools = lock(&self.pools);
        let failures = pools
            .iter()
            .filter_map(|(address, pool)| Some((*address, pool.last_handshake_failure()?)));
        Some(TunnelStatus {
            connections_open: lock(&self.channels).len() as u64,
            handshakes_total: self.handshakes_total.load(Relaxed),
            rejected_total: self.rejected_total.load(Relaxed),
            handshakes_refused: self.handshakes.evicted_total(),
            streams_open: self.counts.open.load(Relaxed),
            streams_total: self.counts.total.load(Relaxed),
            streams_refused: self.counts.unserved.load(Relaxed),
            to_instances_bytes: self.counts.to_endpoints_bytes.load(Relaxed),
            to_hosts_bytes: self.counts.to_clients_bytes.load(Relaxed),
            failures: failures.collect(),
            called: reached_addresses,
        })
    }

    fn keyring(&self) -> Option<Arc<Keyring>> {
        self.keyring_tx.borrow().clone()
    }

    fn open_channels(&self) -> Vec<Arc<TlsChannel>> {
        Vec::from_iter(lock(&self.channels).iter().filter_map(Weak::upgrade))
    }
}
