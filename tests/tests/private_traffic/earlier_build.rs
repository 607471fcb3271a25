//! An unpublished port in a cluster with an agent of another build. `tests/compatibility` runs this test with a released
//! build. Otherwise both builds are the same.

use blackbox::{Route, sidecar};

use super::*;
use crate::upgrade::{before, replace, settings};

#[test]
fn earlier_build_routes_published_and_relays_private_ports() {
    let lab = Lab::new(&["dock", "earlier", "late"]);
    let (dock, late) = (lab.host(0), lab.host(2));
    let [engine] = engines(&lab);
    let key = succeeds(dock, "keygen");
    let agent = |host, seed| {
        AgentBuilder::new(&lab, host)
            .env("SIDECAR_GOSSIP_KEY", key.trim())
            .env("SIDECAR_SEEDS", &lab.host(seed).ip.to_string())
    };
    let _dock = with_docker(agent(0, 1), &engine).start();
    let mut earlier = agent(1, 0).program(&before()).start();
    run_with_both_kinds_of_port(&engine);
    wait("the published port is routed", || {
        served_by(&lab.hosts()[..2], &["both"])
    });
    let settings = settings(&before());
    if !settings.iter().any(|(name, _)| name == "SIDECAR_PRIVATE") {
        let unpublished = service_port(0, Protocol::Database);
        assert_eq!(earlier.host.route(unpublished), Route::Closed);
    }

    // The late host can get the record only from the earlier build.
    let apart = format!(
        "table inet apart {{ chain input {{ type filter hook input priority 0; ip saddr {} drop; }}; }}",
        dock.ip
    );
    late.output(&["nft", &apart]);
    let joined = agent(2, 1).start();
    wait("the late host knows the unpublished port", || {
        contains(
            document(&joined, "/api/services/both.json")?,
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
