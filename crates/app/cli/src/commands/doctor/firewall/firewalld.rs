//! Queries of firewalld, and the `firewall-cmd` commands that open the gossip port and the bind
//! address.
//!
//! The first host of a cluster has no peer that could test its gossip port, so the check reads the
//! rules. A closed port is only a warning: a single host works without it.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use cluster_state::status::ReachabilityState;
use futures_util::future::join_all;
use ipnet::Ipv4Net;
use net::interfaces::{Interface, InterfaceReachability, interfaces, reachability};
use problem::{DiagnosticStep, Problem, shell_quote};
use sys::subprocess::program_output::{output_with_timeout, piped_command};

use super::zones::{Access, Ingress, Port, Ruleset, Section};

/// Timeout for `firewall-cmd`, a Python program that usually takes half a second.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of services that are read, each with a process of its own.
const READ_SERVICES_MAX: usize = 32;

/// A network of containers whose packets are dropped.
#[derive(Debug)]
pub(super) struct BlockedNetwork<'a> {
    pub(super) subnet: Ipv4Net,
    pub(super) bridge: &'a str,
}

/// Checks that firewalld lets other hosts reach the gossip port at `address`. `observed` is the
/// result of the peers' own tests.
pub(super) async fn check_gossip_port(
    address: IpAddr,
    number: u16,
    observed: ReachabilityState,
) -> Option<DiagnosticStep> {
    let ingress = find_ingress(address, &interfaces());
    let mut ruleset = read_ruleset().await;
    if let Some(ruleset) = &mut ruleset {
        read_services(ruleset, &ingress).await;
    }
    gossip_port_finding(ruleset.as_ref(), &ingress, number, observed)
}

/// `ruleset` is `None` if it cannot be read, as in a container without `firewall-cmd`.
fn gossip_port_finding(
    ruleset: Option<&Ruleset>,
    ingress: &Ingress,
    number: u16,
    observed: ReachabilityState,
) -> Option<DiagnosticStep> {
    let ports = ["tcp", "udp"].map(|protocol| Port { number, protocol });
    let warning = |what: String, zone: Option<&Section>, ports: &[Port]| {
        let options = Vec::from_iter(ports.iter().map(|port| format!("--add-port={port}")));
        let problem = Problem::warning("firewall", what)
            .with_cause("other hosts need this port for gossip")
            .with_command(change_commands(zone, &options.join(" ")));
        DiagnosticStep::from(problem)
    };
    let Some(ruleset) = ruleset else {
        let what = format!("firewalld may block port {number}");
        return (observed == ReachabilityState::Unreachable).then(|| warning(what, None, &ports));
    };
    let with_access = |access| {
        let ports = ports.into_iter();
        Vec::from_iter(ports.filter(|port| ruleset.access(ingress, *port) == access))
    };
    if with_access(Access::Open) == ports {
        let what = format!("firewalld lets other hosts reach port {number}");
        return Some(DiagnosticStep::ok("firewall", what));
    }
    let closed = with_access(Access::Closed);
    // Peers that connect by TCP prove that they arrive on another path than the expected one.
    let is_disproved = observed == ReachabilityState::Reachable && closed.contains(&ports[0]);
    if closed.is_empty() || is_disproved {
        return None;
    }
    let names = Vec::from_iter(closed.iter().map(Port::to_string));
    let what = format!("firewalld blocks port {}", names.join(" and "));
    let zone = ruleset.zone_of(ingress.address, ingress.interfaces.first()?);
    Some(warning(what, zone, &closed))
}

/// Peers arrive on the network interface with `address`. If there is none, as behind NAT, they may
/// arrive on any.
fn find_ingress(address: IpAddr, all: &[Interface]) -> Ingress {
    let of_kind = |kind| {
        let all_of_kind = all.iter();
        all_of_kind.filter(move |interface| reachability(interface, all) == kind)
    };
    let mut uplinks = Vec::from_iter(of_kind(InterfaceReachability::Network));
    uplinks.retain(|uplink| uplink.master.is_none() && !uplink.addresses.is_empty());
    if let Some(own) = uplinks
        .iter()
        .find(|uplink| uplink.addresses.contains(&address))
    {
        uplinks = vec![*own];
    }
    let bridges = of_kind(InterfaceReachability::HostOnly);
    Ingress {
        interfaces: uplinks.iter().map(|uplink| uplink.name.clone()).collect(),
        address,
        bridge_addresses: bridges
            .flat_map(|bridge| bridge.addresses.clone())
            .collect(),
    }
}

/// Returns the commands that let these networks reach the bind address `to`.
///
/// The rules match subnets. Binding a bridge to a zone would cover later networks too, but Docker
/// does not start if its bridge is in another zone than its own.
pub(super) fn allow_container_commands(
    ruleset: Option<&Ruleset>,
    networks: &[BlockedNetwork<'_>],
    to: Ipv4Addr,
) -> Vec<String> {
    let commands = networks
        .iter()
        .filter_map(|BlockedNetwork { subnet, bridge }| {
            let zone = ruleset.and_then(|ruleset| ruleset.zone_of(subnet.addr().into(), bridge));
            let rule =
                format!("rule family=ipv4 source address={subnet} destination address={to} accept");
            let option = format!("--add-rich-rule={}", shell_quote(&rule));
            (!zone.is_some_and(Section::accepts_everything)).then(|| change_commands(zone, &option))
        });
    commands.collect()
}

/// Returns the commands that change a zone, or else the default one, now and permanently. They
/// avoid `--reload`, which would discard the operator's temporary rules.
fn change_commands(zone: Option<&Section>, options: &str) -> String {
    let zone = zone.map(|zone| format!("--zone={} ", shell_quote(&zone.name)));
    let options = zone.unwrap_or_default() + options;
    format!("sudo firewall-cmd {options} && sudo firewall-cmd --permanent {options}")
}

/// Reads the zones and policies; `None` if `firewall-cmd` is missing or fails.
pub(super) async fn read_ruleset() -> Option<Ruleset> {
    let (default_zone, zones, policies) = tokio::join!(
        firewall_cmd("--get-default-zone"),
        firewall_cmd("--list-all-zones"),
        firewall_cmd("--list-all-policies"),
    );
    Some(Ruleset {
        default_zone: default_zone?.trim().to_owned(),
        zones: Section::parse_all(&zones?),
        // Versions before 0.9 have no policies.
        policies: Section::parse_all(&policies.unwrap_or_default()),
        services: Vec::new(),
    })
}

/// Reads the services that apply to peers, and those that they include.
async fn read_services(ruleset: &mut Ruleset, ingress: &Ingress) {
    let mut remaining = READ_SERVICES_MAX;
    loop {
        let names = ruleset.unread_services(ingress);
        if names.is_empty() || names.len() > remaining {
            return;
        }
        remaining -= names.len();
        let options = Vec::from_iter(names.iter().map(|name| format!("--info-service={name}")));
        for listing in join_all(options.iter().map(|option| firewall_cmd(option))).await {
            let Some(listing) = listing else { return };
            ruleset.services.extend(Section::parse_all(&listing));
        }
    }
}

async fn firewall_cmd(option: &str) -> Option<String> {
    let mut command = piped_command(&["firewall-cmd", option]);
    match output_with_timeout(&mut command, &[], COMMAND_TIMEOUT).await {
        Ok(Ok(output)) if output.status.success() => String::from_utf8(output.stdout).ok(),
        failure => {
            tracing::debug!(option, ?failure, "firewall-cmd has failed");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use ReachabilityState::{Reachable, Unknown, Unreachable};

    use super::*;

    fn ingress(address: &str) -> Ingress {
        let interface = |name: &str, kind: &str, address: &str| Interface {
            name: name.to_owned(),
            kind: kind.to_owned(),
            addresses: vec![address.parse().unwrap()],
            ..Interface::default()
        };
        let all = [
            interface("eth0", "", "192.0.2.1"),
            interface("wg0", "wireguard", "10.0.0.1"),
            interface("docker0", "bridge", "172.17.0.1"),
        ];
        find_ingress(address.parse().unwrap(), &all)
    }

    fn ruleset(zones: &str) -> Ruleset {
        Ruleset {
            default_zone: "public".to_owned(),
            zones: Section::parse_all(zones),
            ..Ruleset::default()
        }
    }

    #[test]
    fn peers_arrive_at_the_advertised_address_or_else_at_any_uplink() {
        assert_eq!(ingress("10.0.0.1").interfaces, ["wg0"]);
        assert_eq!(ingress("203.0.113.1").interfaces, ["eth0", "wg0"]);
    }

    #[test]
    fn warning_needs_a_closed_port_or_a_failed_test_of_a_peer() {
        let (open, tcp) = (
            "public\n ports: 7946/tcp 7946/udp",
            "public\n ports: 7946/tcp",
        );
        let for_some = "public\n\trule source ipset=\"peers\" accept";
        for (zones, observed, expected) in [
            (
                Some("public"),
                Unknown,
                "firewalld blocks port 7946/tcp and 7946/udp",
            ),
            (Some("public"), Reachable, ""),
            (Some(tcp), Reachable, "firewalld blocks port 7946/udp"),
            (
                Some(open),
                Unreachable,
                "firewalld lets other hosts reach port 7946",
            ),
            (Some(for_some), Unreachable, ""),
            (None, Unknown, ""),
            (None, Unreachable, "firewalld may block port 7946"),
        ] {
            let (ruleset, ingress) = (zones.map(ruleset), ingress("10.0.0.1"));
            let finding = gossip_port_finding(ruleset.as_ref(), &ingress, 7946, observed);
            let what = finding.map(|finding| finding.what).unwrap_or_default();
            assert_eq!(what, expected, "{zones:?} {observed:?}");
        }
    }

    #[test]
    fn network_gets_a_rule_in_its_zone_unless_that_is_open() {
        let ruleset = ruleset(
            "public\ndocker\n target: ACCEPT\n interfaces: docker0 jobs\nwork\n sources: 10.8.0.0/13",
        );
        let networks = [
            ("172.17.0.0/16", "docker0"),
            ("172.18.0.0/16", "apps"),
            ("10.9.0.0/16", "jobs"),
        ];
        let networks = networks.map(|(subnet, bridge)| BlockedNetwork {
            subnet: subnet.parse().unwrap(),
            bridge,
        });
        let commands =
            allow_container_commands(Some(&ruleset), &networks, [192, 168, 168, 168].into());
        let [apps, jobs] = &commands[..] else {
            panic!("{commands:?}");
        };
        assert!(apps.contains("--zone=public ") && apps.contains("172.18.0.0/16"));
        assert!(jobs.contains("--zone=work ") && jobs.contains("10.9.0.0/16"));
    }
}
