//! A UDP client that keeps one socket, whose translation connection tracking remembers.

use std::net::UdpSocket;

use blackbox::sidecar;

use super::*;

const STATSD: u16 = 10_002;
const STATSD_REAL: u16 = 8125;
/// Time for one reply. A later one counts as lost.
const REPLY: Duration = Duration::from_millis(300);

/// Waits for the reply to a new datagram.
fn wait_reply(sender: &UdpSocket, step: &str) {
    wait(step, || {
        sender
            .send_to(step.as_bytes(), proxied(STATSD))
            .map_err(describe)?;
        while receive(sender)?.0 != step {}
        Ok(())
    });
}

/// Returns the address of the proxy's UDP socket.
fn socket_address(host: &Host) -> String {
    let sockets = host.output(&["ss", "-Hlun", "src", "192.168.168.168"]);
    sockets
        .split_whitespace()
        .nth(3)
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn steady_sender_is_served_after_every_restart() {
    let lab = Lab::new(&["client", "server"]);
    let (client, server) = (lab.host(0), lab.host(1));
    respond_udp(server, STATSD, |datagram, _| datagram.into());
    let statsd = [udp_target("statsd", STATSD, STATSD)];
    let _server = start_server(&lab, 1, &statsd);
    // The sender is older than the agent, on a host that tracks connections.
    client.output(&["nft", "table ip docker { chain postrouting { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 masquerade; }; }"]);
    client.output(&["ip", "address", "add", "192.168.168.168/32", "dev", "lo"]);
    let sender = udp_socket(client, 0, REPLY);
    sender.send_to(b"early", proxied(STATSD)).unwrap();
    let mut agent = AgentBuilder::new(&lab, 0).start();
    wait_reply(&sender, "the agent has started");
    let address = socket_address(client);

    write_services(&lab, server, &[]);
    wait("the port is closed", || equals(socket_address(client), ""));
    sender.send_to(b"lost", proxied(STATSD)).unwrap();
    write_services(&lab, server, &statsd);
    wait_reply(&sender, "the receiver has returned");
    assert_eq!(socket_address(client), address);

    send_signal(workers(client)[0], Signal::KILL);
    wait("the exit is logged", || {
        equals(agent.count_log_lines("the proxy process has exited"), 1)
    });
    wait_reply(&sender, "the proxy was killed");
    assert_eq!(socket_address(client), address);

    crate::upgrade::replace(&mut agent, &sidecar());
    wait_reply(&sender, "the proxy was replaced");
    assert_eq!(socket_address(client), address);

    stop(&mut agent, Signal::TERM);
    sender.send_to(b"lost", proxied(STATSD)).unwrap();
    start_again(&mut agent);
    wait_reply(&sender, "the agent was stopped");
}

/// The old proxy is that of a release.
#[test]
fn port_opens_again_beside_a_proxy_that_stays_for_a_connection() {
    let lab = Lab::new(&["client", "server"]);
    let (client, server) = (lab.host(0), lab.host(1));
    respond_udp(server, STATSD_REAL, |datagram, _| datagram.into());
    let without = targets(WEB_REAL, ECHO_REAL);
    let with = [
        without.clone(),
        vec![udp_target("statsd", STATSD_REAL, STATSD)],
    ]
    .concat();
    let _server = start_server(&lab, 1, &with);
    let mut agent = AgentBuilder::new(&lab, 0)
        .program(&crate::upgrade::before())
        .start();
    let pooled = wait_connected(client);
    let sender = udp_socket(client, 0, REPLY);
    crate::upgrade::replace(&mut agent, &sidecar());
    wait_reply(&sender, "the proxy was replaced");

    write_services(&lab, server, &without);
    wait("the port is closed", || {
        equals(
            &get_json(&agent, "/api/v2/proxy")?["udp_ports"],
            &serde_json::json!([]),
        )
    });
    write_services(&lab, server, &with);
    wait_reply(&sender, "the receiver has returned");
    assert_eq!(ping(&pooled), Ok(()));
}
