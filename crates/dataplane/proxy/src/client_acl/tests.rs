//! Tests of the rules and of the route cache, with a fake kernel.

use std::{io, net::SocketAddr};

use ipnet::IpNet;
use net::interfaces::{Interface, LOOPBACK_INDEX, NextHop};

use super::{
    route_cache::{CACHED_NEXT_HOPS_MAX, TOPOLOGY_CACHE_TTL, TopologySource},
    *,
};

const BIND: &str = "192.168.168.168";
const HOST: &str = "10.0.0.1";
const LAN: u32 = 2;
const DOCKER: u32 = 3;
const MACHINES: u32 = 5;
const POD: u32 = 7;
const PODS: u32 = 8;

#[derive(Debug)]
struct FakeKernel {
    interfaces: Vec<Interface>,
    /// The first matching route applies.
    routes: Vec<(&'static str, NextHop)>,
    is_broken: bool,
    questions: usize,
}

impl FakeKernel {
    fn ask(&mut self) -> io::Result<()> {
        self.questions += 1;
        match self.is_broken {
            true => Err(io::ErrorKind::OutOfMemory.into()),
            false => Ok(()),
        }
    }
}

impl TopologySource for FakeKernel {
    fn next_hop(&mut self, address: SocketAddr) -> io::Result<NextHop> {
        self.ask()?;
        let ip = address.ip().to_canonical();
        let fits = |network: &str| network.parse::<IpNet>().unwrap().contains(&ip);
        let route = self.routes.iter().find(|(network, _)| fits(network));
        Ok(route.map_or(NextHop::Unknown, |(_, way)| *way))
    }

    fn interfaces(&mut self) -> io::Result<Vec<Interface>> {
        self.ask()?;
        Ok(self.interfaces.clone())
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn interface(index: u32, name: &str, kind: &str, master: Option<u32>) -> Interface {
    Interface {
        index,
        name: name.to_owned(),
        kind: kind.to_owned(),
        master,
        ..Interface::default()
    }
}

fn topology() -> TopologyCache<FakeKernel> {
    let card = Interface {
        addresses: vec![ip(HOST)],
        ..interface(LAN, "eth0", "", None)
    };
    TopologyCache::new(FakeKernel {
        interfaces: vec![
            card,
            interface(DOCKER, "docker0", "bridge", None),
            interface(4, "veth1", "veth", Some(DOCKER)),
            interface(MACHINES, "virbr0", "bridge", None),
            interface(6, "vnet0", "tun", Some(MACHINES)),
            interface(POD, "lxc1", "veth", None),
            interface(PODS, "cilium_host", "veth", None),
        ],
        routes: vec![
            ("10.0.0.1/32", NextHop::Own),
            ("192.168.168.168/32", NextHop::Own),
            ("10.0.0.0/24", NextHop::Direct(LAN)),
            ("172.17.0.0/16", NextHop::Direct(DOCKER)),
            ("fd17::/64", NextHop::Direct(DOCKER)),
            ("10.8.0.0/24", NextHop::Routed(DOCKER)),
            ("192.168.122.0/24", NextHop::Direct(MACHINES)),
            ("10.244.0.0/24", NextHop::Direct(PODS)),
            ("0.0.0.0/0", NextHop::Routed(LAN)),
        ],
        is_broken: false,
        questions: 0,
    })
}

fn connection(source: &str) -> ClientAddress {
    ClientAddress {
        address: (ip(source), 40_000).into(),
        ingress: None,
    }
}

fn datagram(source: &str, interface: u32, destination: &str) -> ClientAddress {
    let ingress = DatagramIngressInfo {
        interface,
        destination: ip(destination),
    };
    ClientAddress {
        ingress: Some(ingress),
        ..connection(source)
    }
}

fn admits(
    client: ClientAddress,
    named: &str,
    topology: &mut TopologyCache<FakeKernel>,
) -> io::Result<bool> {
    let named = named.split_whitespace().map(|item| item.parse().unwrap());
    rules::is_client_allowed(client, &Vec::from_iter(named), Some(ip(HOST)), topology)
}

#[test]
fn connection_is_judged_by_the_way_to_its_address() {
    for (source, named, expected) in [
        (HOST, "", true),
        ("172.17.0.2", "", true),
        ("::ffff:172.17.0.2", "", true),
        ("fd17::2", "", true),
        ("10.244.0.5", "", true),
        ("10.0.0.9", "", false),
        ("203.0.113.9", "", false),
        ("fd99::9", "", false),
        ("10.8.0.2", "", false),
        ("192.168.122.5", "", false),
        ("192.168.122.5", "virbr0", true),
        ("192.168.122.5", "tap* virbr*", true),
        ("192.168.122.5", "virbr", false),
        ("10.0.0.9", "virbr* 10.0.1.0/24", false),
        ("10.0.0.9", "10.0.0.8/30", true),
        ("::ffff:10.0.0.9", "10.0.0.8/30", true),
        ("10.8.0.2", "docker0", true),
        ("203.0.113.9", "*", true),
    ] {
        let verdict = admits(connection(source), named, &mut topology());
        assert_eq!(verdict.unwrap(), expected, "{source} with {named:?}");
    }
}

#[test]
fn source_of_a_datagram_must_fit_its_interface() {
    for (source, interface, destination, named, expected) in [
        (HOST, LOOPBACK_INDEX, BIND, "", true),
        (HOST, LAN, HOST, "", true),
        ("::ffff:10.0.0.1", LAN, "::ffff:10.0.0.1", "", true),
        ("172.17.0.2", DOCKER, BIND, "", true),
        ("10.244.0.5", POD, BIND, "", true),
        ("10.0.0.9", LAN, BIND, "", false),
        ("10.0.0.9", LAN, HOST, "", false),
        ("172.17.0.2", LAN, BIND, "", false),
        (BIND, LAN, BIND, "", false),
        ("10.8.0.2", DOCKER, BIND, "", false),
        ("172.17.0.2", 99, BIND, "", false),
        ("192.168.122.5", MACHINES, BIND, "virbr0", true),
        ("192.168.122.5", LAN, BIND, "virbr0", false),
        ("192.168.122.5", MACHINES, BIND, "192.168.122.0/24", true),
        ("192.168.122.5", LAN, BIND, "192.168.122.0/24", false),
    ] {
        let client = datagram(source, interface, destination);
        let verdict = admits(client, named, &mut topology());
        assert_eq!(verdict.unwrap(), expected, "{client:?} with {named:?}");
    }
}

#[test]
fn bind_address_and_loopback_need_no_question() {
    for (client, expected) in [
        (connection(BIND), true),
        (connection("::1"), true),
        (connection("::ffff:127.0.0.1"), true),
        (connection(HOST), false),
        (datagram(BIND, LOOPBACK_INDEX, BIND), true),
        (datagram(BIND, LAN, BIND), false),
    ] {
        assert_eq!(client.is_evidently_local(ip(BIND)), expected, "{client:?}");
    }
}

#[test]
fn answers_are_kept_for_a_moment_and_failures_are_not() {
    let (mut topology, start) = (topology(), Instant::now());
    let mut container = connection("172.17.0.2");
    topology.clear_if_expired(start);
    topology.kernel.is_broken = true;
    assert!(admits(container, "", &mut topology).is_err());
    topology.kernel.is_broken = false;
    assert!(admits(container, "", &mut topology).unwrap());

    let questions = topology.kernel.questions;
    let card = interface(20, "eth1", "", Some(DOCKER));
    topology.kernel.interfaces.push(card);
    container.address.set_port(40_001);
    topology.clear_if_expired(start + TOPOLOGY_CACHE_TTL / 2);
    assert!(admits(container, "", &mut topology).unwrap());
    assert_eq!(topology.kernel.questions, questions);
    topology.clear_if_expired(start + TOPOLOGY_CACHE_TTL);
    assert!(!admits(container, "", &mut topology).unwrap());
}

#[test]
fn first_port_of_a_bridge_decides_at_once() {
    for (kind, expected) in [("veth", true), ("tun", false)] {
        let mut topology = topology();
        let bridge = interface(20, "new", "bridge", None);
        topology.kernel.interfaces.push(bridge);
        assert!(admits(connection("172.17.0.2"), "", &mut topology).unwrap());
        let kernel = &mut topology.kernel;
        kernel
            .interfaces
            .push(interface(21, "port", kind, Some(20)));
        kernel
            .routes
            .insert(0, ("172.18.0.0/16", NextHop::Direct(20)));
        let verdict = admits(connection("172.18.0.2"), "", &mut topology);
        assert_eq!(verdict.unwrap(), expected, "{kind}");
    }
}

#[test]
fn pods_behind_open_vswitch_are_admitted_unlike_its_uplinks() {
    for (name, kind, next_hop, expected) in [
        ("antrea-gw0", "openvswitch", NextHop::Direct(20), true),
        ("ovn0", "openvswitch", NextHop::Routed(20), true),
        ("br-ex", "openvswitch", NextHop::Direct(20), false),
        ("tun0", "tun", NextHop::Direct(20), false),
    ] {
        let mut topology = topology();
        let kernel = &mut topology.kernel;
        kernel.interfaces.push(interface(20, name, kind, None));
        kernel.routes.insert(0, ("10.16.0.0/16", next_hop));
        for client in [connection("10.16.0.2"), datagram("10.16.0.2", 20, BIND)] {
            let verdict = admits(client, "", &mut topology);
            assert_eq!(verdict.unwrap(), expected, "{name}");
        }
    }
}

#[test]
fn number_of_kept_ways_is_bounded() {
    let mut topology = topology();
    for _ in 0..2 {
        for number in (0x0b00_0000_u32..).take(CACHED_NEXT_HOPS_MAX + 10) {
            topology.next_hop((number.to_be_bytes(), 1).into()).unwrap();
        }
    }
    assert_eq!(topology.kernel.questions, CACHED_NEXT_HOPS_MAX + 2 * 10);
}
