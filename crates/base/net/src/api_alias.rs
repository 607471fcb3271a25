//! The API alias: a separate loopback address at which data planes reach their own agent's API,
//! when that API is registered as a service instance.
//!
//! A proxy connects from this host, so the API would mistake all proxied clients for local
//! processes. In `tcp` mode the proxy cannot add a header that names the real client. Nor can the
//! agent always recognise HAProxy or Envoy as the caller, because it may be unable to see their
//! processes. Data planes therefore connect to the alias, and the API never treats a connection to
//! the alias as local.
//!
//! The alias uses the API's own port, which no other process can bind while the agent runs. The
//! alias stays the same across agent restarts, so a proxy that outlives the agent can keep using
//! it.

use std::{
    cell::LazyCell,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

/// The API's loopback aliases are in 127.168.0.0/16.
const API_ALIAS_IPV4_PREFIX: [u8; 2] = [127, 168];

/// An additional loopback address for the agent's API. Proxies connect to this alias, so that the
/// API can tell proxied clients from local processes.
#[derive(Debug, Clone, Copy)]
pub struct ApiLoopbackAlias {
    /// The address on which the API listens.
    bound: SocketAddr,
    /// The alias IP address, with the API's port.
    pub address: SocketAddr,
}

/// Returns whether `ip` is in the range of the API's loopback aliases.
pub fn is_api_alias(ip: IpAddr) -> bool {
    matches!(ip.to_canonical(), IpAddr::V4(ip) if ip.octets().starts_with(&API_ALIAS_IPV4_PREFIX))
}

impl ApiLoopbackAlias {
    /// Returns the loopback alias for an API that listens on `bound`. The gossip port distinguishes
    /// several agents on one host.
    pub const fn new(bound: SocketAddr, gossip_port: u16) -> Self {
        let [high, low] = gossip_port.to_be_bytes();
        let ip = Ipv4Addr::new(
            API_ALIAS_IPV4_PREFIX[0],
            API_ALIAS_IPV4_PREFIX[1],
            high,
            low,
        );
        let address = SocketAddr::new(IpAddr::V4(ip), bound.port());
        Self { bound, address }
    }

    /// Returns a predicate that tells whether a TCP connection from this host to a given address
    /// would reach the agent's API. `advertised` always counts as an address of this host.
    ///
    /// The predicate lists the host's other addresses at most once, and not until it is given an
    /// address with the API's port.
    pub fn api_address_matcher(self, advertised: Option<IpAddr>) -> impl Fn(SocketAddr) -> bool {
        let own = LazyCell::new(own_addresses);
        move |to| self.is_api_destination(to, |ip| advertised == Some(ip) || own.contains(&ip))
    }

    /// The port at which the API listens.
    pub fn api_port(self) -> u16 {
        self.bound.port()
    }

    fn is_api_destination(self, to: SocketAddr, is_own: impl Fn(IpAddr) -> bool) -> bool {
        let (bound, ip) = (self.bound.ip().to_canonical(), to.ip().to_canonical());
        if to.port() != self.bound.port() {
            return false;
        }
        if !bound.is_unspecified() {
            return ip == bound;
        }
        // A socket bound to `::` also accepts IPv4.
        let has_family = bound.is_ipv6() || ip.is_ipv4();
        has_family && (ip.is_loopback() || ip.is_unspecified() || is_own(ip))
    }
}

#[cfg(target_os = "linux")]
fn own_addresses() -> Vec<IpAddr> {
    crate::linux::rtnetlink::addresses().unwrap_or_default()
}

#[cfg(not(target_os = "linux"))]
fn own_addresses() -> Vec<IpAddr> {
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_has_its_port_at_the_addresses_that_it_is_bound_to() {
        let is_own = |ip: IpAddr| ["10.0.0.1", "fd00::1"].contains(&&*ip.to_string());
        for (bound, to, expected) in [
            ("0.0.0.0:7777", "127.0.0.1:7777", true),
            ("0.0.0.0:7777", "127.0.0.2:7777", true),
            ("0.0.0.0:7777", "10.0.0.1:7777", true),
            ("0.0.0.0:7777", "[::ffff:10.0.0.1]:7777", true),
            ("0.0.0.0:7777", "10.0.0.1:7778", false),
            ("0.0.0.0:7777", "10.0.0.2:7777", false),
            ("0.0.0.0:7777", "[fd00::1]:7777", false),
            ("[::]:7777", "[fd00::1]:7777", true),
            ("[::]:7777", "[::1]:7777", true),
            ("[::]:7777", "10.0.0.1:7777", true),
            ("127.0.0.1:7777", "127.0.0.1:7777", true),
            ("127.0.0.1:7777", "10.0.0.1:7777", false),
            ("10.0.0.1:7777", "10.0.0.1:7777", true),
            ("10.0.0.1:7777", "127.0.0.1:7777", false),
        ] {
            let entrance = ApiLoopbackAlias::new(bound.parse().unwrap(), 7946);
            let is_api = entrance.is_api_destination(to.parse().unwrap(), is_own);
            assert_eq!(is_api, expected, "{bound} {to}");
            assert_eq!(entrance.address.to_string(), "127.168.31.10:7777");
        }
    }
}
