//! Checks for containers without a route to the services' bind address.
//!
//! A missing route is normal for most containers on an internal Docker network, such as a database.
//! So a container gets a warning only if the kernel's counters show that it has tried to connect to
//! an address outside its networks.

use std::{fs, net::IpAddr, time::Duration};

use config::{Config, read_unquoted_env_vars};
use discovery::docker::{BridgeOnlyContainer, ProxyAddressReachability, client_containers};
use drivers::kinds::DataPlaneKind;
use problem::{DiagnosticStep, FindingStatus, Problem, shell_quote};

use crate::api_client::{agent::AgentClient, settings::AgentSettings};

/// Timeout for requests to the Docker daemon.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of containers that get a warning, and of networks named in one message.
const LISTED_MAX: usize = 8;
/// The Docker network that the suggested fix creates.
const SUGGESTED_NETWORK_NAME: &str = "sidecar-services";

/// Returns warnings about this host's containers that have no route to the services, using the
/// local agent's settings.
pub(in crate::commands) async fn missing_route_warnings(
    agent: &AgentClient,
) -> Vec<DiagnosticStep> {
    let settings = AgentSettings::fetch(agent).await;
    let Some(config) =
        settings.and_then(|settings| settings.to_config(&read_unquoted_env_vars()).ok())
    else {
        return Vec::new();
    };
    let mut findings = check_container_gateways(&config).await;
    findings.retain(|finding| finding.state != FindingStatus::Ok);
    findings
}

pub(super) async fn check_container_gateways(config: &Config) -> Vec<DiagnosticStep> {
    let bind_ip = config.bind_ip;
    if config.proxy == DataPlaneKind::None || bind_ip.is_loopback() || bind_ip.is_unspecified() {
        return Vec::new();
    }
    let clients = client_containers(
        &config.docker,
        bind_ip,
        ProxyAddressReachability::Absent,
        DOCKER_TIMEOUT,
    )
    .await;
    // Ignore errors: the discovery source reports a Docker daemon that does not respond.
    let clients = clients.unwrap_or_default().into_iter();
    let (failing, quiet): (Vec<_>, Vec<_>) =
        clients.partition(|container| has_sent_unroutable_packets(container, bind_ip));
    let warnings = failing.iter().take(LISTED_MAX);
    let mut findings =
        Vec::from_iter(warnings.map(|container| no_route_warning(container, config).into()));
    let quiet = quiet
        .into_iter()
        .filter(|container| !container.is_in_project);
    let mut networks: Vec<_> = quiet.flat_map(|container| container.networks).collect();
    networks.sort_unstable();
    networks.dedup();
    networks.truncate(LISTED_MAX);
    if !networks.is_empty() {
        let what = format!(
            "containers whose only Docker network is {} have no route to cluster services",
            networks.join(" or ")
        );
        let hint = Problem::warning("gateway", what).with_remedy(format!(
            "no action is needed unless such a container uses cluster services; then also \
             connect it to a network with an {} gateway",
            ip_family_name(bind_ip)
        ));
        findings.push(DiagnosticStep::from(hint).into_passed());
    }
    findings
}

fn ip_family_name(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn no_route_warning(container: &BridgeOnlyContainer, config: &Config) -> Problem {
    let (name, bind_ip, family) = (
        &container.name,
        config.bind_ip,
        ip_family_name(config.bind_ip),
    );
    let what = format!("container {name} cannot reach services at {bind_ip}");
    let cause = format!(
        "it tried to connect outside its network {}, which is internal or lacks {family}",
        container.networks.join(", ")
    );
    // Suggest a network without NAT, so that the container gains no internet access. That is not
    // possible with the kernel data plane: containers then connect to other hosts directly, which
    // needs NAT.
    let (option, effect) = match config.proxy {
        DataPlaneKind::Kernel => ("", "also gives it internet access"),
        _ => (
            "-o com.docker.network.bridge.enable_ip_masquerade=false ",
            "has no NAT, so it gives no internet access",
        ),
    };
    let ipv6 = if bind_ip.is_ipv6() { "--ipv6 " } else { "" };
    let place = if container.is_orchestrated {
        ", and add that network to the Compose or stack file too"
    } else {
        ""
    };
    Problem::warning("gateway", what)
        .with_cause(cause)
        .with_remedy(format!(
            "if {name} uses cluster services, connect it to a network with a gateway{place}; \
             the network in this command {effect}"
        ))
        .with_command(format!(
            "{} && docker network connect {SUGGESTED_NETWORK_NAME} {}",
            create_network_command(SUGGESTED_NETWORK_NAME, &format!("{ipv6}{option}")),
            shell_quote(name)
        ))
}

/// Returns a shell command that creates a network unless it exists. Non-empty `options` must end
/// with a space.
pub(super) fn create_network_command(name: &str, options: &str) -> String {
    format!(
        "(docker network inspect {name} >/dev/null 2>&1 || docker network create {options}{name})"
    )
}

/// Returns whether the container has tried to send packets for which it had no route. Only packets
/// of the same IP version as `ip` count.
fn has_sent_unroutable_packets(container: &BridgeOnlyContainer, ip: IpAddr) -> bool {
    let file = if ip.is_ipv4() { "snmp" } else { "snmp6" };
    let read = |process| fs::read_to_string(format!("/proc/{process}/net/{file}")).ok();
    let counters = container.process.and_then(read);
    counters.and_then(|counters| parse_no_route_counter(&counters)) > Some(0)
}

/// Parses the counter `OutNoRoutes` from the kernel's `snmp` or `snmp6` file. The IPv6 file has one
/// line per counter. The IPv4 file has a line of names followed by a line of values.
fn parse_no_route_counter(counters: &str) -> Option<u64> {
    let mut lines = counters.lines();
    if let Some(value) = lines
        .clone()
        .find_map(|line| line.strip_prefix("Ip6OutNoRoutes"))
    {
        return value.trim().parse().ok();
    }
    let (names, values) = (lines.next()?, lines.next()?);
    let mut pairs = names.split(' ').zip(values.split(' '));
    pairs
        .find(|(name, _)| *name == "OutNoRoutes")?
        .1
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_is_read_for_both_families() {
        let ipv4 = "Ip: OutDiscards OutNoRoutes ReasmTimeout\nIp: 1 2 3\nIcmp: InMsgs\nIcmp: 4\n";
        let ipv6 = "Ip6OutDiscards   \t1\nIp6OutNoRoutes   \t5\n";
        assert_eq!(
            [ipv4, ipv6, ""].map(parse_no_route_counter),
            [Some(2), Some(5), None]
        );
    }
}
