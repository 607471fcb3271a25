//! Checks whether a firewall on this host drops packets from its containers to the services' bind
//! address, and whether firewalld blocks the gossip port.
//!
//! Docker adds no rule for packets from containers to their host, so ufw and similar firewalls drop
//! them. Firewall rules can match on anything, so the check does not try to interpret them. Instead
//! it picks service ports that the host itself can reach, and connects to them as a container would
//! (see `bridge_client`).

mod firewalld;
mod zones;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use cluster_state::status::ReachabilityState;
use config::{Config, advertise::advertise_address};
use discovery::docker::{BridgeNetworks, bridge_networks};
use ipnet::Ipv4Net;
use net::{
    half_open,
    interfaces::{Interface, InterfaceReachability, interfaces, reachability},
    linux::{
        bridge_client::BridgeProbeSettings,
        netlink::AF_INET,
        nft::{
            batch::NFPROTO_INET,
            chains::{self, BaseChain, NF_INET_LOCAL_IN},
        },
    },
    resolver::Resolver,
};
use problem::{DiagnosticStep, Problem, shell_quote};

use self::firewalld::BlockedNetwork;
use super::agent::RunningAgentResponses;
use crate::api_client::agent::AgentClient;

/// Timeout for requests to the Docker daemon.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a test connection. It allows for two retransmissions, which Linux sends after 1 s
/// and 3 s. They may be needed because a bridge without containers drops packets until its first
/// port is up.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum numbers of tested networks and service ports.
const TESTED_NETWORKS_MAX: usize = 16;
const TESTED_PORTS_MAX: usize = 16;

/// Link type of the interfaces that containers attach to.
const BRIDGE_LINK_TYPE: &str = "bridge";
/// Docker's default bridge, and the name prefix of its other bridges. The suggested firewall rules
/// match interface names instead of subnets, because each new network gets a different subnet.
const DOCKER_DEFAULT_BRIDGE: &str = "docker0";
const DOCKER_BRIDGE_PREFIX: &str = "br-";
/// Name prefix of Podman's bridges.
const PODMAN_BRIDGE_PREFIX: &str = "podman";
/// Name prefix of the agent's own nftables tables.
const AGENT_NFT_TABLE_PREFIX: &str = "sidecar_";
/// Name of firewalld's nftables table.
const FIREWALLD_NFT_TABLE: &str = "firewalld";

/// Checks the gossip port on a host with firewalld. Returns `None` on other hosts, and without the
/// privileges to see its table, with which `firewall-cmd` could ask for a password.
pub(super) async fn check_gossip_port(
    config: &Config,
    running: Option<&RunningAgentResponses>,
) -> Option<DiagnosticStep> {
    if !input_chains().iter().any(InputChain::belongs_to_firewalld) {
        return None;
    }
    let cluster = running.and_then(|running| running.local.cluster.as_ref());
    let address = match cluster.and_then(|cluster| cluster.advertised) {
        Some(advertised) => advertised.ip(),
        None => advertise_address(config).ok()?,
    };
    if address.is_loopback() || config.gossip_bind.ip().is_loopback() {
        return None;
    }
    let observed = cluster.map_or(ReachabilityState::Unknown, |cluster| {
        cluster.reachability.state
    });
    firewalld::check_gossip_port(address, config.gossip_bind.port(), observed).await
}

/// Tests whether containers can reach the service ports. Returns `None` if there is nothing to
/// test, or this process lacks the privileges.
pub(super) async fn check_container_firewall(
    config: &Config,
    agent: &AgentClient,
    running: &RunningAgentResponses,
) -> Option<DiagnosticStep> {
    let bind_ip = running.overview.proxy.bind_ip?.to_string();
    let bind_ip: Ipv4Addr = bind_ip.parse().ok()?;
    let kernel = running.local.kernel.as_ref();
    // Do not test the ports for which the kernel data plane connects containers directly to the
    // instances. Those connections do not go to the services' bind address.
    let is_direct = |port: u16| {
        let port = kernel.and_then(|kernel| kernel.ports.get(&port));
        port.is_some_and(|port| !port.host_only)
    };
    let routes = agent.fetch_routes().await.ok()?;
    let routes = routes.routes.iter();
    let ports = routes.map(|route| route.service_port);
    let ports = ports
        .filter(|port| !is_direct(*port))
        .take(TESTED_PORTS_MAX);
    let ports: Vec<SocketAddr> = ports.map(|port| (bind_ip, port).into()).collect();
    let open = half_open::listening_addresses_among(&ports, CONNECT_TIMEOUT).await;
    if open.is_empty() || bind_ip.is_loopback() {
        return None;
    }
    let networks = bridge_networks(&config.docker, &Resolver::default(), DOCKER_TIMEOUT).await;
    let all = interfaces();
    let clients = bridge_test_clients(&networks.ok()?, &all);
    let tests = clients.into_iter().map(|(subnet, client)| {
        let (open, bridge) = (open.clone(), client.bridge);
        let test = sys::task::spawn_blocking(move || {
            client.probe_reachable_targets(open, CONNECT_TIMEOUT)
        });
        (subnet, bridge, test)
    });
    let tests: Vec<_> = tests.collect();
    let (mut is_tested, mut dropped) = (false, Vec::new());
    for (subnet, bridge, test) in tests {
        match test.await {
            Ok(Ok(reached)) => {
                is_tested = true;
                if reached != open {
                    let bridge = all.iter().find(|interface| interface.index == bridge);
                    let bridge = bridge.map_or("", |bridge| bridge.name.as_str());
                    dropped.push(BlockedNetwork { subnet, bridge });
                }
            }
            Ok(Err(error)) => tracing::debug!(%subnet, %error, "cannot test a network"),
            Err(error) => tracing::debug!(%subnet, %error, "cannot test a network"),
        }
    }
    if dropped.is_empty() {
        let what = format!("the firewall lets containers reach services at {bind_ip}");
        return is_tested.then(|| DiagnosticStep::ok("firewall", what));
    }
    let subnets = Vec::from_iter(dropped.iter().map(|network| network.subnet.to_string()));
    let what = format!(
        "containers in {} cannot connect to services at {bind_ip}",
        subnets.join(", ")
    );
    let mut problem = Problem::warning("firewall", what)
        .with_cause("the firewall of this host drops their packets");
    let chains = input_chains();
    let bridges = Vec::from_iter(dropped.iter().map(|network| network.bridge));
    let patterns = bridge_name_patterns(&bridges);
    let mut commands = firewall_allow_commands(&chains, is_ufw_enabled(), &patterns, bind_ip);
    if chains.iter().any(InputChain::belongs_to_firewalld) {
        let ruleset = firewalld::read_ruleset().await;
        let by_subnet = firewalld::allow_container_commands(ruleset.as_ref(), &dropped, bind_ip);
        if !by_subnet.is_empty() {
            problem = problem.with_remedy(
                "firewalld needs a rule for each network, so run doctor again after you create \
                 one. For these networks",
            );
        }
        commands.extend(by_subnet);
    }
    Some(problem.with_command(commands.join(" && ")).into())
}

/// Returns a simulated container client for each bridge network of this host, paired with the
/// network's subnet.
fn bridge_test_clients(
    networks: &BridgeNetworks,
    all: &[Interface],
) -> Vec<(Ipv4Net, BridgeProbeSettings)> {
    let clients = networks.subnets.iter().filter_map(|subnet| {
        let in_subnet = |ip: &IpAddr| match ip {
            IpAddr::V4(ip) => Some(*ip).filter(|ip| subnet.contains(ip)),
            IpAddr::V6(_) => None,
        };
        // Skip bridges that include a physical interface. Other hosts are attached to such a
        // network, so no address in it is known to be free for the test.
        let mut bridges = all.iter().filter(|bridge| {
            bridge.kind == BRIDGE_LINK_TYPE
                && bridge.is_up
                && reachability(bridge, all) == InterfaceReachability::HostOnly
        });
        let (bridge, gateway) = bridges.find_map(|bridge| {
            let gateway = bridge.addresses.iter().find_map(in_subnet)?;
            Some((bridge.index, gateway))
        })?;
        // Pick an address from the end of the subnet, as daemons assign from the start.
        let mut free = subnet.hosts().rev();
        let address =
            free.find(|ip| *ip != gateway && !networks.containers.contains(&IpAddr::V4(*ip)))?;
        let client = BridgeProbeSettings {
            bridge,
            address,
            prefix_bits: subnet.prefix_len(),
            gateway,
        };
        Some((*subnet, client))
    });
    clients.take(TESTED_NETWORKS_MAX).collect()
}

/// A chain of nf_tables that filters packets to this host.
#[derive(Debug, Clone, PartialEq, Eq)]
struct InputChain {
    family: &'static str,
    table: String,
    name: String,
}

impl InputChain {
    /// Whether the chain belongs to iptables, which uses nf_tables on current systems.
    fn belongs_to_iptables(&self) -> bool {
        self.family == "ip" && self.name == "INPUT"
    }

    fn belongs_to_firewalld(&self) -> bool {
        self.table == FIREWALLD_NFT_TABLE
    }
}

/// Returns the nftables chains that filter IPv4 packets addressed to this host. The list is empty
/// if this process lacks the privileges to read them.
fn input_chains() -> Vec<InputChain> {
    let mut inputs = Vec::new();
    let listed = chains::for_each_base_chain(&mut |chain| inputs.extend(to_input_chain(&chain)));
    if let Err(error) = listed {
        tracing::debug!(%error, "cannot list the chains of nf_tables");
    }
    inputs
}

fn to_input_chain(chain: &BaseChain<'_>) -> Option<InputChain> {
    let family = match chain.family {
        NFPROTO_INET => "inet",
        AF_INET => "ip",
        _ => return None,
    };
    let filters_input = chain.chain_type == "filter" && chain.hook == NF_INET_LOCAL_IN;
    (filters_input && !chain.table.starts_with(AGENT_NFT_TABLE_PREFIX)).then(|| InputChain {
        family,
        table: chain.table.to_owned(),
        name: chain.name.to_owned(),
    })
}

/// Returns whether a firewall may block packets from containers: this host has a bridge, and
/// filters incoming packets. Rules that the current user cannot see are not detected.
pub(in crate::commands) fn may_firewall_block_containers() -> bool {
    let has_bridge = interfaces()
        .iter()
        .any(|interface| interface.kind == BRIDGE_LINK_TYPE);
    has_bridge && (is_ufw_enabled() || !input_chains().is_empty())
}

fn is_ufw_enabled() -> bool {
    let settings = std::fs::read_to_string("/etc/ufw/ufw.conf").unwrap_or_default();
    settings.lines().any(|line| line.trim() == "ENABLED=yes")
}

/// Returns interface name patterns that match these bridges, and also the bridges that the same
/// daemon will create later. A trailing `*` is a wildcard.
fn bridge_name_patterns(bridges: &[&str]) -> Vec<String> {
    let mut patterns = BTreeSet::new();
    for bridge in bridges {
        if bridge.starts_with(PODMAN_BRIDGE_PREFIX) {
            patterns.insert(format!("{PODMAN_BRIDGE_PREFIX}*"));
            continue;
        }
        patterns.extend([
            DOCKER_DEFAULT_BRIDGE.to_owned(),
            format!("{DOCKER_BRIDGE_PREFIX}*"),
        ]);
        if !bridge.starts_with(DOCKER_BRIDGE_PREFIX) {
            patterns.insert((*bridge).to_owned());
        }
    }
    patterns.into_iter().collect()
}

/// Returns the firewall commands that allow packets to the address `to` from interfaces that match
/// `patterns` (see [`bridge_name_patterns`]). Every chain needs a rule, because a packet has to
/// pass all of them. firewalld's chain is left out, as a reload would remove a foreign rule.
fn firewall_allow_commands(
    chains: &[InputChain],
    is_ufw: bool,
    patterns: &[String],
    to: Ipv4Addr,
) -> Vec<String> {
    let mut commands = Vec::new();
    // If nf_tables has no chains, assume legacy iptables.
    let has_iptables = chains.is_empty() || chains.iter().any(InputChain::belongs_to_iptables);
    for pattern in patterns {
        let name = shell_quote(&pattern.replace('*', "+"));
        if is_ufw {
            commands.push(format!("sudo ufw allow in on {name} to {to}"));
        } else if has_iptables {
            commands.push(format!(
                "sudo iptables -I INPUT -i {name} -d {to} -j ACCEPT"
            ));
        }
    }
    let is_native =
        |chain: &&InputChain| !chain.belongs_to_iptables() && !chain.belongs_to_firewalld();
    for chain in chains.iter().filter(is_native) {
        let InputChain {
            family,
            table,
            name,
        } = chain;
        // Add one rule per pattern: in older versions of nft, a set cannot hold a wildcard.
        for pattern in patterns {
            let rule = format!(
                "insert rule {family} {table} {name} iifname {pattern:?} ip daddr {to} accept"
            );
            commands.push(format!("sudo nft {}", shell_quote(&rule)));
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(family: &'static str, table: &str, name: &str) -> InputChain {
        InputChain {
            family,
            table: table.to_owned(),
            name: name.to_owned(),
        }
    }

    #[test]
    fn rule_matches_the_active_firewalls() {
        let iptables = || chain("ip", "filter", "INPUT");
        let native = || chain("inet", "filter", "input");
        let patterns = bridge_name_patterns(&["docker0"]);
        let by_iptables = "sudo iptables -I INPUT -i br-+ -d 192.168.168.168 -j ACCEPT && \
                           sudo iptables -I INPUT -i docker0 -d 192.168.168.168 -j ACCEPT";
        let by_ufw = "sudo ufw allow in on br-+ to 192.168.168.168 && sudo ufw allow in on docker0 to 192.168.168.168";
        let by_nft = "sudo nft 'insert rule inet filter input iifname \"br-*\" ip daddr 192.168.168.168 accept' && \
                      sudo nft 'insert rule inet filter input iifname \"docker0\" ip daddr 192.168.168.168 accept'";
        let both = format!("{by_iptables} && {by_nft}");
        for (chains, is_ufw, expected) in [
            (vec![], false, by_iptables),
            (vec![iptables()], false, by_iptables),
            (vec![iptables()], true, by_ufw),
            (vec![native()], false, by_nft),
            (vec![chain("inet", "firewalld", "filter_INPUT")], false, ""),
            (vec![iptables(), native()], false, &both),
        ] {
            let to = Ipv4Addr::new(192, 168, 168, 168);
            assert_eq!(
                firewall_allow_commands(&chains, is_ufw, &patterns, to).join(" && "),
                expected,
                "{chains:?}"
            );
        }
    }

    #[test]
    fn patterns_cover_later_networks_and_bridges_with_other_names() {
        assert_eq!(
            bridge_name_patterns(&["br-0a1b", "apps"]),
            ["apps", "br-*", "docker0"]
        );
        assert_eq!(bridge_name_patterns(&["podman0", "podman1"]), ["podman*"]);
    }

    #[test]
    fn only_chains_that_filter_input_are_read() {
        let read = |family, table, chain_type, hook| {
            to_input_chain(&BaseChain {
                family,
                table,
                name: "input",
                chain_type,
                hook,
            })
        };
        let input = read(NFPROTO_INET, "filter", "filter", NF_INET_LOCAL_IN);
        assert_eq!(input, Some(chain("inet", "filter", "input")));
        for (family, table, chain_type, hook) in [
            (10, "filter", "filter", NF_INET_LOCAL_IN),
            (NFPROTO_INET, "sidecar_7946", "filter", NF_INET_LOCAL_IN),
            (AF_INET, "nat", "nat", NF_INET_LOCAL_IN),
            (AF_INET, "filter", "filter", 2),
        ] {
            assert_eq!(read(family, table, chain_type, hook), None);
        }
    }

    #[test]
    fn clients_get_unused_addresses_on_internal_bridges() {
        let interface = |index, kind: &str, master, addresses: &[&str]| Interface {
            index,
            kind: kind.to_owned(),
            master,
            is_up: true,
            addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
            ..Interface::default()
        };
        let all = [
            interface(2, "", Some(4), &[]),
            interface(3, BRIDGE_LINK_TYPE, None, &["172.17.0.1"]),
            interface(4, BRIDGE_LINK_TYPE, None, &["10.0.0.1"]),
            interface(5, BRIDGE_LINK_TYPE, None, &["fe80::1", "172.18.0.6"]),
        ];
        let subnets = [
            "172.17.0.0/16",
            "10.0.0.0/24",
            "172.18.0.0/29",
            "172.19.0.0/16",
        ];
        let net = |subnet: &str| subnet.parse::<Ipv4Net>().unwrap();
        let networks = BridgeNetworks {
            subnets: subnets.map(net).to_vec(),
            containers: BTreeSet::from(["172.18.0.5".parse().unwrap()]),
        };
        let client = |bridge, address: &str, prefix_bits, gateway: &str| BridgeProbeSettings {
            bridge,
            address: address.parse().unwrap(),
            prefix_bits,
            gateway: gateway.parse().unwrap(),
        };
        let first = client(3, "172.17.255.254", 16, "172.17.0.1");
        let second = client(5, "172.18.0.4", 29, "172.18.0.6");
        let expected = [
            (net("172.17.0.0/16"), first),
            (net("172.18.0.0/29"), second),
        ];
        assert_eq!(bridge_test_clients(&networks, &all), expected);
    }
}
