//! Address, TLS settings and headers for the API server, from a service account or a kubeconfig.

use std::{fmt, sync::Arc};

use hyper::{HeaderMap, header::HeaderValue};
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName},
};
use zeroize::Zeroizing;

use net::{
    client_cert,
    connector::Address,
    trusted_certs::{self, ServerNameCheck},
};

/// Maximum size of a kubeconfig or a certificate file, in bytes.
pub(super) const FILE_BYTES_MAX: u64 = 4 << 20;

/// The connection settings and credentials for a cluster, as last read from the files.
pub(super) struct ClusterCredentials {
    pub(super) server: Address,
    /// Prefix of all request paths, without a trailing slash.
    pub(super) path: String,
    /// TLS settings; `None` for plain HTTP.
    pub(super) tls: Option<TlsSettings>,
    /// Credentials, as headers of each request.
    pub(super) headers: HeaderMap,
}

/// Trusted certificates, and the name for which the server's certificate must be valid.
pub(super) struct TlsSettings {
    pub(super) config: Arc<ClientConfig>,
    pub(super) name: ServerName<'static>,
}

/// Builds the `Authorization` header value for a token. `source` names its origin in errors.
pub(super) fn bearer_header(source: &dyn fmt::Display, token: &str) -> Result<HeaderValue, String> {
    if token.trim().is_empty() {
        return Err(format!("{source}: the token is empty"));
    }
    let text = Zeroizing::new(format!("Bearer {}", token.trim()));
    // The error must not contain any part of the token.
    let mut value = HeaderValue::from_str(&text)
        .map_err(|_| format!("{source} contains more than one token"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// A client's certificates and key.
pub(super) type ClientIdentity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// TLS settings for a server with this name.
pub(super) fn build_tls_settings(
    trusted: Vec<CertificateDer<'static>>,
    identity: Option<ClientIdentity>,
    name: &str,
) -> Result<TlsSettings, String> {
    let config = trusted_certs::client_config(trusted, ServerNameCheck::Alternative);
    let config = config.map_err(|error| format!("certificate authority: {error}"))?;
    let config = match identity {
        None => config.with_no_client_auth(),
        Some((chain, key)) => client_cert::with_client_cert(config, chain, key)
            .map_err(|error| format!("client-certificate with client-key: {error}"))?,
    };
    Ok(TlsSettings {
        config: Arc::new(config),
        name: ServerName::try_from(name.to_owned())
            .map_err(|_| "server: its host, or tls-server-name, is not a valid name")?,
    })
}
