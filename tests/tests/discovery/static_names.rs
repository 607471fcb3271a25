//! DNS names in the static file.

mod failover;
mod own_name;

use std::{
    net::TcpStream,
    path::{Path, PathBuf},
};

use blackbox::{Agent, AgentBuilder, Host, Lab, NameServer, Release, Responder, echo, sidecar};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{
    agent::stop,
    check::wait,
    plane::{any, connect_echo, contains, respond, target, wait_served},
    source::{local_status, record},
};

/// Port at which a server responds with the name of its host.
const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 10_032;
/// Port for the connections of a pool.
const ECHO_PORT: u16 = 8301;
const ECHO_SERVICE_PORT: u16 = 10_033;

/// Returns a script, named `title`, that runs `program` with the name server on the first host.
fn with_name_server(lab: &Lab, title: &str, program: &Path) -> PathBuf {
    NameServer::client_script(lab, 0, title, program)
}

/// The same with the previous release.
fn released(lab: &Lab) -> PathBuf {
    with_name_server(lab, "released", &Release::previous().program())
}

/// Prepares the agent of the first host, which announces `entries`.
fn announcer<'lab>(lab: &'lab Lab, entries: &[Value]) -> AgentBuilder<'lab> {
    AgentBuilder::new(lab, 0)
        .program(&with_name_server(lab, "current", &sidecar()))
        .env_remove("SIDECAR_SEEDS")
        .services(entries)
}

/// The entry of `db`, with both ports at `name`.
fn database(name: &str) -> Value {
    let mut entry = target("db", "tcp", PORT, SERVICE_PORT);
    entry["Service"]["Ports"] = json!([
        { "IP": name, "Port": PORT, "ServicePort": SERVICE_PORT },
        { "IP": name, "Port": ECHO_PORT, "ServicePort": ECHO_SERVICE_PORT },
    ]);
    entry["Check"] = json!({ "Type": "HttpGet", "Args": format!("http://{name}:{PORT}/") });
    entry
}

/// Starts the servers of both ports on a host.
fn server(lab: &Lab, host: usize) -> Responder {
    let host = lab.host(host);
    echo(host, any(ECHO_PORT));
    respond(host, PORT, &host.name)
}

fn pooled_connection(host: &Host) -> TcpStream {
    wait("a client connects", || {
        connect_echo(host, ECHO_SERVICE_PORT)
    })
}

fn wait_problem(agent: &Agent, text: &str) {
    wait(text, || contains(&local_status(agent)["problems"], text));
}

#[test]
fn name_is_followed_and_keeps_its_address_while_dns_is_down() {
    let lab = Lab::new(&["announcer", "primary", "standby"]);
    let _servers = [1, 2].map(|host| server(&lab, host));
    let mut entry = database("db.lab");
    entry["Check"] = json!({ "Interval": "500ms" });
    let mut agent = announcer(&lab, &[entry]).start();
    wait_problem(&agent, "cannot resolve db.lab; its ports have no route");

    let dns = NameServer::start(&lab, 0, &[1]);
    wait_served(lab.host(0), SERVICE_PORT, "primary");
    let before = record(&agent, "db");
    assert_eq!(before["Ports"][0]["IP"], json!(lab.host(1).ip));
    // The default check keeps the name, for its `Host` header.
    contains(local_status(&agent), &format!("http://db.lab:{PORT}/")).unwrap();

    drop(dns);
    wait_problem(&agent, "cannot resolve db.lab; keeping its last address");
    // The next agent has to pass its first check without DNS.
    stop(&mut agent, Signal::TERM);
    agent.restart();
    wait_problem(&agent, "cannot resolve db.lab; keeping its last address");
    wait_served(lab.host(0), SERVICE_PORT, "primary");

    let _dns = NameServer::start(&lab, 0, &[2]);
    wait_served(lab.host(0), SERVICE_PORT, "standby");
    assert_eq!(record(&agent, "db")["ID"], before["ID"]);
    wait("the problem ends", || {
        contains(agent.log(), "resolved: cannot resolve db.lab; keeping")
    });
}

#[test]
fn static_check_says_that_the_name_server_does_not_respond() {
    let lab = Lab::new(&["announcer"]);
    let _silent = lab.host(0).bind_udp(any(53));
    let file = lab.write("static.json", &json!([database("db.lab")]).to_string());
    let program = with_name_server(&lab, "current", &sidecar());
    let command = [
        program.to_str().unwrap(),
        "static",
        "check",
        file.to_str().unwrap(),
    ];
    let printed = lab.host(0).try_output(&command).unwrap();
    contains(
        &printed,
        &format!("name server {}: no answer", lab.host(0).ip),
    )
    .unwrap();
    assert!(!printed.contains("is not an address"), "{printed}");
}
