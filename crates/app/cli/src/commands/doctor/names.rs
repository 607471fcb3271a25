//! Checks whether containers can resolve the names that the agent's DNS server provides.
//!
//! A name that resolves on the host may still fail in containers: if the host uses a local resolver
//! such as systemd-resolved, Docker bypasses it and gives containers its upstream servers. So the
//! check queries a container's name servers from inside its network namespace.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::unix::fs::MetadataExt as _,
    path::Path,
    time::Duration,
};

use config::Config;
use discovery::docker::{BridgeOnlyContainer, ProxyAddressReachability, client_containers};
use problem::{DiagnosticStep, Problem};

use super::{agent::RunningAgentResponses, gateways::create_network_command};

/// Timeouts for the Docker daemon, and for a name server.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(3);
const DNS_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of tested containers.
const TESTED_CONTAINERS_MAX: usize = 8;
/// Maximum number of `nameserver` lines that the C library's resolver uses.
const RESOLVER_NAME_SERVERS_MAX: usize = 3;
const DNS_PORT: u16 = 53;
/// A query for the address of `services.sidecar`, which always exists.
const DNS_QUERY_PACKET: &[u8] = b"sc\x01\0\0\x01\0\0\0\0\0\0\x08services\x07sidecar\0\0\x01\0\x01";
/// The files that list the host's name servers, in the order in which Docker consults them.
const RESOLV_CONF_PATHS: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// The Docker network that the suggested fix creates.
const SUGGESTED_NETWORK_NAME: &str = "sidecar-names";

/// The result of querying one name server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LookupOutcome {
    Found,
    NoName,
    /// The name server refused the query, failed or timed out. A resolver then tries its next
    /// server.
    NoAnswer,
}

/// The name servers of a container, and their answers.
#[derive(Debug)]
struct ContainerDnsTest {
    servers: Vec<IpAddr>,
    answers: Vec<LookupOutcome>,
    has_musl: bool,
    /// Whether the agent's DNS server failed to answer a direct query from the container. The query
    /// is direct because Docker's embedded DNS server would hide such a failure.
    is_agent_silent: bool,
}

impl ContainerDnsTest {
    /// Returns whether the container would resolve the test name. That depends on its C library:
    /// glibc tries one server after another, whereas musl queries all at once and takes the first
    /// answer.
    fn would_resolve_test_name(&self) -> bool {
        let first = self
            .answers
            .iter()
            .find(|answer| **answer != LookupOutcome::NoAnswer);
        first == Some(&LookupOutcome::Found)
            && !(self.has_musl && self.answers.contains(&LookupOutcome::NoName))
    }
}

/// Tests whether this host's containers can resolve service names. Returns `None` if the agent runs
/// no DNS server, if there are no containers, or if this process lacks the privileges for the test.
pub(super) async fn check_dns_in_containers(
    config: &Config,
    running: &RunningAgentResponses,
) -> Option<DiagnosticStep> {
    let listening = running.local.dns.as_ref()?.listening?;
    let clients = client_containers(
        &config.docker,
        config.bind_ip,
        ProxyAddressReachability::Present,
        DOCKER_TIMEOUT,
    );
    let clients = clients.await.ok()?.into_iter().take(TESTED_CONTAINERS_MAX);
    let agent = Some(listening.ip()).filter(|ip| !ip.is_unspecified());
    let agent = SocketAddr::new(agent.unwrap_or(config.bind_ip), listening.port());
    let tests = clients.map(|container| {
        sys::task::spawn_blocking(move || {
            Some((test_dns_from_container(&container, agent)?, container))
        })
    });
    let mut results = Vec::new();
    for test in Vec::from_iter(tests) {
        results.extend(test.await.ok().flatten());
    }
    let failing = results
        .iter()
        .filter(|(dns_test, _)| !dns_test.would_resolve_test_name());
    let names = Vec::from_iter(
        failing
            .clone()
            .map(|(_, container)| container.name.as_str()),
    );
    let Some((dns_test, container)) = failing.clone().next() else {
        let fact = DiagnosticStep::ok("dns", "containers on this host can resolve service names");
        return (!results.is_empty()).then_some(fact);
    };
    let what = format!(
        "service names do not resolve in container {}",
        names.join(", ")
    );
    let problem = add_dns_cause_and_fix(
        Problem::warning("dns", what),
        dns_test,
        container,
        agent,
        config,
    )
    .await;
    // Make this a warning only if the lookup fails in every container. If it works in some, show
    // the finding as passed: the containers in which it fails probably do not need to resolve
    // service names.
    Some(match names.len() == results.len() {
        true => problem.into(),
        false => DiagnosticStep::from(problem).into_passed(),
    })
}

/// Adds to `problem` why name resolution fails in `container`, and how to fix it.
/// `server` is the address at which containers reach the agent's DNS server.
async fn add_dns_cause_and_fix(
    problem: Problem,
    dns_test: &ContainerDnsTest,
    container: &BridgeOnlyContainer,
    server: SocketAddr,
    config: &Config,
) -> Problem {
    let (agent, name) = (server.ip(), &container.name);
    if dns_test.is_agent_silent {
        return problem
            .with_cause(format!("{name} gets no answer from {agent}"))
            .with_remedy(
                "allow traffic from containers in the firewall (docs/reference/docker.md)",
            );
    }
    let problem = problem.with_cause(match dns_test.answers.first() {
        Some(LookupOutcome::Found) => {
            format!("{name} uses musl, which accepts \"no such name\" from any of its name servers")
        }
        _ => format!("the name servers of {name} do not forward the zone sidecar"),
    });
    let others = upstream_name_servers(&dns_test.servers, agent);
    if !is_usable_as_docker_dns(server) || others.is_empty() {
        return problem.with_remedy(
            "give containers a name server that forwards the zone (docs/discovery/dns.md)",
        );
    }
    let servers = [agent]
        .into_iter()
        .chain(others)
        .take(RESOLVER_NAME_SERVERS_MAX);
    let servers: Vec<String> = servers.map(|ip| ip.to_string()).collect();
    // If the container uses musl libc and is on Docker's default network, advise moving it to
    // another network. On the default network, musl queries all name servers at once and takes the
    // first answer, which may not be the agent's. On any other network, the container uses Docker's
    // embedded DNS server, which tries the name servers in order.
    let has_own_server = dns_test.servers.iter().any(IpAddr::is_loopback);
    let network = (dns_test.has_musl && !has_own_server).then_some(SUGGESTED_NETWORK_NAME);
    let place = network.map_or("", |_| ", outside of the default network");
    let remedy = format!(
        "recreate the containers that need these names with --dns {}{place}",
        servers.join(" --dns ")
    );
    let line =
        container.recreate_with_dns_command(&config.docker, &servers, network, DOCKER_TIMEOUT);
    let Some(line) = line.await else {
        return problem.with_remedy(format!("{remedy} (dns: in a Compose file)"));
    };
    let creation = network.map(|network| create_network_command(network, "") + " && ");
    problem
        .with_remedy(format!(
            "{remedy}; files outside volumes stay in the old, stopped container"
        ))
        .with_command(creation.unwrap_or_default() + &line)
}

/// Whether `docker run --dns` can point to this server.
fn is_usable_as_docker_dns(server: SocketAddr) -> bool {
    server.port() == DNS_PORT && !server.ip().is_loopback() && !server.ip().is_unspecified()
}

/// Returns the name servers that a container should use for names outside the agent's DNS zone.
/// These are the container's current servers (`own`), or else the host's. Loopback addresses and
/// the agent's address are left out.
fn upstream_name_servers(own: &[IpAddr], agent: IpAddr) -> Vec<IpAddr> {
    let of_host = RESOLV_CONF_PATHS
        .iter()
        .filter_map(|file| read_name_servers(Path::new(file)));
    for mut servers in [own.to_vec()].into_iter().chain(of_host) {
        servers.retain(|ip| !ip.is_loopback() && *ip != agent);
        if !servers.is_empty() {
            return servers;
        }
    }
    Vec::new()
}

fn read_name_servers(file: &Path) -> Option<Vec<IpAddr>> {
    let text = fs::read_to_string(file).ok()?;
    let lines = text
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver"));
    let servers = lines.filter_map(|rest| rest.trim().parse().ok());
    Some(servers.take(RESOLVER_NAME_SERVERS_MAX).collect())
}

/// Sends a test query from inside a container to each of its name servers. If none resolves the
/// name, also queries the agent's DNS server directly.
///
/// Returns `NoAnswer` if this process cannot enter the container's network namespace. This function
/// blocks.
fn test_dns_from_container(
    container: &BridgeOnlyContainer,
    agent: SocketAddr,
) -> Option<ContainerDnsTest> {
    let process = container.process?;
    let inode = fs::metadata(format!("/proc/{process}/ns/net")).ok()?.ino();
    let servers = read_name_servers(&container.resolv_conf)?;
    let mut answers = Vec::new();
    for server in &servers {
        answers.push(query_dns_in_netns(process, inode, *server)?);
    }
    let is_agent_silent = !answers.contains(&LookupOutcome::Found)
        && is_usable_as_docker_dns(agent)
        && query_dns_in_netns(process, inode, agent.ip())? == LookupOutcome::NoAnswer;
    let loader = format!(
        "/proc/{process}/root/lib/ld-musl-{}.so.1",
        std::env::consts::ARCH
    );
    Some(ContainerDnsTest {
        servers,
        answers,
        has_musl: fs::symlink_metadata(loader).is_ok(),
        is_agent_silent,
    })
}

/// Sends the test query to `server` from the network namespace of `process`. Returns `NoAnswer` if
/// that namespace cannot be entered.
fn query_dns_in_netns(process: u32, inode: u64, server: IpAddr) -> Option<LookupOutcome> {
    let any = match server {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket =
        net::namespace::run_in_namespace(process, inode, || UdpSocket::bind((any, 0))).ok()?;
    Some(send_dns_query(&socket, server).unwrap_or(LookupOutcome::NoAnswer))
}

fn send_dns_query(socket: &UdpSocket, server: IpAddr) -> io::Result<LookupOutcome> {
    socket.set_read_timeout(Some(DNS_ANSWER_TIMEOUT))?;
    socket.connect((server, DNS_PORT))?;
    socket.send(DNS_QUERY_PACKET)?;
    // Read the first four bytes of the DNS header: the ID, and the flags, which end with the
    // response code.
    let mut head = [0xff; 4];
    socket.recv(&mut head)?;
    Ok(match head[3] & 0x0f {
        0 => LookupOutcome::Found,
        3 => LookupOutcome::NoName,
        _ => LookupOutcome::NoAnswer,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn musl_fails_if_any_server_denies_the_name() {
        for (answers, expected) in [
            (
                &[LookupOutcome::NoAnswer, LookupOutcome::Found][..],
                [true, true],
            ),
            (
                &[LookupOutcome::Found, LookupOutcome::NoName],
                [true, false],
            ),
            (
                &[LookupOutcome::NoName, LookupOutcome::Found],
                [false, false],
            ),
            (&[LookupOutcome::NoAnswer], [false, false]),
        ] {
            let lookups = [false, true].map(|has_musl| ContainerDnsTest {
                servers: Vec::new(),
                answers: answers.to_vec(),
                has_musl,
                is_agent_silent: false,
            });
            assert_eq!(
                lookups.map(|dns_test| dns_test.would_resolve_test_name()),
                expected,
                "{answers:?}"
            );
        }
    }
}
