//! The owner of a service port turns unhealthy, is drained and is removed. Until it is removed, no
//! client reaches the other service that claims the port; then the port passes on at once, because
//! the owner was drained.

use std::time::Duration;

use super::*;

/// Service ports that two services claim: the mode, the older service and the younger one.
const CLAIMED: [(u16, Mode, &str, &str); 3] = [
    (10050, Mode::Http, "first-web", "later-web"),
    (10051, Mode::Tcp, "first-db", "later-db"),
    (10052, Mode::Ws, "first-chat", "later-chat"),
];
/// Pause between two rounds of requests.
const PACE: Duration = Duration::from_millis(25);

pub(super) fn keeps_its_port(plane: Plane, lab: &Lab, agent: &mut Agent) {
    let (host, first, later) = (lab.host(0), near(8050), far(8050));
    serve_at(lab, first);
    serve_at(lab, later);
    let health = host.listen(near(8051));
    let owners = CLAIMED.map(|(port, mode, name, _)| {
        let mut entry = Case(name, mode, port).at(first);
        entry["Check"] = json!({ "Type": "Tcp", "Args": near(8051), "Interval": "500ms" });
        entry
    });
    let claims = CLAIMED.map(|(port, mode, _, name)| Case(name, mode, port).at(later));

    announce(lab, agent, &owners);
    wait_ports(plane, agent, Some(first), false);
    announce(lab, agent, &[owners, claims.clone()].concat());
    wait_ports(plane, agent, Some(first), true);

    let probe = || {
        let outcomes = host.within(|| CLAIMED.map(|(port, ..)| Outcome::here(port, Mode::Http)));
        assert!(!outcomes.contains(&Outcome::Instance(later)), "{plane:?}");
    };
    let wait_status = |status| {
        for (_, _, owner, _) in CLAIMED {
            wait(owner, || {
                agent.expect_instances(owner, &[(HOSTS[0], status)])
            });
        }
        wait_ports(plane, agent, None, true);
    };
    while_probing(PACE, probe, || {
        drop(health);
        wait_status(Status::Unhealthy);
        for (_, _, owner, _) in CLAIMED {
            drain(agent, owner);
        }
        wait_status(Status::Draining);
    });
    let explanation = cli(host, "explain later-db").1;
    contains(explanation, "the ServicePort belongs to first-db").unwrap();

    announce(lab, agent, &claims);
    wait_ports(plane, agent, Some(later), false);
    let log = agent.log();
    for (.., younger) in CLAIMED {
        let is_warning =
            |line: &&str| line.contains("level=warning") && line.contains(" is not routed at ");
        let warnings = log.lines().filter(is_warning);
        let count = warnings.filter(|line| line.contains(younger)).count();
        assert_eq!(count, 1, "{plane:?}: {younger}");
    }
}

/// Waits until all ports lead to this instance or to none, and the younger services are excluded or not.
fn wait_ports(plane: Plane, agent: &Agent, instance: Option<SocketAddr>, is_contested: bool) {
    in_parallel(CLAIMED, |(port, mode, _, younger)| {
        let expected = match instance {
            Some(address) => Expected::Shares(mode, [(address, 1)].into()),
            None if mode == Mode::Tcp => Expected::Closed,
            None => Expected::Unavailable,
        };
        let exclusion = json!([port, younger, "port-owned"]).to_string();
        wait(&format!("{plane:?} has the owner of port {port}"), || {
            let excluded = exclusions(&routes(agent)?);
            ensure(excluded.contains(&exclusion) == is_contested, excluded)?;
            expect_port(plane, &agent.host, port, &expected)
        });
    });
}
