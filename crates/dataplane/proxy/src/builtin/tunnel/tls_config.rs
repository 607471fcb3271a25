//! TLS settings by which two proxies prove to each other who they are. Each side authenticates with
//! its host key, and then sends its proofs of a gossip key: see [`super::peer_trust`].

use std::{io, net::Ipv4Addr, sync::Arc};

use catalog::{Fingerprint, TunnelKey};
use net::host_key::{GossipKeyProof, KeyPair, client_config, has_valid_proof, server_config};
use rustls::{
    ClientConfig, ClientConnection, ServerConfig, ServerConnection,
    client::AlwaysResolvesClientRawPublicKeys,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

const ALPN_PROTOCOL: &[u8] = b"sidecar-tunnel/2";
/// The CA name `CN=host` in DER, which a server sends in its certificate request. Without it, a
/// client of version 0.9.0 does not present its host key.
const HOST_KEY_HINT_DER: &[u8] = b"\x30\x0f\x31\x0d\x30\x0b\x06\x03\x55\x04\x03\x0c\x04host";

/// The TLS client and server configurations for this host's key, and the valid gossip keys.
#[derive(Debug)]
pub(in crate::builtin) struct Keyring {
    keys: Vec<TunnelKey>,
    host: Fingerprint,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

/// Presents the host's key only to a client that asks for a tunnel, so that a scanner learns nothing.
#[derive(Debug)]
struct ServerKey(Arc<CertifiedKey>);

impl ResolvesServerCert for ServerKey {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        hello
            .alpn()?
            .any(|protocol| protocol == ALPN_PROTOCOL)
            .then(|| self.0.clone())
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }
}

impl Keyring {
    /// Builds the TLS configurations for these gossip keys and this host key.
    ///
    /// # Errors
    /// If rustls rejects a setting.
    pub(super) fn new(keys: &[TunnelKey], host: KeyPair) -> io::Result<Self> {
        let as_client = AlwaysResolvesClientRawPublicKeys::new(host.certified.clone());
        let as_server = ServerKey(host.certified);
        let hints = vec![HOST_KEY_HINT_DER.to_vec().into()];
        Ok(Self {
            keys: keys.to_vec(),
            host: host.fingerprint,
            client: client_config(Arc::new(as_client), &[ALPN_PROTOCOL])?,
            server: server_config(Arc::new(as_server), &[ALPN_PROTOCOL], hints)?,
        })
    }

    pub(super) fn new_client_connection(&self) -> io::Result<rustls::Connection> {
        // The server is known by its key. With an address for a name, no name is sent.
        let name = Ipv4Addr::UNSPECIFIED.into();
        let client = ClientConnection::new(self.client.clone(), name);
        client.map(Into::into).map_err(io::Error::other)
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

    /// Returns this host's proofs of possession for `keys`.
    pub(super) fn gossip_key_proofs_for(&self, keys: &[TunnelKey]) -> Vec<GossipKeyProof> {
        let pass = |key| GossipKeyProof::new(key, self.host);
        keys.iter().map(pass).collect()
    }

    /// Returns whether one of the `proofs` shows that `host` has a valid gossip key.
    pub(super) fn accepts_key_proofs(&self, host: Fingerprint, proofs: &[GossipKeyProof]) -> bool {
        self.keys
            .iter()
            .any(|key| has_valid_proof(host, proofs, key))
    }
}
