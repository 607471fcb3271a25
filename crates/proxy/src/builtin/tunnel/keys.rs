//! TLS settings by which two proxies prove to each other that their hosts have a valid gossip key.
//!
//! Each gossip key yields one Ed25519 key pair, the same on all hosts. Both sides present its public key in place of a
//! certificate (RFC 7250) and sign the handshake with it. So nothing is distributed, stored or renewed, and a new host is
//! trusted at once. A pair for each host would add nothing: a host with the gossip key can announce anything about any other.

use std::{io, sync::Arc};

use catalog::TunnelKey;
use ring::hkdf::{HKDF_SHA256, Salt};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, DistinguishedName,
    Error, ServerConfig, ServerConnection, SignatureScheme,
    client::{
        AlwaysResolvesClientRawPublicKeys, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{
        CryptoProvider,
        ring::{cipher_suite, default_provider, sign::any_eddsa_type},
        verify_tls13_signature_with_raw_key,
    },
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime},
    server::{
        ClientHello, ResolvesServerCert,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};
use xxhash_rust::xxh3::xxh3_64;

/// Name and version of the protocol, for ALPN and as salt of the keys.
const PROTOCOL: &[u8] = b"sidecar-tunnel/1";
/// PKCS #8 encoding of an Ed25519 key, up to its seed (RFC 8410, 7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Public key of a pair.
pub(super) type PublicKey = CertificateDer<'static>;

/// Returns the key for tunnels that belongs to a gossip key.
pub fn derive_key(gossip_key: &[u8]) -> TunnelKey {
    let mut seed = [0; 32];
    let secret = Salt::new(HKDF_SHA256, PROTOCOL).extract(gossip_key);
    let filled = secret
        .expand(&[], HKDF_SHA256)
        .and_then(|output| output.fill(&mut seed));
    filled.expect("invariant: the seed has the length of the hash");
    TunnelKey(seed)
}

/// TLS settings for the valid keys.
#[derive(Debug)]
pub(in crate::builtin) struct Keyring {
    pairs: Arc<Pairs>,
    /// Settings for each pair, the preferred one first.
    clients: Vec<(ServerName<'static>, Arc<ClientConfig>)>,
    server: Arc<ServerConfig>,
}

/// The valid pairs, each with the server name by which a client asks for it.
#[derive(Debug)]
struct Pairs {
    by_name: Vec<(String, Arc<CertifiedKey>)>,
    provider: Arc<CryptoProvider>,
}

impl Keyring {
    /// # Errors
    /// If the TLS library rejects a key or a setting.
    pub(super) fn new(keys: &[TunnelKey]) -> io::Result<Self> {
        let provider = Arc::new(CryptoProvider {
            cipher_suites: vec![cipher_suite::TLS13_AES_128_GCM_SHA256],
            ..default_provider()
        });
        let by_name = keys.iter().map(pair).collect::<io::Result<_>>()?;
        let pairs = Arc::new(Pairs { by_name, provider });
        let mut server = ServerConfig::builder_with_provider(pairs.provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(pairs.clone())
            .with_cert_resolver(pairs.clone());
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        // A resumed session would outlive its key.
        server.send_tls13_tickets = 0;
        let client = |(name, pair): &(String, Arc<CertifiedKey>)| {
            let own = AlwaysResolvesClientRawPublicKeys::new(pair.clone());
            let mut client = ClientConfig::builder_with_provider(pairs.provider.clone())
                .with_protocol_versions(&[&TLS13])
                .map_err(io::Error::other)?
                .dangerous()
                .with_custom_certificate_verifier(pairs.clone())
                .with_client_cert_resolver(Arc::new(own));
            client.alpn_protocols = vec![PROTOCOL.to_vec()];
            client.resumption = Resumption::disabled();
            let name = ServerName::try_from(name.clone()).map_err(io::Error::other)?;
            Ok((name, Arc::new(client)))
        };
        Ok(Self {
            clients: pairs
                .by_name
                .iter()
                .map(client)
                .collect::<io::Result<_>>()?,
            server: Arc::new(server),
            pairs,
        })
    }

    /// Returns a new client for each key, in the order in which to try them: during a change, a peer may lack the first.
    pub(super) fn clients(&self) -> impl Iterator<Item = io::Result<rustls::Connection>> {
        self.clients.iter().map(|(name, config)| {
            let client = ClientConnection::new(config.clone(), name.clone());
            client.map(Into::into).map_err(io::Error::other)
        })
    }

    pub(in crate::builtin) fn server(&self) -> io::Result<rustls::Connection> {
        let server = ServerConnection::new(self.server.clone());
        server.map(Into::into).map_err(io::Error::other)
    }

    pub(super) fn contains(&self, key: &PublicKey) -> bool {
        self.pairs.verify_key(key).is_ok()
    }
}

fn pair(key: &TunnelKey) -> io::Result<(String, Arc<CertifiedKey>)> {
    let encoded = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, &key.0].concat());
    let private = any_eddsa_type(&encoded).map_err(io::Error::other)?;
    let public = private
        .public_key()
        .ok_or(io::ErrorKind::InvalidData)?
        .to_vec();
    let name = format!("key-{:016x}", xxh3_64(&public));
    Ok((
        name,
        Arc::new(CertifiedKey::new(vec![public.into()], private)),
    ))
}

impl Pairs {
    fn verify_key(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        let mut valid = self.by_name.iter().flat_map(|(_, pair)| &pair.cert);
        let is_valid = valid.any(|valid| valid == key);
        is_valid
            .then_some(())
            .ok_or_else(|| CertificateError::UnknownIssuer.into())
    }

    fn verify_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, algorithms)
    }
}

impl ResolvesServerCert for Pairs {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let requested = hello.server_name()?;
        let (_, pair) = self.by_name.iter().find(|(name, _)| name == requested)?;
        Some(pair.clone())
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }
}

/// The methods that the verifiers of both sides have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(CertificateError::BadSignature.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verify_signature(message, key, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for Pairs {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_key(key)
            .map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Pairs {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_key(key)
            .map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
impl Keyring {
    /// Returns a client that trusts the keys of `self` and asks for the first one, but signs with that of `own`. It presents
    /// the public key of `presented`.
    pub(super) fn impostor(&self, own: &Self, presented: &Self) -> rustls::Connection {
        let (name, config) = self.clients[0].clone();
        let public = presented.pairs.by_name[0].1.cert.clone();
        let pair = CertifiedKey::new(public, own.pairs.by_name[0].1.key.clone());
        let mut config = ClientConfig::clone(&config);
        config.client_auth_cert_resolver =
            Arc::new(AlwaysResolvesClientRawPublicKeys::new(pair.into()));
        ClientConnection::new(config.into(), name).unwrap().into()
    }
}
