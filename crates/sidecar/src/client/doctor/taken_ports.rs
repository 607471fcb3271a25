//! Programs that have service ports. `doctor` looks for them, since an agent does not see the processes of other users.

use std::net::{IpAddr, SocketAddr};

use api::schema::{Proxy, ProxyPort};
use catalog::Protocol;
use net::port_owner;
use problem::Problem;
use proxy::builtin::PORT_IN_USE;
use serde::Deserialize;

use crate::client::api::Agent;

/// Process ID of the service manager, which holds the sockets of units that it starts on demand.
const INIT: u32 = 1;

/// The part of `/api/v2/routes` that is needed here.
#[derive(Debug, Deserialize)]
struct Binding {
    bind_ip: IpAddr,
}

/// Adds the program, and the command that stops it, to each problem about a service port in use.
pub(super) async fn name_owners(agent: &Agent, problems: &mut [Problem]) {
    let is_taken = |problem: &&mut Problem| problem.cause == PORT_IN_USE;
    let taken = Vec::from_iter(problems.iter_mut().filter(is_taken));
    if taken.is_empty() {
        return;
    }
    let documents = tokio::try_join!(agent.read("/api/v2/routes"), agent.read("/api/v2/proxy"));
    let Ok((Binding { bind_ip }, proxy)) = documents else {
        return;
    };
    for problem in taken {
        let owner = ports_of(problem, &proxy)
            .find_map(|(protocol, port)| port_owner::of(protocol, SocketAddr::new(bind_ip, port)));
        let Some(owner) = owner else {
            continue;
        };
        problem.cause.push_str(&format!(": {owner}"));
        if owner.pid != INIT {
            problem.command = format!("sudo kill {}", owner.pid);
        }
    }
}

/// Returns the ports that the proxy cannot open for the reason in `problem`, whose subject is a number without a protocol.
fn ports_of(problem: &Problem, proxy: &Proxy) -> impl Iterator<Item = (Protocol, u16)> {
    let is_meant = move |port: &ProxyPort| {
        let trouble = port.trouble.as_deref().unwrap_or_default();
        problem.subject.parse() == Ok(port.service_port)
            && problem.what.starts_with(&format!("{}: ", port.service))
            && trouble.contains(PORT_IN_USE)
    };
    let tcp = proxy.ports.iter().map(|port| (Protocol::Tcp, port));
    let udp = proxy.udp_ports.iter().map(|port| (Protocol::Udp, port));
    let meant = tcp.chain(udp).filter(move |(_, port)| is_meant(port));
    meant.map(|(protocol, port)| (protocol, port.service_port))
}
