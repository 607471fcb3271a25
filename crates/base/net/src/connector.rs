//! Opens outgoing connections, as for health checks: resolves a name, connects over TCP and starts
//! TLS, all under one deadline.
//!
//! There is no connection pool and no retry, because a health check must connect just as the
//! service's clients would. The application protocol is left to `http_client` and the other checks.

use std::{
    future::Future,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use catalog::NetworkNamespace;
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, ServerName},
};
use sys::{process::descriptors::is_resource_exhaustion, text::truncate_to_millis};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::OnceCell,
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::TlsConnector;

use super::{
    half_open,
    namespace::tcp_socket,
    resolver::{ResolveError, Resolver},
    trusted_certs::{self, ServerNameCheck},
};

/// Opens connections. Cheap to clone; clones share the loaded root certificates.
#[derive(Debug, Clone)]
pub struct Dialer {
    resolver: Resolver,
    /// TLS client configuration, loaded on first use and shared by all application protocols.
    tls: Arc<OnceCell<ClientConfig>>,
    namespace_lookup: Option<NetworkNamespaceFinder>,
}

/// A callback that is given an IP address. If that address is reachable only from inside a certain
/// network namespace, it returns that namespace.
#[derive(Clone, derive_more::Debug)]
#[debug("NetworkNamespaceFinder")]
struct NetworkNamespaceFinder(Arc<dyn Fn(IpAddr) -> Option<NetworkNamespace> + Send + Sync>);

/// Application protocol of an encrypted connection, offered to the server by ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlpnProtocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
}

/// Reason for a failed connection. A retry may succeed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The host name could not be resolved.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// None of the host's addresses accepted the connection.
    #[error("cannot connect to {address}: {cause}")]
    Connect {
        /// The last address tried.
        address: SocketAddr,
        /// The operating system's error for that address.
        #[source]
        cause: io::Error,
    },
    /// TLS failed on an established TCP connection.
    #[error("TLS with {host:?} failed: {reason}")]
    Tls {
        /// The name the certificate must carry.
        host: String,
        /// Why the handshake failed.
        reason: String,
    },
    /// TLS cannot be set up on this host.
    #[error("TLS with {host:?} failed: {cause}")]
    TlsSetup {
        /// The name the certificate must carry.
        host: String,
        /// The underlying error.
        #[source]
        cause: io::Error,
    },
    /// The deadline passed before the connection was established.
    #[error(transparent)]
    Timeout(#[from] TimedOut),
}

/// The deadline passed before the operation finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no answer within {:?}: still {operation}", truncate_to_millis(*.limit))]
pub struct TimedOut {
    /// The total time that was allowed.
    pub limit: Duration,
    /// The operation that was in progress.
    pub operation: &'static str,
}

/// A deadline shared by all steps of an operation, such as resolving, connecting and reading.
#[derive(Debug, Clone, Copy)]
pub struct Deadline {
    /// When the deadline expires.
    pub at: Instant,
    limit: Duration,
}

impl Deadline {
    /// A deadline `limit` from now.
    pub fn after(limit: Duration) -> Self {
        Self {
            at: Instant::now() + limit,
            limit,
        }
    }

    /// Waits for `future` until the deadline.
    ///
    /// # Errors
    /// When the deadline passes; the error names the operation in progress.
    pub async fn run_until_deadline<T>(
        self,
        doing: &'static str,
        future: impl Future<Output = T>,
    ) -> Result<T, TimedOut> {
        timeout_at(self.at, future)
            .await
            .map_err(|_| self.timeout_error(doing))
    }

    fn timeout_error(self, doing: &'static str) -> TimedOut {
        TimedOut {
            limit: self.limit,
            operation: doing,
        }
    }
}

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{}", catalog::join_host_port(host, port))]
pub struct Address {
    /// Host name or IP address, without IPv6 brackets. Empty means this machine.
    pub host: String,
    pub port: u16,
}

impl Address {
    /// Parses `host:port`. The host may be empty, and an IPv6 address may omit its brackets.
    ///
    /// # Errors
    /// Returns a reason that an error message can append to the invalid text.
    pub fn parse(text: &str) -> Result<Self, String> {
        match split_authority(text)? {
            (host, Some(port)) => Ok(Self { host, port }),
            (_, None) => Err("it has no port".to_owned()),
        }
    }

    /// Authority of a URL for this address. An empty host becomes `localhost`, as servers require a
    /// host.
    pub fn authority(&self) -> String {
        if self.host.is_empty() {
            format!("localhost:{}", self.port)
        } else {
            self.to_string()
        }
    }
}

/// Returns the host to connect to. As in Go, an empty host means this machine.
fn host_or_loopback(host: &str) -> &str {
    if host.is_empty() { "127.0.0.1" } else { host }
}

/// Splits a URL's authority into the host, without IPv6 brackets, and the port if there is one.
pub fn split_authority(authority: &str) -> Result<(String, Option<u16>), String> {
    split_authority_with(authority, |char| {
        char.is_ascii_alphanumeric() || "-_.~".contains(char)
    })
}

/// Like [`split_authority`], with the characters that a host name may have.
pub fn split_authority_with(
    authority: &str,
    is_in_name: fn(char) -> bool,
) -> Result<(String, Option<u16>), String> {
    if authority.is_empty() {
        return Err("it has no host and no port".to_owned());
    }
    let (host, port) = if let Some(bracketed) = authority.strip_prefix('[') {
        let (host, rest) = bracketed
            .split_once(']')
            .ok_or("the bracket before its host is not closed")?;
        host.parse::<Ipv6Addr>()
            .map_err(|_| format!("{host:?} is not an IPv6 address"))?;
        let port = rest
            .strip_prefix(':')
            .or_else(|| rest.is_empty().then_some(""));
        (
            host,
            port.ok_or_else(|| format!("{rest:?} after its host is not a port"))?,
        )
    } else {
        // Without brackets, the last group of an IPv6 address looks like a port. Treat that group
        // as a port only if the text before it is a valid IPv6 address too.
        let is_address = |text: &str| text.parse::<Ipv6Addr>().is_ok();
        match authority.rsplit_once(':') {
            Some((host, _)) if is_address(authority) && !is_address(host) => (authority, ""),
            Some(split) => split,
            None => (authority, ""),
        }
    };
    if !host.chars().all(is_in_name) && host.parse::<Ipv6Addr>().is_err() {
        return Err(format!("{host:?} is not a host name or an address"));
    }
    let port = match port {
        "" => None,
        digits => Some(
            digits
                .parse()
                .map_err(|_| format!("{digits:?} is not a port number"))?,
        ),
    };
    if host.is_empty() && port.is_none() {
        return Err("it has no host and no port".to_owned());
    }
    Ok((host.to_owned(), port))
}

/// Tries the addresses in order, and returns the first connection that succeeds. Stops at once if
/// this host runs out of file descriptors or memory. Otherwise an error from a later address could
/// hide that local cause, and wrongly blame the peer.
async fn connect_to_any<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    deadline: Deadline,
    connect: impl Fn(SocketAddr) -> F,
) -> Result<T, DialError> {
    // This initial error is never returned in practice, because the resolver never yields an empty
    // list.
    let mut failure = deadline.timeout_error("resolving its host").into();
    for (tried, &address) in addresses.iter().enumerate() {
        let left = deadline.at.saturating_duration_since(Instant::now());
        let share = left / u32::try_from(addresses.len() - tried).unwrap_or(u32::MAX);
        failure = match timeout(share, connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(cause)) if is_resource_exhaustion(&cause) => {
                return Err(DialError::Connect { address, cause });
            }
            Ok(Err(cause)) => DialError::Connect { address, cause },
            Err(_) => deadline.timeout_error("connecting").into(),
        };
    }
    Err(failure)
}

impl Dialer {
    /// Resolves hosts through `resolver`. Trusted certificates are read from the system at the
    /// first encrypted connection.
    pub fn new(resolver: Resolver) -> Self {
        Self {
            resolver,
            tls: Arc::default(),
            namespace_lookup: None,
        }
    }

    /// Sets a callback that chooses the network namespace for each connection. If `find` returns a
    /// namespace for the destination address, the dialer connects from inside it.
    #[must_use]
    pub fn with_namespace_lookup(
        self,
        find: impl Fn(IpAddr) -> Option<NetworkNamespace> + Send + Sync + 'static,
    ) -> Self {
        let lookup = Some(NetworkNamespaceFinder(Arc::new(find)));
        Self {
            namespace_lookup: lookup,
            ..self
        }
    }

    /// Like [`Dialer::new`], but trusts these certificates instead of the system's.
    ///
    /// # Errors
    /// If none of them is valid, or TLS cannot be set up.
    pub fn with_root_certificates(
        resolver: Resolver,
        certificates: Vec<CertificateDer<'static>>,
    ) -> Result<Self, String> {
        Self::with_trusted_certificates(
            resolver,
            certificates,
            ServerNameCheck::AlternativeOrCommon,
        )
    }

    /// Like [`Dialer::new`], but accepts only a server with exactly this certificate, regardless of
    /// the names in it.
    ///
    /// # Errors
    /// If TLS cannot be set up.
    pub fn with_pinned_certificate(
        resolver: Resolver,
        certificate: CertificateDer<'static>,
    ) -> Result<Self, String> {
        Self::with_trusted_certificates(resolver, vec![certificate], ServerNameCheck::Pinned)
    }

    fn with_trusted_certificates(
        resolver: Resolver,
        certificates: Vec<CertificateDer<'static>>,
        names: ServerNameCheck,
    ) -> Result<Self, String> {
        let config = trusted_certs::client_config(certificates, names)?.with_no_client_auth();
        let tls = Arc::new(OnceCell::new_with(Some(config)));
        Ok(Self {
            tls,
            ..Self::new(resolver)
        })
    }

    /// Resolves the host name in `address`, and tries its IP addresses in order until one accepts
    /// the connection. Each gets an equal share of the remaining time.
    ///
    /// # Errors
    /// When the host has no address, or none of its addresses accepts the connection in time.
    pub async fn connect(
        &self,
        address: &Address,
        deadline: Deadline,
    ) -> Result<TcpStream, DialError> {
        let endpoints = self.resolve(address, deadline).await?;
        let connect = |address| async move {
            let (socket, address) = tcp_socket(address, self.network_namespace_for(address))?;
            socket.connect(address).await
        };
        connect_to_any(&endpoints, deadline, connect).await
    }

    /// Like [`Dialer::connect`], but only probes the port, so the server application sees no
    /// connection; see [`half_open`]. Returns the address that accepted.
    ///
    /// # Errors
    /// As [`Dialer::connect`].
    pub async fn probe_half_open(
        &self,
        address: &Address,
        deadline: Deadline,
    ) -> Result<SocketAddr, DialError> {
        let endpoints = self.resolve(address, deadline).await?;
        let test = |address| async move {
            let tested =
                half_open::probe_in_namespace(address, self.network_namespace_for(address)).await;
            tested.map(|()| address)
        };
        connect_to_any(&endpoints, deadline, test).await
    }

    fn network_namespace_for(&self, address: SocketAddr) -> Option<NetworkNamespace> {
        self.namespace_lookup.as_ref()?.0(address.ip())
    }

    async fn resolve(
        &self,
        address: &Address,
        deadline: Deadline,
    ) -> Result<Vec<SocketAddr>, DialError> {
        let lookup = self
            .resolver
            .lookup_socket_addresses(host_or_loopback(&address.host), address.port);
        Ok(deadline
            .run_until_deadline("resolving its host", lookup)
            .await??)
    }

    /// Starts TLS on a connection. The certificate must be valid for the host's name.
    ///
    /// # Errors
    /// When there are no root certificates, the server's certificate is invalid, or the handshake
    /// fails.
    pub async fn start_tls(
        &self,
        stream: TcpStream,
        host: &str,
        protocol: AlpnProtocol,
        deadline: Deadline,
    ) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>, DialError> {
        let host = host_or_loopback(host);
        let fail = |reason: String| DialError::Tls {
            host: host.to_owned(),
            reason,
        };
        let name =
            ServerName::try_from(host.to_owned()).map_err(|error| fail(error.to_string()))?;
        let loading = "reading the system's root certificates";
        let config = deadline
            .run_until_deadline(loading, self.tls_config())
            .await?;
        let mut config = config.map_err(|cause| DialError::TlsSetup {
            host: host.to_owned(),
            cause,
        })?;
        config.alpn_protocols = vec![match protocol {
            AlpnProtocol::Http1 => b"http/1.1".to_vec(),
            AlpnProtocol::Http2 => b"h2".to_vec(),
        }];
        let handshake = TlsConnector::from(Arc::new(config)).connect(name, stream);
        deadline
            .run_until_deadline("negotiating TLS", handshake)
            .await?
            .map_err(|error| fail(error.to_string()))
    }

    async fn tls_config(&self) -> io::Result<ClientConfig> {
        let load = || async {
            let certificates =
                sys::task::run_blocking_work(trusted_certs::load_system_roots).await?;
            let config =
                trusted_certs::client_config(certificates, ServerNameCheck::AlternativeOrCommon);
            Ok(config.map_err(io::Error::other)?.with_no_client_auth())
        };
        self.tls.get_or_try_init(load).await.cloned()
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;
    use sys::process::descriptors::is_caused_by_resource_exhaustion;

    use super::*;

    #[tokio::test]
    async fn shortage_is_reported_although_another_address_refuses() {
        let addresses = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let deadline = Deadline::after(Duration::from_secs(30));
        let connect = async |address: SocketAddr| -> io::Result<()> {
            Err(match address.port() {
                2 => Errno::MFILE.into(),
                _ => Errno::CONNREFUSED.into(),
            })
        };
        let error = connect_to_any(&addresses, deadline, connect)
            .await
            .unwrap_err();
        assert!(is_caused_by_resource_exhaustion(&error), "{error}");
    }

    #[test]
    fn addresses_are_parsed_with_and_without_brackets() {
        for (text, host, port) in [
            ("10.0.0.1:80", "10.0.0.1", 80),
            (":80", "", 80),
            ("db.local:5432", "db.local", 5432),
            ("[fd00::1]:80", "fd00::1", 80),
            ("fd00::1:2:3:4:5:6:80", "fd00::1:2:3:4:5:6", 80),
        ] {
            let host = host.to_owned();
            assert_eq!(Address::parse(text), Ok(Address { host, port }), "{text}");
        }
        for (text, reason) in [
            ("", "no host and no port"),
            ("db", "it has no port"),
            ("db:", "it has no port"),
            ("10.0.0.1:-1", "\"-1\" is not a port number"),
            ("10.0.0.1:65536", "\"65536\" is not a port number"),
            ("{{ host }}:80", "not a host name"),
            ("[::1:80", "not closed"),
        ] {
            let error = Address::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
        assert_eq!(Address::parse("[::1]:80").unwrap().to_string(), "[::1]:80");
    }
}
