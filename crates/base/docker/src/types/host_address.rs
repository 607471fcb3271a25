//! The addresses of the host at which a port is published.

use std::net::IpAddr;

/// The host addresses on which a published port listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostAddress {
    /// All IPv4 and IPv6 addresses. Podman lists this as an empty address.
    All,
    /// All IPv4 addresses: `0.0.0.0`.
    AllIpv4,
    /// All IPv6 addresses: `::`.
    AllIpv6,
    /// One address.
    One(IpAddr),
}

impl HostAddress {
    /// Parses an address as Docker and Podman list it, with or without brackets; `None` for other
    /// text.
    pub fn parse(listed: &str) -> Option<Self> {
        let bare = without_brackets(listed);
        if bare.is_empty() {
            return Some(Self::All);
        }
        let address = bare.parse::<IpAddr>().ok()?.to_canonical();
        Some(match address {
            IpAddr::V4(address) if address.is_unspecified() => Self::AllIpv4,
            IpAddr::V6(address) if address.is_unspecified() => Self::AllIpv6,
            address => Self::One(address),
        })
    }

    /// Whether the binding accepts connections to `address`, an address of the host.
    pub fn accepts_connections_to(self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        match self {
            Self::All => true,
            Self::AllIpv4 => address.is_ipv4(),
            Self::AllIpv6 => address.is_ipv6(),
            Self::One(own) => own == address,
        }
    }
}

/// Removes the brackets that some Docker daemons put around an IPv6 address.
pub fn without_brackets(listed: &str) -> &str {
    let inner = listed
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    inner.unwrap_or(listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_covers_its_own_family() {
        for (listed, ipv4, ipv6) in [
            ("", true, true),
            ("0.0.0.0", true, false),
            ("::ffff:0.0.0.0", true, false),
            ("::", false, true),
            ("[::]", false, true),
            ("0:0:0:0:0:0:0:0", false, true),
            ("10.0.0.1", true, false),
            ("::ffff:10.0.0.1", true, false),
            ("fd00::1", false, true),
            ("10.0.0.2", false, false),
        ] {
            let host = HostAddress::parse(listed).unwrap();
            let covers = |address: &str| host.accepts_connections_to(address.parse().unwrap());
            assert_eq!(covers("10.0.0.1"), ipv4, "{listed}");
            assert_eq!(covers("fd00::1"), ipv6, "{listed}");
        }
        assert_eq!(HostAddress::parse("web.local"), None);
    }
}
