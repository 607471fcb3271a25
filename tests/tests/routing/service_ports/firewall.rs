//! Service ports while other programs change the firewall.

use super::*;

/// Docker's translation of a published port, which applies to the bind address too.
const PUBLISHED: &str = "table ip docker { chain output { type nat hook output priority -100; tcp dport 10001 dnat to 127.0.0.1:9; }; }";
const UNTRACKED: &str = "table inet raw { chain output { type filter hook output priority raw; oif lo notrack; }; chain prerouting { type filter hook prerouting priority raw; iif lo notrack; }; }";
/// Table of a proxy whose socket is gone, as a saved firewall has it.
const SAVED: &str = "table inet sidecar_7946_ports { chain output { type nat hook output priority -105; ip daddr 192.168.168.168 tcp dport 10000-10001 dnat ip to 192.168.168.168:9; }; }";

fn reload(host: &Host, ruleset: &str) {
    host.output(&["nft", &format!("flush ruleset; {ruleset}")]);
}

#[test]
fn steered_connections_survive_every_reload_and_new_ones_work() {
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let _server = start_server(&lab, 1, &targets(WEB_REAL, ECHO_REAL));
    let _agent = AgentBuilder::new(&lab, 0).start();
    let mut connections = vec![wait_connected(client)];
    // Connection tracking begins with this table, which would take the next packet of the open connection for its first.
    reload(client, PUBLISHED);
    connections.push(wait_connected(client));
    let own = client.output(&["nft", "list", "ruleset"]);
    contains(&own, "sidecar_7946_ports").unwrap();
    for ruleset in ["", &own, SAVED, PUBLISHED, UNTRACKED] {
        reload(client, ruleset);
        wait("the table is repaired", || {
            contains(client.output(&["nft", "list", "ruleset"]), "map @ports")
        });
        connections.push(wait_connected(client));
        for connection in &connections {
            assert_eq!(ping(connection), Ok(()), "{ruleset}");
        }
    }
}

#[test]
fn doctor_reports_a_redirection_that_cannot_work() {
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let _server = start_server(&lab, 1, &targets(WEB, ECHO));
    let _agent = Way::Redirected
        .agent(&lab, AgentBuilder::new(&lab, 0))
        .start();
    wait_connected(client);
    reload(client, UNTRACKED);
    wait("doctor names the cause", || {
        contains(cli(client, "doctor").1, "NOTRACK")
    });
    assert_eq!(is_refused(client, ECHO), Ok(()));
    reload(client, SAVED);
    wait_connected(client);
    wait("the port works again", || {
        Way::Redirected.is_used(client, ECHO)
    });
}

#[test]
fn saved_table_is_removed_beside_haproxy() {
    let lab = Lab::new(&["client", "server"]);
    let client = lab.host(0);
    let _server = start_server(&lab, 1, &targets(WEB_REAL, ECHO_REAL));
    let proxy = Plane::Runtime.on(&lab, 0);
    let _agent = proxy.agent(&[]).start();
    wait_connected(client);
    reload(client, SAVED);
    wait_connected(client);
    assert_eq!(workers(client), [0; 0]);
}
