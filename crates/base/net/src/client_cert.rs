//! Client certificates for TLS connections.
//!
//! Validating the certificate is left to the server. rustls would reject an X.509 version 1
//! certificate, such as `openssl x509 -req` creates. The Docker daemon, the Kubernetes API server
//! and their usual clients accept those, so this module does too.

use std::sync::Arc;

use rustls::{
    ClientConfig, ConfigBuilder, Error, InconsistentKeys,
    client::WantsClientCert,
    pki_types::{CertificateDer, PrivateKeyDer},
    sign::{CertifiedKey, SingleCertAndKey},
};

use crate::certificate::Certificate;

/// Reason why a client certificate and its key cannot be used. The error never quotes their
/// contents.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ClientCertError {
    /// The first certificate's public key does not match the private key.
    #[error("the private key does not match the certificate")]
    KeyMismatch,
    /// The certificate or key is corrupt, or uses an unsupported algorithm.
    #[error(transparent)]
    Unusable(Error),
}

/// Finishes a TLS client configuration with a client certificate chain and the leaf's private key.
///
/// # Errors
/// If the certificate or key is invalid, or they do not match.
pub fn with_client_cert(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, ClientCertError> {
    let key = builder.crypto_provider().key_provider.load_private_key(key);
    let certified = CertifiedKey::new(chain, key.map_err(ClientCertError::Unusable)?);
    require_matching_key(&certified)?;
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified))))
}

fn require_matching_key(certified: &CertifiedKey) -> Result<(), ClientCertError> {
    let certificate = certified
        .cert
        .first()
        .and_then(|der| Certificate::parse(der));
    let public_key = certificate.and_then(|certificate| certificate.public_key());
    match public_key.zip(certified.key.public_key()) {
        Some((of_certificate, of_key)) if of_certificate == of_key => Ok(()),
        Some(_) => Err(ClientCertError::KeyMismatch),
        // A public key could not be extracted here. Let rustls compare the keys, since it can parse
        // some malformed certificates.
        None => certified.keys_match().map_err(|error| match error {
            Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => ClientCertError::KeyMismatch,
            error => ClientCertError::Unusable(error),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trusted_certs::{ServerNameCheck, client_config, tests::vector};

    fn config(certificate: CertificateDer<'static>, key: &str) -> Result<bool, ClientCertError> {
        let builder = client_config(vec![vector("root")], ServerNameCheck::Alternative).unwrap();
        let key = PrivateKeyDer::try_from(vector(key).to_vec()).unwrap();
        let config = with_client_cert(builder, vec![certificate], key)?;
        Ok(config.client_auth_cert_resolver.has_certs())
    }

    #[test]
    fn certificates_of_versions_1_and_3_need_their_own_key() {
        for (certificate, key, other_key) in [
            ("v1", "v1.key", "localhost.key"),
            ("localhost", "localhost.key", "v1.key"),
        ] {
            assert_eq!(config(vector(certificate), key), Ok(true));
            let mismatch = config(vector(certificate), other_key);
            assert_eq!(mismatch, Err(ClientCertError::KeyMismatch));
        }
    }

    #[test]
    fn damaged_certificate_is_rejected() {
        let truncated = vector("v1")[..100].to_vec();
        let outcome = config(truncated.into(), "v1.key");
        assert!(matches!(outcome, Err(ClientCertError::Unusable(_))));
    }
}
