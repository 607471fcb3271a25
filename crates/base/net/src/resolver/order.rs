//! Sorts the resolved addresses of a name by the destination address selection of RFC 6724, section
//! 6. Four of its rules are left out. Rules 3, 4 and 7 need information that only mobile and
//! tunnelling hosts have, and rule 9 would send all clients of a network to one server.

use std::{
    cmp::Reverse,
    net::{IpAddr, Ipv6Addr},
};

/// Sorts addresses so that the most reachable comes first. `source` returns the local address that
/// this host would use to reach a destination, or `None` if it has no route. Addresses of equal
/// rank keep the name server's order.
pub(super) fn sort_by_reachability(
    addresses: &mut [IpAddr],
    source: impl Fn(IpAddr) -> Option<IpAddr>,
) {
    if addresses.len() < 2 {
        return;
    }
    addresses.sort_by_cached_key(|&address| {
        let source = source(address);
        let (label, precedence) = label_and_precedence(address);
        let scope = address_scope_rank(address);
        (
            source.is_none(),
            source.is_none_or(|source| address_scope_rank(source) != scope),
            source.is_none_or(|source| label_and_precedence(source).0 != label),
            Reverse(precedence),
            scope,
        )
    });
}

/// Returns an address's label and precedence from the default policy table of RFC 6724, section
/// 2.1.
fn label_and_precedence(address: IpAddr) -> (u8, u8) {
    let IpAddr::V6(v6) = address else {
        return (4, 35);
    };
    match v6.segments() {
        _ if v6 == Ipv6Addr::LOCALHOST => (0, 50),
        [0x2002, ..] => (2, 30),
        [0x2001, 0, ..] => (5, 5),
        [first, ..] if first & 0xfe00 == 0xfc00 => (13, 3),
        _ => (1, 40),
    }
}

/// Returns the scope of a unicast address. Link-local sorts before global.
fn address_scope_rank(address: IpAddr) -> u8 {
    const LINK_LOCAL_SCOPE: u8 = 2;
    const GLOBAL_SCOPE: u8 = 14;
    let is_link = match address {
        IpAddr::V4(v4) => v4.is_loopback() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unicast_link_local(),
    };
    if is_link {
        LINK_LOCAL_SCOPE
    } else {
        GLOBAL_SCOPE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sorted(addresses: &[&str], sources: &[&str]) -> Vec<String> {
        let parse = |texts: &[&str]| -> Vec<IpAddr> {
            texts.iter().map(|ip| ip.parse().unwrap()).collect()
        };
        let (mut addresses, sources) = (parse(addresses), parse(sources));
        let source = |to: IpAddr| {
            sources
                .iter()
                .copied()
                .find(|from| from.is_ipv4() == to.is_ipv4())
        };
        sort_by_reachability(&mut addresses, source);
        addresses.iter().map(IpAddr::to_string).collect()
    }

    #[test]
    fn reachable_addresses_come_first() {
        let both = ["2001:db8::1", "10.0.0.2", "10.0.0.1"];
        let v4_first = ["10.0.0.2", "10.0.0.1", "2001:db8::1"];
        assert_eq!(sorted(&both, &["10.0.0.9"]), v4_first, "no route for IPv6");
        assert_eq!(sorted(&both, &["10.0.0.9", "2001:db8::9"]), both);
        // Only a link-local or a private source.
        assert_eq!(sorted(&both, &["10.0.0.9", "fe80::9"]), v4_first);
        assert_eq!(sorted(&both, &["10.0.0.9", "fd00::9"]), v4_first);
        let private = sorted(&["fd00::1", "10.0.0.1"], &["10.0.0.9", "fd00::9"]);
        assert_eq!(private, ["10.0.0.1", "fd00::1"], "as in the default table");
    }
}
