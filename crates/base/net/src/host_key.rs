//! A host's key pair, and the TLS configuration with which hosts authenticate each other.
//!
//! Both sides of a connection present a raw public key in place of a certificate (RFC 7250). The
//! handshake accepts any key that the peer can sign with, so it only identifies the peer. The
//! caller then authorises it by its fingerprint and by the [`GossipKeyProof`]s that it presents.
//!
//! A [`GossipKeyProof`] proves that a host has a gossip key. It is bound to the host's public key,
//! so it is useless to any other host, and it reveals nothing about the gossip key.

use std::{io, sync::Arc};

use catalog::{Fingerprint, TunnelKey};
use rustls::{
    CertificateError, ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, Error,
    ServerConfig, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime},
    server::{
        ResolvesServerCert,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;

use crate::{
    crypto::{
        digest::{SHA256, digest},
        hkdf::{HKDF_SHA256, Salt},
        hmac,
    },
    tls_crypto::{cipher_suite, sign::any_eddsa_type},
};

/// Salt of the keys that are derived from gossip keys.
const KEY_DERIVATION_SALT: &[u8] = b"sidecar-tunnel/1";
/// Domain-separation prefix of the HMAC input for a [`GossipKeyProof`].
const PROOF_HMAC_PREFIX: &[u8] = b"sidecar-pass/1";
/// The bytes that precede the seed in the PKCS #8 encoding of an Ed25519 key (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Derives the HMAC key for [`GossipKeyProof`]s from a gossip key. Other processes get only this
/// derived key, so the gossip key never leaves the agent's process.
pub fn derive_gossip_proof_key(gossip_key: &[u8]) -> TunnelKey {
    let mut seed = [0; 32];
    let secret = Salt::new(HKDF_SHA256, KEY_DERIVATION_SALT).extract(gossip_key);
    let filled = secret
        .expand(&[], HKDF_SHA256)
        .and_then(|output| output.fill(&mut seed));
    filled.expect("invariant: the seed has the length of the hash");
    TunnelKey(seed)
}

/// Returns the fingerprint of a public key. Also used to identify a secret without revealing it.
pub fn fingerprint_of(bytes: &[u8]) -> Fingerprint {
    Fingerprint(first_half_of_sha256(digest(&SHA256, bytes).as_ref()))
}

fn first_half_of_sha256(hash: &[u8]) -> [u8; 16] {
    *hash.first_chunk().expect("invariant: SHA-256 has 32 bytes")
}

/// Returns the fingerprint of the peer's authenticated key; `None` until the handshake completes.
pub fn peer_fingerprint(connection: &CommonState) -> Option<Fingerprint> {
    Some(fingerprint_of(connection.peer_certificates()?.first()?))
}

/// An Ed25519 key pair. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
// Hides the private key.
#[debug("KeyPair({})", self.fingerprint)]
pub struct KeyPair {
    /// The key pair in the form that rustls uses.
    pub certified: Arc<CertifiedKey>,
    /// Fingerprint of the public key.
    pub fingerprint: Fingerprint,
}

impl KeyPair {
    /// Derives the key pair from a 32-byte seed.
    pub fn new(seed: &TunnelKey) -> Self {
        let encoded = PrivatePkcs8KeyDer::from([ED25519_PKCS8_PREFIX, &seed.0].concat());
        let private = any_eddsa_type(&encoded).expect("invariant: any 32 bytes are a seed");
        let public = private.public_key().map(|public| public.to_vec());
        let public = public.expect("invariant: an Ed25519 key has a public key");
        Self {
            fingerprint: fingerprint_of(&public),
            certified: Arc::new(CertifiedKey::new(vec![public.into()], private)),
        }
    }
}

/// Proof that a host has a gossip key: the first half of an HMAC over the host's fingerprint.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct GossipKeyProof(pub [u8; Self::BYTES]);

impl GossipKeyProof {
    /// Length in bytes.
    pub const BYTES: usize = 16;

    /// Computes the proof that the host with this fingerprint has `key`.
    pub fn new(key: &TunnelKey, host: Fingerprint) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key.0);
        let tag = hmac::sign(&key, &[PROOF_HMAC_PREFIX, &host.0].concat());
        Self(first_half_of_sha256(tag.as_ref()))
    }
}

/// Returns whether any of the `proofs` that `host` presented shows that the host knows `key`.
pub fn has_valid_proof(host: Fingerprint, proofs: &[GossipKeyProof], key: &TunnelKey) -> bool {
    let expected = GossipKeyProof::new(key, host);
    proofs.iter().any(|proof| proof.0.ct_eq(&expected.0).into())
}

fn single_suite_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![cipher_suite::TLS13_AES_128_GCM_SHA256],
        ..crate::crypto_provider()
    })
}

/// Returns the TLS configuration of a client that offers these ALPN `protocols`, the preferred one
/// first.
///
/// # Errors
/// If the TLS library rejects a setting.
pub fn client_config(
    own: Arc<dyn ResolvesClientCert>,
    protocols: &[&[u8]],
) -> io::Result<Arc<ClientConfig>> {
    let mut config = ClientConfig::builder_with_provider(single_suite_provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(AnyKeyVerifier::with_root_hints(Vec::new()))
        .with_client_cert_resolver(own);
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Returns the TLS configuration of a server that accepts these ALPN `protocols`, the preferred one
/// first. When the server requests the client's key, it sends `hints` in the field that normally
/// lists the acceptable certificate authorities.
///
/// # Errors
/// If the TLS library rejects a setting.
pub fn server_config(
    own: Arc<dyn ResolvesServerCert>,
    protocols: &[&[u8]],
    hints: Vec<DistinguishedName>,
) -> io::Result<Arc<ServerConfig>> {
    let mut config = ServerConfig::builder_with_provider(single_suite_provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .with_client_cert_verifier(AnyKeyVerifier::with_root_hints(hints))
        .with_cert_resolver(own);
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    // Disable session resumption, so that each connection authenticates again.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// A TLS verifier that accepts any public key, as long as the peer can sign with it.
#[derive(Debug)]
struct AnyKeyVerifier {
    provider: Arc<CryptoProvider>,
    hints: Vec<DistinguishedName>,
}

impl AnyKeyVerifier {
    fn with_root_hints(hints: Vec<DistinguishedName>) -> Arc<Self> {
        let provider = single_suite_provider();
        Arc::new(Self { provider, hints })
    }
}

/// Generates the signature checks that the client and server certificate verifiers share.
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
            let algorithms = &self.provider.signature_verification_algorithms;
            let key = key.as_ref().into();
            verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKeyVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for AnyKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_holds_only_for_its_host_and_its_key() {
        let [key, other_key] = [b"one", b"two"].map(|key| derive_gossip_proof_key(key));
        let [host, other_host] = [1, 2].map(|fill| Fingerprint([fill; 16]));
        let proofs = [GossipKeyProof::new(&key, host)];
        assert!(has_valid_proof(host, &proofs, &key));
        assert!(!has_valid_proof(other_host, &proofs, &key));
        assert!(!has_valid_proof(host, &proofs, &other_key));
        assert!(!has_valid_proof(host, &[], &key));
    }

    #[test]
    fn key_exchange_is_post_quantum_unless_the_build_has_ring() {
        let groups = single_suite_provider().kx_groups.clone();
        let names = Vec::from_iter(groups.iter().map(|group| group.name()));
        let is_post_quantum = names[0] == rustls::NamedGroup::X25519MLKEM768;
        assert_eq!(is_post_quantum, !cfg!(feature = "ring"));
        assert!(names.contains(&rustls::NamedGroup::X25519));
    }

    /// Hosts of different versions must derive the same values. The expected ones come from
    /// Python's `hmac` and OpenSSL.
    #[test]
    fn derived_values_are_stable() {
        let key = derive_gossip_proof_key(b"0123456789abcdef");
        assert_eq!(key.0[..8], [166, 102, 163, 97, 232, 100, 142, 245]);
        let fingerprint = KeyPair::new(&TunnelKey([7; 32])).fingerprint;
        assert_eq!(fingerprint.to_string(), "324be2dea8bc44461b0233e51fa48902");
        assert_eq!(
            GossipKeyProof::new(&key, fingerprint).0[..8],
            [114, 14, 93, 104, 69, 253, 3, 0]
        );
    }
}
