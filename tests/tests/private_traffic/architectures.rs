//! A cluster of two processor architectures. `tests/scripts/platforms` sets `SIDECAR_BIN_FOREIGN` to a program that runs under
//! emulation. Otherwise both programs are the same.

use std::path::PathBuf;

use blackbox::sidecar;

use super::*;

#[test]
fn hosts_of_two_architectures_carry_all_protocols_through_tunnels() {
    let foreign = std::env::var_os("SIDECAR_BIN_FOREIGN").map_or_else(sidecar, PathBuf::from);
    let names = ["native", "foreign"];
    let lab = Lab::new(&names);
    let key = cli_ok(lab.host(0), "keygen");
    let _servers = [0, 1].map(|host| serve(&lab, host));
    let _agents = [(0, sidecar()), (1, foreign)].map(|(host, program)| {
        // Only tunnels can pass.
        let firewall = "table inet closed { chain input { type filter hook input priority 0; policy drop; \
                        iif lo accept; ct state established accept; th dport { 7777, 7946 } accept; }; }";
        lab.host(host).output(&["nft", firewall]);
        let mut services = targets(host);
        services.push(hello());
        AgentBuilder::new(&lab, host)
            .env("SIDECAR_GOSSIP_KEY", key.trim())
            .env("SIDECAR_PRIVATE", "true")
            .services(&services)
            .program(&program)
            .start()
    });
    wait("both hosts serve both", || served_by(lab.hosts(), &names));
    for (client, server) in [(0, 1), (1, 0)] {
        for protocol in Protocol::ALL {
            let mut session = wait_session(lab.host(client), server, protocol);
            assert_eq!(session.exchange(), Ok(()), "{protocol:?} to {server}");
        }
    }
}
