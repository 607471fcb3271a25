//! IP networks for the allow list of peers. This module only parses and compares them; the driver
//! enforces the list.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net};

/// Prefix length of IPv4-mapped IPv6 addresses.
const IPV4_MAPPED_PREFIX_BITS: u8 = 96;

/// A network such as `10.0.0.0/8` or `fd00::/8`. An address alone is a network of one host.
///
/// IPv4-mapped IPv6 addresses are treated as IPv4 addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub struct Subnet(IpNet);

/// Error for text that cannot be parsed as a [`Subnet`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no network: expected ADDRESS/BITS without bits set behind them, or an address")]
pub struct SubnetError(String);

impl Subnet {
    /// Whether the address is in this network.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.contains(&ip.to_canonical())
    }
}

impl FromStr for Subnet {
    type Err = SubnetError;

    fn from_str(text: &str) -> Result<Self, SubnetError> {
        let network = parse(text).filter(|network| network.trunc() == *network);
        network
            .map(Self)
            .ok_or_else(|| SubnetError(text.to_owned()))
    }
}

fn parse(text: &str) -> Option<IpNet> {
    let Some((ip, bits)) = text.split_once('/') else {
        return Some(unmap_ipv4(text.parse::<IpAddr>().ok()?.into()));
    };
    // `str::parse` would accept a leading `+`, so check for digits first.
    if !bits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let network = IpNet::new(ip.parse().ok()?, bits.parse().ok()?).ok()?;
    Some(unmap_ipv4(network))
}

/// Converts an IPv4-mapped IPv6 network to an IPv4 network.
fn unmap_ipv4(network: IpNet) -> IpNet {
    let mapped_bits = network.prefix_len().checked_sub(IPV4_MAPPED_PREFIX_BITS);
    match (network.addr().to_canonical(), mapped_bits) {
        (IpAddr::V4(v4), Some(bits)) if matches!(network, IpNet::V6(_)) => {
            Ipv4Net::new(v4, bits).map_or(network, IpNet::V4)
        }
        _ => network,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_contains_only_its_addresses() {
        let rows = [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("10.0.0.0/8", "::ffff:10.1.2.3", true),
            ("10.0.0.0/8", "a00::1", false),
            ("10.1.2.3", "10.1.2.3", true),
            ("10.1.2.3", "10.1.2.2", false),
            ("10.1.2.2/31", "10.1.2.3", true),
            ("0.0.0.0/0", "255.1.2.3", true),
            ("0.0.0.0/0", "fd00::1", false),
            ("::/0", "fd00::1", true),
            ("fd00::/8", "fdff::1", true),
            ("fd00::/8", "fe80::1", false),
            ("fd00::1", "fd00::1", true),
            ("::ffff:10.0.0.0/104", "10.9.9.9", true),
            ("::ffff:10.0.0.0/104", "11.9.9.9", false),
        ];
        for (network, ip, expected) in rows {
            let network: Subnet = network.parse().unwrap();
            assert_eq!(
                network.contains(ip.parse().unwrap()),
                expected,
                "{network} {ip}"
            );
            assert_eq!(network.to_string().parse(), Ok(network));
        }
    }

    #[test]
    fn malformed_networks_are_quoted_in_the_error() {
        for text in [
            "",
            "/8",
            "10.0.0.0/",
            "10.0.0.0/33",
            "10.0.0.0/+8",
            "10.0.0.0/-1",
            "10.0.0.1/8",
            "10.0.0/8",
            "fd00::/129",
            "fd00::1/64",
            "10.0.0.0/8/8",
            "10.0.0.0/999999",
            "host",
        ] {
            let error = text.parse::<Subnet>().unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("{text:?} is no network")),
                "{error}"
            );
        }
    }
}
