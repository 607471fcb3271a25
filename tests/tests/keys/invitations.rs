//! Hosts that join by an invitation, and hosts that are expelled.

use std::{
    fs,
    io::{ErrorKind, Read as _},
    path::PathBuf,
};

use blackbox::{
    Agent, GOSSIP_PORT, Lab, PROXY_IP, Responder, eventually, sidecar, under_load_from,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    fixtures::{
        agent::{get_v2_json, stop, stop_for_restart},
        check::{Check, WAIT_TIMEOUT, ensure, equals},
        cluster::{PORT, Run, contains, expect_endpoints, items, on_all, service},
    },
    keys::join_token::{join_token, private},
    upgrade::{before, replace},
};

const WEB: u16 = 9700;
const ONLY_THERE: u16 = 9701;

pub(crate) fn state_directory(lab: &Lab, host: usize) -> PathBuf {
    lab.dir().join(format!("state-{}", lab.host(host).name))
}

/// Runs a command on a host as its operator does.
pub(crate) fn operate(lab: &Lab, host: usize, arguments: &str) -> Run {
    let line = format!(
        "env SIDECAR_STATE_DIR={} SIDECAR_ADDR=127.0.0.1 {} {arguments}",
        state_directory(lab, host).display(),
        sidecar().display()
    );
    Run::of(lab.host(host).run(&Vec::from_iter(line.split_whitespace())))
}

/// Returns the token that `sidecar invite` prints.
pub(crate) fn invite(lab: &Lab, host: usize, flags: &str) -> String {
    let line = operate(lab, host, &format!("invite {flags}")).assert_prints(0, &["SIDECAR_JOIN="]);
    line.stdout.trim().replace("SIDECAR_JOIN=", "")
}

pub(crate) fn await_members(agents: &[Agent], names: &[&str]) {
    on_all("all are members", agents, |agent| {
        agent.expect_members(names)
    });
}

pub(crate) fn await_problem(agent: &Agent, parts: &[&str]) {
    eventually("the agent explains it", WAIT_TIMEOUT, || {
        contains(&get_v2_json(agent, "local")?["problems"].to_string(), parts)
    });
}

fn fingerprint(agent: &Agent, host: &str) -> Check<String> {
    let hosts = get_v2_json(agent, "hosts")?;
    let found = items(&hosts["hosts"]).find(|entry| entry["name"] == host);
    let fingerprint = found.and_then(|entry| entry["fingerprint"].as_str());
    fingerprint
        .map(str::to_owned)
        .ok_or_else(|| hosts.to_string())
}

fn stored_key(lab: &Lab, host: usize) -> Value {
    let stored = fs::read(state_directory(lab, host).join("gossip-keys.json")).unwrap();
    serde_json::from_slice::<Value>(&stored).unwrap()["key"].clone()
}

/// Waits until the first host has stored the keys of all others.
fn await_enrolment(lab: &Lab, agents: &[Agent]) {
    eventually("the first host knows all keys", WAIT_TIMEOUT, || {
        let roster = fs::read_to_string(state_directory(lab, 0).join("roster.json"));
        let roster = roster.map_err(|error| error.to_string())?;
        agents
            .iter()
            .try_for_each(|agent| contains(&roster, &[&fingerprint(agent, &agent.host.name)?]))
    });
}

#[test]
fn invitation_admits_one_host_which_keeps_the_line() {
    let lab = Lab::new(&["inviter", "invited", "second"]);
    let token = join_token(&lab, lab.host(0), "").token();
    let inviter = private(&lab, 0, &token).start();
    let line = invite(&lab, 0, "");
    let short = invite(&lab, 0, "--ttl 1ms");
    operate(&lab, 0, "members").assert_prints(0, &["FINGERPRINT", "INVITER", "0/1"]);
    let mut agents = [inviter, private(&lab, 1, &line).start()];
    await_members(&agents, &["inviter", "invited"]);
    let first_pair = fingerprint(&agents[0], "invited").unwrap();
    operate(&lab, 1, "history")
        .assert_prints(0, &["invitation made", "host admitted", &first_pair[..12]]);
    assert_eq!(
        agents[0].count_log_lines("encrypt"),
        1,
        "{}",
        agents[0].log()
    );

    let mut second = private(&lab, 2, &line).start();
    await_problem(
        &second,
        &["is used up; it has admitted invited", "sudo sidecar invite"],
    );
    stop(&mut second, Signal::TERM);
    second.set_env("SIDECAR_JOIN", &short);
    second.restart();
    await_problem(&second, &["expired at", "sudo sidecar invite"]);
    for command in ["invite", "join-token"] {
        operate(&lab, 2, command).assert_fails(1, &["its invitation has not been accepted"]);
    }

    join_token(&lab, lab.host(1), "--rotate").token();
    join_token(&lab, lab.host(0), "--finish").token();
    stop(&mut agents[1], Signal::TERM);
    agents[1].restart();
    await_members(&agents, &["inviter", "invited"]);
    assert_eq!(fingerprint(&agents[0], "invited").unwrap(), first_pair);
    for agent in agents.iter().chain([&second]) {
        assert_eq!(agent.count_log_lines(&line), 0);
    }
}

#[test]
fn member_survives_a_line_that_admits_nobody() {
    let lab = Lab::new(&["inviter", "member", "stranger"]);
    let [inviter, _stranger] = [0, 2].map(|host| {
        let token = join_token(&lab, lab.host(host), "").token();
        private(&lab, host, &token).start()
    });
    let used = invite(&lab, 0, "");
    let mut agents = [inviter, private(&lab, 1, &used).start()];
    await_members(&agents, &["inviter", "member"]);
    let pair = fingerprint(&agents[0], "member").unwrap();
    let restart = |agent: &mut Agent, line: &str| {
        stop(agent, Signal::TERM);
        agent.set_env("SIDECAR_JOIN", line);
        agent.restart();
    };

    // An expired line of another cluster, and the used line again.
    restart(&mut agents[1], &invite(&lab, 2, "--ttl 1ms"));
    await_problem(&agents[1], &["expired at"]);
    restart(&mut agents[1], &used);
    await_members(&agents, &["inviter", "member"]);
    assert_eq!(fingerprint(&agents[0], "member").unwrap(), pair);

    // An expired line of its own cluster, and the used line again.
    for line in [&invite(&lab, 0, "--ttl 1ms"), &used] {
        restart(&mut agents[1], line);
        await_members(&agents, &["inviter", "member"]);
        assert_eq!(
            get_v2_json(&agents[1], "local").unwrap()["problems"],
            Value::Array(vec![])
        );
    }
    join_token(&lab, lab.host(1), "--rotate").token();
    assert_eq!(stored_key(&lab, 1), stored_key(&lab, 0));
}

#[test]
fn host_that_was_expelled_while_stopped_returns_by_a_new_invitation_only() {
    let lab = Lab::new(&["server", "out"]);
    let token = join_token(&lab, lab.host(0), "").token();
    let mut agents = [0, 1].map(|host| private(&lab, host, &token).start());
    await_members(&agents, &["server", "out"]);
    await_enrolment(&lab, &agents);
    stop(&mut agents[1], Signal::TERM);
    operate(&lab, 0, "expel out").assert_prints(0, &["is expelled"]);
    let members = operate(&lab, 0, "members").assert_prints(0, &["EXPELLED"]);
    assert!(!members.stdout.contains("left"), "{}", members.stdout);

    agents[1].set_env("SIDECAR_JOIN", &invite(&lab, 0, "--ttl 1ms"));
    agents[1].restart();
    await_problem(&agents[1], &["expired at", "sudo sidecar invite"]);
    assert_ne!(stored_key(&lab, 1), stored_key(&lab, 0));
    stop(&mut agents[1], Signal::TERM);
    agents[1].set_env("SIDECAR_JOIN", &invite(&lab, 0, ""));
    agents[1].restart();
    await_members(&agents, &["server", "out"]);
}

#[test]
fn earlier_build_keeps_an_invited_host_and_follows_key_changes() {
    let names = ["inviter", "invited", "third"];
    let lab = Lab::new(&names);
    let token = join_token(&lab, lab.host(0), "").token();
    let inviter = private(&lab, 0, &token).start();
    let line = invite(&lab, 0, "--uses 2");
    let [invited, third] = [1, 2].map(|host| private(&lab, host, &line).start());
    let mut agents = [inviter, invited, third];
    await_members(&agents, &names);
    let key_pair = fingerprint(&agents[1], "invited").unwrap();
    replace(&mut agents[1], &before());
    await_members(&agents, &names);
    assert_eq!(fingerprint(&agents[1], "invited"), Ok(key_pair));
    for driver in [0, 1] {
        let earlier = stored_key(&lab, 0);
        join_token(&lab, lab.host(driver), "--rotate").token();
        join_token(&lab, lab.host(driver), "--finish").token();
        assert_ne!(stored_key(&lab, 0), earlier);
        assert!((1..3).all(|host| stored_key(&lab, host) == stored_key(&lab, 0)));
    }
    replace(&mut agents[1], &sidecar());
    eventually("the upgraded agent is known", WAIT_TIMEOUT, || {
        fingerprint(&agents[0], "invited")
    });
    operate(&lab, 0, "expel third").assert_prints(0, &["confirmed by invited, inviter"]);
}

#[test]
fn five_hosts_under_load_expel_one_which_cannot_return() {
    let names = ["a", "b", "c", "d", "out"];
    let lab = Lab::new(&names);
    let _servers = Responder::on_each(&lab, PORT);
    let token = join_token(&lab, lab.host(0), "--private").token();
    let mut agents = [0, 1, 2, 3, 4].map(|host| {
        lab.allow_only_port(host, GOSSIP_PORT);
        let service = if host == 4 {
            service("lost", ONLY_THERE)
        } else {
            service("web", WEB)
        };
        private(&lab, host, &token).services(&[service]).start()
    });
    on_all("all route to all", &agents, |agent| {
        expect_endpoints(agent, "web", &names[..4])?;
        expect_endpoints(agent, "lost", &["out"])
    });
    let (old_key, pair) = (stored_key(&lab, 4), fingerprint(&agents[0], "out").unwrap());
    let unused = invite(&lab, 2, "");

    under_load_from(&lab.hosts()[..4], &[WEB], || {
        let confirmed = "confirmed by a, b, c, d\n";
        operate(&lab, 1, "expel out")
            .assert_prints(0, &[&pair[..12], confirmed, "1 open invitation"]);
        await_members(&agents[..4], &names[..4]);
        on_all("its instance has left", &agents[..4], |agent| {
            expect_endpoints(agent, "lost", &[])
        });
        await_problem(&agents[4], &["b expelled this host", "sudo sidecar invite"]);
    });
    assert_eq!(stored_key(&lab, 4), old_key);
    assert_ne!(stored_key(&lab, 0), old_key);
    operate(&lab, 4, "join-token").assert_fails(1, &["it was expelled"]);
    operate(&lab, 3, "members").assert_prints(0, &["EXPELLED", &pair[..12]]);
    operate(&lab, 3, "history").assert_prints(0, &["host expelled", "by b"]);

    let (staying, out) = agents.split_at_mut(4);
    let out = &mut out[0];
    for (name, line, is_wiped, reason) in [
        ("out", &token, false, "expelled this host"),
        ("renamed", &token, false, "expelled this host"),
        ("reinstalled", &token, true, "cannot join seed"),
        ("reinstalled", &unused, true, "was cancelled"),
    ] {
        stop(out, Signal::TERM);
        if is_wiped {
            fs::remove_dir_all(state_directory(&lab, 4)).unwrap();
        }
        out.set_env("SIDECAR_NODE_NAME", name);
        out.set_env("SIDECAR_JOIN", line);
        out.restart();
        await_problem(out, &[reason]);
        assert_eq!(out.expect_members(&[name]), Ok(()));
        await_members(staying, &names[..4]);
    }
}

#[test]
fn expelled_host_loses_open_connections_and_returns_by_a_new_invitation() {
    let lab = Lab::new(&["server", "out"]);
    let listener = lab.host(0).listen((lab.host(0).ip, PORT).into());
    let token = join_token(&lab, lab.host(0), "--private").token();
    let mut database = service("db", WEB);
    database["Service"]["ProxyMode"] = "tcp".into();
    let server = private(&lab, 0, &token).services(&[database]).start();
    let mut agents = [server, private(&lab, 1, &token).start()];
    let connect = || {
        let client = eventually("the port opens", WAIT_TIMEOUT, || {
            expect_endpoints_on(&lab, "db")?;
            let connected = lab.host(1).connect((PROXY_IP, WEB).into());
            connected.map_err(|error| error.to_string())
        });
        client.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        (client, listener.accept().unwrap().0)
    };
    let (mut client, _instance) = connect();
    let first_pair = fingerprint(&agents[0], "out").unwrap();
    operate(&lab, 0, &format!("expel {}", &first_pair[..12]))
        .assert_prints(0, &["out (", "is expelled"]);
    let end = client.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(ErrorKind::ConnectionReset));

    stop_for_restart(&mut agents[1]);
    agents[1].set_env("SIDECAR_JOIN", &invite(&lab, 0, ""));
    agents[1].restart();
    await_members(&agents, &["server", "out"]);
    assert_ne!(fingerprint(&agents[0], "out").unwrap(), first_pair);
    connect();
}

/// Checks that both hosts have applied the route of a service.
fn expect_endpoints_on(lab: &Lab, service: &str) -> Check {
    let waited = operate(lab, 1, &format!("wait {service} --timeout 5s"));
    equals(waited.code, Some(0))
}

#[test]
fn hosts_that_were_away_learn_the_expulsion_of_their_seed() {
    let names = ["driver", "seed", "stopped", "apart"];
    let lab = Lab::new(&names);
    let token = join_token(&lab, lab.host(1), "").token();
    let mut agents = [0, 1, 2, 3].map(|host| private(&lab, host, &token).start());
    await_members(&agents, &names);
    await_enrolment(&lab, &agents);
    // Otherwise each side of the partition could found a cluster of its own.
    on_all("the cluster is founded", &agents, |agent| {
        let identity = &get_v2_json(agent, "local")?["cluster"]["identity"];
        ensure(identity.is_string(), "no identity")
    });
    stop(&mut agents[2], Signal::TERM);
    // The expelled host stays with one that does not learn of it.
    lab.partition(&[1, 3]);
    await_members(&agents[..1], &["driver"]);
    operate(&lab, 0, "expel seed").assert_prints(0, &["they return: apart, stopped;"]);

    lab.partition(&[]);
    agents[2].restart();
    for host in [0, 2, 3] {
        eventually("the others meet", WAIT_TIMEOUT * 2, || {
            agents[host].expect_members(&["driver", "stopped", "apart"])
        });
        // Gossip gets a new key before the disk does.
        eventually("the key is stored", WAIT_TIMEOUT, || {
            equals(stored_key(&lab, host), stored_key(&lab, 0))
        });
    }
    assert_ne!(stored_key(&lab, 1), stored_key(&lab, 0));
    await_problem(
        &agents[2],
        &["that host was expelled", "run this on a member"],
    );
    let hosts = get_v2_json(&agents[0], "hosts").unwrap();
    let mut dead = items(&hosts["hosts"]).filter(|host| host["state"] == "dead");
    assert_eq!(dead.next(), None, "an expelled host is not missed");
}
