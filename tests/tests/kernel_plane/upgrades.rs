//! Replacement of an agent of an earlier version. `tests/compatibility` runs these tests with a released build.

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
struct Site {
    near: Agent,
    far: Agent,
    _responders: [Responder; 2],
}

impl Site {
    fn start(lab: &Lab, near: AgentBuilder<'_>) -> Self {
        let services = [("web", 8300, WEB), ("other", 8302, OTHER)];
        let targets =
            services.map(|(name, port, service_port)| target(name, "tcp", port, service_port, 1));
        let site = Self {
            _responders: services.map(|(name, port, _)| responder(lab.host(1), port, name)),
            near: near.program(&before()).start(),
            far: AgentBuilder::new(lab, 1).services(&targets).start(),
        };
        eventually("both are reached", SETTLED, || {
            site.near.expect_ready()?;
            served_by(lab.host(0), WEB, &["web"])?;
            served_by(lab.host(0), OTHER, &["other"])
        });
        site
    }

    fn end_other(&mut self, lab: &Lab) {
        change(lab, &mut self.far, &[target("web", "tcp", 8300, WEB, 1)]);
    }
}

/// The host has no other table, so its connections depend on the old one.
fn old_rules_are_removed(plane: &str, has_bpf: bool) {
    let lab = Lab::new(&["near", "far"]);
    let host = lab.host(0);
    let mut site = Site::start(&lab, kernel(&lab, 0, &[]).without("SIDECAR_CGROUP"));
    if table(host).is_err() {
        // The earlier build makes no table.
        let rules = lab.write("old.nft", OLD_RULES).display().to_string();
        host.said(&["nft", "-f", &rules]);
    }
    let (mut of_web, mut of_other) = (Held::to(host, WEB, "web"), Held::to(host, OTHER, "other"));
    site.near.set("SIDECAR_PROXY", plane);
    if has_bpf {
        site.near.set(
            "SIDECAR_CGROUP",
            &host.control_group().display().to_string(),
        );
    }
    under_load(host, &[WEB; 4], || {
        // The second agent finds a table without rules for new connections.
        for _ in 0..2 {
            replace(&mut site.near, &sidecar());
            throughout("the connections continue", 2 * REPAIRED, || {
                of_web.goes_on("web");
                of_other.goes_on("other");
                table(host).map(drop)
            });
        }
        let mut new = Held::to(host, WEB, "web");
        site.end_other(&lab);
        of_other.is_cut();
        of_web.goes_on("web");
        drop(of_web);
        eventually("no table is left", SETTLED, || {
            let tables = host.said(&["nft", "list", "tables"]);
            tables.is_empty().then_some(()).ok_or(tables)
        });
        new.goes_on("web");
    });
    assert_eq!(attached(host), has_bpf);
}

#[test]
fn programs_replace_old_rules_without_a_reset() {
    old_rules_are_removed("kernel", true);
}

#[test]
fn built_in_proxy_replaces_old_rules_where_bpf_is_unusable() {
    old_rules_are_removed("kernel", false);
}

#[test]
fn another_data_plane_replaces_old_rules_without_a_reset() {
    old_rules_are_removed("builtin", false);
}

#[test]
fn connections_of_host_and_containers_continue_with_the_next_version() {
    let lab = Lab::new(&["near", "far"]);
    let (host, behind) = (lab.host(0), container_network(&lab));
    let mut site = Site::start(&lab, kernel(&lab, 0, &[]));
    eventually("the kernel has both", SETTLED, || {
        let services = number(&site.near, "services")?;
        (services == 2)
            .then_some(())
            .ok_or_else(|| services.to_string())
    });
    let has_bpf = attached(host);
    let mut of_web = [host, &behind].map(|client| Held::to(client, WEB, "web"));
    let mut of_other = [host, &behind].map(|client| Held::to(client, OTHER, "other"));
    let requests = under_load(host, &[WEB, OTHER], || {
        under_load(&behind, &[WEB, OTHER], || {
            for _ in 0..2 {
                replace(&mut site.near, &sidecar());
                throughout("the connections continue", REPAIRED, || {
                    for held in of_web.iter_mut().chain(&mut of_other) {
                        held.ask().map_err(|error| error.to_string())?;
                    }
                    serves(&site.near, 2)
                });
            }
        });
    });
    println!("{requests} requests of the host, none failed; the earlier build used BPF: {has_bpf}");
    for held in &of_web {
        assert_eq!(held.0.peer_addr().ok(), Some((PROXY_IP, WEB).into()));
    }
    site.end_other(&lab);
    of_other
        .iter_mut()
        .for_each(if has_bpf { is_aborted } else { Held::is_cut });
    site.near.signal(Signal::TERM);
    assert_eq!(site.near.ends(STOPPED).0, Exit::Code(0));
    assert!(!attached(host));
    assert_eq!(host.said(&["nft", "list", "tables"]), "");
}
