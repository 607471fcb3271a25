//! UDP services behind the built-in proxy.

use std::{net::UdpSocket, time::Duration};

use blackbox::{Agent, AgentBuilder, Lab};
use rustix::process::Signal;

use crate::fixtures::{check::*, plane::*};

/// Time for one reply. A later one counts as lost.
const REPLY: Duration = Duration::from_secs(2);
const SERVICE_PORT: u16 = 9853;

/// Starts an agent with an echo service.
fn serve(lab: &Lab) -> Agent {
    respond_udp(lab.host(0), 8355, |datagram, _| datagram.into());
    let echo = udp_target("echo", 8355, SERVICE_PORT);
    AgentBuilder::new(lab, 0).services(&[echo]).start()
}

fn wait_echo(client: &UdpSocket, length: usize) {
    wait("the datagram returns", || {
        let sent = client.send_to(&vec![1; length], proxied(SERVICE_PORT));
        sent.map_err(describe)?;
        equals(receive(client)?.0.len(), length)
    });
}

#[test]
fn datagrams_above_the_mtu_pass_in_both_directions() {
    let lab = Lab::new(&["solo"]);
    // Its network has the MTU 1500.
    let client = udp_socket(&container(&lab), 0, REPLY);
    let _agent = serve(&lab);
    for length in [1, 1472, 1473, 4000, 20_000] {
        wait_echo(&client, length);
    }
}

/// The proxy reads nothing during the burst, as on a busy machine.
#[test]
fn burst_that_the_proxy_reads_late_is_complete() {
    const BURST: u32 = 5000;
    let lab = Lab::new(&["solo"]);
    let (agent, client) = (serve(&lab), udp_socket(lab.host(0), 0, REPLY));
    wait_echo(&client, 1);
    let relayed = || metric(&agent, "sidecar_proxy_to_endpoints_bytes_total").unwrap();
    let (before, worker) = (relayed(), workers(&agent.host)[0]);
    send_signal(worker, Signal::STOP);
    for _ in 0..BURST {
        client.send_to(b"x", proxied(SERVICE_PORT)).unwrap();
    }
    send_signal(worker, Signal::CONT);
    wait("all datagrams are relayed", || {
        let count = relayed() - before;
        // The counters are a second old: the first datagram may be missing before.
        ensure(count >= f64::from(BURST), count)
    });
}
