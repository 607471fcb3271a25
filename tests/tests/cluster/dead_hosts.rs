//! What operators see of a dead host: soon, after restarts, on new hosts, and after it is forgotten or has returned.

use std::time::{Duration, Instant};

use blackbox::{Agent, AgentBuilder, Lab, Timing, eventually, throughout};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{get_v2_json, stop_for_restart, write_services},
    check::{Check, ensure, equals, wait},
    cluster::{go_sidecar, items, on_all, run, run_until, service},
};

/// The entry of a host in an agent's list; null if there is none.
fn host(agent: &Agent, name: &str) -> Check<Value> {
    let hosts = get_v2_json(agent, "hosts")?;
    let host = items(&hosts["hosts"]).find(|host| host["name"] == name);
    Ok(host.cloned().unwrap_or_default())
}

fn has_state(agent: &Agent, name: &str, state: &str) -> Check {
    equals(&host(agent, name)?["state"], state)
}

/// The cells of the row of a table that begins with `name`.
fn row(agent: &Agent, command: &str, name: &str) -> Check<Vec<String>> {
    let table = run(&agent.host, command).stdout;
    let mut rows = table
        .lines()
        .map(|line| Vec::from_iter(line.split_whitespace().map(String::from)));
    let row = rows.find(|cells| cells.first().is_some_and(|first| first == name));
    row.ok_or_else(|| format!("no {name} in:\n{table}"))
}

/// Checks that `gamma` is dead with its service `pay`, and that `old`, which was removed before, is not down.
fn shows_the_loss(agent: &Agent) -> Check {
    let gamma = host(agent, "gamma")?;
    ensure(
        gamma["state"] == "dead" && gamma["last_heard"].is_string(),
        &gamma,
    )?;
    equals(&gamma["instances"]["down"], &json!(1))?;
    let pay = row(agent, "services", "pay")?.join(" ");
    equals(pay, "pay 0 0 0 0 1 0 9501 http down: host gamma is dead")?;
    ensure(row(agent, "services", "old").is_err(), "old is listed")?;
    let healthy = agent.metrics("sidecar_service_healthy_instances")?;
    equals(Vec::from_iter(healthy.into_values()), [0.0])
}

fn missing_traffic(agent: &Agent, name: &str) -> Check<Value> {
    let traffic = get_v2_json(agent, "traffic?window=10m")?;
    let host = items(&traffic["hosts"]).find(|host| host["name"] == name);
    Ok(host.ok_or_else(|| format!("{traffic}"))?["missing"].clone())
}

#[test]
fn dead_host_stays_listed_with_its_services_until_it_is_forgotten() {
    const QUIET: Duration = Duration::from_secs(8);
    let lab = Lab::new(&["alpha", "beta", "gamma", "late"]);
    let mut agents = Vec::from([0, 1].map(|host| AgentBuilder::new(&lab, host).start()));
    let services = [service("pay", 9501), service("old", 9502)];
    let _gamma = AgentBuilder::new(&lab, 2).services(&services).start();
    on_all("both services are known", &agents, |agent| {
        row(agent, "services", "old").map(drop)
    });
    write_services(&lab, lab.host(2), &services[..1]);
    on_all("one is removed", &agents, |agent| {
        equals(&host(agent, "gamma")?["instances"]["tombstone"], &json!(1))
    });
    throughout("the host is alive without changes", QUIET, || {
        has_state(&agents[0], "gamma", "alive")
    });

    lab.set_link_up(2, false);
    let cut = Instant::now();
    on_all("the loss is shown", &agents, shows_the_loss);
    let heard: u64 = row(&agents[0], "members", "gamma").unwrap()[4]
        .parse()
        .unwrap();
    let silence = cut.elapsed();
    assert!(
        (1..(silence + QUIET).as_secs() - 1).contains(&heard),
        "heard {heard} s ago, cut {silence:?} ago"
    );
    let explanation = [
        "it is down: its host is dead",
        "last heard",
        "sidecar members --forget gamma",
    ];
    run_until(lab.host(0), "explain pay", 1, &explanation);
    wait("its calls are missing", || {
        equals(missing_traffic(&agents[0], "gamma")?, "it is dead")
    });

    // No agent has the records of the dead host any more.
    agents.iter_mut().for_each(stop_for_restart);
    agents.iter_mut().for_each(Agent::restart);
    agents.push(AgentBuilder::new(&lab, 3).start());
    on_all("restarted and new agents show it", &agents, |agent| {
        agent.expect_members(&["alpha", "beta", "late"])?;
        shows_the_loss(agent)
    });

    run(lab.host(0), "members --forget beta").assert_fails(1, &["\"beta\" is still a member"]);
    run(lab.host(0), "members --forget gama").assert_fails(1, &["\"gama\" is not a dead host"]);
    stop_for_restart(&mut agents[1]);
    run(lab.host(0), "members --forget gamma")
        .assert_prints(0, &["gamma and its instances are forgotten"]);
    agents[1].restart();
    on_all(
        "also the agent that was away forgets it",
        &agents,
        |agent| {
            agent.expect_members(&["alpha", "beta", "late"])?;
            equals(host(agent, "gamma")?, Value::Null)?;
            equals(&get_v2_json(agent, "services")?["services"], &json!([]))
        },
    );
}

#[test]
fn hosts_without_services_are_dead_unless_they_have_left_or_returned() {
    let lab = Lab::new(&["alpha", "dies", "leaves", "go"]);
    let [alpha, mut dies, mut leaves] = [0, 1, 2].map(|host| AgentBuilder::new(&lab, host).start());
    let _go = go_sidecar(&lab, 3, 0, Timing::FAST);
    wait("all are members", || {
        alpha.expect_members(&["alpha", "dies", "go", "leaves"])
    });
    let unsupported = "its agent does not count traffic";
    wait("Go Sidecar is missing", || {
        equals(missing_traffic(&alpha, "go")?, unsupported)
    });
    leaves.signal(Signal::TERM);
    wait("one has left", || {
        equals(
            missing_traffic(&alpha, "leaves")?,
            "it has left the cluster",
        )
    });
    dies.kill();
    lab.set_link_up(3, false);
    wait("two are dead", || {
        let dead = alpha.metrics("sidecar_host_dead")?;
        let hosts = Vec::from_iter(dead.keys().filter_map(|series| series.split('"').nth(1)));
        equals(hosts, ["dies", "go"])
    });
    assert_eq!(
        row(&alpha, "members", "go").unwrap()[1..3],
        ["dead", "go-sidecar"]
    );
    assert_eq!(host(&alpha, "leaves"), Ok(Value::Null));

    let mut address = lab.host(1).ip.octets();
    address[3] = 99;
    lab.change_address(1, address.into(), 24);
    let address = std::net::Ipv4Addr::from(address);
    dies.set_env("SIDECAR_ADVERTISE_IP", &address.to_string());
    dies.restart();
    wait("one has returned with another address", || {
        has_state(&alpha, "dies", "alive")?;
        equals(
            &host(&alpha, "dies")?["address"],
            &json!(format!("{address}:7946")),
        )?;
        equals(alpha.metrics("sidecar_host_dead")?.len(), 1)
    });
}

#[test]
fn host_that_stays_off_after_a_power_failure_is_dead_since_an_unknown_time() {
    let lab = Lab::new(&["alpha", "beta"]);
    let mut agents = [0, 1].map(|host| AgentBuilder::new(&lab, host).start());
    wait("the members are stored", || {
        let stored = std::fs::read_to_string(lab.dir().join("state-alpha/members.json"));
        ensure(
            stored.as_ref().is_ok_and(|text| text.contains("beta")),
            stored,
        )
    });
    agents.iter_mut().for_each(Agent::kill);
    agents[0].restart();
    eventually("it is dead", Duration::from_secs(70), || {
        has_state(&agents[0], "beta", "dead")
    });
    assert_eq!(host(&agents[0], "beta").unwrap()["last_heard"], Value::Null);
    assert_eq!(row(&agents[0], "members", "beta").unwrap()[4], "unknown");
}
