//! A server certificate that `openssl` creates, signed by its own certificate authority.

use std::{fs, io, net::TcpStream, path::Path, sync::Arc};

use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

use crate::tools;

/// A server's certificate and private key.
#[derive(Debug, Clone)]
pub struct Identity(Arc<ServerConfig>);

impl Identity {
    /// Creates the certificate for a server at that address, and writes it to the directory as `server.crt` and
    /// `server.key`, with `ca.crt` of its authority.
    ///
    /// # Panics
    /// When `openssl` is missing or fails.
    pub fn generate(directory: &Path, ip: &str) -> Self {
        let at = |name: &str| directory.join(name).display().to_string();
        let [ca, ca_key, cert, key] = ["ca.crt", "ca.key", "server.crt", "server.key"].map(at);
        let request =
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2";
        let create = |options: &str, files: &[&str]| {
            let words = request.split(' ').chain(options.split(' '));
            tools::run(&[&Vec::from_iter(words), files].concat());
        };
        create("-subj /CN=lab", &["-keyout", &ca_key, "-out", &ca]);
        let server = format!(
            "-subj /CN=server -addext subjectAltName=IP:{ip} -addext basicConstraints=critical,CA:FALSE"
        );
        create(
            &server,
            &[
                "-CA", &ca, "-CAkey", &ca_key, "-keyout", &key, "-out", &cert,
            ],
        );
        let read = |path: &str| fs::read(path).unwrap_or_else(|error| panic!("{path}: {error}"));
        let certificate = CertificateDer::from_pem_slice(&read(&cert)).expect("openssl wrote it");
        let key = PrivateKeyDer::from_pem_slice(&read(&key)).expect("openssl wrote it");

        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|builder| {
                builder
                    .with_no_client_auth()
                    .with_single_cert(vec![certificate], key)
            });
        Self(Arc::new(
            config.expect("certificate and key belong together"),
        ))
    }

    pub(crate) fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<StreamOwned<ServerConnection, TcpStream>> {
        let connection = ServerConnection::new(self.0.clone()).map_err(io::Error::other)?;
        Ok(StreamOwned::new(connection, stream))
    }
}
