//! Clients of Go Sidecar's API and webhooks, with this agent in its place.

use blackbox::{AgentBuilder, Browser, Hook, Lab, LegacyReceiver, Responder, Status, eventually};
use serde_json::{Value, json};

use crate::fixtures::{
    check::{WAIT_TIMEOUT, equals},
    cluster::{PORT, checked_service, service},
};

/// A service whose check fails.
fn unhealthy(name: &str, service_port: u16) -> Value {
    let mut entry = service(name, service_port);
    entry["Check"] = json!({ "Type": "HttpGet", "Args": "http://127.0.0.1:8400/" });
    entry
}

#[test]
fn webhook_and_watch_clients_reach_latest_state() {
    let lab = Lab::new(&["alpha", "beta"]);
    let _services = Responder::on_each(&lab, PORT);
    let hook = Hook::start(lab.host(0), 7780);
    let alpha = AgentBuilder::new(&lab, 0)
        .services(&[checked_service("web", 9300)])
        .env("LISTENERS_URLS", "http://localhost:7780/update")
        .start();
    let fetch = |path| {
        let state = alpha.api(path).expect("the API responds");
        LegacyReceiver::start(&state.body).expect("Go can decode the state")
    };
    // Programs such as sidecar-dns and haproxy-api request the state once, and then receive webhook events.
    let (mut receiver, mut received) = (fetch("/state.json"), 0);
    let mut watch = alpha.host.stream(alpha.api_address(), "/watch").unwrap();
    let mut await_hosts = |hosts: &[&str]| {
        // For the other clients, a document of the watch triggers a request for the state.
        eventually("the watcher has the instances", WAIT_TIMEOUT, || {
            watch.next(WAIT_TIMEOUT);
            equals(fetch("/api/state.json").hosts("web"), hosts)
        });
        eventually("the receiver has the instances", WAIT_TIMEOUT, || {
            for event in &hook.requests()[received..] {
                assert_eq!(event.path, "/update");
                receiver.update(&event.body).expect("Go can decode it");
                received += 1;
            }
            equals(receiver.hosts("web"), hosts)
        });
    };
    await_hosts(&["alpha"]);

    // One change with an effect on traffic, among others without.
    let mut services =
        Vec::from_iter((9400..9408).map(|port| unhealthy(&format!("ill-{port}"), port)));
    services.push(checked_service("web", 9300));
    let mut beta = AgentBuilder::new(&lab, 1).services(&services).start();
    await_hosts(&["alpha", "beta"]);
    beta.kill();
    await_hosts(&["alpha"]);
    beta.restart();
    await_hosts(&["alpha", "beta"]);
}

/// Polling code of Go Sidecar's web UI, which runs every 4 s: one row for each member, then one for each instance.
const PAGE: &str = r#"return (async () => {
    const response = await fetch(`http://${location.hostname}:7777/services.json`);
    const { ClusterName, ClusterMembers, Services } = await response.json();
    const ago = (time) => (Date.now() - Date.parse(time) < 60000 ? "just now" : time);
    const status = ["Alive", "Tombstone", "Unhealthy", "Unknown"];
    const ports = (list) => list.map((port) => `${port.ServicePort}->${port.Port}`).join(", ");
    const members = Object.entries(ClusterMembers).map(
        ([name, member]) => `${ClusterName}: ${name}, ${ago(member.LastUpdated)}, ${member.ServiceCount} services`,
    );
    const instances = Object.entries(Services).flatMap(([name, list]) =>
        list.map(({ Hostname, Image, Ports, Updated, Status }) =>
            [name, Hostname, Image.split(":")[1], ports(Ports), ago(Updated), status[Status]].join(" ")),
    );
    return [...members, ...instances];
})()"#;

#[test]
fn go_sidecar_ui_reads_api_from_another_origin() {
    let lab = Lab::new(&["alpha"]);
    let _services = Responder::on_each(&lab, PORT);
    let browser = Browser::start(&lab, 0);
    let services = [service("web", 9300), unhealthy("ill", 9400)];
    let alpha = AgentBuilder::new(&lab, 0).first_host();
    let alpha = alpha.services(&services).start();
    eventually("both are checked", WAIT_TIMEOUT, || {
        alpha.expect_instances("web", &[("alpha", Status::Alive)])?;
        alpha.expect_instances("ill", &[("alpha", Status::Unhealthy)])
    });
    // A page of another origin, such as a console for several clusters.
    browser.open("http://127.0.0.1:8300/");
    let rows = json!([
        "lab: alpha, just now, 2 services",
        "ill alpha 1.2.3 9400->8300 just now Unhealthy",
        "web alpha 1.2.3 9300->8300 just now Alive",
    ]);
    assert_eq!(browser.run(PAGE, &[]), rows);
}
