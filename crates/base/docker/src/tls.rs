//! TLS for the connection to a Docker daemon, using the same certificate files as the Docker CLI.
//!
//! This is separate from the TLS setup of health checks (`net::connector`), because a daemon has
//! its own certificate authority. The files are read for each connection, so renewed certificates
//! take effect at once.

use std::{io, path::Path, sync::Arc};

use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use net::{
    client_cert,
    pem::{self, PemError},
    trusted_certs::{self, ServerNameCheck},
};
use sys::files::user_file;

/// Maximum size of a certificate or key file, in bytes.
const PEM_FILE_BYTES_MAX: u64 = 1 << 20;

/// Starts TLS on a connection. The Docker daemon's certificate must be valid for `host`.
///
/// # Errors
/// Returns the problem with the files, or with the daemon's certificate.
pub(crate) async fn connect_tls(
    stream: TcpStream,
    host: &str,
    certificates: Option<&Path>,
) -> Result<TlsStream<TcpStream>, String> {
    let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
    let directory = certificates.map(Path::to_owned);
    // Load the configuration on a blocking thread, because it reads certificate files.
    let config = sys::task::spawn_blocking(move || load_client_config(directory.as_deref()))
        .await
        .map_err(|error| error.to_string())??;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(|error| error.to_string())
}

fn load_client_config(directory: Option<&Path>) -> Result<ClientConfig, String> {
    let trust =
        |certificates| trusted_certs::client_config(certificates, ServerNameCheck::Alternative);
    let Some(directory) = directory else {
        let system = trusted_certs::load_system_roots().map_err(|error| error.to_string())?;
        return Ok(trust(system)?.with_no_client_auth());
    };
    let ca = directory.join("ca.pem");
    let authorities =
        read_pem_file(&ca, pem::parse_ca_bundle)?.ok_or_else(|| missing_file_error(&ca))?;
    let builder = trust(authorities).map_err(|error| format!("{}: {error}", ca.display()))?;
    let (cert, key) = (directory.join("cert.pem"), directory.join("key.pem"));
    match (
        read_pem_file(&cert, pem::parse_certificates)?,
        read_pem_file(&key, pem::parse_private_key)?,
    ) {
        (None, None) => Ok(builder.with_no_client_auth()),
        (None, Some(_)) => Err(missing_file_error(&cert)),
        (Some(_), None) => Err(missing_file_error(&key)),
        (Some(chain), Some(private)) => client_cert::with_client_cert(builder, chain, private)
            .map_err(|error| format!("{} with {}: {error}", cert.display(), key.display())),
    }
}

fn missing_file_error(path: &Path) -> String {
    format!("{}: there is no such file", path.display())
}

/// Reads and parses a PEM file; `None` if it does not exist.
fn read_pem_file<T>(
    path: &Path,
    parse: impl Fn(&[u8]) -> Result<T, PemError>,
) -> Result<Option<T>, String> {
    let parsed = match user_file::read_pem(path, PEM_FILE_BYTES_MAX) {
        Ok(text) => parse(text.as_bytes()).map_err(|error| error.to_string()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => Err(error.to_string()),
    };
    let parsed = parsed.map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(Some(parsed))
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;
    use net::test_tls::acceptor;

    fn pem(label: &str, der: &[u8]) -> String {
        let text = data_encoding::BASE64.encode(der);
        format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
    }

    /// Connects to a server with a certificate of the test root, and returns its message.
    async fn connect(directory: &Path) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            // A client that does not trust the certificate closes the connection.
            if let Ok(mut stream) = acceptor(b"http/1.1").accept(stream).await {
                stream.write_all(b"hello").await.unwrap();
                stream.shutdown().await.unwrap();
            }
        });
        let stream = TcpStream::connect(address).await.unwrap();
        let mut stream = connect_tls(stream, "127.0.0.1", Some(directory)).await?;
        let mut greeting = String::new();
        stream.read_to_string(&mut greeting).await.unwrap();
        server.await.unwrap();
        Ok(greeting)
    }

    #[tokio::test]
    async fn reads_ca_and_client_certificate_from_cert_path() {
        let root = include_bytes!("../../net/tests/vectors/tls/root.der");
        let other = include_bytes!("../../net/tests/vectors/tls/localhost.der");
        let key = include_bytes!("../../net/tests/vectors/tls/localhost.key.der");
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text);

        let error = connect(directory.path()).await.unwrap_err();
        assert!(error.ends_with("ca.pem: there is no such file"), "{error}");
        write("ca.pem", "nothing").unwrap();
        let error = connect(directory.path()).await.unwrap_err();
        assert!(error.ends_with("ca.pem: no certificate in it"), "{error}");
        write("ca.pem", &pem("CERTIFICATE", root)).unwrap();
        assert_eq!(connect(directory.path()).await.unwrap(), "hello");

        write("cert.pem", &pem("CERTIFICATE", other)).unwrap();
        let error = connect(directory.path()).await.unwrap_err();
        assert!(error.ends_with("key.pem: there is no such file"), "{error}");
        write("key.pem", "secret").unwrap();
        let error = connect(directory.path()).await.unwrap_err();
        assert!(error.ends_with("key.pem: no private key in it"), "{error}");
        write("key.pem", &pem("PRIVATE KEY", key)).unwrap();
        assert_eq!(connect(directory.path()).await.unwrap(), "hello");

        // The server's own certificate, and an authority that has not issued it.
        write("ca.pem", &pem("CERTIFICATE", other)).unwrap();
        assert_eq!(connect(directory.path()).await.unwrap(), "hello");
        let authority = include_bytes!("../../net/tests/vectors/tls/authority.der");
        write("ca.pem", &pem("CERTIFICATE", authority)).unwrap();
        assert!(connect(directory.path()).await.is_err());
    }
}
