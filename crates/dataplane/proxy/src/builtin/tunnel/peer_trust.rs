//! Authenticates the peer of each tunnel connection, when it is opened and after the keys change.
//!
//! After the TLS handshake the client sends its key proofs (which show that it has a gossip key),
//! and the server responds with its own, or with none to reject it. The client reads them after
//! sending its first request, so they cost no round trip.
//!
//! Key proofs belong to a host, not to a connection. After a key change, a client therefore opens
//! just one new connection to each server. The proofs exchanged on it revalidate all other
//! connections between the two hosts. This works behind NAT, and another host at the same address
//! cannot impersonate the peer. A peer without a host key can be revalidated only by connecting
//! back to its address.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::{Arc, Mutex, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};

use catalog::{Fingerprint, TunnelAuthConfig, TunnelKey};
use net::host_key::GossipKeyProof;
use sys::backoff::Backoff;
use tokio::time::{sleep_until, timeout};

use super::{
    TlsChannel, Tunnels,
    guests::unexpired_guest_access,
    outbound_handshakes::OutboundHandshakeLimiter,
    tls_channel::{PeerIdentity, SharedGossipKeyProofs},
};
use crate::lock;

/// Time that a peer has to prove a new key after the key that authenticated its connections is
/// removed. After that, those connections are closed.
const NEW_KEY_PROOF_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 4 } else { 9 });
/// Initial and maximum backoff between attempts within `NEW_KEY_PROOF_TIMEOUT`.
const PROOF_BACKOFF_MIN: Duration = Duration::from_millis(100);
const PROOF_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Result of checking a tunnel peer's identity against the current keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeerTrust {
    Valid,
    /// The peer has not proved that it has a currently valid key. It may do so on a new connection.
    Unverified,
    Expelled,
}

impl Tunnels {
    fn check_identity(&self, identity: &PeerIdentity) -> PeerTrust {
        let Some(keyring) = self.keyring() else {
            return PeerTrust::Unverified;
        };
        let is_valid = match identity {
            PeerIdentity::Unproven(host) | PeerIdentity::Host(host, _)
                if self.is_host_expelled(*host) =>
            {
                return PeerTrust::Expelled;
            }
            // The peer has not yet proved that it has a gossip key. Allow the connection for now,
            // since it carries no data until that proof is checked.
            PeerIdentity::Unproven(_) => true,
            PeerIdentity::Host(host, proofs) => keyring.accepts_key_proofs(*host, &lock(proofs)),
            PeerIdentity::Guest(guest) if self.key_for_guest(*guest).is_none() => {
                return PeerTrust::Expelled;
            }
            PeerIdentity::Guest(_) => true,
        };
        if is_valid {
            PeerTrust::Valid
        } else {
            PeerTrust::Unverified
        }
    }

    fn trust_of_channel_peer(&self, channel: &TlsChannel) -> PeerTrust {
        let identity = lock(&channel.peer).identity.clone();
        self.check_identity(&identity)
    }

    fn is_host_expelled(&self, host: Fingerprint) -> bool {
        lock(&self.settings).trust.expelled.contains(&host)
    }

    /// Returns the key with which this host proves its identity to a guest; `None` if the guest's
    /// invitation is not valid.
    fn key_for_guest(&self, guest: Fingerprint) -> Option<TunnelKey> {
        unexpired_guest_access(&lock(&self.settings), guest).map(|access| access.key.clone())
    }

    /// Registers a new connection, so that changes of the keys apply to it.
    ///
    /// # Errors
    /// `PermissionDenied` if its peer is not trusted.
    pub(super) fn register_if_trusted(&self, channel: TlsChannel) -> io::Result<Arc<TlsChannel>> {
        let channel = Arc::new(channel);
        lock(&self.channels).push(Arc::downgrade(&channel));
        // Check trust only after adding the connection to the list, so that no concurrent key
        // change is missed. This check catches any earlier key change, and a later one will find
        // the connection in the list.
        self.require_trusted_peer(&channel)?;
        self.handshakes_total.fetch_add(1, Relaxed);
        Ok(channel)
    }

    fn require_trusted_peer(&self, channel: &TlsChannel) -> io::Result<()> {
        match self.trust_of_channel_peer(channel) {
            PeerTrust::Valid => Ok(()),
            PeerTrust::Unverified => Err(permission_denied("they have no common gossip key")),
            PeerTrust::Expelled => Err(permission_denied("the other host was expelled")),
        }
    }

    /// Verifies the key proofs of a new connection's client, and registers the connection.
    ///
    /// # Errors
    /// `PermissionDenied` if the client is not trusted. Any other if the connection fails.
    pub(in crate::builtin) async fn authenticate_client(
        &self,
        channel: TlsChannel,
    ) -> io::Result<Arc<TlsChannel>> {
        match self.verify_key_proofs(&channel).await {
            Ok(true) => self.send_key_proofs(&channel).await?,
            Ok(false) => {}
            Err(error) => {
                // Reject the client with an empty list of key proofs, and close gracefully. Closing
                // with unread data would send a reset, and the client would retry in vain.
                let _ = channel.write(&[0]).await;
                while let Ok(1..) = channel.read(&mut [0; 64]).await {}
                return Err(error);
            }
        }
        self.register_if_trusted(channel)
    }

    /// Sends this host's proofs of a gossip key, preceded by their count.
    pub(super) async fn send_key_proofs(&self, channel: &TlsChannel) -> io::Result<()> {
        let identity = lock(&channel.peer).identity.clone();
        let proofs = self.keyring().map(|keyring| match identity {
            PeerIdentity::Guest(guest) => {
                keyring.gossip_key_proofs_for(self.key_for_guest(guest).as_slice())
            }
            _ => keyring.own_gossip_key_proofs(),
        });
        let proofs = proofs.unwrap_or_default();
        let mut bytes = vec![u8::try_from(proofs.len()).map_err(io::Error::other)?];
        bytes.extend(proofs.iter().flat_map(|pass| pass.0));
        channel.write(&bytes).await
    }

    /// Reads and verifies the peer's proofs of a gossip key, if they have not been read yet.
    /// Returns whether it read them.
    ///
    /// # Errors
    /// `PermissionDenied` if the peer is not trusted, or refuses this host. Any other if the
    /// connection fails.
    pub(super) async fn verify_key_proofs(&self, channel: &TlsChannel) -> io::Result<bool> {
        let PeerIdentity::Unproven(host) = lock(&channel.peer).identity else {
            return Ok(false);
        };
        let [count] = read_array(channel).await?;
        if count == 0 {
            return Err(permission_denied(
                "they have no common gossip key, or this host was expelled",
            ));
        }
        let mut received = Vec::new();
        for _ in 0..count {
            received.push(GossipKeyProof(read_array(channel).await?));
        }
        // Only a client can be a guest, since guests serve nothing.
        let is_client = !lock(&channel.peer).is_server;
        if is_client && self.key_for_guest(host).is_some() {
            lock(&channel.peer).identity = PeerIdentity::Guest(host);
            return Ok(true);
        }
        lock(&channel.peer).identity =
            PeerIdentity::Host(host, Arc::new(Mutex::new(received.clone())));
        self.require_trusted_peer(channel)?;
        lock(&channel.peer).identity =
            PeerIdentity::Host(host, self.replace_key_proofs(host, received));
        Ok(true)
    }

    /// Replaces a host's stored proofs of a gossip key, for all its connections.
    fn replace_key_proofs(
        &self,
        host: Fingerprint,
        received: Vec<GossipKeyProof>,
    ) -> SharedGossipKeyProofs {
        let mut by_host = lock(&self.key_proofs_by_host);
        let proofs = by_host.get(&host).and_then(Weak::upgrade);
        let proofs = proofs.unwrap_or_default();
        *lock(&proofs) = received;
        by_host.insert(host, Arc::downgrade(&proofs));
        proofs
    }

    /// Applies a change of the keys or of the expelled hosts to the open connections.
    pub(super) fn recheck_peer_trust(self: &Arc<Self>, have_keys_changed: bool) {
        let mut to_call = BTreeMap::<SocketAddr, Vec<Weak<TlsChannel>>>::new();
        for channel in self.open_channels() {
            let peer = lock(&channel.peer).clone();
            match self.check_identity(&peer.identity) {
                PeerTrust::Expelled => channel.force_close(),
                PeerTrust::Unverified => {
                    channel.mark_not_reusable();
                    let unverified = to_call.entry(peer.address).or_default();
                    unverified.push(Arc::downgrade(&channel));
                }
                PeerTrust::Valid => {
                    if have_keys_changed && peer.is_server {
                        to_call.entry(peer.address).or_default();
                    }
                }
            }
        }
        for (address, unverified) in to_call {
            sys::task::spawn(self.clone().reauthenticate_peer(address, unverified));
        }
    }

    /// Applies the expelled hosts and valid guests from `newer`, the trust settings of the proxy
    /// process that has replaced this one. The keys are not updated, since peers send proofs of new
    /// keys only to the newer proxy.
    pub(in crate::builtin) fn apply_host_and_guest_revocations(&self, newer: &TunnelAuthConfig) {
        let mut settings = lock(&self.settings);
        let trust = &mut Arc::make_mut(&mut settings).trust;

        trust.expelled.extend(&newer.expelled);
        trust.guests.clone_from(&newer.guests);
        drop(settings);
        for channel in self.open_channels() {
            let identity = lock(&channel.peer).identity.clone();
            if self.check_identity(&identity) == PeerTrust::Expelled {
                channel.force_close();
            }
        }
    }

    /// Reconnects to the host at `address` until its `unverified` connections are trusted again.
    /// Closes those that are still not trusted after the timeout.
    async fn reauthenticate_peer(
        self: Arc<Self>,
        address: SocketAddr,
        unverified: Vec<Weak<TlsChannel>>,
    ) {
        let invalid = || {
            let open = unverified.iter().filter_map(Weak::upgrade);
            Vec::from_iter(
                open.filter(|channel| self.trust_of_channel_peer(channel) != PeerTrust::Valid),
            )
        };
        let renewing = async {
            let mut retries = Backoff::new(PROOF_BACKOFF_MIN, PROOF_BACKOFF_MAX);
            loop {
                // Keep trying after a rejection, since the peer's proxy may receive the new keys in
                // a moment.
                if self.exchange_key_proofs(address).await.is_ok() && invalid().is_empty() {
                    return;
                }
                sleep_until(retries.schedule_next_attempt()).await;
            }
        };
        // Whether or not this times out, the connections are checked below.
        let _ = timeout(NEW_KEY_PROOF_TIMEOUT, renewing).await;
        let invalid = invalid();
        if !invalid.is_empty() {
            tracing::info!(peer = %address, "closing tunnels of a host without a valid gossip key");
        }
        invalid.iter().for_each(|channel| channel.force_close());
    }

    /// Makes a connection only to exchange key proofs.
    async fn exchange_key_proofs(&self, address: SocketAddr) -> io::Result<()> {
        let queue = OutboundHandshakeLimiter::new();
        let channel = self.connect(address, &queue, NEW_KEY_PROOF_TIMEOUT).await?;
        self.verify_key_proofs(&channel).await.map(drop)
    }
}

fn permission_denied(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

async fn read_array<const N: usize>(channel: &TlsChannel) -> io::Result<[u8; N]> {
    let bytes = channel.read_array().await?;
    bytes.ok_or_else(|| ErrorKind::UnexpectedEof.into())
}
