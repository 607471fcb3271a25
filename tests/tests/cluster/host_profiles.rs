//! Core scenarios on hosts with different networks: public addresses, a shared NAT address, a VPN, IPv6, a lease that
//! changes. See [`Profile`].

mod cluster;

use blackbox::{Host, Profile};
use cluster::run;

/// Host names in the documentation.
const HOSTS: [&str; 2] = ["web-01", "web-02"];

/// Addresses of the host with this number, from 1, in the order in which the interfaces were created.
fn expected_addresses(profile: Profile, number: usize) -> String {
    let docker = "docker0 172.17.0.1";
    match profile {
        Profile::Public => format!("eth0 203.0.113.{number}, {docker}"),
        Profile::SameNat => format!("eth0 10.0.2.15, eth1 192.168.56.1{number}, {docker}"),
        Profile::Vpn => format!("eth0 192.168.1.1{number}, wg0 10.8.0.{number}, {docker}"),
        Profile::LateNetwork => format!("{docker}, eth0 10.0.0.{number}"),
        Profile::Ipv6Only => format!("eth0 fd00:1::{number}, {docker}"),
        Profile::DualStack => format!("eth0 10.0.0.{number}, eth0 fd00:1::{number}, {docker}"),
        Profile::Leased | Profile::Private(_) => format!("eth0 10.0.0.{number}, {docker}"),
    }
}

/// Addresses of a host's interfaces, without the loopback interface.
fn addresses(host: &Host) -> String {
    let listed = host.output(&["ip", "-o", "address", "show", "scope", "global"]);
    // `2: eth0    inet 10.0.0.1/24 scope global eth0 …`
    let addresses = listed.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let (interface, address) = (fields.next()?, fields.nth(1)?);
        let (address, _) = address.split_once('/')?;
        (interface != "lo").then(|| format!("{interface} {address}"))
    });
    addresses.collect::<Vec<_>>().join(", ")
}

#[test]
fn cluster_works_with_public_addresses_beside_docker0() {
    run(Profile::Public);
}

#[test]
fn cluster_works_with_the_same_nat_address_on_every_host() {
    run(Profile::SameNat);
}

#[test]
fn cluster_works_over_a_vpn() {
    run(Profile::Vpn);
}

#[test]
fn cluster_works_when_eth0_is_younger_than_docker0() {
    run(Profile::LateNetwork);
}

#[test]
fn cluster_works_with_ipv6_only() {
    run(Profile::Ipv6Only);
}

#[test]
fn cluster_works_with_different_ports_for_ipv4_and_ipv6() {
    run(Profile::DualStack);
}

#[test]
fn cluster_works_after_an_address_has_changed() {
    run(Profile::Leased);
}
