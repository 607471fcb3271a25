//! Two hosts with the same name, and a third that sees both.

use std::time::Duration;

use blackbox::{AgentBuilder, Lab, Responder, Status, eventually};

use crate::fixtures::{
    check::{WAIT_TIMEOUT, ensure, metric},
    cluster::{PORT, checked_service, contains, on_all, throughout_slowly},
};

/// Name of the first two hosts.
const TWIN: &str = "twin";
/// Interval of push/pull exchanges. The second host of the name receives updates only by these, so they are frequent
/// here.
const PUSH_PULL_INTERVAL: &str = "2s";
/// Duration of several push/pull exchanges.
const AFTERWARDS: Duration = Duration::from_secs(15);

#[test]
fn name_conflict_is_reported_and_loses_no_service() {
    let lab = Lab::new(&["first", "second", "third"]);
    let _services = Responder::on_each(&lab, PORT);
    let ips = [0, 1, 2].map(|host| lab.host(host).ip.to_string());
    let agent =
        |host| AgentBuilder::new(&lab, host).env("SIDECAR_PUSH_PULL_INTERVAL", PUSH_PULL_INTERVAL);
    let third = agent(2).first_host().start();
    let alive = [(TWIN, Status::Alive)];
    let twins = [(0, "only-first", 9600), (1, "only-second", 9601)];
    let [first, second] = twins.map(|(host, name, port)| {
        let twin = agent(host).env("SIDECAR_NODE_NAME", TWIN);
        let twin = twin.services(&[checked_service(name, port)]);
        let twin = twin.env("SIDECAR_SEEDS", &ips[2]).start();
        eventually(name, WAIT_TIMEOUT, || third.expect_instances(name, &alive));
        twin
    });
    let agents = [first, second, third];
    let warning = ["level=warning", "SIDECAR_NODE_NAME", &ips[0], &ips[1]];
    on_all("the log has both addresses", &agents, |agent| {
        let log = agent.log();
        let mut lines = log
            .lines()
            .filter(|line| line.contains("have the same name"));
        ensure(lines.any(|line| contains(line, &warning).is_ok()), &log)
    });
    for twin in &agents[..2] {
        assert!(metric(twin, "sidecar_name_conflicts_total").unwrap() >= 1.0);
    }
    let sent = |agent| metric(agent, "sidecar_records_broadcast_total").unwrap();
    let broadcasts = || agents.iter().map(sent).sum::<f64>();
    let before = broadcasts();
    throughout_slowly("the services of both stay", AFTERWARDS, || {
        agents[2].expect_members(&["third", TWIN])?;
        agents[2].expect_instances("only-first", &alive)?;
        agents[2].expect_instances("only-second", &alive)
    });
    assert!(broadcasts() - before < 10.0, "the twins refute each other");
}
