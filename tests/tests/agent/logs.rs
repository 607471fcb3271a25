//! The agent's log: two formats, four levels, and one line per relevant event.

use std::{fs, time::Instant};

use blackbox::{Agent, AgentBuilder, Lab, PROXY_IP, Responder, Status, eventually, haproxy_target};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    fixtures::{
        check::{WAIT_TIMEOUT, ensure, serves},
        source::{assert_parts, await_lines, has_lines, has_parts},
    },
    haproxy::classic::Mount,
};

/// Instances that start and end at the same time.
const MANY: usize = 500;
/// Maximum number of log lines about them per second: some changes individually, the others as a count.
const LINES_PER_SECOND: usize = 21;
/// Maximum number of other log lines.
const OTHER_LINES: usize = 30;

fn service(number: usize) -> Value {
    json!({
        "Service": { "Name": format!("svc-{number}"), "Image": "svc:1", "Ports": [] },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

/// Waits until the agent lists this many alive instances.
fn await_alive(agent: &Agent, count: usize) {
    eventually("all are alive", WAIT_TIMEOUT, || {
        let series = "sidecar_catalog_instances{status=\"Alive\"}";
        let alive = agent.metrics(series)?.remove(series).unwrap_or_default();
        ensure(alive == count as f64, alive)
    });
}

fn json_lines(log: &str) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    log.lines().map(parse).collect()
}

#[test]
fn json_format_has_one_object_per_line_with_go_keys() {
    let lab = Lab::new(&["node-a"]);
    let agent = AgentBuilder::new(&lab, 0).services(&[service(1)]);
    let agent = agent.env("SIDECAR_LOGGING_FORMAT", "json").start();
    // Services that exist at the start are summarised. Later ones are logged individually.
    await_lines(&agent, &["\"ready\""]);
    lab.write(
        "static-node-a.json",
        &json!([service(1), service(2)]).to_string(),
    );
    await_lines(&agent, &["service changed"]);
    let lines = json_lines(&agent.log());
    assert!(lines.len() > 5, "{lines:?}");
    for line in &lines {
        assert!(
            ["level", "msg", "time"]
                .iter()
                .all(|key| line[key].is_string()),
            "{line}"
        );
    }
    let change = lines.iter().find(|line| line["msg"] == "service changed");
    let change = change.expect("a change is logged");
    assert_eq!([&change["service"], &change["host"]], ["svc-2", "node-a"]);
}

#[test]
fn text_format_omits_lines_below_the_level() {
    for (level, included, omitted) in [
        ("debug", "level=info", "level=trace"),
        ("info", "level=info", "level=debug"),
        ("warn", "level=warning", "level=info"),
        ("error", "", "level=warning"),
    ] {
        let lab = Lab::new(&["node-a"]);
        // An unknown variable causes a warning.
        let agent = AgentBuilder::new(&lab, 0)
            .env("SIDECAR_LOGGING_LEVEL", level)
            .env("SIDECAR_NO_SUCH_SETTING", "1")
            .services(&[service(1)])
            .start();
        await_alive(&agent, 1);
        let log = agent.log();
        assert!(log.contains(included) && !log.contains(omitted), "{log}");
        for line in log.lines() {
            assert!(line.starts_with("time=\""), "{line}");
            assert_parts(line, r#"" level= …  msg=""#);
        }
    }
}

#[test]
fn many_changes_at_once_are_few_lines() {
    let lab = Lab::new(&["node-a", "node-b"]);
    let services: Vec<Value> = (0..MANY).map(service).collect();
    let begin = Instant::now();
    let mut owner = AgentBuilder::new(&lab, 0).services(&services).start();
    let peer = AgentBuilder::new(&lab, 1).start();
    await_alive(&peer, MANY);
    lab.write("static-node-a.json", "[]");
    owner.signal(Signal::HUP);
    await_alive(&peer, 0);
    for agent in [&owner, &peer] {
        await_lines(agent, &["more services changed"]);
        let seconds = begin.elapsed().as_secs() as usize + 1;
        let (log, limit) = (agent.log(), OTHER_LINES + LINES_PER_SECOND * seconds);
        assert!(log.lines().count() < limit, "in {seconds} s: {log}");
    }
    // A single change is logged individually, once the rate limit of one second has passed.
    let mut newest = MANY;
    eventually("a single change is logged", WAIT_TIMEOUT, || {
        newest += 1;
        lab.write("static-node-a.json", &json!([service(newest)]).to_string());
        owner.signal(Signal::HUP);
        eventually("the service is alive", WAIT_TIMEOUT, || {
            peer.expect_instances(&format!("svc-{newest}"), &[("node-a", Status::Alive)])
        });
        let log = peer.log();
        let mut lines =
            (MANY + 1..=newest).map(|number| format!("service changed … svc-{number}  … to=Alive"));
        ensure(lines.any(|line| has_lines(&log, &[&line]).is_ok()), &log)
    });
}

#[test]
fn access_log_has_whole_lines_after_a_full_disk() {
    let lab = Lab::new(&["node-a"]);
    let (host, _services) = (lab.host(0), Responder::on_each(&lab, 8303));
    let dir = lab.dir().join("disk");
    fs::create_dir(&dir).expect("a new directory");
    let disk = Mount::new(&dir.display().to_string());
    let file = dir.join("access.log");
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_PROXY_ACCESS_LOG", &file.display().to_string())
        .services(&[haproxy_target("web", "http", 8303, 9803)])
        .start();
    eventually("web is routed", WAIT_TIMEOUT, || {
        serves(host, 9803, "node-a")
    });
    let request = |path: &str| host.get((PROXY_IP, 9803).into(), path).expect("a response");
    // The disk holds 128 KiB.
    let path = format!("/{}", "x".repeat(997));
    eventually("the disk is full", WAIT_TIMEOUT, || {
        for _ in 0..50 {
            request(&path);
        }
        has_parts(agent.log(), "cannot write the access log")
    });
    disk.remount("size=4m");
    request("/last");
    let log = eventually("the log continues", WAIT_TIMEOUT, || {
        let log = fs::read_to_string(&file).map_err(|error| error.to_string())?;
        ensure(
            log.contains("\"/last\"") && log.ends_with('\n'),
            agent.log(),
        )
        .map(|()| log)
    });
    assert!(json_lines(&log).iter().all(Value::is_object));
}
