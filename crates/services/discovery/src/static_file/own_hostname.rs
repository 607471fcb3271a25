//! Detects DNS names in the static file that are this host's own name. Many systems resolve that
//! name to a loopback address, which no other host can use. Pure.

use std::net::{IpAddr, Ipv4Addr};

/// The address that Debian and Ubuntu give to the host's name and its aliases.
const DEBIAN_HOSTNAME_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// Returns whether `name` is one of this host's `hostnames`, and resolves to the loopback `address`
/// only for that reason. Other names with a loopback address, such as `localhost`, are deliberately
/// local, and return false.
pub(super) fn is_own_hostname_on_loopback(
    name: &str,
    address: IpAddr,
    hostnames: &[String],
) -> bool {
    let first_label = |name: &str| name.split('.').next().unwrap_or(name).to_ascii_lowercase();
    let is_hostname = |hostname: &String| first_label(hostname) == first_label(name);
    address.is_loopback()
        && !name.split('.').any(|label| label == "localhost")
        && (address == DEBIAN_HOSTNAME_ADDRESS || hostnames.iter().any(is_hostname))
}

/// The addresses on which the server of a port listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ServerListenAddresses {
    /// The server listens only on the loopback address that the name resolves to, so that address
    /// is announced.
    #[default]
    Loopback,
    /// The server listens only on the advertised address, so that address is announced.
    Advertised,
    /// The server listens on both the loopback and the advertised address. The advertised address
    /// is announced, and this host connects to the loopback address.
    Both,
}

impl ServerListenAddresses {
    /// Determines where a server listens, from whether it accepted connections on the loopback
    /// address and on the advertised address. Returns `None` if it accepted neither.
    pub(super) fn from_port_test_results(on_loopback: bool, on_advertised: bool) -> Option<Self> {
        match (on_loopback, on_advertised) {
            (true, true) => Some(Self::Both),
            (true, false) => Some(Self::Loopback),
            (false, true) => Some(Self::Advertised),
            (false, false) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn localhost_and_other_loopback_aliases_are_not_the_own_name() {
        let hostnames = ["Web-01.example.com", "localhost"].map(String::from);
        for (name, address, expected) in [
            ("web-01", "127.0.0.1", true),
            ("web-01.lan", "::1", true),
            ("alias", "127.0.1.1", true),
            ("web-01", "10.0.0.1", false),
            ("cache.internal", "127.0.0.1", false),
            ("localhost", "127.0.0.1", false),
            ("localhost.localdomain", "127.0.1.1", false),
            ("web-01.localhost", "127.0.0.1", false),
        ] {
            let address = address.parse().unwrap();
            assert_eq!(
                is_own_hostname_on_loopback(name, address, &hostnames),
                expected,
                "{name}"
            );
        }
    }
}
