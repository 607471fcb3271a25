//! Checks of the agent's cluster status: seeds, advertised address, and whether peers can connect. Pure.

use std::net::SocketAddr;

use crate::client::documents::{ClosedPath, Cluster, ClusterSeed, UnreachableInstance};
use problem::Finding;

/// Maximum number of unreachable instances to show.
const INSTANCES_MAX: usize = 8;
/// Maximum number of peers to name in one finding.
const PEERS_MAX: usize = 4;

pub(super) fn look(cluster: &Cluster) -> Vec<Finding> {
    let mut findings: Vec<Finding> = address(cluster).into_iter().collect();
    // One joined seed is enough, so failures of the others are warnings.
    let has_joined = cluster.seeds.iter().any(|it| it.joined);
    findings.extend(cluster.seeds.iter().map(|it| match has_joined {
        true => seed(it).demoted(),
        false => seed(it),
    }));
    findings.extend(udp(&cluster.udp_closed, "from_peer"));
    findings.extend(udp(&cluster.udp_closed, "to_peer"));
    let instances = &cluster.unreachable_instances;
    findings.extend(instances.iter().take(INSTANCES_MAX).map(instance));
    if let Some(more) = instances.len().checked_sub(INSTANCES_MAX + 1) {
        let what = format!(
            "{} more instances are unreachable from other hosts",
            more + 1
        );
        findings.push(
            Finding::failed("services", what)
                .because("see unreachable_instances in /api/v2/local")
                .fix("curl http://127.0.0.1:7777/api/v2/local"),
        );
    }
    findings
}

/// `None` if gossip has not started, or the agent does not report its address.
fn address(cluster: &Cluster) -> Option<Finding> {
    let advertised = cluster.advertised.as_ref()?;
    let chosen = match cluster.chosen_by.as_str() {
        "" => String::new(),
        rule => format!(" (chosen by {rule})"),
    };
    let is_loopback = advertised
        .parse::<SocketAddr>()
        .is_ok_and(|it| it.ip().is_loopback());
    if is_loopback && !cluster.chosen_by.starts_with("SIDECAR_") {
        return Some(
            Finding::warning("address", "this host has no address to advertise")
                .because(cluster.chosen_by.clone())
                .fix("connect this host to a network, or set SIDECAR_ADVERTISE_IP"),
        );
    }
    let tested = &cluster.reachability;
    Some(match tested.state.as_str() {
        "unreachable" => {
            let what = format!("other hosts cannot connect to {advertised}{chosen}");
            explained(
                Finding::failed("address", what),
                tested.reason.as_deref(),
                tested.remedy.as_deref(),
            )
        }
        "reachable" => Finding::ok(
            "address",
            format!("other hosts reach this one at {advertised}{chosen}"),
        ),
        _ => {
            let what = format!(
                "this host advertises {advertised}{chosen}; no other host has tested it yet"
            );
            Finding::ok("address", what)
        }
    })
}

fn seed(seed: &ClusterSeed) -> Finding {
    let name = &seed.seed;
    let (reason, remedy) = (seed.reason.as_deref(), seed.remedy.as_deref());
    if seed.joined && reason.is_none() {
        return Finding::ok("seeds", format!("{name} has been joined"));
    }
    if seed.joined {
        let what = format!("{name} has been joined before, but cannot be joined now");
        return explained(Finding::failed("seeds", what), reason, remedy);
    }
    let finding = Finding::failed("seeds", format!("{name} has not been joined"));
    match reason {
        Some(_) => explained(finding, reason, remedy),
        None => finding
            .because("the first attempt is still running")
            .fix("run sidecar doctor again in 10 s"),
    }
}

/// Reports the peers with which UDP datagrams are lost in this direction.
fn udp(closed: &[ClosedPath], direction: &str) -> Option<Finding> {
    let closed: Vec<_> = closed
        .iter()
        .filter(|it| it.direction == direction)
        .collect();
    let first = closed.first()?;
    let names = closed.iter().take(PEERS_MAX).map(|it| it.peer.as_str());
    let mut peers = names.collect::<Vec<_>>().join(", ");
    if let Some(more) = closed.len().checked_sub(PEERS_MAX + 1) {
        peers.push_str(&format!(" and {} more", more + 1));
    }
    let port = first.address.rsplit(':').next().unwrap_or_default();
    let (what, host) = match direction {
        "to_peer" => (
            format!("UDP from this host does not reach {peers}"),
            "that host",
        ),
        _ => (
            format!("UDP from {peers} does not reach this host"),
            "this host",
        ),
    };
    Some(
        Finding::warning("gossip", what)
            .because("gossip uses TCP instead, which is slower")
            .fix(format!(
                "allow UDP port {port} in the firewall of {host} and in all firewalls between the hosts"
            )),
    )
}

fn instance(instance: &UnreachableInstance) -> Finding {
    let UnreachableInstance {
        id,
        service,
        endpoint,
        peer,
        reason,
    } = instance;
    let what = format!("{service} {id}: {peer} cannot connect to {endpoint}");
    let finding = Finding::failed("services", what).because(reason.clone());
    match endpoint.parse::<SocketAddr>() {
        Ok(endpoint) => {
            let (ip, port) = (endpoint.ip(), endpoint.port());
            finding.fix(format!(
                "make the service listen on all addresses, and allow TCP port {port} in the firewall; \
                 to test, on {peer}: nc -vz {ip} {port}"
            ))
        }
        Err(_) => finding,
    }
}

fn explained(finding: Finding, reason: Option<&str>, remedy: Option<&str>) -> Finding {
    Finding {
        cause: reason.map(str::to_owned),
        fix: remedy.map(str::to_owned),
        ..finding
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};
    use serde_json::{Value, json};

    use super::*;
    use crate::client::output::Output;

    fn shown(cluster: Value, expect: Expect) {
        let cluster: Cluster = serde_json::from_value(cluster).unwrap();
        let lines: Vec<String> = look(&cluster)
            .iter()
            .map(|it| crate::client::finding::line(it, &Output::kept()))
            .collect();
        expect.assert_eq(&lines.join("\n"));
    }

    #[test]
    fn a_host_without_a_joined_seed_is_reported() {
        shown(
            json!({
                "advertised": "10.0.0.1:7946", "chosen_by": "SIDECAR_ADVERTISE_IP",
                "seeds": [
                    { "seed": "10.0.0.2:7946", "joined": false, "reason": "closed without an answer",
                      "remedy": "set the same SIDECAR_CLUSTER_NAME on both hosts" },
                    { "seed": "10.0.0.3:7946", "joined": false, "reason": null, "remedy": null },
                ],
                "reachability": { "state": "unknown", "peers": [] },
            }),
            expect![[r#"
                ✓ address  this host advertises 10.0.0.1:7946 (chosen by SIDECAR_ADVERTISE_IP); no other host has tested it yet
                ✗ seeds    10.0.0.2:7946 has not been joined: closed without an answer → set the same SIDECAR_CLUSTER_NAME on both hosts
                ✗ seeds    10.0.0.3:7946 has not been joined: the first attempt is still running → run sidecar doctor again in 10 s"#]],
        );
    }

    #[test]
    fn a_host_without_a_network_causes_a_warning() {
        shown(
            json!({ "advertised": "127.0.0.1:7946", "chosen_by": "no network interface has an address" }),
            expect![[r#"
                ! address  this host has no address to advertise: no network interface has an address → connect this host to a network, or set SIDECAR_ADVERTISE_IP"#]],
        );
    }

    #[test]
    fn one_joined_seed_is_enough() {
        shown(
            json!({
                "advertised": "10.0.0.1:7946", "chosen_by": "the route to the seeds",
                "seeds": [
                    { "seed": "10.0.0.2:7946", "joined": true, "reason": null, "remedy": null },
                    { "seed": "10.0.0.3:7946", "joined": true, "reason": "Connection refused",
                      "remedy": "start an agent there" },
                ],
                "reachability": { "state": "reachable", "peers": ["web-02"] },
            }),
            expect![[r#"
                ✓ address  other hosts reach this one at 10.0.0.1:7946 (chosen by the route to the seeds)
                ✓ seeds    10.0.0.2:7946 has been joined
                ! seeds    10.0.0.3:7946 has been joined before, but cannot be joined now: Connection refused → start an agent there"#]],
        );
    }

    #[test]
    fn blocked_udp_is_reported_with_its_direction() {
        let path = |peer: &str, direction: &str| json!({ "peer": peer, "address": "10.0.0.9:7946", "direction": direction });
        let many = ["a", "b", "c", "d", "e", "f"].map(|peer| path(peer, "from_peer"));
        shown(
            json!({ "udp_closed": [path("web-02", "to_peer")] }),
            expect![
                "! gossip   UDP from this host does not reach web-02: gossip uses TCP instead, which is slower → allow UDP port 7946 in the firewall of that host and in all firewalls between the hosts"
            ],
        );
        shown(
            json!({ "udp_closed": many }),
            expect![
                "! gossip   UDP from a, b, c, d and 2 more does not reach this host: gossip uses TCP instead, which is slower → allow UDP port 7946 in the firewall of this host and in all firewalls between the hosts"
            ],
        );
    }

    #[test]
    fn unreachable_addresses_and_instances_are_reported() {
        shown(
            json!({
                "advertised": "172.17.0.2:7946", "chosen_by": "the first private address",
                "reachability": { "state": "unreachable", "peers": ["web-02"],
                    "reason": "no answer within 2 s", "remedy": "set SIDECAR_ADVERTISE_IP" },
                "unreachable_instances": [{ "id": "aaaa1111", "service": "web", "peer": "web-02",
                    "endpoint": "172.17.0.2:8300", "reason": "Connection refused" }],
            }),
            expect![[r#"
                ✗ address  other hosts cannot connect to 172.17.0.2:7946 (chosen by the first private address): no answer within 2 s → set SIDECAR_ADVERTISE_IP
                ✗ services web aaaa1111: web-02 cannot connect to 172.17.0.2:8300: Connection refused → make the service listen on all addresses, and allow TCP port 8300 in the firewall; to test, on web-02: nc -vz 172.17.0.2 8300"#]],
        );
    }
}
