//! The client of a request: a program of this host, or a machine behind it or elsewhere.
//!
//! A reverse proxy on this host connects like any local program. It is recognised by the request,
//! or failing that by the account that owns its socket.

use std::net::{IpAddr, SocketAddr};

use axum::http::{HeaderName, Version, header, request::Parts};
use net::{api_alias::is_api_alias, http_server::ConnectionAddresses};

/// The headers that reverse proxies add.
static FORWARDING_HEADERS: [HeaderName; 4] = [
    header::FORWARDED,
    header::VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
];

/// Extension of a request whose connection belongs to an account for serving visitors.
#[derive(Debug, Clone, Copy)]
pub(in crate::http) struct WebServerAccount;

impl WebServerAccount {
    /// Asks the kernel for the owner of the client's socket. A socket that is closed already has no
    /// owner, and so may be a web server's.
    #[cfg(target_os = "linux")]
    pub(in crate::http) fn of(client: ConnectionAddresses) -> Option<Self> {
        use net::linux::sock_diag::{SocketOwner, socket_owner};
        /// The accounts under which distributions run web servers and proxies. Other service
        /// accounts may belong to a deploy tool, or to a service that drains itself.
        const NAMES: &str = "apache caddy envoy haproxy http httpd lighttpd nginx nobody traefik \
                             varnish www www-data wwwrun";
        /// `www-data` and `nobody`, for an agent in a container, which lacks the host's accounts.
        const FIXED_IDS: [u32; 2] = [33, 65534];
        let local = client.is_from_this_host().then_some(client)?;
        let is_web_server = match socket_owner(local.peer, local.local)? {
            SocketOwner::Gone => true,
            SocketOwner::User(user) if [0, sys::process::accounts::own_user()].contains(&user) => {
                false
            }
            SocketOwner::User(user) => match sys::process::accounts::name_of("/etc/passwd", user) {
                Some(name) => NAMES.split(' ').any(|server| server == name),
                None => FIXED_IDS.contains(&user),
            },
        };
        is_web_server.then_some(Self)
    }

    /// Returns `None`, as only Linux tells the owner of a socket.
    #[cfg(not(target_os = "linux"))]
    pub(in crate::http) fn of(_: ConnectionAddresses) -> Option<Self> {
        None
    }
}

/// The sender of a request, as far as the agent can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    /// A program of this host.
    Operator,
    /// A program of this host under a web server's account. It may be a reverse proxy, and as well
    /// an application or a Prometheus that reads for itself.
    WebServer,
    /// The visitor of a reverse proxy, on this host or elsewhere.
    Forwarded,
    /// A container or another machine.
    Remote(SocketAddr),
    /// A client with an unknown address: it comes through a data plane, which connects to a
    /// [separate loopback address](net::api_alias), or it has disconnected.
    Hidden,
}

impl Client {
    pub(super) fn of(head: &Parts) -> Self {
        // nginx adds no header by default, but forwards in HTTP/1.0.
        let is_forwarded = head.version == Version::HTTP_10
            || FORWARDING_HEADERS
                .iter()
                .any(|name| head.headers.contains_key(name));
        match head.extensions.get::<ConnectionAddresses>() {
            None => Self::Hidden,
            Some(ends) if is_api_alias(ends.local.ip()) => Self::Hidden,
            Some(_) if is_forwarded => Self::Forwarded,
            Some(ends) if !ends.is_from_this_host() => Self::Remote(ends.peer),
            Some(_) if head.extensions.get::<WebServerAccount>().is_some() => Self::WebServer,
            Some(_) => Self::Operator,
        }
    }

    pub(super) fn is_on_this_host(self) -> bool {
        matches!(self, Self::Operator | Self::WebServer)
    }
}

/// Returns the IP address from which a request has arrived.
pub(super) fn peer_ip(head: &Parts) -> Option<IpAddr> {
    let ends = head.extensions.get::<ConnectionAddresses>()?;
    Some(ends.peer.ip().to_canonical())
}

/// Returns the IP address of a request's client, or `None` if the client is on this host.
pub(in crate::http) fn remote_client(head: &Parts) -> Option<IpAddr> {
    peer_ip(head).filter(|_| !Client::of(head).is_on_this_host())
}
