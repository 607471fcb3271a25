//! TLS for the API. The certificate and key come from files, which are reloaded when they change.
//!
//! If the new certificate and key are invalid or do not match, the previous pair stays in use. A
//! mismatch is often temporary, because the two files are renewed one after the other. Until a
//! valid pair has been loaded, all connections are refused rather than served in plain text.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use problem::{Problem, ProblemReporter};
use rustls::ServerConfig;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tracing::{debug, info};

use net::pem::{self, PemError};
use sys::files::{file_watcher::FileWatcher, user_file};

/// A certificate and its key, as PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The file with the certificate and its intermediate certificates (`SIDECAR_API_TLS_CERT`).
    pub certificate: PathBuf,
    /// The file with the private key (`SIDECAR_API_TLS_KEY`).
    pub key: PathBuf,
}

/// Maximum size of a certificate or key file, in bytes.
const PEM_FILE_BYTES_MAX: u64 = 1 << 20;
/// Timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// First byte of a TLS handshake.
const HANDSHAKE_RECORD_TYPE: u8 = 22;
/// Response to a client that does not begin a TLS handshake.
const TLS_REQUIRED_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\n\
    Connection: close\r\nContent-Length: 86\r\n\r\n\
    {\"message\":\"this port requires TLS: use https:// instead of http://\",\"status\":\"error\"}";

/// Encrypts accepted connections.
#[derive(Debug, Clone)]
pub struct TlsTerminator {
    config_rx: watch::Receiver<Option<Arc<ServerConfig>>>,
}

impl TlsTerminator {
    /// Returns the terminator, and the reloader that provides its certificate.
    pub fn new() -> (Self, CertificateReloader) {
        let (config_tx, config_rx) = watch::channel(None);
        (Self { config_rx }, CertificateReloader { config_tx })
    }

    /// Performs the TLS handshake; `None` if it fails.
    pub(super) async fn accept(&self, stream: TcpStream) -> Option<TlsStream<TcpStream>> {
        let config = self.config_rx.borrow().clone()?;
        let handshake = async {
            let mut first = [0];
            if stream.peek(&mut first).await.ok()? == 1 && first[0] != HANDSHAKE_RECORD_TYPE {
                let mut stream = stream;
                // Read the request first: closing a socket with unread data resets it, and the
                // client would lose the response.
                let _ = stream.read(&mut [0; 4096]).await;
                // Ignore errors: they mean that the client has disconnected.
                let _ = stream.write_all(TLS_REQUIRED_RESPONSE).await;
                let _ = stream.shutdown().await;
                return None;
            }
            let accepted = TlsAcceptor::from(config).accept(stream).await;
            accepted
                .inspect_err(|error| debug!(%error, "TLS with an API client failed"))
                .ok()
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .ok()?
    }
}

/// Reads the certificate files and provides the newest valid pair.
#[derive(Debug)]
pub struct CertificateReloader {
    config_tx: watch::Sender<Option<Arc<ServerConfig>>>,
}

impl CertificateReloader {
    /// Loads the certificate and key, and reloads them whenever the files change or `reloads_rx`
    /// requests it.
    pub async fn watch_files(self, files: TlsFiles, reloads_rx: watch::Receiver<u64>) {
        let paths = [&files.certificate, &files.key];
        let mut watcher = FileWatcher::new(&paths).with_reload_trigger(reloads_rx);
        let mut reporter = ProblemReporter::default();
        loop {
            watcher.changed().await;
            let wanted = files.clone();
            match sys::task::run_blocking_work(move || load_server_config(&wanted)).await {
                Ok(config) => {
                    let is_first = self.config_tx.borrow().is_none();
                    self.config_tx.send_replace(Some(Arc::new(config)));
                    reporter.replace_problems(None);
                    let certificate = files.certificate.display();
                    if is_first {
                        info!(%certificate, "the API uses TLS");
                    } else {
                        info!(%certificate, "API certificate reloaded");
                    }
                }
                Err(error) => {
                    let effect = if self.config_tx.borrow().is_some() {
                        "the previous certificate stays in use"
                    } else {
                        "the API rejects all requests until it can be read; everything else works"
                    };
                    let problem =
                        Problem::warning("api", "cannot load TLS for the API").with_cause(error);
                    let remedy =
                        format!("correct SIDECAR_API_TLS_CERT and SIDECAR_API_TLS_KEY; {effect}");
                    reporter.replace_problems([problem.with_remedy(remedy)]);
                }
            }
        }
    }
}

/// Loads the certificate and key.
///
/// # Errors
/// Returns a message that names the invalid file and the reason. It never contains any part of a
/// key.
fn load_server_config(files: &TlsFiles) -> Result<ServerConfig, String> {
    let (certificate, key) = (&files.certificate, &files.key);
    let chain = read_pem_file(certificate, pem::parse_certificates)?;
    let parsed = read_pem_file(key, pem::parse_private_key)?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(net::crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_no_client_auth()
        .with_single_cert(chain, parsed)
        .map_err(|error| {
            let (certificate, key) = (certificate.display(), key.display());
            format!("{certificate} with {key}: {error}")
        })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

fn read_pem_file<T>(
    path: &Path,
    parse: impl Fn(&[u8]) -> Result<T, PemError>,
) -> Result<T, String> {
    let text = user_file::read_pem(path, PEM_FILE_BYTES_MAX);
    let text = text.map_err(|error| format!("{}: {error}", path.display()))?;
    parse(text.as_bytes()).map_err(|error| format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn loads_pem_files_with_non_utf8_attributes() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, label: &str, der: &[u8]| {
            let path = directory.path().join(name);
            let text = data_encoding::BASE64.encode(der);
            let pem = format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n");
            let name = b"    friendlyName: Schl\xfcssel f\xfcr web\n";
            fs::write(&path, [name, pem.as_bytes()].concat()).unwrap();
            path
        };
        let certificate = include_bytes!("../../../../base/net/tests/vectors/tls/localhost.der");
        let key = include_bytes!("../../../../base/net/tests/vectors/tls/localhost.key.der");
        let files = TlsFiles {
            certificate: write("web.crt", "CERTIFICATE", certificate),
            key: write("web.key", "PRIVATE KEY", key),
        };
        assert_eq!(load_server_config(&files).err(), None);
    }
}
