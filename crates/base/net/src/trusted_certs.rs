//! Verifies servers against trusted certificates, as OpenSSL, `curl --cacert` and kubectl do.
//!
//! rustls enforces the rules for public certificates. Private certificates often break those rules,
//! yet work with all other programs on the host. This module therefore also accepts:
//! - a server whose own certificate is in the trust store, whatever its CA flag and issuer;
//! - X.509 version 1 certificates, as `openssl x509 -req` creates them;
//! - for health checks, a host name that matches the certificate's common name.
//!
//! rustls verifies everything else. It does not check whether a CA has expired.

use std::{
    env,
    ffi::OsString,
    io, iter,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
    client::{
        WantsClientCert, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{
        WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
        verify_tls13_signature_with_raw_key,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use rustls_native_certs::{CertificateResult, ErrorKind, load_certs_from_paths};

use crate::certificate::Certificate;
use sys::process::descriptors::is_caused_by_resource_exhaustion;

/// Which names in a certificate are matched against the server's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerNameCheck {
    /// Only the subject alternative names, as in Go programs.
    Alternative,
    /// The subject alternative names, or the common name if there are none, as in curl.
    AlternativeOrCommon,
    /// No name check, but the server must present one of the trusted certificates itself, whatever
    /// its issuer and validity period. This is for the local agent, whose certificate names the
    /// address that other hosts use, not the loopback address.
    Pinned,
}

/// Locations of root certificates.
#[derive(Debug, Default)]
struct RootCertPaths {
    file: Option<PathBuf>,
    directories: Vec<PathBuf>,
}

impl RootCertPaths {
    /// Reads the locations from `SSL_CERT_FILE` and `SSL_CERT_DIR`. An empty variable counts as
    /// unset.
    fn from_env_variables(variable: impl Fn(&str) -> Option<OsString>) -> Self {
        let set = |name| variable(name).filter(|value| !value.is_empty());
        let directories = set("SSL_CERT_DIR").unwrap_or_default();
        let directories = env::split_paths(&directories);
        Self {
            file: set("SSL_CERT_FILE").map(PathBuf::from),
            directories: directories
                .filter(|directory| !directory.as_os_str().is_empty())
                .collect(),
        }
    }

    fn system_defaults() -> Self {
        // `openssl_probe` does not know the macOS path.
        let on_macos = || cfg!(target_os = "macos").then(|| "/etc/ssl/cert.pem".into());
        Self {
            file: openssl_probe::probe().cert_file.or_else(on_macos),
            directories: openssl_probe::candidate_cert_dirs()
                .map(Path::to_owned)
                .collect(),
        }
    }

    fn append_certificates_to(&self, loaded: &mut CertificateResult) {
        let file = load_certs_from_paths(self.file.as_deref(), None);
        let directories = self.directories.iter();
        let directories = directories.map(|path| load_certs_from_paths(None, Some(path)));
        for more in iter::once(file).chain(directories) {
            loaded.certs.extend(more.certs);
            loaded.errors.extend(more.errors);
        }
    }
}

/// Loads the system's root certificates. As in OpenSSL, curl and Go, `SSL_CERT_FILE` overrides the
/// default file and `SSL_CERT_DIR` the default directory. Blocks.
///
/// # Errors
/// If no certificate is found, if the variables are set but point to no certificate, or if file
/// descriptors have run out.
pub fn load_system_roots() -> io::Result<Vec<CertificateDer<'static>>> {
    let named = RootCertPaths::from_env_variables(|name| env::var_os(name));
    load_roots(&named, RootCertPaths::system_defaults())
}

fn load_roots(
    named: &RootCertPaths,
    mut default: RootCertPaths,
) -> io::Result<Vec<CertificateDer<'static>>> {
    let is_named = named.file.is_some() || !named.directories.is_empty();
    let mut loaded = CertificateResult::default();
    named.append_certificates_to(&mut loaded);
    if !is_named || !loaded.certs.is_empty() {
        if named.file.is_some() {
            default.file = None;
        }
        if !named.directories.is_empty() {
            default.directories.clear();
        }
        default.append_certificates_to(&mut loaded);
    }
    // Fail if file descriptors ran out while loading. Continuing would leave some certificates
    // missing for the life of this process.
    let is_exhaustion =
        |error: &rustls_native_certs::Error| is_caused_by_resource_exhaustion(error);
    if let Some(at) = loaded.errors.iter().position(is_exhaustion) {
        return Err(io::Error::other(loaded.errors.swap_remove(at)));
    }
    if loaded.certs.is_empty() {
        let why = loaded.errors.first().map(|error| match &error.kind {
            // Omit the parser's message: it quotes the file, which may contain a private key.
            ErrorKind::Pem(_) => format!(": {}", error.context),
            _ => format!(": {error}"),
        });
        let why = why.unwrap_or_default();
        return Err(io::Error::other(if is_named {
            format!("SSL_CERT_FILE and SSL_CERT_DIR point to no certificate{why}")
        } else {
            format!("this system has no root certificates{why}; set SSL_CERT_FILE")
        }));
    }
    // Remove duplicates: the directories contain symlinks, and the bundle file itself.
    loaded.certs.sort_unstable_by(|a, b| a.cmp(b));
    loaded.certs.dedup();
    Ok(loaded.certs)
}

/// Settings for a client that trusts these certificates.
///
/// # Errors
/// When none of them is valid, or TLS cannot be set up.
pub fn client_config(
    certificates: Vec<CertificateDer<'static>>,
    names: ServerNameCheck,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, String> {
    let verifier = Arc::new(TrustedCertVerifier::new(certificates, names)?);
    let builder = ClientConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = builder.dangerous();
    Ok(builder.with_custom_certificate_verifier(verifier))
}

/// Accepts servers with a trusted certificate, or one that a trusted authority has issued.
#[derive(Debug)]
struct TrustedCertVerifier {
    certificates: Vec<CertificateDer<'static>>,
    /// Verifier for certificates issued by the trusted CAs; `None` if no trusted certificate is a
    /// CA.
    webpki: Option<Arc<WebPkiServerVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
    names: ServerNameCheck,
}

impl TrustedCertVerifier {
    fn new(
        certificates: Vec<CertificateDer<'static>>,
        names: ServerNameCheck,
    ) -> Result<Self, String> {
        let parsed: Vec<_> = certificates
            .iter()
            .map(|der| Certificate::parse(der))
            .collect();
        // Use only CA certificates as roots, so that the key of a trusted server certificate cannot
        // be used to impersonate other servers. Certificates that cannot be parsed here are passed
        // on for rustls to judge.
        let authorities = certificates.iter().zip(&parsed);
        let authorities =
            authorities.filter(|(_, parsed)| parsed.as_ref().is_none_or(Certificate::is_ca));
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.map(|(der, _)| der.clone()));
        if roots.is_empty() && parsed.iter().all(Option::is_none) {
            return Err("no certificate in it".to_owned());
        }
        let provider = Arc::new(crate::crypto_provider());
        let algorithms = provider.signature_verification_algorithms;
        let web = (!roots.is_empty())
            .then(|| WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build());
        Ok(Self {
            certificates,
            webpki: web.transpose().map_err(|error| error.to_string())?,
            algorithms,
            names,
        })
    }

    /// Whether the certificate is trusted without asking rustls: it is in the trust store, or is a
    /// version 1 certificate issued by a trusted CA.
    fn is_trusted_without_webpki(
        &self,
        der: &CertificateDer<'_>,
        certificate: &Certificate,
        now: UnixTime,
    ) -> bool {
        let is_issuer = |issuer: &Certificate| {
            issuer.is_ca()
                && issuer.check_validity_period(now).is_ok()
                && certificate.is_issued_by(issuer, self.algorithms.all)
        };
        let mut trusted = self.certificates.iter();
        self.certificates.contains(der)
            || certificate.is_x509_v1()
                && trusted.any(|der| Certificate::parse(der).as_ref().is_some_and(is_issuer))
    }

    /// Whether a CA in the server's chain has name constraints. This matters when matching the
    /// common name, because rustls does not check that name against the constraints.
    fn has_name_constraints(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let sent = iter::once(end_entity).chain(intermediates);
        let sent: Option<Vec<_>> = sent.map(|der| Certificate::parse(der)).collect();
        // If a certificate cannot be parsed, err on the safe side and assume that the chain has
        // constraints.
        let Some(sent) = sent else { return true };
        let is_above = |issuer: &Certificate| {
            issuer.has_name_constraints()
                && sent.iter().any(|below| below.issuer() == issuer.subject())
        };
        let mut trusted = self.certificates.iter();
        sent[1..].iter().any(is_above)
            || trusted.any(|der| Certificate::parse(der).as_ref().is_some_and(is_above))
    }
}

impl ServerCertVerifier for TrustedCertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.names == ServerNameCheck::Pinned {
            // The handshake still proves that the server has the certificate's private key.
            return match self.certificates.contains(end_entity) {
                true => Ok(ServerCertVerified::assertion()),
                false => Err(CertificateError::ApplicationVerificationFailure.into()),
            };
        }
        let certificate = Certificate::parse(end_entity);
        let trusted = certificate.as_ref();
        let trusted = trusted
            .filter(|certificate| self.is_trusted_without_webpki(end_entity, certificate, now));
        let verified = if let Some(certificate) = trusted {
            certificate.check_validity_period(now)?;
            if !certificate.allows_server_auth() {
                return Err(CertificateError::InvalidPurpose.into());
            }
            verify_name(end_entity, certificate, server_name)
        } else if let Some(web) = &self.webpki {
            web.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
        } else {
            Err(CertificateError::UnknownIssuer.into())
        };
        match verified {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.names == ServerNameCheck::AlternativeOrCommon
                && certificate
                    .as_ref()
                    .is_some_and(|certificate| certificate.has_common_name(server_name))
                && !self.has_name_constraints(end_entity, intermediates) =>
            {
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(certificate) = Certificate::parse(cert).filter(Certificate::is_x509_v1) else {
            return verify_tls12_signature(message, cert, dss, &self.algorithms);
        };
        let mut schemes = self.algorithms.mapping.iter();
        let scheme = schemes.find(|(scheme, _)| *scheme == dss.scheme);
        let has_signed =
            |algorithm: &_| certificate.verifies_signature(*algorithm, message, dss.signature());
        if scheme.is_some_and(|(_, algorithms)| algorithms.iter().any(has_signed)) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = Certificate::parse(cert).filter(Certificate::is_x509_v1);
        match certificate.and_then(|certificate| certificate.public_key()) {
            Some(key) => verify_tls13_signature_with_raw_key(message, &key, dss, &self.algorithms),
            None => verify_tls13_signature(message, cert, dss, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Checks `server_name` against the certificate's subject alternative names.
fn verify_name(
    der: &CertificateDer<'_>,
    certificate: &Certificate,
    server_name: &ServerName<'_>,
) -> Result<ServerCertVerified, Error> {
    if certificate.is_x509_v1() {
        return Err(CertificateError::NotValidForNameContext {
            expected: server_name.to_owned(),
            presented: Vec::new(),
        }
        .into());
    }
    verify_server_name(&ParsedCertificate::try_from(der)?, server_name)?;
    Ok(ServerCertVerified::assertion())
}

#[cfg(test)]
pub(crate) mod tests;
