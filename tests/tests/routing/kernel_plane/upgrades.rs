//! Replacement of an agent of a release.

use super::*;
use crate::upgrade::{before, replace};

/// Translation to a single endpoint for each port, as in the table of the versions that used nf_tables.
const OLD_RULES: &str = "table inet sidecar_7946 {
    set live {
        type inet_service . ipv4_addr . inet_service
        elements = { 9800 . 10.88.0.2 . 8300, 9802 . 10.88.0.2 . 8302 }
    }
    map first {
        type inet_service : ipv4_addr . inet_service
        elements = { 9800 : 10.88.0.2 . 8300, 9802 : 10.88.0.2 . 8302 }
    }
    chain route { ip daddr 192.168.168.168 dnat ip to tcp dport map @first; }
    chain nat_prerouting { type nat hook prerouting priority -110; jump route; }
    chain nat_output { type nat hook output priority -110; jump route; }
    chain nat_postrouting { type nat hook postrouting priority 90; ct status dnat masquerade; }
}
";

/// Hosts whose first agent is of the earlier build, and uses two services of the second.
struct UpgradeFixture {
    near: Agent,
    far: Agent,
    _servers: [Responder; 2],
}

impl UpgradeFixture {
    fn start(lab: &Lab, near: AgentBuilder<'_>) -> Self {
        // Without an instance of its own, a restarted agent waits some seconds for its peers.
        let near = near.services(&[target("own", "http", 8301, PAGE)]);
        let fixture = Self {
            _servers: [(8300, "web"), (8302, "other")]
                .map(|(port, name)| respond(lab.host(1), port, name)),
            near: near.program(&before()).start(),
            far: announcer(lab, &[web(8300), target("other", "tcp", 8302, OTHER)]),
        };
        wait_ready(&fixture.near);
        wait_served(lab.host(0), WEB, "web");
        wait_served(lab.host(0), OTHER, "other");
        fixture
    }
}

/// The host has no other table, so its connections depend on the old one. From the second of the `restarts` on, the agent
/// finds a table without rules for new connections.
fn old_rules_are_removed(plane: &str, has_bpf: bool, restarts: usize) {
    let lab = Lab::new(&["near", "far"]);
    let host = lab.host(0);
    let mut fixture =
        UpgradeFixture::start(&lab, kernel(&lab, 0, &[]).env_remove("SIDECAR_CGROUP"));
    if table(host, TABLE).is_err() {
        // This release makes no table, so the test adds that of the first ones.
        host.output(&["nft", OLD_RULES]);
    }
    let to_web = Connection::to(host, WEB, "web");
    let to_other = Connection::to(host, OTHER, "other");
    fixture.near.set_env("SIDECAR_PROXY", plane);
    if has_bpf {
        let group = host.control_group().display().to_string();
        fixture.near.set_env("SIDECAR_CGROUP", &group);
    }
    under_load(host, &[WEB; 2], || {
        for _ in 0..restarts {
            replace(&mut fixture.near, &sidecar());
            throughout("the connections are open", TWO_CHECKS, || {
                all_open([&to_web, &to_other])
            });
            table(host, TABLE).unwrap();
        }
        let new = Connection::to(host, WEB, "web");
        announce(&lab, &mut fixture.far, &[web(8300)]);
        to_other.wait_reset();
        to_web.is_open().unwrap();
        drop(to_web);
        wait("no table is left", || {
            equals(execute(host, "nft list tables")?, "")
        });
        new.is_open().unwrap();
    });
    assert_eq!(programs(host).exists(), has_bpf);
}

#[test]
fn programs_replace_old_rules_without_a_reset() {
    old_rules_are_removed("kernel", true, 2);
}

#[test]
fn built_in_proxy_replaces_old_rules_where_bpf_is_unusable() {
    old_rules_are_removed("kernel", false, 1);
}

#[test]
fn another_data_plane_replaces_old_rules_without_a_reset() {
    old_rules_are_removed("builtin", false, 1);
}

#[test]
fn host_and_container_connections_survive_an_upgrade() {
    let lab = Lab::new(&["near", "far"]);
    let (host, behind) = (lab.host(0), container_network(&lab));
    let mut fixture = UpgradeFixture::start(&lab, kernel(&lab, 0, &[]));
    wait_count(&fixture.near, "services", 2);
    let had_bpf = programs(host).exists();
    let to_web = [host, &behind].map(|client| Connection::to(client, WEB, "web"));
    let to_other = [host, &behind].map(|client| Connection::to(client, OTHER, "other"));
    under_load(host, &[WEB], || {
        under_load(&behind, &[OTHER], || {
            for _ in 0..2 {
                replace(&mut fixture.near, &sidecar());
                throughout("the connections are open", TWO_CHECKS, || {
                    all_open(to_web.iter().chain(&to_other))?;
                    redirects(&fixture.near, 2)
                });
            }
        });
    });
    for connection in &to_web {
        assert_eq!(connection.stream.peer_addr().unwrap(), proxied(WEB));
    }
    announce(&lab, &mut fixture.far, &[web(8300)]);
    to_other.iter().for_each(match had_bpf {
        true => Connection::wait_aborted,
        false => Connection::wait_reset,
    });
    stop(&mut fixture.near, Signal::TERM);
    assert!(!programs(host).exists());
    assert_eq!(execute(host, "nft list tables").unwrap(), "");
}
