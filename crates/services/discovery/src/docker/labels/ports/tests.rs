//! Bindings of IPv4 and IPv6 on hosts with an address of either.

use serde_json::{Value, json};

use super::*;
use crate::docker::{
    fixtures::{default_context, parse},
    labels::to_instance,
};

const IPV4: &str = "10.20.0.11";
const IPV6: &str = "fd00::11";

/// A container with service port 10080 for port 80 and these bindings (IP, container port, host
/// port).
fn container(bindings: &[(&str, u16, u16)]) -> Container {
    let ports = bindings.iter().map(|(ip, private, public)| {
        json!({"IP": ip, "PrivatePort": private, "PublicPort": public, "Type": "tcp"})
    });
    parse(json!({
        "Id": "a1b2c3d4e5f6",
        "Labels": {"ServicePort_80": "10080"},
        "Ports": ports.collect::<Value>(),
        "NetworkSettings": {"Networks": {
            "bridge": {"IPAddress": "172.17.0.2", "GlobalIPv6Address": ""},
            "front": {"IPAddress": "172.20.0.2", "GlobalIPv6Address": "fd01::2"},
        }},
    }))
}

/// Returns the announced endpoints and the warnings.
fn announced(container: &Container, advertise_ip: &str) -> (Vec<String>, String) {
    let mut warnings = Vec::new();
    let ports = collect_ports(container, advertise_ip.parse().unwrap(), &mut warnings);
    let endpoints = ports.announced.iter();
    let endpoints =
        endpoints.map(|port| format!("{} {} <- {}", port.ip, port.port, port.service_port));
    let warnings: Vec<String> = warnings.iter().map(ToString::to_string).collect();
    (endpoints.collect(), warnings.join("; "))
}

/// The endpoints in the container behind a port of an IPv4 host.
fn behind(container: &Container, port: u16) -> Vec<String> {
    let bindings = collect_ports(container, IPV4.parse().unwrap(), &mut Vec::new()).bindings;
    let binding = bindings.iter().find(|binding| binding.port == port);
    let endpoints = binding.unwrap().container_endpoints();
    endpoints.map(|endpoint| endpoint.to_string()).collect()
}

#[test]
fn port_is_announced_with_an_address_of_its_binding() {
    for (bindings, ipv4, ipv6) in [
        // Docker since 20.10: one number for each family.
        (
            &[("0.0.0.0", 80, 32783), ("::", 80, 32782)][..],
            "10.20.0.11 32783 <- 10080",
            "fd00::11 32782 <- 10080",
        ),
        // A range of host ports: the first free number of each family.
        (
            &[("::", 80, 8000), ("0.0.0.0", 80, 8001)],
            "10.20.0.11 8001 <- 10080",
            "fd00::11 8000 <- 10080",
        ),
        // A range of container ports.
        (
            &[
                ("0.0.0.0", 80, 8000),
                ("0.0.0.0", 81, 8001),
                ("::", 80, 9000),
                ("::", 81, 9001),
            ],
            "10.20.0.11 8000 <- 10080, 10.20.0.11 8001 <- 0",
            "fd00::11 9000 <- 10080, fd00::11 9001 <- 0",
        ),
        // Podman lists no address.
        (
            &[("", 80, 32783)],
            "10.20.0.11 32783 <- 10080",
            "fd00::11 32783 <- 10080",
        ),
        // Ports at one address are announced there on every host.
        (
            &[("127.0.0.1", 80, 8082), ("fd00:1::1", 80, 8083)],
            "127.0.0.1 8082 <- 10080, fd00:1::1 8083 <- 10080",
            "127.0.0.1 8082 <- 10080, fd00:1::1 8083 <- 10080",
        ),
        (
            &[("::", 80, 32769), ("10.20.0.11", 80, 8080)],
            "10.20.0.11 8080 <- 10080",
            "fd00::11 32769 <- 10080, 10.20.0.11 8080 <- 10080",
        ),
    ] {
        let container = container(bindings);
        for (advertise_ip, expected) in [(IPV4, ipv4), (IPV6, ipv6)] {
            let (endpoints, warnings) = announced(&container, advertise_ip);
            assert_eq!(endpoints.join(", "), expected, "{bindings:?}");
            assert_eq!(warnings, "", "{bindings:?}");
        }
    }
}

#[test]
fn port_of_the_other_family_is_omitted_with_a_remedy() {
    for (bound, advertise_ip, published, remedy) in [
        ("::", IPV4, "[::]:32769", "-p 0.0.0.0::80"),
        ("0.0.0.0", IPV6, "0.0.0.0:32769", "-p '[::]::80'"),
    ] {
        let (endpoints, warnings) = announced(&container(&[(bound, 80, 32769)]), advertise_ip);
        assert!(endpoints.is_empty(), "{endpoints:?}");
        for part in ["ServicePort_80", published, advertise_ip, remedy] {
            assert!(warnings.contains(part), "{part}: {warnings}");
        }
    }
    // A port without a service port causes no warning.
    let (endpoints, warnings) = announced(&container(&[("::", 81, 32769)]), IPV4);
    assert_eq!((endpoints.len(), warnings.as_str()), (0, ""));
}

/// As Docker 28.5 lists containers in networks with the gateway mode `routed`, and with IPv6 alone.
#[test]
fn port_is_unpublishable_where_no_option_helps() {
    let port = |ip: &str| json!({"IP": ip, "PrivatePort": 80, "PublicPort": 32770, "Type": "tcp"});
    let routed = |ip: &str| json!({"IP": ip, "PrivatePort": 80, "Type": "tcp"});
    let (ipv4, ipv6) = (
        json!({"IPAddress": "172.31.0.2", "GlobalIPv6Address": ""}),
        json!({"IPAddress": "", "GlobalIPv6Address": "fd03::2"}),
    );
    for (ports, addresses, advertise_ip, expected) in [
        (
            json!([routed("0.0.0.0"), port("::")]),
            &ipv4,
            IPV4,
            &[80][..],
        ),
        (json!([port("0.0.0.0"), routed("::")]), &ipv6, IPV6, &[80]),
        (json!([port("::")]), &ipv6, IPV4, &[80]),
        // Without the userland proxy, and with it.
        (json!([port("0.0.0.0")]), &ipv4, IPV6, &[80]),
        (json!([port("0.0.0.0"), port("::")]), &ipv4, IPV6, &[]),
        // The option `-p 0.0.0.0::80` helps.
        (json!([port("::")]), &ipv4, IPV4, &[]),
    ] {
        let container = parse(json!({
            "Id": "a1b2c3d4e5f6",
            "Labels": {"ServicePort_80": "10080"},
            "Ports": ports,
            "NetworkSettings": {"Networks": {"app": addresses}},
        }));
        let found = unpublishable_ports(&container, advertise_ip.parse().unwrap());
        assert_eq!(found, expected, "{ports}");
    }
}

#[test]
fn bindings_use_container_addresses_of_their_family() {
    let container = container(&[("::", 80, 32782), ("0.0.0.0", 80, 32783)]);

    assert_eq!(
        behind(&container, 32783),
        ["172.17.0.2:80", "172.20.0.2:80"]
    );
    assert_eq!(behind(&container, 32782), ["[fd01::2]:80"]);
    // Without an IPv6 address in the container, Docker's proxy connects to the IPv4 one.
    let plain = parse(json!({
        "Id": "a1b2c3d4e5f6",
        "Ports": [{"IP": "::", "PrivatePort": 80, "PublicPort": 32782, "Type": "tcp"}],
        "NetworkSettings": {"Networks": {"bridge": {"IPAddress": "172.17.0.2"}}},
    }));
    assert_eq!(behind(&plain, 32782), ["172.17.0.2:80"]);
}

#[test]
fn network_label_binds_ports_to_the_container_address() {
    for (network, address) in [("back", "172.20.0.5"), ("host", IPV4)] {
        let own = if network == "host" { "" } else { address };
        let container = parse(json!({
            "Id": "a1b2c3d4e5f6",
            "Labels": {"SidecarNetwork": network, "ServicePort_80": "10080"},
            "NetworkSettings": {"Networks": {network: {"IPAddress": own}}},
        }));
        assert_eq!(behind(&container, 80), [format!("{address}:80")]);
        let (endpoints, _) = announced(&container, IPV4);
        assert_eq!(endpoints, [format!("{address} 80 <- 10080")]);
    }
}

#[test]
fn old_engines_serve_both_families_at_one_port() {
    for (listed, advertise_ip) in [("0.0.0.0", "fd00::1"), ("::", "10.0.0.1")] {
        let container = container(&[(listed, 80, 32768)]);
        let advertise_ip: IpAddr = advertise_ip.parse().unwrap();
        let announced = |container: &Container| {
            let ports = collect_ports(container, advertise_ip, &mut Vec::new());
            ports.announced.first().map(|port| port.ip.clone())
        };
        assert_eq!(announced(&container), None);
        let both = container.with_dual_stack_bindings();
        assert_eq!(announced(&both), Some(advertise_ip.to_string()));
    }
}

#[test]
fn port_that_only_loopback_has_gets_a_tunnel_with_a_key() {
    use PortReachability::{Public, Tunnel};
    let (loopback, everywhere) = (("127.0.0.1", 80, 8080), ("0.0.0.0", 80, 8081));
    for (bindings, has_gossip_key, expected) in [
        (&[loopback][..], true, &[Public, Tunnel][..]),
        (&[loopback], false, &[Public]),
        (&[loopback, everywhere], true, &[Public, Public]),
        (
            &[("127.0.0.1", 81, 8080), everywhere],
            true,
            &[Public, Public],
        ),
    ] {
        let context = ConversionContext {
            has_gossip_key,
            ..default_context()
        };
        let instance = to_instance(&container(bindings), context).instance.unwrap();
        let ports = instance.record.port_list().iter();
        assert_eq!(
            Vec::from_iter(ports.map(|port| port.reachability)),
            expected,
            "{bindings:?}"
        );
    }
}

#[test]
fn locality_any_is_announced_only_where_it_is_not_the_default() {
    for (ip, locality, expected) in [
        ("127.0.0.1", " Any", true),
        ("127.0.0.1", "", false),
        ("127.0.0.1", "host", false),
        ("0.0.0.0", "any", false),
    ] {
        let container = parse(json!({
            "Id": "a1b2c3d4e5f6",
            "Labels": {"ServicePort_80": "10080", "Locality": locality},
            "Ports": [{"IP": ip, "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"}],
        }));
        let context = ConversionContext {
            has_gossip_key: true,
            ..default_context()
        };
        let instance = to_instance(&container, context).instance.unwrap();
        let is_announced = instance.record.tags.has_any_locality_tag();
        assert_eq!(is_announced, expected, "{ip} {locality:?}");
    }
}
