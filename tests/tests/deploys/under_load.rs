//! Deploys under load: clients of a host do not notice when instances are replaced, scaled or stopped.

use std::path::Path;

use blackbox::{AgentBuilder, Deploys, DockerDaemon, Haproxy, Lab, Round};

/// Request rate.
const PER_SECOND: u32 = 100;
const PLANNED: Round = Round {
    stop_first: 1,
    start_first: 1,
    scale: 3,
    kills: 0,
};

fn deploy_under_load(lab: &Lab, agent: AgentBuilder<'_>, round: Round) {
    let daemon = DockerDaemon::launch(lab, lab.host(0), &[]);
    daemon.wait();
    let backend = Path::new(env!("CARGO_BIN_EXE_lab-backend"));
    let mut deploys = Deploys::start(lab, &daemon, agent, backend);
    let traffic = deploys.traffic(PER_SECOND);
    deploys.round(round);
    let report = traffic.stop();
    println!("{}", deploys.summary(&report));
    let failures = deploys.unexpected_failures(&report);
    assert!(failures.is_empty(), "{}", deploys.details(&failures));
    // Fewer requests would prove little.
    assert!(report.requests > 1_000, "only {}", report.requests);
    let instances = round.stop_first + round.start_first + round.kills + round.scale / 2;
    assert!(report.answers.len() > instances, "{:?}", report.answers);
}

#[test]
fn built_in_proxy_hides_deploys_and_retries_after_kills() {
    let lab = Lab::new(&["solo"]);
    let round = Round {
        kills: 2,
        ..PLANNED
    };
    deploy_under_load(&lab, AgentBuilder::new(&lab, 0), round);
}

#[test]
fn haproxy_in_runtime_mode_hides_deploys() {
    let lab = Lab::new(&["solo"]);
    let files = Haproxy::new(&lab, "run");
    let agent = files.with_ports(AgentBuilder::new(&lab, 0), "9500-9509");
    deploy_under_load(&lab, agent.env("SIDECAR_HAPROXY_POOLS", "4,4"), PLANNED);
}
