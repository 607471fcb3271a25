//! An unpublished port in a cluster with an agent of another build. `tests/compatibility` runs this test with a released
//! build. Otherwise both builds are the same.

use blackbox::{AgentBuilder, Lab, Route, eventually, protocols::Protocol, sidecar};

use super::{
    SETTLED, engines, open, run_with_both_kinds_of_port, served_by, service_port, succeeds,
    with_docker,
};
use crate::upgrade::{before, replace, settings};

#[test]
fn an_earlier_build_routes_the_published_port_and_passes_the_other_one_on() {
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
    eventually("the published port is routed", SETTLED, || {
        served_by(&lab.hosts()[..2], &["both"])
    });
    let has_tunnels = settings(&before())
        .iter()
        .any(|(name, _)| name == "SIDECAR_PRIVATE");
    if !has_tunnels {
        assert_eq!(
            earlier.host.route(service_port(0, Protocol::Database)),
            Route::Closed
        );
    }

    // The late host can get the record only from the earlier build.
    let apart = format!(
        "table inet apart {{ chain input {{ type filter hook input priority 0; ip saddr {} drop; }}; }}",
        dock.ip
    );
    late.said(&["nft", &apart]);
    let joined = agent(2, 1).start();
    eventually("the late host knows the unpublished port", SETTLED, || {
        let record = joined
            .api("/api/services/both.json")
            .map_err(|error| error.to_string())?;
        record
            .body
            .contains("PrivatePorts")
            .then_some(())
            .ok_or(record.body)
    });
    late.said(&["nft", "delete table inet apart"]);
    eventually("the late host has a tunnel", SETTLED, || {
        open(late, 0, Protocol::Database)
    });

    replace(&mut earlier, &sidecar());
    eventually("the upgraded host has a tunnel", SETTLED, || {
        open(&earlier.host, 0, Protocol::Database)
    });
    eventually("all hosts route the published port", SETTLED, || {
        served_by(lab.hosts(), &["both"])
    });
}
