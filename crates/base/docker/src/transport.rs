//! Sends HTTP/1.1 requests to the Docker daemon, either over its socket or through the `docker`
//! CLI.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::{
    Method, Request,
    header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, USER_AGENT},
};
use net::{http_connection::HttpConnection, interfaces::source_address_for, resolver::Resolver};
use serde_json::Value;
use tokio::net::{TcpStream, UnixStream};

use crate::{
    command_line::{self, CliConnectionPool},
    endpoint::{DaemonEndpoint, Encryption},
    error::{DaemonError, with_timeout},
    response::Response,
    stale_mount::is_stale_bind_mount,
    tls,
};

/// Idle time after which the kernel sends keepalive probes on a TCP connection to the Docker
/// daemon.
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub(crate) enum Transport {
    /// Connects directly to the daemon's socket, with a new connection for each request.
    Socket {
        endpoint: DaemonEndpoint,
        resolver: Resolver,
    },
    CommandLine(Arc<CliConnectionPool>),
}

/// The body of a request.
pub(crate) enum RequestBody {
    None,
    Json(Value),
    Tar(Vec<u8>),
}

impl Transport {
    /// Sends one request, and returns a successful response with its body unread. Boxed, to keep
    /// the futures of its many callers small.
    pub(crate) fn send<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        request_body: RequestBody,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Response, DaemonError>> {
        let exchange = async move {
            let request = self.build_request(method, path, request_body)?;
            let ((head, body), lease) = match self {
                Self::Socket { endpoint, resolver } => {
                    let mut connection = connect(endpoint, resolver).await?;
                    (connection.send(request).await?, None)
                }
                Self::CommandLine(command_line) => {
                    let (response, lease) = command_line.send(request).await?;
                    (response, Some(lease))
                }
            };
            Ok(Response {
                head,
                body,
                timeout,
                pooled_connection: lease,
            })
        };
        Box::pin(async move {
            with_timeout(timeout, exchange)
                .await?
                .error_for_status(path)
                .await
        })
    }

    /// Whether the Docker daemon is known to be at an address of this host.
    pub(crate) async fn is_daemon_local(&self) -> Result<bool, DaemonError> {
        let Self::Socket { endpoint, resolver } = self else {
            return Ok(false);
        };
        let DaemonEndpoint::Tcp { host, port, .. } = endpoint else {
            return Ok(true);
        };
        let is_own = |ip: IpAddr| {
            ip.is_loopback() || ip.is_unspecified() || source_address_for(ip) == Some(ip)
        };
        let addresses = resolver.lookup_socket_addresses(host, *port).await?;
        Ok(addresses.iter().all(|address| is_own(address.ip())))
    }

    fn build_request(
        &self,
        method: Method,
        path: &str,
        request_body: RequestBody,
    ) -> Result<Request<Full<Bytes>>, DaemonError> {
        let authority = match self {
            Self::Socket { endpoint, .. } => endpoint.authority(),
            Self::CommandLine(_) => command_line::HOST_HEADER_VALUE.to_owned(),
        };
        let head = Request::builder()
            .method(&method)
            .uri(path)
            .header(HOST, authority.as_bytes())
            .header(USER_AGENT, concat!("sidecar/", env!("CARGO_PKG_VERSION")));
        let (head, body) = match request_body {
            RequestBody::None if method == Method::POST => {
                (head.header(CONTENT_LENGTH, "0"), Vec::new())
            }
            RequestBody::None => (head, Vec::new()),
            RequestBody::Json(document) => (
                head.header(CONTENT_TYPE, "application/json"),
                document.to_string().into_bytes(),
            ),
            RequestBody::Tar(archive) => (head.header(CONTENT_TYPE, "application/x-tar"), archive),
        };
        head.body(body.into()).map_err(|error| {
            DaemonError::Connect(io::Error::new(io::ErrorKind::InvalidInput, error))
        })
    }
}

async fn connect(
    endpoint: &DaemonEndpoint,
    resolver: &Resolver,
) -> Result<HttpConnection, DaemonError> {
    Ok(match endpoint {
        DaemonEndpoint::Unix(socket) => match UnixStream::connect(socket).await {
            Ok(stream) => HttpConnection::open(stream).await?,
            Err(_) if is_stale_bind_mount(socket) => return Err(DaemonError::StaleMount),
            Err(error) => return Err(DaemonError::Connect(error)),
        },
        DaemonEndpoint::Tcp {
            host,
            port,
            encryption,
        } => {
            let stream = connect_tcp(resolver, host, *port).await?;
            match encryption {
                Encryption::None => HttpConnection::open(stream).await?,
                Encryption::Tls { certificates } => {
                    let encrypted = tls::connect_tls(stream, host, certificates.as_deref()).await;
                    HttpConnection::open(encrypted.map_err(DaemonError::Tls)?).await?
                }
            }
        }
    })
}

async fn connect_tcp(resolver: &Resolver, host: &str, port: u16) -> Result<TcpStream, DaemonError> {
    let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in resolver.lookup(host).await? {
        match TcpStream::connect((address, port)).await {
            Ok(stream) => {
                // Enable TCP keepalive. Otherwise a daemon whose host has vanished would look like
                // a daemon that just has no events to report.
                let keepalive = socket2::TcpKeepalive::new().with_time(TCP_KEEPALIVE_IDLE);
                let socket = socket2::SockRef::from(&stream);
                socket
                    .set_tcp_keepalive(&keepalive)
                    .map_err(DaemonError::Connect)?;
                return Ok(stream);
            }
            Err(error) => failure = error,
        }
    }
    Err(DaemonError::Connect(failure))
}
