//! `sidecar invite` and `sidecar join` on agents without settings, and hosts that their cluster keeps out.

use std::{fs, thread};

use blackbox::{API_PORT, Agent, AgentBuilder, GOSSIP_PORT, Lab, Responder, eventually};
use rustix::process::Signal;

use crate::{
    fixtures::{
        agent::{get_v2_json, stop, stop_for_restart},
        check::{WAIT_TIMEOUT, equals, serves},
        cluster::{PORT, assert_contains, contains, service},
    },
    keys::{
        invitations::{await_members, await_problem, invite, operate, state_directory},
        join_token::{join_token, private},
    },
};

const WEB: u16 = 9700;

/// An agent as the package starts it.
fn fresh(lab: &Lab, host: usize) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, host)
        .env_remove("SIDECAR_SEEDS")
        .env_remove("SIDECAR_CLUSTER_NAME")
}

/// The files that decide the cluster of a host.
fn membership(lab: &Lab, host: usize) -> [Option<String>; 2] {
    let read = |name| fs::read_to_string(state_directory(lab, host).join(name)).ok();
    ["join-line.json", "gossip-keys.json"].map(read)
}

fn await_not_admitted(agent: &Agent) {
    eventually("the host is not ready", WAIT_TIMEOUT, || {
        let ready = agent.api("/ready").map_err(|error| error.to_string())?;
        equals(ready.status, 503)?;
        contains(&ready.body, &["admission to the cluster"])
    });
}

#[test]
fn two_commands_make_a_cluster_that_lasts() {
    let names = ["first", "second", "third"];
    let lab = Lab::new(&names);
    let _services = Responder::on_each(&lab, PORT);
    let first = fresh(&lab, 0).services(&[service("web", WEB)]).start();
    let mut agents = [first, fresh(&lab, 1).start(), fresh(&lab, 2).start()];
    // Configuration management asks for the lines of all hosts at once.
    let lines = thread::scope(|scope| {
        let inviting = [(); 2].map(|()| scope.spawn(|| invite(&lab, 0, "")));
        inviting.map(|thread| thread.join().unwrap())
    });
    eventually("the first host serves", WAIT_TIMEOUT, || {
        serves(lab.host(0), WEB, "first")
    });

    operate(&lab, 1, &format!("join SIDECAR_JOIN={}", lines[0])).assert_prints(0, &names[..2]);
    assert_eq!(serves(lab.host(1), WEB, "first"), Ok(()));
    let joined = operate(&lab, 2, &format!("join {}", lines[1])).assert_prints(0, &names);
    assert_eq!(joined.stderr, "this host has joined the cluster\n");

    let stored = membership(&lab, 1);
    for line in [
        &lines[0],
        &invite(&lab, 2, ""),
        &join_token(&lab, lab.host(0), "").token(),
    ] {
        let repeated = operate(&lab, 1, &format!("join {line}")).assert_prints(0, &["first"]);
        assert_contains(&repeated.stderr, &["a member of that cluster already"]);
    }
    assert_eq!(membership(&lab, 1), stored);
    operate(&lab, 1, "config").assert_prints(0, &["SIDECAR_JOIN: (hidden)", "join-line.json)"]);

    for agent in &mut agents {
        stop_for_restart(agent);
    }
    agents.iter_mut().for_each(Agent::restart);
    await_members(&agents, &names);
    for agent in &agents {
        assert_eq!(get_v2_json(agent, "overview").unwrap()["encrypted"], true);
        assert_eq!(agent.count_log_lines("sidecar1-"), 0);
    }
}

#[test]
fn join_that_fails_names_the_cause_and_changes_nothing() {
    let lab = Lab::new(&["first", "member", "other", "gone"]);
    let mut agents = [0, 1, 2, 3].map(|host| fresh(&lab, host).start());
    operate(&lab, 1, &format!("join {}", invite(&lab, 0, ""))).assert_prints(0, &["first"]);
    let stored = membership(&lab, 1);
    let valid = invite(&lab, 2, "");
    let unreachable = invite(&lab, 3, "");
    stop(&mut agents[3], Signal::TERM);
    fs::remove_dir_all(state_directory(&lab, 3)).unwrap();
    let unused_key = join_token(&lab, lab.host(3), "").token();
    let assert_fails = |arguments: &str, parts: &[&str]| {
        operate(&lab, 1, &format!("join {arguments}")).assert_fails(1, parts);
        assert_eq!(membership(&lab, 1), stored);
    };
    assert_fails(&valid, &["in a cluster with first", "--force"]);
    assert_fails(&valid[..valid.len() - 3], &["truncated"]);
    assert_fails(&invite(&lab, 2, "--guest"), &["sidecar connect"]);
    assert_fails(
        &format!("--force {}", invite(&lab, 2, "--ttl 1ms")),
        &["expired at"],
    );
    assert_fails(
        &format!("--force {unreachable}"),
        &["not reached", "firewall"],
    );
    agents[3].set_env("SIDECAR_NODE_NAME", "other");
    agents[3].restart();
    assert_fails(
        &format!("--force {unused_key}"),
        &["does not use the key in the join line"],
    );
    assert_eq!(agents[1].expect_members(&["first", "member"]), Ok(()));

    // A clone with the name of a member does not spend the invitation.
    operate(&lab, 3, &format!("join {valid}")).assert_fails(1, &["has the same name as this host"]);
    operate(&lab, 1, &format!("join --force {valid}")).assert_prints(0, &["other"]);
    await_members(&agents[..1], &["first"]);
    assert_ne!(membership(&lab, 1), stored);
}

#[test]
fn member_outlives_its_inviter_and_keeps_its_key_from_a_new_cluster() {
    let lab = Lab::new(&["first", "member", "third"]);
    let mut agents = [0, 1, 2].map(|host| fresh(&lab, host).start());
    for host in [1, 2] {
        operate(&lab, host, &format!("join {}", invite(&lab, 0, ""))).assert_prints(0, &["first"]);
    }
    eventually("the member has stored the others", WAIT_TIMEOUT, || {
        let roster = fs::read_to_string(state_directory(&lab, 1).join("roster.json"));
        contains(&roster.unwrap_or_default(), &["first", "third"])
    });
    for agent in &mut agents {
        stop(agent, Signal::TERM);
    }
    fs::remove_dir_all(state_directory(&lab, 0)).unwrap();
    agents[0].restart();
    agents[1].restart();
    await_problem(
        &agents[1],
        &["was reinstalled, run the following command on this host"],
    );
    eventually("it is ready", WAIT_TIMEOUT, || agents[1].expect_ready());
    operate(&lab, 0, &format!("join {}", invite(&lab, 1, ""))).assert_prints(0, &["member"]);

    fs::remove_file(state_directory(&lab, 2).join("join-line.json")).unwrap();
    agents[2].restart();
    await_problem(&agents[2], &["has lost its join line"]);
    operate(&lab, 2, "invite").assert_fails(
        1,
        &["the keys of a cluster with", "delete gossip-keys.json"],
    );
}

#[test]
fn api_is_closed_to_strangers_before_and_after_both_commands() {
    let lab = Lab::in_subnet([203, 0, 113], &["first", "second", "stranger"]);
    let agents = [0, 1].map(|host| fresh(&lab, host).start());
    let status = |host: usize, path| {
        let api = (lab.host(host).ip, API_PORT).into();
        lab.host(2).get(api, path).unwrap().status
    };
    assert_eq!(status(0, "/api/v2/services"), 403);
    operate(&lab, 1, &format!("join {}", invite(&lab, 0, ""))).assert_prints(0, &["first"]);
    await_members(&agents, &["first", "second"]);
    for host in 0..2 {
        assert_eq!(status(host, "/api/v2/services"), 403);
        assert_eq!(status(host, "/health"), 200);
    }
}

#[test]
fn used_invitation_does_not_undo_the_retirement_of_a_key() {
    let lab = Lab::new(&["first", "away"]);
    let mut agents = [0, 1].map(|host| fresh(&lab, host).start());
    operate(&lab, 1, &format!("join {}", invite(&lab, 0, ""))).assert_prints(0, &["first"]);
    stop(&mut agents[1], Signal::TERM);
    await_members(&agents[..1], &["first"]);
    join_token(&lab, lab.host(0), "--rotate").token();
    join_token(&lab, lab.host(0), "--finish --without away").token();
    agents[1].restart();
    await_not_admitted(&agents[1]);
    operate(&lab, 1, &format!("join {}", invite(&lab, 0, ""))).assert_prints(0, &["first"]);
}

#[test]
fn join_warns_of_a_firewall_that_keeps_the_members_out() {
    let lab = Lab::new(&["first", "walled"]);
    let _agents = [0, 1].map(|host| fresh(&lab, host).start());
    let port = GOSSIP_PORT.to_string();
    let rule = [
        "iptables", "-A", "INPUT", "-p", "tcp", "--dport", &port, "-j", "REJECT",
    ];
    lab.host(1).output(&rule);
    let joined =
        operate(&lab, 1, &format!("join {}", invite(&lab, 0, ""))).assert_prints(0, &["first"]);
    assert_contains(&joined.stderr, &["cannot connect back", &port]);
}

#[test]
fn settings_take_precedence_and_a_wrong_line_there_locks_no_host_out() {
    let lab = Lab::new(&["first", "invited", "stranger"]);
    let first = fresh(&lab, 0).start();
    let line = invite(&lab, 0, "");
    let mut agents = [first, private(&lab, 1, &line).start()];
    await_members(&agents, &["first", "invited"]);
    // The stranger prints a line, and its agent runs without it.
    let stranger = fresh(&lab, 2).start();
    let wrong = join_token(&lab, lab.host(2), "").token();
    operate(&lab, 1, &format!("join --force {wrong}"))
        .assert_fails(1, &["SIDECAR_JOIN, which takes precedence"]);
    let restart = |agent: &mut Agent, line: &str| {
        stop(agent, Signal::TERM);
        agent.set_env("SIDECAR_JOIN", line);
        agent.restart();
    };

    restart(&mut agents[1], &wrong);
    await_not_admitted(&agents[1]);
    restart(&mut agents[1], &line);
    await_members(&agents, &["first", "invited"]);

    restart(&mut agents[1], &wrong);
    await_problem(
        &agents[1],
        &[
            "activates a key that its agent does not use yet",
            "sudo sidecar invite",
        ],
    );
    invite(&lab, 2, "");
    eventually("the remedy has worked", WAIT_TIMEOUT, || {
        stranger.expect_members(&["invited", "stranger"])?;
        agents[1].expect_ready()
    });
}

#[test]
fn cluster_in_plain_text_is_converted_and_never_cut_off() {
    let names = ["a", "b"];
    let lab = Lab::new(&names);
    let agents = [0, 1].map(|host| AgentBuilder::new(&lab, host).start());
    await_members(&agents, &names);
    operate(&lab, 0, "invite").assert_fails(1, &["with b in plain text", "join-token"]);
    let line = join_token(&lab, lab.host(0), "").token();
    for host in 0..2 {
        operate(&lab, host, &format!("join {line}")).assert_prints(0, &names);
    }
    eventually("the conversion ends", WAIT_TIMEOUT, || {
        equals(operate(&lab, 0, "join-token --finish").code, Some(0))
    });
    assert_eq!(
        get_v2_json(&agents[1], "overview").unwrap()["encrypted"],
        true
    );
}

#[test]
fn expelled_host_does_not_join_a_seed_that_has_lost_its_state() {
    let names = ["seed", "member", "out"];
    let lab = Lab::new(&names);
    let token = join_token(&lab, lab.host(0), "").token();
    let mut agents = [0, 1, 2].map(|host| private(&lab, host, &token).start());
    await_members(&agents, &names);
    operate(&lab, 1, "expel out").assert_prints(0, &["is expelled"]);
    await_problem(&agents[0], &["SIDECAR_JOIN is no longer valid"]);
    await_problem(&agents[2], &["member expelled this host"]);
    await_not_admitted(&agents[2]);

    for host in [0, 2] {
        stop(&mut agents[host], Signal::TERM);
    }
    fs::remove_dir_all(state_directory(&lab, 0)).unwrap();
    agents[0].restart();
    agents[2].restart();
    eventually("the expelled host has tried its seed", WAIT_TIMEOUT, || {
        let seeds = &get_v2_json(&agents[2], "local")?["cluster"]["seeds"];
        contains(&seeds.to_string(), &["member expelled this host"])
    });
    await_not_admitted(&agents[2]);
    assert_eq!(agents[2].expect_members(&["out"]), Ok(()));
    assert_eq!(agents[0].expect_members(&["seed"]), Ok(()));
}

#[test]
fn join_warns_of_members_whose_own_addresses_are_unreachable() {
    let lab = Lab::new(&["first", "second", "third"]);
    let _agents = [0, 1, 2].map(|host| fresh(&lab, host).start());
    operate(&lab, 1, &format!("join {}", invite(&lab, 0, ""))).assert_prints(0, &["first"]);
    let second = lab.host(1).ip.to_string();
    lab.host(2)
        .output(&["ip", "route", "add", "unreachable", &second]);
    let line = invite(&lab, 0, &format!("--via {}", lab.host(0).ip));
    let joined = operate(&lab, 2, &format!("join {line}")).assert_prints(0, &["second"]);
    let member = format!("cannot connect to second at {second}:{GOSSIP_PORT},");
    assert_contains(&joined.stderr, &[&member, "SIDECAR_ADVERTISE_IP"]);
}
