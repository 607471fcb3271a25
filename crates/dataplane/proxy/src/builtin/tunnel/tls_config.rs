//! TLS settings by which two proxies prove to each other who they are. The handshake selects one of
//! two protocols:
//!
//! - [`ALPN_HOST_KEY`]: each side authenticates with its own host key, and then sends its proofs of
//!   a gossip key: see [`super::peer_trust`].
//! - [`ALPN_SHARED_KEY`], if one side has no host key, as in version 0.3.0. A key pair is derived
//!   from each gossip key, the same on all hosts. The client selects a pair by the TLS server name,
//!   and both sides authenticate with it.
//!
//! A client chooses its key before it learns the protocol. So a server with a host key adds a hint
//! to its certificate request to ask for the client's host key. Older clients ignore the hint.

use std::{io, sync::Arc};

use catalog::{Fingerprint, TunnelKey};
use net::host_key::{GossipKeyProof, KeyPair, client_config, has_valid_proof, server_config};
use rustls::{
    ClientConfig, ClientConnection, ServerConfig, ServerConnection, SignatureScheme,
    client::ResolvesClientCert,
    pki_types::ServerName,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use xxhash_rust::xxh3::xxh3_64;

/// ALPN names of the two tunnel protocols: with host keys, and with shared keys.
pub(super) const ALPN_HOST_KEY: &[u8] = b"sidecar-tunnel/2";
const ALPN_SHARED_KEY: &[u8] = b"sidecar-tunnel/1";
/// Hint by which a server asks for the client's host key: the CA name `CN=host` in DER, sent in the
/// certificate request.
const HOST_KEY_HINT_DER: &[u8] = b"\x30\x0f\x31\x0d\x30\x0b\x06\x03\x55\x04\x03\x0c\x04host";

/// The TLS client and server configurations for this host's key and the valid gossip keys.
#[derive(Debug)]
pub(in crate::builtin) struct Keyring {
    keys: Vec<TunnelKey>,
    resolver: Arc<ServerKeyResolver>,
    /// TLS client configuration for each shared key pair, the preferred one first.
    clients: Vec<(ServerName<'static>, Arc<ClientConfig>)>,
    server: Arc<ServerConfig>,
}

/// The key pairs from which a server selects the one to present.
#[derive(Debug)]
struct ServerKeyResolver {
    host: Option<KeyPair>,
    /// Shared key pairs, each with the server name by which a client requests it.
    shared: Vec<(String, KeyPair)>,
}

/// The key pairs from which a client selects the one to present.
#[derive(Debug)]
struct ClientKeyResolver {
    host: Option<KeyPair>,
    shared: KeyPair,
}

impl Keyring {
    /// Builds the TLS configurations for these gossip keys and this host key.
    ///
    /// # Errors
    /// If rustls rejects a setting.
    pub(super) fn new(keys: &[TunnelKey], host_key: Option<&TunnelKey>) -> io::Result<Self> {
        let named = |pair: KeyPair| (format!("key-{:016x}", xxh3_64(pair.public_key_der())), pair);
        let resolver = Arc::new(ServerKeyResolver {
            host: host_key.map(KeyPair::new),
            shared: keys.iter().map(KeyPair::new).map(named).collect(),
        });
        let (protocols, hints): (&[&[u8]], _) = match host_key {
            Some(_) => (
                &[ALPN_HOST_KEY, ALPN_SHARED_KEY],
                vec![HOST_KEY_HINT_DER.to_vec().into()],
            ),
            None => (&[ALPN_SHARED_KEY], Vec::new()),
        };
        let mut clients = Vec::new();
        for (name, shared) in resolver.shared.clone() {
            let host = resolver.host.clone();
            let config = client_config(Arc::new(ClientKeyResolver { host, shared }), protocols)?;
            let name = ServerName::try_from(name).map_err(io::Error::other)?;
            clients.push((name, config));
        }
        Ok(Self {
            keys: keys.to_vec(),
            clients,
            server: server_config(resolver.clone(), protocols, hints)?,
            resolver,
        })
    }

    /// Returns a new TLS client for each gossip key, in the order in which to try them. During a
    /// key rotation, a peer without a host key may not have the first one.
    pub(super) fn new_client_connections(
        &self,
    ) -> impl Iterator<Item = io::Result<rustls::Connection>> {
        self.clients.iter().map(|(name, config)| {
            let client = ClientConnection::new(config.clone(), name.clone());
            client.map(Into::into).map_err(io::Error::other)
        })
    }

    pub(in crate::builtin) fn new_server_connection(&self) -> io::Result<rustls::Connection> {
        let server = ServerConnection::new(self.server.clone());
        server.map(Into::into).map_err(io::Error::other)
    }

    /// Returns this host's key proofs: one for each valid gossip key, showing that this host has
    /// that key.
    pub(super) fn own_gossip_key_proofs(&self) -> Vec<GossipKeyProof> {
        self.gossip_key_proofs_for(&self.keys)
    }

    /// Returns this host's proofs of possession for `keys`; none if it has no host key.
    pub(super) fn gossip_key_proofs_for(&self, keys: &[TunnelKey]) -> Vec<GossipKeyProof> {
        let Some(host) = &self.resolver.host else {
            return Vec::new();
        };
        let pass = |key| GossipKeyProof::new(key, host.fingerprint);
        keys.iter().map(pass).collect()
    }

    /// Returns whether one of the `proofs` shows that `host` has a valid gossip key.
    pub(super) fn accepts_key_proofs(&self, host: Fingerprint, proofs: &[GossipKeyProof]) -> bool {
        self.keys
            .iter()
            .any(|key| has_valid_proof(host, proofs, key))
    }

    /// Returns whether `fingerprint` is that of the shared key pair of a valid gossip key.
    pub(super) fn has_shared_key(&self, fingerprint: Fingerprint) -> bool {
        let mut shared = self.resolver.shared.iter();
        shared.any(|(_, pair)| pair.fingerprint == fingerprint)
    }
}

impl ResolvesServerCert for ServerKeyResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Some(host) = &self.host
            && hello.alpn()?.any(|protocol| protocol == ALPN_HOST_KEY)
        {
            return Some(host.certified.clone());
        }
        let requested = hello.server_name()?;
        let (_, pair) = self.shared.iter().find(|(name, _)| name == requested)?;
        Some(pair.certified.clone())
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }
}

impl ResolvesClientCert for ClientKeyResolver {
    fn resolve(&self, hints: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let host = self
            .host
            .as_ref()
            .filter(|_| hints.contains(&HOST_KEY_HINT_DER));
        Some(host.unwrap_or(&self.shared).certified.clone())
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
impl Keyring {
    /// Returns a TLS client that impersonates another host: it presents the public key of
    /// `presented`, but signs with `own`. It asks the server for this keyring's first key.
    pub(super) fn impostor_client(&self, own: &KeyPair, presented: &KeyPair) -> rustls::Connection {
        use rustls::client::AlwaysResolvesClientRawPublicKeys;
        let (name, config) = self.clients[0].clone();
        let public = presented.certified.cert.clone();
        let pair = CertifiedKey::new(public, own.certified.key.clone());
        let mut config = ClientConfig::clone(&config);
        config.client_auth_cert_resolver =
            Arc::new(AlwaysResolvesClientRawPublicKeys::new(pair.into()));
        ClientConnection::new(config.into(), name).unwrap().into()
    }
}
