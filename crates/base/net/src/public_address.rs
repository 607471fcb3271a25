//! Tells public IP addresses from those of local networks. No I/O.

use std::net::IpAddr;

/// Returns whether an address may belong to a machine on the internet.
///
/// The exceptions are loopback, link-local and private addresses (RFC 1918), the shared ones that
/// Tailscale and carriers use (100.64.0.0/10, RFC 6598), and unique local ones (fc00::/7). All
/// other reserved blocks count as public, which is the safe answer for access rules.
pub fn is_public(ip: IpAddr) -> bool {
    let is_local = match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, _, _]);
            ip.is_loopback() || ip.is_link_local() || ip.is_private() || is_shared
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unique_local(),
    };
    !is_local
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_local_networks_are_not_public() {
        let local = "127.0.0.2 10.1.2.3 172.31.255.255 192.168.0.1 169.254.0.9 100.64.0.0 100.127.255.255 \
                     ::1 fe80::1 fc00::1 fd7a:115c:a1e0::1 ::ffff:10.0.0.1";
        let public = "203.0.113.9 172.32.0.1 100.63.255.255 100.128.0.0 198.18.0.1 \
                      2001:db8::1 ::ffff:203.0.113.9 64:ff9b::10.0.0.1 2002:a00:1::1";
        for (addresses, expected) in [(local, false), (public, true)] {
            for ip in addresses.split(' ') {
                assert_eq!(is_public(ip.parse().unwrap()), expected, "{ip}");
            }
        }
    }
}
