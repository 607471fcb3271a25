//! Ports of containers with an agent of a release.

use std::time::Duration;

use blackbox::{sidecar, throughout};

use super::*;
use crate::upgrade::{before, replace};

#[test]
fn earlier_build_routes_published_and_relays_private_ports() {
    let lab = Lab::new(&["dock", "earlier", "late"]);
    let (docker, late) = (lab.host(0), lab.host(2));
    let [daemon] = start_daemons(&lab);
    let key = cli_ok(docker, "keygen");
    let agent = |host, seed| {
        AgentBuilder::new(&lab, host)
            .env("SIDECAR_GOSSIP_KEY", key.trim())
            .env("SIDECAR_SEEDS", &lab.host(seed).ip.to_string())
    };
    let _dock = with_docker(agent(0, 1), &daemon).start();
    let mut earlier = agent(1, 0).program(&before()).start();
    run_with_both_kinds_of_port(&daemon);
    wait("the published port is routed", || {
        served_by(&lab.hosts()[..2], &["both"])
    });
    wait_session(&earlier.host, 0, Protocol::Database);

    // The late host can get the record only from the earlier build.
    let apart = format!(
        "table inet apart {{ chain input {{ type filter hook input priority 0; ip saddr {} drop; }}; }}",
        docker.ip
    );
    late.output(&["nft", &apart]);
    let joined = agent(2, 1).start();
    wait("the late host knows the unpublished port", || {
        contains(
            get_json(&joined, "/api/services/both.json")?,
            "PrivatePorts",
        )
    });
    late.output(&["nft", "delete table inet apart"]);
    wait_session(late, 0, Protocol::Database);

    replace(&mut earlier, &sidecar());
    wait_session(&earlier.host, 0, Protocol::Database);
    wait("all hosts route the published port", || {
        served_by(lab.hosts(), &["both"])
    });
}

/// The clients are on the container's host, where Docker translates the same numbers.
#[test]
fn clients_of_a_published_number_survive_upgrade_and_downgrade() {
    let lab = Lab::new(&["dock"]);
    let ([daemon], host) = (start_daemons(&lab), lab.host(0));
    let [tcp, udp] = [Protocol::Database, Protocol::Udp];
    let ports = format!(
        "-p {}:{} {} -p {}:{}/udp {}",
        service_port(0, tcp),
        tcp.port(),
        label(0, tcp),
        service_port(0, udp),
        udp.port(),
        label(0, udp)
    );
    run(
        &daemon,
        "both",
        &format!("-l ServiceName=both -l ProxyMode=tcp {ports}"),
    );
    let mut agent = with_docker(AgentBuilder::new(&lab, 0), &daemon)
        .program(&before())
        .start();
    wait_ready(&agent);
    let mut sender = wait_session(host, 0, udp);
    let mut connections = vec![wait_session(host, 0, tcp)];
    for (step, build) in [sidecar(), before(), sidecar()].iter().enumerate() {
        replace(&mut agent, build);
        // An old proxy serves for a moment after its successor has started.
        throughout("the connections stay", Duration::from_secs(4), || {
            // A datagram may be lost while the translation changes.
            drop(sender.exchange());
            connections.iter_mut().try_for_each(Session::exchange)
        });
        wait(&format!("datagrams arrive after step {step}"), || {
            sender.exchange()
        });
        connections.push(open(host, 0, tcp).unwrap());
    }
    wait("the sender uses the proxy", || {
        sender.exchange()?;
        let ports = &get_json(&agent, "/api/v2/proxy")?["udp_ports"];
        ensure(ports[0]["to_clients_bytes"].as_u64() > Some(0), ports)
    });
}
