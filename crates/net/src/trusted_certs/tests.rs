//! Tests of the verification with the certificates in `tests/vectors/tls`. `openssl verify -partial_chain` has the same
//! results.

use std::{fs, slice};

use data_encoding::BASE64;
use rustls::{
    ServerConfig,
    pki_types::PrivateKeyDer,
    server::ResolvesServerCert,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use tokio::io::duplex;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;

macro_rules! vector {
    ($name:literal) => {
        CertificateDer::from(
            &include_bytes!(concat!("../../tests/vectors/tls/", $name, ".der"))[..],
        )
    };
}

const HOST: &str = "intranet.example";

fn verify(
    trusted: CertificateDer<'static>,
    sent: &[CertificateDer<'static>],
    name: &str,
    names: ValidNames,
    now: UnixTime,
) -> Result<(), Error> {
    let verifier = TrustedCertVerifier::new(vec![trusted], names).unwrap();
    let name = ServerName::try_from(name).unwrap();
    let verified = verifier.verify_server_cert(&sent[0], &sent[1..], &name, &[], now);
    verified.map(drop)
}

/// The result at the present time, in a word.
fn result(
    trusted: CertificateDer<'static>,
    sent: &[CertificateDer<'static>],
    name: &str,
) -> &'static str {
    let names = ValidNames::AlternativeOrCommon;
    match verify(trusted, sent, name, names, UnixTime::now()) {
        Ok(()) => "valid",
        Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => "name",
        Err(_) => "unknown",
    }
}

#[test]
fn private_certificates_are_verified_as_by_curl() {
    // A server's own certificate: marked as an authority or not, of version 1, and without its issuer.
    assert_eq!(
        result(vector!("self-signed"), &[vector!("self-signed")], HOST),
        "valid"
    );
    assert_eq!(
        result(vector!("server"), &[vector!("server")], HOST),
        "valid"
    );
    assert_eq!(result(vector!("v1"), &[vector!("v1")], HOST), "valid");
    assert_eq!(
        result(vector!("v1"), &[vector!("v1")], "shop.example"),
        "name"
    );
    assert_eq!(
        result(vector!("v1-issued"), &[vector!("v1-issued")], HOST),
        "valid"
    );
    assert_eq!(
        result(vector!("localhost"), &[vector!("localhost")], "127.0.0.1"),
        "valid"
    );

    // One that an authority has issued: of version 1, and with the issuer's name after its own.
    let issued = |sent, name| result(vector!("authority"), &[sent], name);
    assert_eq!(issued(vector!("v1-issued"), HOST), "valid");
    assert_eq!(issued(vector!("v1-issued"), "authority"), "name");
    assert_eq!(issued(vector!("named-issuer"), HOST), "valid");
    assert_eq!(issued(vector!("named-issuer"), "authority"), "name");
    assert_eq!(issued(vector!("v1"), HOST), "unknown");

    // A common name for a domain, beside an alternative name that is no host.
    assert_eq!(issued(vector!("wildcard"), "a.intranet.example"), "valid");
    assert_eq!(issued(vector!("wildcard"), "intranet.example"), "name");
    assert_eq!(issued(vector!("wildcard"), "a.b.intranet.example"), "name");

    // Alternative names replace the common name.
    let with_names = |name| {
        result(
            vector!("self-signed-names"),
            &[vector!("self-signed-names")],
            name,
        )
    };
    assert_eq!(with_names(HOST), "valid");
    assert_eq!(with_names("other.example"), "name");
}

#[test]
fn only_trusted_certificates_and_those_of_authorities_are_accepted() {
    // A self-signed certificate that contains the authority's.
    assert_eq!(
        result(vector!("authority"), &[vector!("forged")], HOST),
        "unknown"
    );
    assert_eq!(
        result(
            vector!("self-signed-names"),
            &[vector!("self-signed")],
            HOST
        ),
        "unknown"
    );
    // Certificates that a server has issued.
    let by_server = |sent| result(vector!("server"), &[sent], "other.example");
    assert_eq!(by_server(vector!("server-issued")), "unknown");
    assert_eq!(by_server(vector!("v1-server-issued")), "unknown");
    // An authority that may issue for another domain only.
    let chain = [vector!("constrained-issued"), vector!("constrained")];
    assert_eq!(result(vector!("authority"), &chain, HOST), "name");
    assert_eq!(result(vector!("constrained"), &chain[..1], HOST), "name");
}

#[test]
fn a_trusted_certificate_has_a_period_and_for_go_no_common_name() {
    let server = vector!("server");
    let verify = |names, now| verify(server.clone(), slice::from_ref(&server), HOST, names, now);
    let at = |seconds| UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
    let both = ValidNames::AlternativeOrCommon;
    assert_eq!(
        verify(both, at(1)),
        Err(CertificateError::NotValidYet.into())
    );
    // The year 2200.
    assert_eq!(
        verify(both, at(7_258_118_400)),
        Err(CertificateError::Expired.into())
    );
    assert!(verify(ValidNames::Alternative, UnixTime::now()).is_err());
}

/// A handshake with a server that has the certificate `v1`, and this key.
async fn handshake(
    key: &[u8],
    version: &'static rustls::SupportedProtocolVersion,
) -> Result<(), String> {
    let provider = Arc::new(ring::default_provider());
    let key = PrivateKeyDer::try_from(key.to_vec()).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let certified = CertifiedKey::new(vec![vector!("v1")], key);
    let resolver: Arc<dyn ResolvesServerCert> = Arc::new(SingleCertAndKey::from(certified));
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    let client = client_config(vec![vector!("v1")], ValidNames::AlternativeOrCommon);
    let connector = TlsConnector::from(Arc::new(client.unwrap().with_no_client_auth()));
    let (ours, theirs) = duplex(1 << 16);
    let acceptor = TlsAcceptor::from(Arc::new(server));
    let name = ServerName::try_from(HOST).unwrap();
    let (connected, _) = tokio::join!(connector.connect(name, ours), acceptor.accept(theirs));
    connected.map(drop).map_err(|error| error.to_string())
}

#[tokio::test]
async fn a_server_must_have_the_key_of_its_certificate() {
    for version in [&TLS12, &TLS13] {
        let own = include_bytes!("../../tests/vectors/tls/v1.key.der");
        assert_eq!(handshake(own, version).await, Ok(()));
        let other = include_bytes!("../../tests/vectors/tls/localhost.key.der");
        let error = handshake(other, version).await.unwrap_err();
        assert!(error.contains("BadSignature"), "{error}");
    }
}

#[test]
fn ssl_cert_file_replaces_the_file_and_ssl_cert_dir_the_directory() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    let certificates = [
        vector!("authority"),
        vector!("server"),
        vector!("v1"),
        vector!("wildcard"),
    ];
    let names = ["file", "directory/a", "own-file", "own-directory/a"];
    fs::create_dir(at("directory")).unwrap();
    fs::create_dir(at("own-directory")).unwrap();
    for (name, certificate) in names.iter().zip(&certificates) {
        let text = BASE64.encode(certificate);
        let pem = format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
        fs::write(at(name), pem).unwrap();
    }
    fs::write(at("key"), "secret").unwrap();
    let found = |file: &str, directory: &str| {
        let value = |name: &str| {
            if name.is_empty() {
                name.into()
            } else {
                at(name).into()
            }
        };
        let named = CertPaths::from_variables(|variable| match variable {
            "SSL_CERT_FILE" => Some(value(file)),
            "SSL_CERT_DIR" => Some(value(directory)),
            _ => None,
        });
        let default = CertPaths {
            file: Some(at("file")),
            directories: vec![at("directory")],
        };
        let found = load(&named, default).map_err(|error| error.to_string())?;
        let known = names.iter().zip(&certificates);
        let known = known.filter(|(_, certificate)| found.contains(certificate));
        Ok::<_, String>(Vec::from_iter(known.map(|(name, _)| *name)))
    };
    for (file, directory, expected) in [
        ("", "", ["file", "directory/a"]),
        ("own-file", "", ["directory/a", "own-file"]),
        ("", "own-directory", ["file", "own-directory/a"]),
        ("own-file", "own-directory", ["own-file", "own-directory/a"]),
    ] {
        assert_eq!(found(file, directory).unwrap(), expected);
    }
    // A wrong path is an error, although the system has certificates.
    for file in ["missing", "key"] {
        let error = found(file, "").unwrap_err();
        assert!(
            error.starts_with("SSL_CERT_FILE ") && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn pinned_certificate_is_the_only_one_accepted() {
    let name = ServerName::try_from("elsewhere").unwrap();
    let accepts = |pinned, presented: CertificateDer<'_>| {
        let verifier = TrustedCertVerifier::new(vec![pinned], ValidNames::Pinned).unwrap();
        let verified = verifier.verify_server_cert(&presented, &[], &name, &[], UnixTime::now());
        verified.is_ok()
    };
    assert!(accepts(vector!("localhost"), vector!("localhost")));
    assert!(!accepts(vector!("localhost"), vector!("server")));
    assert!(!accepts(vector!("authority"), vector!("localhost")));
}
