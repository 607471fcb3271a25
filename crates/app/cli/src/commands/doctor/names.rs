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
use discovery::docker::{ClientContainer, Gateway, client_containers};
use problem::{Finding, Problem};

use super::{agent::RunningAgent, gateways::create_network};

/// Timeouts for the Docker daemon, and for a name server.
const DOCKER_TIMEOUT: Duration = Duration::from_secs(3);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of tested containers.
const CONTAINERS_MAX: usize = 8;
/// Maximum number of name servers that resolvers use.
const SERVERS_MAX: usize = 3;
const DNS_PORT: u16 = 53;
/// A query for the address of `services.sidecar`, which always exists.
const QUERY: &[u8] = b"sc\x01\0\0\x01\0\0\0\0\0\0\x08services\x07sidecar\0\0\x01\0\x01";
/// Files with the name servers of the host, in the order in which Docker uses them.
const HOST_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];
/// The Docker network that the suggested fix creates.
const NETWORK: &str = "sidecar-names";

/// Answer of one name server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LookupOutcome {
    Found,
    NoName,
    /// The server refuses, fails or times out, so resolvers try the next one.
    None,
}

/// The name servers of a container, and their answers.
#[derive(Debug)]
struct Lookup {
    servers: Vec<IpAddr>,
    answers: Vec<LookupOutcome>,
    has_musl: bool,
    /// Whether the agent's DNS server does not answer a direct query. Docker's embedded DNS server
    /// hides that.
    is_agent_silent: bool,
}

impl Lookup {
    /// Whether the container resolves the name. glibc tries one server after another; musl queries
    /// all at once, and takes the first answer.
    fn succeeds(&self) -> bool {
        let first = self
            .answers
            .iter()
            .find(|answer| **answer != LookupOutcome::None);
        first == Some(&LookupOutcome::Found)
            && !(self.has_musl && self.answers.contains(&LookupOutcome::NoName))
    }
}

/// Tests name resolution in containers. Returns `None` without a DNS server or containers, or if
/// this process lacks the privileges.
pub(super) async fn diagnose(config: &Config, running: &RunningAgent) -> Option<Finding> {
    let listening = running.local.dns.as_ref()?.listening?;
    let clients = client_containers(
        &config.docker,
        config.bind_ip,
        Gateway::Present,
        DOCKER_TIMEOUT,
    );
    let clients = clients.await.ok()?.into_iter().take(CONTAINERS_MAX);
    let agent = Some(listening.ip()).filter(|ip| !ip.is_unspecified());
    let agent = SocketAddr::new(agent.unwrap_or(config.bind_ip), listening.port());
    let tests = clients
        .map(|client| sys::task::spawn_blocking(move || Some((look_up(&client, agent)?, client))));
    let mut results = Vec::new();
    for test in Vec::from_iter(tests) {
        results.extend(test.await.ok().flatten());
    }
    let failing = results.iter().filter(|(lookup, _)| !lookup.succeeds());
    let names = Vec::from_iter(failing.clone().map(|(_, client)| client.name.as_str()));
    let Some((lookup, client)) = failing.clone().next() else {
        let fact = Finding::ok("dns", "containers on this host can resolve service names");
        return (!results.is_empty()).then_some(fact);
    };
    let what = format!(
        "service names do not resolve in container {}",
        names.join(", ")
    );
    let problem =
        with_cause_and_fix(Problem::warning("dns", what), lookup, client, agent, config).await;
    // If some containers resolve the names, the others probably do not need them.
    Some(match names.len() == results.len() {
        true => problem.into(),
        false => Finding::from(problem).into_passed(),
    })
}

/// Adds the cause and the fix for one container. `server` is the address at which containers reach
/// the agent's DNS server.
async fn with_cause_and_fix(
    problem: Problem,
    lookup: &Lookup,
    client: &ClientContainer,
    server: SocketAddr,
    config: &Config,
) -> Problem {
    let (agent, name) = (server.ip(), &client.name);
    if lookup.is_agent_silent {
        return problem
            .because(format!("{name} gets no answer from {agent}"))
            .fix("allow traffic from containers in the firewall (docs/reference/docker.md)");
    }
    let problem = problem.because(match lookup.answers.first() {
        Some(LookupOutcome::Found) => {
            format!("{name} uses musl, which accepts \"no such name\" from any of its name servers")
        }
        _ => format!("the name servers of {name} do not forward the zone sidecar"),
    });
    let others = other_servers(&lookup.servers, agent);
    if !is_usable(server) || others.is_empty() {
        return problem
            .fix("give containers a name server that forwards the zone (docs/discovery/dns.md)");
    }
    let servers = [agent].into_iter().chain(others).take(SERVERS_MAX);
    let servers: Vec<String> = servers.map(|ip| ip.to_string()).collect();
    // In all networks but the default one, Docker's embedded DNS server tries these in order.
    let has_own_server = lookup.servers.iter().any(IpAddr::is_loopback);
    let network = (lookup.has_musl && !has_own_server).then_some(NETWORK);
    let place = network.map_or("", |_| ", outside of the default network");
    let remedy = format!(
        "recreate the containers that need these names with --dns {}{place}",
        servers.join(" --dns ")
    );
    let line = client.recreate_with_dns_command(&config.docker, &servers, network, DOCKER_TIMEOUT);
    let Some(line) = line.await else {
        return problem.fix(format!("{remedy} (dns: in a Compose file)"));
    };
    let creation = network.map(|network| create_network(network, "") + " && ");
    problem
        .fix(format!("{remedy}; files outside of volumes are lost"))
        .run(creation.unwrap_or_default() + &line)
}

/// Whether `docker run --dns` can point to this server.
fn is_usable(server: SocketAddr) -> bool {
    server.port() == DNS_PORT && !server.ip().is_loopback() && !server.ip().is_unspecified()
}

/// Returns the name servers for names outside the agent's domain: the container's own servers, or
/// else those of the host's servers that the container can reach.
fn other_servers(own: &[IpAddr], agent: IpAddr) -> Vec<IpAddr> {
    let of_host = HOST_FILES
        .iter()
        .filter_map(|file| name_servers(Path::new(file)));
    for mut servers in [own.to_vec()].into_iter().chain(of_host) {
        servers.retain(|ip| !ip.is_loopback() && *ip != agent);
        if !servers.is_empty() {
            return servers;
        }
    }
    Vec::new()
}

fn name_servers(file: &Path) -> Option<Vec<IpAddr>> {
    let text = fs::read_to_string(file).ok()?;
    let lines = text
        .lines()
        .filter_map(|line| line.strip_prefix("nameserver"));
    let servers = lines.filter_map(|rest| rest.trim().parse().ok());
    Some(servers.take(SERVERS_MAX).collect())
}

/// Queries a container's name servers, and the `agent`; `None` if this process cannot enter its
/// network namespace. Blocks.
fn look_up(client: &ClientContainer, agent: SocketAddr) -> Option<Lookup> {
    let process = client.process?;
    let inode = fs::metadata(format!("/proc/{process}/ns/net")).ok()?.ino();
    let servers = name_servers(&client.resolv_conf)?;
    let mut answers = Vec::new();
    for server in &servers {
        answers.push(query_in_namespace(process, inode, *server)?);
    }
    let is_agent_silent = !answers.contains(&LookupOutcome::Found)
        && is_usable(agent)
        && query_in_namespace(process, inode, agent.ip())? == LookupOutcome::None;
    let loader = format!(
        "/proc/{process}/root/lib/ld-musl-{}.so.1",
        std::env::consts::ARCH
    );
    Some(Lookup {
        servers,
        answers,
        has_musl: fs::symlink_metadata(loader).is_ok(),
        is_agent_silent,
    })
}

/// Queries one server from the network namespace of a process; `None` if this process cannot enter
/// it.
fn query_in_namespace(process: u32, inode: u64, server: IpAddr) -> Option<LookupOutcome> {
    let any = match server {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = net::namespace::inside(process, inode, || UdpSocket::bind((any, 0))).ok()?;
    Some(ask(&socket, server).unwrap_or(LookupOutcome::None))
}

fn ask(socket: &UdpSocket, server: IpAddr) -> io::Result<LookupOutcome> {
    socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    socket.connect((server, DNS_PORT))?;
    socket.send(QUERY)?;
    // Read the first four bytes of the DNS header: the ID, and the flags, which end with the
    // response code.
    let mut head = [0xff; 4];
    socket.recv(&mut head)?;
    Ok(match head[3] & 0x0f {
        0 => LookupOutcome::Found,
        3 => LookupOutcome::NoName,
        _ => LookupOutcome::None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn musl_fails_if_any_server_denies_the_name() {
        for (answers, expected) in [
            (
                &[LookupOutcome::None, LookupOutcome::Found][..],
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
            (&[LookupOutcome::None], [false, false]),
        ] {
            let lookups = [false, true].map(|has_musl| Lookup {
                servers: Vec::new(),
                answers: answers.to_vec(),
                has_musl,
                is_agent_silent: false,
            });
            assert_eq!(
                lookups.map(|lookup| lookup.succeeds()),
                expected,
                "{answers:?}"
            );
        }
    }
}
