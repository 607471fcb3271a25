//! Passwords in checks: no path of any agent's API shows them to a remote client without a token.

use std::{collections::BTreeSet, io};

use blackbox::{API_PORT, Agent, AgentBuilder, Host, Lab, Request, Responder, Status, eventually};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{get_v2_json, write_services},
    check::WAIT_TIMEOUT,
    cluster::{PORT, contains, items, on_all, service},
    docker::DockerFixture,
};

const TOKEN: &str = "token-of-this-test-0123456789";
/// The beginning of all passwords.
const PLANTED: &str = "planted";

/// Returns the body of a path, or the first parts of a stream.
fn read(client: &Host, agent: &Agent, path: &str, headers: &[(&str, &str)]) -> String {
    eventually(path, WAIT_TIMEOUT, || {
        try_read(client, agent, path, headers).map_err(|error| error.to_string())
    })
}

fn try_read(
    client: &Host,
    agent: &Agent,
    path: &str,
    headers: &[(&str, &str)],
) -> io::Result<String> {
    let address = (agent.host.ip, API_PORT).into();
    match path {
        "/api/watch" | "/watch" => Ok(client.stream(address, path)?.next(WAIT_TIMEOUT)),
        "/api/v2/events" => {
            let path = format!("{path}?topics=changes,hosts,agent");
            let mut stream = client.events(address, &path, headers)?;
            let mut text = String::new();
            while !text.contains("awaited") {
                text += &stream.next(WAIT_TIMEOUT).json().to_string();
            }
            Ok(text)
        }
        _ => {
            let mut request = Request::get(path);
            request.headers = headers;
            Ok(client.request(address, &request)?.body)
        }
    }
}

/// Reads all paths of the agent's description from another host, those with parameters for each instance.
fn assert_concealed(client: &Host, agent: &Agent) {
    let [description, instances] = ["openapi.json", "instances"]
        .map(|path| eventually(path, WAIT_TIMEOUT, || get_v2_json(agent, path)));
    let mut paths = BTreeSet::new();
    for (template, operations) in description["paths"].as_object().unwrap() {
        for instance in items(&instances["instances"]).filter(|_| operations["get"].is_object()) {
            let field = |name: &str| instance[name].as_str().unwrap();
            let path = template
                .replace("{host}", field("hostname"))
                .replace("{id}", field("id"));
            let parts = Vec::from_iter(path.split(['{', '}']).step_by(2));
            let query = if path.contains("/wait/") {
                "?timeout=1ms"
            } else {
                ""
            };
            paths.insert(parts.join(field("name")) + query);
        }
    }
    assert!(paths.len() > 30, "{paths:?}");
    for path in paths {
        let body = read(client, agent, &path, &[]);
        assert!(
            !body.contains(PLANTED),
            "{path} of {}: {body}",
            agent.host.name
        );
    }
}

/// Waits until local clients and those with the token see these texts at a path below `/api/v2/`.
fn await_visible(client: &Host, agent: &Agent, path: &str, parts: &[&str]) {
    let (path, bearer) = (format!("/api/v2/{path}"), format!("Bearer {TOKEN}"));
    eventually(&format!("operators see {parts:?}"), WAIT_TIMEOUT, || {
        contains(&read(&agent.host, agent, &path, &[]), parts)?;
        contains(
            &read(client, agent, &path, &[("Authorization", &bearer)]),
            parts,
        )
    });
}

#[test]
fn checks_are_concealed_on_their_own_host_and_on_others() {
    let lab = Lab::new(&["alpha", "beta"]);
    let _responders = Responder::on_each(&lab, PORT);
    let url = format!("http://user:planted-password@127.0.0.1:{PORT}/health?key=planted-query");
    let header = json!({ "Authorization": "Bearer planted-header" });
    let checks = [
        json!({ "Type": "External", "Args": "sh -c 'echo planted-output; exit 3'" }),
        json!({ "Type": "External", "Args": "PGPASSWORD=planted-program true" }),
        json!({ "Type": "External", "Args": "echo planted-success" }),
        json!({ "Type": "External", "Args": "echo 'planted-syntax" }),
        json!({ "Type": "Exec", "Args": "env PGPASSWORD=planted-type true" }),
        json!({ "Type": "HttpGet", "Args": url, "Headers": header }),
    ];
    let services = Vec::from_iter(
        checks
            .into_iter()
            .enumerate()
            .map(|(number, check)| -> Value {
                let mut entry = service(&format!("db-{number}"), 0);
                entry["Check"] = check;
                entry
            }),
    );
    let start = |host, services: &[Value]| {
        let agent = AgentBuilder::new(&lab, host).env("SIDECAR_API_TOKEN", TOKEN);
        agent
            .env("SIDECAR_PROXY", "none")
            .services(services)
            .start()
    };
    let agents = [start(0, &[]), start(1, &[])];
    on_all("the cluster has formed", &agents, |agent| {
        agent.expect_members(&["alpha", "beta"])
    });
    // The history has only changes after the start.
    write_services(&lab, lab.host(0), &services);
    on_all("all instances are checked", &agents, |agent| {
        let mut failing = ["db-0", "db-1", "db-3", "db-4"].into_iter();
        failing.try_for_each(|name| agent.expect_instances(name, &[("alpha", Status::Unhealthy)]))
    });
    let [alpha, beta] = &agents;
    let own = ["planted-success", "planted-syntax", "planted-query"];
    await_visible(&beta.host, alpha, "local", &own);
    for (client, agent) in [(&beta.host, alpha), (&alpha.host, beta)] {
        await_visible(client, agent, "explain/db-0", &["planted-output"]);
        await_visible(client, agent, "history", &["planted-program"]);
        assert_concealed(client, agent);
    }
    let explanation = read(&beta.host, alpha, "/api/v2/explain/db-0", &[]);
    let rest = ["exit status: 3", "hidden without the API token"];
    assert_eq!(contains(&explanation, &rest), Ok(()));
    let local = read(&alpha.host, alpha, "/api/v2/local", &[]);
    assert!(!local.contains("planted-header") && !local.contains("planted-password"));
}

#[test]
fn remedies_that_repeat_the_check_of_a_container_are_concealed() {
    let docker = DockerFixture::start(&["consumer"], &[], &[("SIDECAR_API_TOKEN", TOKEN)]);
    let check = "-l HealthCheck=External -l 'HealthCheckArgs=env PGPASSWORD=planted-label true'";
    let wrong_port = format!("-l ServiceName=shop -l ServicePort_80=wrong {check}");
    docker.daemon.run("shop", &wrong_port);
    let variables = "-e ServicePort_80=9500 -e 'HealthCheckArgs=echo planted-variable'";
    docker.daemon.run("cart", variables);
    let client = docker.lab.host(1);
    let remedies = [
        "-l 'HealthCheckArgs=env PGPASSWORD=planted-label",
        "planted-variable",
    ];
    await_visible(client, docker.agent(), "local", &remedies);
    docker.await_listed("shop", &[Status::Alive]);
    assert_concealed(client, docker.agent());
}
