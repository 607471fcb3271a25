//! Both ends of a TLS connection in tests, with the certificates in `tests/vectors/tls` of this
//! crate.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::sync::Arc;

use crate::{connector::Dialer, resolver::Resolver};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer},
};
use tokio_rustls::TlsAcceptor;

/// Returns a dialer that trusts only the test root CA.
pub fn dialer_trusting_test_ca() -> Dialer {
    let root = include_bytes!("../tests/vectors/tls/root.der");
    let root = CertificateDer::from(&root[..]);
    Dialer::with_root_certificates(Resolver::default(), vec![root]).unwrap()
}

/// Returns a TLS acceptor whose certificate for 127.0.0.1 is issued by the test root CA.
pub fn acceptor(protocol: &[u8]) -> TlsAcceptor {
    let certificate = include_bytes!("../tests/vectors/tls/localhost.der");
    let key = include_bytes!("../tests/vectors/tls/localhost.key.der");
    let mut config = ServerConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from(&certificate[..])],
            PrivateKeyDer::try_from(&key[..]).unwrap(),
        )
        .unwrap();
    config.alpn_protocols = vec![protocol.to_vec()];
    TlsAcceptor::from(Arc::new(config))
}
