//! Selects the advertised address, at which other hosts reach this one. No I/O.
//!
//! The first of these that exists is used:
//! 1. the configured address;
//! 2. the address that gossip is bound to;
//! 3. a seed address that belongs to this host;
//! 4. the source address of the route to another seed;
//! 5. without seeds, or while their names do not resolve, the address of a network interface:
//!    private IPv4, then public IPv4, then global IPv6.
//!
//! Bridges for containers and virtual machines are skipped, as they have the same address on every
//! host.

use std::net::IpAddr;

use super::interfaces::{Interface, InterfaceReachability, reachability};

/// The rule by which the advertised address was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum AdvertisedAddressSource {
    /// The address was set explicitly, with `SIDECAR_ADVERTISE_IP`.
    #[display("SIDECAR_ADVERTISE_IP")]
    Configured,
    /// Gossip is bound to the address (`SIDECAR_GOSSIP_BIND_IP`).
    #[display("SIDECAR_GOSSIP_BIND_IP")]
    Bound,
    /// One of `SIDECAR_SEEDS` is an address of this host.
    #[display("this host's entry in the seed list")]
    Seed,
    /// The address is the source address of the route to one of `SIDECAR_SEEDS`.
    #[display("the route to the seeds")]
    Route,
    /// The address belongs to the first suitable network interface.
    #[display("the first network interface")]
    Interface,
    /// No address is suitable, so the loopback address is used until one appears.
    #[display("default, as no network interface has an address")]
    LoopbackFallback,
}

/// The address at which other hosts reach this one, and how it was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdvertisedAddress {
    pub ip: IpAddr,
    /// The rule that chose the address.
    pub rule: AdvertisedAddressSource,
}

/// A seed's address, and the source address of packets to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeedRoute {
    /// The address of the seed.
    pub seed: IpAddr,
    /// The source address of packets to the seed; `None` if there is no route to it.
    pub source: Option<IpAddr>,
}

/// Chooses the address that this host advertises. If the `current` address is among the best
/// candidates, it is kept.
///
/// Addresses in `exclude` are never chosen. That list holds `SIDECAR_EXCLUDE_IPS`, and the address
/// at which the proxy serves the service ports, which is the same on every host.
pub fn choose_advertised_address(
    interfaces: &[Interface],
    seeds: &[SeedRoute],
    exclude: &[IpAddr],
    current: Option<IpAddr>,
) -> Option<AdvertisedAddress> {
    let is_own = |ip: &IpAddr| interfaces.iter().any(|link| link.addresses.contains(ip));
    let fits = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified() && !exclude.contains(ip);
    let pick = |candidates: Vec<IpAddr>, rule| {
        let current = current.filter(|ip| candidates.contains(ip));
        let ip = current.or_else(|| candidates.first().copied())?;
        Some(AdvertisedAddress { ip, rule })
    };
    let named = seeds.iter().map(|route| route.seed);
    let named = named.filter(|ip| fits(ip) && is_own(ip)).collect();
    let routed = seeds.iter().filter(|route| !route.seed.is_loopback());
    let routed = routed
        .filter_map(|route| route.source.filter(fits))
        .collect();
    pick(named, AdvertisedAddressSource::Seed)
        .or_else(|| pick(routed, AdvertisedAddressSource::Route))
        .or_else(|| {
            pick(
                top_ranked_addresses(interfaces, fits),
                AdvertisedAddressSource::Interface,
            )
        })
}

/// Returns the interface addresses that tie as the best choice for this host's advertised address.
/// Without seeds, [`choose_advertised_address`] takes the first of them. That choice is a guess,
/// since only the operator knows which network connects the hosts.
pub fn best_advertise_candidates(interfaces: &[Interface], exclude: &[IpAddr]) -> Vec<IpAddr> {
    top_ranked_addresses(interfaces, |ip| !ip.is_loopback() && !exclude.contains(ip))
}

/// Returns all interface addresses that share the best rank.
fn top_ranked_addresses(interfaces: &[Interface], fits: impl Fn(&IpAddr) -> bool) -> Vec<IpAddr> {
    let mut ranked: Vec<((InterfaceReachability, AdvertiseAddressRank), IpAddr)> = Vec::new();
    for interface in interfaces.iter().filter(|interface| interface.is_up) {
        let reach = reachability(interface, interfaces);
        if reach == InterfaceReachability::HostOnly {
            continue;
        }
        for ip in interface.addresses.iter().copied().filter(&fits) {
            ranked.extend(address_class(ip).map(|family| ((reach, family), ip)));
        }
    }
    let best = ranked.iter().map(|(rank, _)| *rank).min();
    let best = ranked.into_iter().filter(|(rank, _)| Some(*rank) == best);
    best.map(|(_, ip)| ip).collect()
}

/// Kinds of addresses, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AdvertiseAddressRank {
    PrivateV4,
    PublicV4,
    V6,
}

/// Classifies an address for ranking; `None` for link-local addresses.
fn address_class(ip: IpAddr) -> Option<AdvertiseAddressRank> {
    match ip {
        IpAddr::V4(ip) if ip.is_private() => Some(AdvertiseAddressRank::PrivateV4),
        IpAddr::V4(ip) => (!ip.is_link_local()).then_some(AdvertiseAddressRank::PublicV4),
        IpAddr::V6(ip) => (!ip.is_unicast_link_local()).then_some(AdvertiseAddressRank::V6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(index: u32, name: &str, kind: &str, addresses: &[&str]) -> Interface {
        Interface {
            index,
            name: name.to_owned(),
            kind: kind.to_owned(),
            is_up: true,
            is_loopback: name == "lo",
            addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
            ..Interface::default()
        }
    }

    /// Seeds with the source addresses towards them; empty without a route.
    fn seeds(seeds: &[(&str, &str)]) -> Vec<SeedRoute> {
        let routes = seeds.iter().map(|(seed, source)| SeedRoute {
            seed: seed.parse().unwrap(),
            source: source.parse().ok(),
        });
        routes.collect()
    }

    fn chosen(interfaces: &[Interface], routes: &[(&str, &str)], current: &str) -> String {
        let exclude = ["192.168.168.168".parse().unwrap()];
        let chosen =
            choose_advertised_address(interfaces, &seeds(routes), &exclude, current.parse().ok());
        chosen.map_or_else(String::new, |choice| {
            format!("{} {:?}", choice.ip, choice.rule)
        })
    }

    #[test]
    fn hosts_advertise_the_address_that_peers_reach() {
        let host = |interfaces: &[Interface], routes: &[(&str, &str)]| {
            let lo = interface(1, "lo", "", &["127.0.0.1", "192.168.168.168", "::1"]);
            chosen(&[&[lo], interfaces].concat(), routes, "")
        };
        let docker0 = || interface(2, "docker0", "bridge", &["172.17.0.1"]);
        let eth0 = |addresses: &[&str]| interface(3, "eth0", "", addresses);
        // Interfaces that are older than eth0.
        let usual = [docker0(), eth0(&["10.0.0.1"])];
        assert_eq!(host(&usual, &[]), "10.0.0.1 Interface");
        let public = [docker0(), eth0(&["203.0.113.1"])];
        assert_eq!(host(&public, &[]), "203.0.113.1 Interface");
        let pods = interface(2, "kube-ipvs0", "dummy", &["10.96.0.1"]);
        let node = [pods, eth0(&["198.51.100.7"])];
        assert_eq!(host(&node, &[]), "198.51.100.7 Interface");
        // Seeds that do not identify the network: a loopback address, and one without a route.
        for route in [("127.0.0.1", "127.0.0.1"), ("fd00::1", "")] {
            assert_eq!(host(&usual, &[route]), "10.0.0.1 Interface");
        }
        // Vagrant, where eth0 is behind NAT.
        let (own, other) = ("192.168.56.11", "192.168.56.12");
        let vagrant = [eth0(&["10.0.2.15"]), interface(4, "eth1", "", &[own])];
        let routes = [(own, own), (other, own)];
        assert_eq!(host(&vagrant, &routes), "192.168.56.11 Seed");
        assert_eq!(host(&vagrant, &routes[1..]), "192.168.56.11 Route");

        let ipv6_only = [eth0(&["fe80::1", "fd00:1::1"])];
        assert_eq!(host(&ipv6_only, &[]), "fd00:1::1 Interface");
        assert_eq!(host(&[docker0()], &[]), "");
    }

    #[test]
    fn networks_that_may_connect_the_hosts_are_listed() {
        let interfaces = [
            interface(2, "eth0", "", &["10.0.2.15", "fd00:1::1"]),
            interface(3, "docker0", "bridge", &["172.17.0.1"]),
            interface(4, "eth1", "", &["192.168.56.11", "192.168.168.168"]),
        ];
        let exclude = ["192.168.168.168".parse().unwrap()];
        let candidates = best_advertise_candidates(&interfaces, &exclude).into_iter();
        let candidates: Vec<String> = candidates.map(|ip| ip.to_string()).collect();
        assert_eq!(candidates, ["10.0.2.15", "192.168.56.11"]);
    }

    #[test]
    fn address_changes_only_for_a_better_one() {
        let lan = interface(2, "eth0", "", &["10.0.0.1", "10.0.0.9"]);
        let vpn = interface(3, "wg0", "wireguard", &["10.8.0.1"]);
        let both = [lan.clone(), vpn];
        assert_eq!(chosen(&both, &[], "10.0.0.9"), "10.0.0.9 Interface");
        let routes = [("10.8.0.2", "10.8.0.1"), ("10.0.0.2", "10.0.0.1")];
        assert_eq!(chosen(&both, &routes, "10.0.0.1"), "10.0.0.1 Route");
        // The VPN has come up: the seeds are reached from its address.
        let routes = [("10.8.0.2", "10.8.0.1")];
        assert_eq!(chosen(&both, &routes, "10.0.0.1"), "10.8.0.1 Route");
        // DHCP has given the host another address.
        assert_eq!(chosen(&[lan], &[], "10.0.0.7"), "10.0.0.1 Interface");
    }
}
