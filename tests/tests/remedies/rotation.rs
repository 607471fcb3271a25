//! A change of the key that its operator leaves half done.

use std::fs;

use blackbox::{AgentBuilder, Lab};
use serde_json::Value;

use super::Shell;
use crate::{
    fixtures::{
        agent::stop_for_restart,
        check::{equals, metric, wait},
        cluster::{Run, on_all},
    },
    keys::join_token::private,
};

const OLD_KEY: &str = "an old key is still valid";

#[test]
fn rotation_is_never_finished() {
    let lab = Lab::new(&["web-01", "web-02", "db-01"]);
    let state = lab.dir().join("state-web-01").display().to_string();
    let shells = [0, 1].map(|host| Shell::new(&lab, host));
    let address = lab.host(0).ip;
    let line = shells[0].run(&format!(
        "SIDECAR_STATE_DIR={state} SIDECAR_ADVERTISE_IP={address} sidecar join-token"
    ));
    let token = line.trim().trim_start_matches("SIDECAR_JOIN=");
    let mut agents = [0, 1, 2].map(|host| private(&lab, host, token).start());
    on_all("all have joined", &agents, |agent| {
        agent.expect_members(&["db-01", "web-01", "web-02"])
    });
    assert_eq!(agents[0].count_log_lines(OLD_KEY), 0);

    shells[0].run("sidecar join-token --rotate");
    let warnings = r#"sidecar_problems{part="keys",severity="warning"}"#;
    on_all("every host warns", &agents, |agent| {
        equals(metric(agent, warnings)?, 1.0)
    });
    shells[1].corrects("doctor", OLD_KEY);
    shells[0].expect_gone("doctor", OLD_KEY);

    stop_for_restart(&mut agents[2]);
    wait("the host has left", || {
        agents[0].expect_members(&["web-01", "web-02"])
    });
    let alive = Run::of(shells[0].output("sidecar join-token --rotate --without web-02"));
    let warning = "web-02 is not locked out";
    assert!(alive.stderr.contains(warning), "{alive:?}");
    let mistyped = Run::of(shells[0].output("sidecar join-token --finish --without db-1"));
    mistyped.assert_fails(1, &["\"db-1\" is not a known host", "did you mean db-01?"]);
    shells[0].remedy("doctor", OLD_KEY);
    shells[0].run("sidecar join-token --finish --without db-01");
    shells[1].expect_gone("doctor", OLD_KEY);
}

#[test]
fn conversion_is_never_finished() {
    let lab = Lab::new(&["a", "b"]);
    let mut agents = [0, 1].map(|host| AgentBuilder::new(&lab, host).start());
    on_all("both have joined", &agents, |agent| {
        agent.expect_members(&["a", "b"])
    });
    let shells = [0, 1].map(|host| Shell::new(&lab, host));
    let line = shells[0].run(&shells[0].remedy("doctor", "gossip is in plain text"));
    for (shell, agent) in shells.iter().zip(&mut agents) {
        shell.restart_with(agent, line.trim());
    }
    on_all("both have returned", &agents, |agent| {
        agent.expect_members(&["a", "b"])
    });
    shells[1].corrects("doctor", "gossip is in plain text");
}

/// Each host is a cluster of its own, with the keys that a killed command has left.
#[test]
fn change_is_interrupted() {
    let lab = Lab::new(&["rotating", "converting"]);
    let steps = [
        (
            "next",
            "AAAAAAAAAAAAAAAAAAAAAA==",
            "the new key is not in use",
        ),
        ("protection", "mixed", "plain text is still accepted"),
    ];
    let shells = [0, 1].map(|host| Shell::new(&lab, host));
    let _agents = [0, 1].map(|number| {
        let (host, (key, value, _)) = (lab.host(number), steps[number]);
        let state = lab.dir().join(format!("state-{}", host.name));
        let variables = format!(
            "SIDECAR_STATE_DIR={} SIDECAR_ADVERTISE_IP={}",
            state.display(),
            host.ip
        );
        let line = shells[number].run(&format!("{variables} sidecar join-token"));
        let file = state.join("gossip-keys.json");
        let mut keys: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        keys[key] = value.into();
        fs::write(&file, keys.to_string()).unwrap();
        private(
            &lab,
            number,
            line.trim().trim_start_matches("SIDECAR_JOIN="),
        )
        .start()
    });
    for (shell, (.., problem)) in shells.iter().zip(steps) {
        shell.corrects("doctor", problem);
    }
}
