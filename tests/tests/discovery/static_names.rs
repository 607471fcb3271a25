//! DNS names in the static file.

use blackbox::{Agent, AgentBuilder, Lab, Process, haproxy_target, sidecar};
use serde_json::json;

use crate::fixtures::{
    agent::stop,
    check::wait,
    plane::{contains, respond, spawn, wait_served},
    source::{local, record},
};

const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 10_432;
/// Host of the name server.
const DNS_HOST: usize = 1;

/// Starts a name server at which `db.lab` has the address of host `target`.
fn name_server(lab: &Lab, target: usize) -> Process {
    let command = format!(
        "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --local=/#/ --host-record=db.lab,{}",
        lab.host(target).ip
    );
    spawn(lab, DNS_HOST, &format!("dnsmasq-{target}"), &command)
}

/// Starts an agent that announces `db.lab` with the default check, and asks only the lab's name server.
fn announcer(lab: &Lab) -> Agent {
    let settings = format!("nameserver {}\noptions timeout:1\n", lab.host(DNS_HOST).ip);
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount --bind {} /etc/resolv.conf && exec {}'\n",
        lab.write("resolv.conf", &settings).display(),
        sidecar().display()
    );
    let mut entry = haproxy_target("db", "http", PORT, SERVICE_PORT);
    entry["Service"]["Ports"][0]["IP"] = json!("db.lab");
    entry["Check"] = json!({ "Interval": "500ms" });
    AgentBuilder::new(lab, 0)
        .program(&lab.script("with-name-server", &script))
        .without("SIDECAR_SEEDS")
        .env(
            "SIDECAR_STATE_DIR",
            &lab.dir().join("state").to_string_lossy(),
        )
        .services(&[entry])
        .start()
}

fn wait_problem(agent: &Agent, text: &str) {
    wait(text, || contains(&local(agent)["problems"], text));
}

#[test]
fn name_is_followed_and_keeps_its_address_while_dns_is_down() {
    let lab = Lab::new(&["announcer", "primary", "standby"]);
    let _databases = [1, 2].map(|host| respond(lab.host(host), PORT, &lab.host(host).name));
    let mut agent = announcer(&lab);
    wait_problem(&agent, "cannot resolve db.lab; its ports have no route");

    let dns = name_server(&lab, 1);
    wait_served(lab.host(0), SERVICE_PORT, "primary");
    let before = record(&agent, "db");
    assert_eq!(before["Ports"][0]["IP"], json!(lab.host(1).ip));
    // The check keeps the name, for its `Host` header.
    contains(local(&agent), &format!("http://db.lab:{PORT}/")).unwrap();

    drop(dns);
    wait_problem(&agent, "cannot resolve db.lab; keeping its last address");
    // The next agent has to pass its first check without DNS.
    stop(&mut agent, rustix::process::Signal::TERM);
    agent.restart();
    wait_problem(&agent, "cannot resolve db.lab; keeping its last address");
    wait_served(lab.host(0), SERVICE_PORT, "primary");

    let _dns = name_server(&lab, 2);
    wait_served(lab.host(0), SERVICE_PORT, "standby");
    assert_eq!(record(&agent, "db")["ID"], before["ID"]);
    wait("the problem ends", || {
        contains(agent.log(), "resolved: cannot resolve db.lab; keeping")
    });
}
