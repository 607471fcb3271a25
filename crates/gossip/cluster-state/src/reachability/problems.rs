//! Problems with this host's connectivity: its advertised address, and the paths to its peers.

use std::net::SocketAddr;

use net::bind_address;
use problem::{Problem, ProblemReporter, shell_quote};
use sys::text::format_list_up_to;
use tokio::sync::watch;

use crate::connect_failure::remedy_for;
use crate::status::{BlockedUdpPath, ClusterStatus, UnreachableInstance, UnreachablePeer};

/// Maximum number of peers named in one problem.
const LISTED_PEERS_MAX: usize = 4;

/// Reports the problems of the host `own` whenever its cluster status changes.
pub async fn report_connectivity_problems(
    own: String,
    mut status_rx: watch::Receiver<ClusterStatus>,
) {
    let mut reporter = ProblemReporter::default();
    while status_rx.changed().await.is_ok() {
        let problems = connectivity_problems(&own, &status_rx.borrow_and_update());
        reporter.replace_problems(problems);
    }
}

fn connectivity_problems(own: &str, status: &ClusterStatus) -> Vec<Problem> {
    let peers = status.unreachable_peers.iter();
    let closed = ["from_peer", "to_peer"]
        .map(|direction| blocked_udp_problem(&status.udp_closed, direction));
    (status.reachability.problem.clone().into_iter())
        .chain(peers.map(|peer| cannot_reach_peer_problem(own, peer)))
        .chain(closed.into_iter().flatten())
        .chain(
            status
                .unreachable_instances
                .iter()
                .map(unreachable_instance_problem),
        )
        .collect()
}

/// Returns the problem of a gossip address to which no peer can connect.
pub(crate) fn unreachable_address_problem(address: SocketAddr, reason: &str) -> Problem {
    let (ip, port) = (address.ip(), address.port());
    let summary = format!("other hosts cannot connect to {address}");
    let problem = Problem::failed("address", summary).with_cause(reason);
    let firewall = format!("open the firewall for TCP and UDP port {port} to {ip}");
    if bind_address::host_has_address(ip) {
        let remedy = format!(
            "{firewall}; if other hosts use another address for this one, set SIDECAR_ADVERTISE_IP to it"
        );
        return problem.with_remedy(remedy_for(reason, &remedy));
    }
    let remedy = format!(
        "no interface has this address: behind NAT, {firewall}; otherwise let the agent choose its address"
    );
    problem
        .with_remedy(remedy_for(reason, &remedy))
        .with_command("SIDECAR_ADVERTISE_IP=")
}

/// Adapts the problem from [`unreachable_address_problem`] to a host that has left gossip because
/// it is unreachable. The problem is a failure if the host has instances, and otherwise only a
/// warning.
pub(crate) fn adapt_for_detached_host(problem: Problem, has_instances: bool) -> Problem {
    let cause = format!(
        "{}; this host can use services, but cannot provide any",
        problem.cause
    );
    let problem = problem.with_cause(cause);
    if has_instances {
        problem
    } else {
        problem.into_warning()
    }
}

/// Builds the warning that `peers` cannot connect to the host `own`, although others can. The peers
/// may differ from round to round, so they are left out of the summary line to keep it stable.
pub(crate) fn peers_cannot_reach_us_problem(
    peers: &[&String],
    own: &str,
    address: SocketAddr,
    reason: &str,
) -> Problem {
    let (peers, port) = (
        format_list_up_to(peers.iter().copied(), LISTED_PEERS_MAX),
        address.port(),
    );
    Problem::warning(
        "network",
        format!("only some hosts can connect to {address}"),
    )
    .with_cause(format!("{peers} cannot connect to {own}: {reason}"))
    .with_remedy(remedy_for(
        reason,
        &format!(
            "allow TCP and UDP port {port} from {peers} to {own}, in the firewalls on both sides"
        ),
    ))
}

fn cannot_reach_peer_problem(own: &str, path: &UnreachablePeer) -> Problem {
    let (peer, address, reason) = (&path.peer, path.address, &path.reason);
    Problem::failed(
        "network",
        format!("{own} cannot connect to {peer} at {address}"),
    )
    .with_subject(peer)
    .with_cause(format!(
        "{reason}; {peer} is running, and requests use other instances if there are any"
    ))
    .with_remedy(remedy_for(
        reason,
        "check the firewalls between the two hosts, and the route",
    ))
    .with_command(format!("ip route get {}", address.ip()))
}

/// Returns one problem that lists all peers whose UDP datagrams are lost in the given `direction`.
fn blocked_udp_problem(closed: &[BlockedUdpPath], direction: &str) -> Option<Problem> {
    let closed = closed.iter().filter(|path| path.direction == direction);
    let port = closed.clone().next()?.address.port();
    let peers = format_list_up_to(closed.map(|path| &path.peer), LISTED_PEERS_MAX);
    let (summary, host) = match direction {
        "to_peer" => (
            "UDP from this host does not reach some peers",
            "these hosts",
        ),
        _ => ("UDP from some peers does not reach this host", "this host"),
    };
    let cause = format!("gossip with {peers} uses TCP instead, which is slower");
    Some(Problem::warning("gossip", summary).with_cause(cause).with_remedy(format!(
        "allow UDP port {port} in the firewall of {host} and in all firewalls between the hosts"
    )))
}

/// Builds the problem for an instance that peers cannot connect to. The testing peer differs from
/// round to round, so it is left out of the summary line to keep it stable.
fn unreachable_instance_problem(instance: &UnreachableInstance) -> Problem {
    let (service, id, endpoint) = (&instance.service, &instance.id, instance.endpoint);
    let (ip, port) = (shell_quote(&endpoint.ip().to_string()), endpoint.port());
    let (peer, reason) = (&instance.peer, &instance.reason);
    let remedy = match reason.contains("refused") {
        true => {
            format!("make its program listen on {endpoint}, with the port open in the firewall")
        }
        false => format!("allow TCP port {port} in the firewall of this host"),
    };
    let summary = format!("other hosts cannot connect to {service} {id} at {endpoint}");
    Problem::failed("services", summary)
        .with_subject(id)
        .with_cause(format!("{reason} in the last test from {peer}"))
        .with_remedy(remedy_for(
            reason,
            &format!(
                "{remedy} (the next test is within two minutes); to test it now, run on {peer}"
            ),
        ))
        .with_command(format!("nc -vz {ip} {port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_udp_paths_are_one_problem_for_each_direction() {
        let path = |number, direction: &str| BlockedUdpPath {
            peer: format!("n{number}"),
            address: "10.0.0.2:7946".parse().unwrap(),
            direction: direction.to_owned(),
        };
        let mut udp_closed: Vec<_> = (1..=6).map(|number| path(number, "from_peer")).collect();
        udp_closed.push(path(7, "to_peer"));
        let status = ClusterStatus {
            udp_closed,
            ..ClusterStatus::default()
        };
        let [from, to] = &connectivity_problems("here", &status)[..] else {
            panic!("expected two problems");
        };
        assert!(from.cause.contains("n1, n2, n3, n4 and 2 more"), "{from}");
        assert!(from.remedy.contains("7946 in the firewall of this host"));
        assert!(to.cause.contains("with n7 uses") && to.remedy.contains("of these hosts"));
    }

    #[test]
    fn advice_for_a_firewall_is_conditional_after_a_timeout() {
        let (peer, address) = ("far".to_owned(), "127.0.0.1:7946".parse().unwrap());
        for (reason, is_timeout) in [
            ("no answer within 2.5s", true),
            ("Connection refused", false),
        ] {
            let path = UnreachablePeer {
                peer: peer.clone(),
                address,
                reason: reason.to_owned(),
            };
            let instance = UnreachableInstance {
                id: "1".to_owned(),
                service: "web".to_owned(),
                endpoint: address,
                peer: peer.clone(),
                reason: reason.to_owned(),
            };
            for problem in [
                unreachable_address_problem(address, reason),
                peers_cannot_reach_us_problem(&[&peer], "here", address, reason),
                cannot_reach_peer_problem("here", &path),
                unreachable_instance_problem(&instance),
            ] {
                let is_conditional = problem.remedy.starts_with("if this lasts");
                assert_eq!(is_conditional, is_timeout, "{problem}");
                assert!(problem.remedy.contains("firewall"), "{problem}");
            }
        }
    }

    #[test]
    fn remedy_unsets_only_a_non_local_advertise_address() {
        let command =
            |address: &str| unreachable_address_problem(address.parse().unwrap(), "").command;
        assert_eq!(command("192.0.2.1:7946"), "SIDECAR_ADVERTISE_IP=");
        assert_eq!(command("127.0.0.1:7946"), "");
    }
}
