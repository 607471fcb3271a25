//! Tests of the verification with the certificates in `tests/vectors/tls`.
//! `openssl verify -partial_chain` has the same results.

use std::fs;

use data_encoding::BASE64;
use rustls::{
    ServerConfig, SupportedProtocolVersion,
    pki_types::PrivateKeyDer,
    server::ResolvesServerCert,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use tokio::io::duplex;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;

pub(crate) fn vector(name: &str) -> CertificateDer<'static> {
    // Tests run in the directory of their crate.
    let der = fs::read(format!("tests/vectors/tls/{name}.der"));
    der.unwrap().into()
}

const HOST: &str = "intranet.example";

fn verify(
    trusted: &str,
    sent: &[&str],
    host: &str,
    names: ServerNameCheck,
    now: UnixTime,
) -> Result<(), Error> {
    let verifier = TrustedCertVerifier::new(vec![vector(trusted)], names).unwrap();
    let sent = Vec::from_iter(sent.iter().copied().map(vector));
    let name = ServerName::try_from(host).unwrap();
    let verified = verifier.verify_server_cert(&sent[0], &sent[1..], &name, &[], now);
    verified.map(drop)
}

/// Verifies at the current time, and summarises the result in one word.
fn result(trusted: &str, sent: &[&str], name: &str) -> &'static str {
    let names = ServerNameCheck::AlternativeOrCommon;
    match verify(trusted, sent, name, names, UnixTime::now()) {
        Ok(()) => "valid",
        Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => "name",
        Err(_) => "unknown",
    }
}

#[test]
fn private_certificates_are_verified_as_by_curl() {
    // A server's own certificate: marked as an authority or not, of version 1, and without its
    // issuer.
    for (own, host, expected) in [
        ("self-signed", HOST, "valid"),
        ("server", HOST, "valid"),
        ("v1", HOST, "valid"),
        ("v1", "shop.example", "name"),
        ("v1-issued", HOST, "valid"),
        ("localhost", "127.0.0.1", "valid"),
        // Alternative names replace the common name.
        ("self-signed-names", HOST, "valid"),
        ("self-signed-names", "other.example", "name"),
    ] {
        assert_eq!(result(own, &[own], host), expected, "{own} {host}");
    }
    // Certificates issued by a CA: one of version 1, and one where the issuer's name follows its
    // own.
    for (sent, host, expected) in [
        ("v1-issued", HOST, "valid"),
        ("v1-issued", "authority", "name"),
        ("named-issuer", HOST, "valid"),
        ("named-issuer", "authority", "name"),
        ("v1", HOST, "unknown"),
        // A wildcard common name, alongside an alternative name that is not a host.
        ("wildcard", "a.intranet.example", "valid"),
        ("wildcard", "intranet.example", "name"),
        ("wildcard", "a.b.intranet.example", "name"),
    ] {
        assert_eq!(
            result("authority", &[sent], host),
            expected,
            "{sent} {host}"
        );
    }
}

#[test]
fn certificates_without_a_trusted_issuer_are_rejected() {
    for (trusted, sent, host) in [
        // A self-signed certificate that contains the authority's.
        ("authority", "forged", HOST),
        ("self-signed-names", "self-signed", HOST),
        // Certificates that a server has issued.
        ("server", "server-issued", "other.example"),
        ("server", "v1-server-issued", "other.example"),
    ] {
        assert_eq!(result(trusted, &[sent], host), "unknown", "{sent}");
    }
    // An authority that may issue for another domain only.
    let chain = ["constrained-issued", "constrained"];
    assert_eq!(result("authority", &chain, HOST), "name");
    assert_eq!(result("constrained", &chain[..1], HOST), "name");
}

#[test]
fn period_and_name_of_a_trusted_certificate_are_checked() {
    let verify = |names, now| verify("server", &["server"], HOST, names, now);
    let error_at = |seconds| {
        let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
        verify(ServerNameCheck::AlternativeOrCommon, now).unwrap_err()
    };
    assert_eq!(error_at(1), CertificateError::NotValidYet.into());
    // The year 2200.
    assert_eq!(error_at(7_258_118_400), CertificateError::Expired.into());
    assert!(verify(ServerNameCheck::Alternative, UnixTime::now()).is_err());
}

/// A handshake with a server that has the certificate `v1`, and this key.
async fn handshake(key: &str, version: &'static SupportedProtocolVersion) -> Result<(), String> {
    let provider = Arc::new(crate::crypto_provider());
    let key = PrivateKeyDer::try_from(vector(key).to_vec()).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let certified = CertifiedKey::new(vec![vector("v1")], key);
    let resolver: Arc<dyn ResolvesServerCert> = Arc::new(SingleCertAndKey::from(certified));
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    let client = client_config(vec![vector("v1")], ServerNameCheck::AlternativeOrCommon);
    let connector = TlsConnector::from(Arc::new(client.unwrap().with_no_client_auth()));
    let (near, far) = duplex(1 << 16);
    let acceptor = TlsAcceptor::from(Arc::new(server));
    let name = ServerName::try_from(HOST).unwrap();
    let (connected, _) = tokio::join!(connector.connect(name, near), acceptor.accept(far));
    connected.map(drop).map_err(|error| error.to_string())
}

#[tokio::test]
async fn server_must_have_the_key_of_its_certificate() {
    for version in [&TLS12, &TLS13] {
        assert_eq!(handshake("v1.key", version).await, Ok(()));
        let error = handshake("localhost.key", version).await.unwrap_err();
        assert!(error.contains("BadSignature"), "{error}");
    }
}

#[test]
fn ssl_cert_variables_replace_the_default_paths() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    let certificates = ["authority", "server", "v1", "wildcard"].map(vector);
    let names = ["file", "directory/a", "own-file", "own-directory/a"];
    fs::create_dir(at("directory")).unwrap();
    fs::create_dir(at("own-directory")).unwrap();
    for (name, certificate) in names.iter().zip(&certificates) {
        let text = BASE64.encode(certificate);
        let pem = format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
        fs::write(at(name), pem).unwrap();
    }
    fs::write(at("key"), "secret").unwrap();
    let loaded = |file: &str, directory: &str| {
        let value = |name: &str| {
            if name.is_empty() {
                name.into()
            } else {
                at(name).into()
            }
        };
        let named = RootCertPaths::from_env_variables(|variable| match variable {
            "SSL_CERT_FILE" => Some(value(file)),
            "SSL_CERT_DIR" => Some(value(directory)),
            _ => None,
        });
        let default = RootCertPaths {
            file: Some(at("file")),
            directories: vec![at("directory")],
        };
        let loaded = load_roots(&named, default).map_err(|error| error.to_string())?;
        let files = names.iter().zip(&certificates);
        let files = files.filter(|(_, certificate)| loaded.contains(certificate));
        Ok::<_, String>(Vec::from_iter(files.map(|(name, _)| *name)))
    };
    for (file, directory, expected) in [
        ("", "", ["file", "directory/a"]),
        ("own-file", "", ["directory/a", "own-file"]),
        ("", "own-directory", ["file", "own-directory/a"]),
        ("own-file", "own-directory", ["own-file", "own-directory/a"]),
    ] {
        assert_eq!(loaded(file, directory).unwrap(), expected);
    }
    // A wrong path is an error, although the system has certificates.
    for file in ["missing", "key"] {
        let error = loaded(file, "").unwrap_err();
        assert!(error.starts_with("SSL_CERT_FILE "), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn pinned_certificate_is_the_only_one_accepted() {
    let (names, now) = (ServerNameCheck::Pinned, UnixTime::now());
    let accepts = |pinned, sent| verify(pinned, &[sent], "elsewhere", names, now).is_ok();
    assert!(accepts("localhost", "localhost"));
    assert!(!accepts("localhost", "server") && !accepts("authority", "localhost"));
}
