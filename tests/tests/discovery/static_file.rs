//! Services in a static file: discovery, edits, mistakes in the file, and SIGHUP.

use std::time::Duration;

use blackbox::{Agent, AgentBuilder, DockerDaemon, Exit, Lab, Status, eventually, throughout};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    agent::config_errors::run,
    fixtures::{
        agent::get_json,
        check::{WAIT_TIMEOUT, ensure},
        docker::{PAGE, WEB},
        source::{assert_parts, await_source, record},
    },
};

/// Timeout for an edit. It is seen within a second; the machine may be busy.
const SEEN: Duration = Duration::from_secs(5);
const FILE: &str = "static-solo.json";

fn database() -> Value {
    json!({
        "Service": {
            "Name": "orders-db", "Image": "postgres 16.2", "Hostname": "db-1", "ProxyMode": "tcp",
            "Ports": [{ "Type": "tcp", "Port": 5432, "ServicePort": 10432, "IP": "10.20.0.50" }],
        },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

fn web() -> Value {
    json!({
        "Service": { "Name": "web", "Ports": [{ "Port": 8300, "ServicePort": 9700 }] },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

fn web_is_alive(agent: &Agent) -> Result<(), String> {
    agent.expect_instances("web", &[("solo", Status::Alive)])
}

fn await_database(agent: &Agent, status: Status) {
    eventually(&format!("the database is {status:?}"), SEEN, || {
        agent.expect_instances("orders-db", &[("db-1", status)])
    });
}

#[test]
fn static_services_have_defaults_and_foreign_host_names() {
    let lab = Lab::new(&["solo"]);
    let agent = AgentBuilder::new(&lab, 0)
        .services(&[database(), web()])
        .start();
    await_database(&agent, Status::Alive);
    eventually("web is alive", SEEN, || web_is_alive(&agent));
    let [database, web] = ["orders-db", "web"].map(|service| record(&agent, service));
    assert_eq!(database["Image"], "postgres 16.2");
    assert_eq!(database["Ports"][0]["IP"], "10.20.0.50");
    assert_eq!([&database["ProxyMode"], &web["ProxyMode"]], ["tcp", "http"]);
    let port = json!({ "Type": "tcp", "Port": 8300, "ServicePort": 9700, "IP": "10.88.0.1" });
    assert_eq!(web["Ports"][0], port);
}

#[test]
fn edit_needs_no_restart_and_keeps_other_records() {
    let lab = Lab::new(&["solo"]);
    let agent = AgentBuilder::new(&lab, 0).services(&[database()]).start();
    await_database(&agent, Status::Alive);
    let before = record(&agent, "orders-db");
    lab.write(FILE, &json!([web(), database()]).to_string());
    eventually("web is added", SEEN, || web_is_alive(&agent));
    assert_eq!(record(&agent, "orders-db"), before);
    lab.write(FILE, &json!([web()]).to_string());
    await_database(&agent, Status::Tombstone);
}

#[test]
fn syntax_error_is_logged_once_and_withdraws_no_service() {
    let lab = Lab::new(&["solo"]);
    let agent = AgentBuilder::new(&lab, 0).services(&[web()]).start();
    eventually("web is alive", SEEN, || web_is_alive(&agent));
    lab.write(FILE, "[\n  {\"Service\": {\"Name\": \"web\"}},\n]");
    let source = await_source(&agent, "static", "invalid");
    assert_parts(source, r#"line 3, column 1 … "instances":1"#);
    throughout("web stays", Duration::from_secs(3), || web_is_alive(&agent));
    assert_eq!(agent.count_log_lines("line 3, column 1"), 1);
    lab.write(FILE, &json!([web(), database()]).to_string());
    await_database(&agent, Status::Alive);
    assert_eq!(await_source(&agent, "static", "following")["instances"], 2);
}

#[test]
fn ports_beyond_the_limit_are_a_problem_until_the_file_is_corrected() {
    let lab = Lab::new(&["solo"]);
    let agent = AgentBuilder::new(&lab, 0).services(&[web()]).start();
    eventually("web is alive", SEEN, || web_is_alive(&agent));
    let ports = vec![json!({ "Port": 80 }); 1000];
    let large = |number| {
        json!({
            "Service": { "Name": format!("large-{number}"), "Ports": ports },
            "Check": { "Type": "AlwaysSuccessful" },
        })
    };
    let entries = (0..34).map(large).chain([web()]);
    lab.write(FILE, &Value::from_iter(entries).to_string());
    // A debug build on a busy machine may miss the timeout of a request while it reads so many ports.
    let read = |path| match agent.api(path) {
        Ok(response) => Ok(response.body),
        Err(error) => Err(error.to_string()),
    };
    let local = eventually("the excess is reported", WAIT_TIMEOUT, || {
        let local = read("/api/v2/local")?;
        ensure(local.contains("2 of its instances"), &local)?;
        Ok(local)
    });
    assert_parts(local, "solo has reached the per-host limit");
    let web_json = eventually("web is listed", WAIT_TIMEOUT, || {
        read("/api/services/web.json")
    });
    let listed: Value = serde_json::from_str(&web_json).unwrap();
    assert_eq!(
        listed["Services"]["web"][0]["Ports"][0]["ServicePort"],
        9700
    );
    lab.write(FILE, &json!([web()]).to_string());
    eventually("the problem ends", WAIT_TIMEOUT, || {
        let local = read("/api/v2/local")?;
        ensure(!local.contains("the per-host limit"), local)
    });
}

#[test]
fn sighup_reads_the_file_and_never_ends_the_agent() {
    let lab = Lab::new(&["solo"]);
    let mut agent = AgentBuilder::new(&lab, 0).services(&[web()]).launch();
    eventually("the agent logs", SEEN, || {
        ensure(!agent.log().is_empty(), "no line")
    });
    // Signals arrive during the whole start.
    eventually("web is alive", SEEN, || {
        agent.signal(Signal::HUP);
        web_is_alive(&agent)
    });
    // After the start, each signal causes one read, even of an unchanged file.
    let before = agent.count_log_lines("static file read");
    agent.signal(Signal::HUP);
    eventually("the file is read again", SEEN, || {
        ensure(
            agent.count_log_lines("static file read") > before,
            agent.log(),
        )
    });
    assert_eq!(agent.exit_status(), None);
}

#[test]
fn docker_works_beside_an_invalid_or_valid_file_in_any_order() {
    let lab = Lab::new(&["solo"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), PAGE);
    daemon.run("web", WEB);
    for sources in ["static docker", "docker,static"] {
        let agent = daemon.agent(&lab, 0).env("SIDECAR_DISCOVERY", sources);
        lab.write(FILE, "[{]");
        let agent = agent.env("SIDECAR_PROXY", "none").start();
        assert_eq!(await_source(&agent, "static", "invalid")["instances"], 0);
        eventually("only the file is awaited", WAIT_TIMEOUT, || {
            let readiness = get_json(&agent, "/ready").unwrap();
            ensure(readiness["awaited"] == json!(["static file"]), readiness)?;
            web_is_alive(&agent)
        });
        lab.write(FILE, &json!([database()]).to_string());
        await_database(&agent, Status::Alive);
        web_is_alive(&agent).unwrap();
    }
}

#[test]
fn static_check_previews_a_file_and_fails_for_an_invalid_one() {
    let lab = Lab::new(&["solo"]);
    lab.write("good.json", &json!([database()]).to_string());
    lab.write("bad.json", "[\n  {\"Service\": {\"Name\": 7}}\n]");
    let check = |arguments: &str, code| {
        let (exit, output) = run(&lab, &format!("static check {arguments}"), &[]);
        assert_eq!(exit, Exit::Code(code), "{output}");
        output
    };
    assert_parts(
        check("good.json", 0),
        "10432  orders-db  tcp   10.20.0.50:5432",
    );
    let preview: Value = serde_json::from_str(&check("good.json --json", 0)).expect("only JSON");
    assert_eq!(preview["routing"]["routes"][0]["service_port"], 10432);
    assert_parts(check("bad.json", 1), "line 2, column 24");
    check("absent.json", 1);
}
