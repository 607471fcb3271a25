//! First start of an agent: its log on an ordinary host, and a second host that joins with the printed command.

use std::time::{Duration, Instant};

use blackbox::{
    AgentBuilder, Answer, Engine, Haproxy, IMAGE, Lab, PROXY_IP, Responder, eventually, sidecar,
};
use serde_json::{Value, json};

const READY: Duration = Duration::from_secs(20);
const JOINED: Duration = Duration::from_secs(20);
/// Maximum length of the start-up log, so that users read it.
const LINES_MAX: usize = 12;

fn target(name: &str, port: u16) -> Value {
    json!({
        "Service": { "Name": name, "Ports": [{ "Port": port, "ServicePort": port }] },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

/// Four containers: two with a service, one that is hidden, and one without a ServicePort.
fn containers(engine: &Engine) {
    let reached = ["-P", "-l", "ServicePort_80=9500"];
    for (name, options) in [
        ("web-1", &reached[..]),
        ("web-2", &reached),
        ("shy", &["-P", "-l", "SidecarDiscover=false"]),
        ("inner", &["-l", "ServiceName=inner"]),
    ] {
        let check = ["-l", "HealthCheck=AlwaysSuccessful"];
        let command = [&["run", "-d", "--name", name], options, &check, &[IMAGE]];
        engine.docker(&command.concat());
    }
}

/// Log lines up to the one that reports the agent as ready.
fn start(log: &str) -> Result<Vec<&str>, String> {
    let lines: Vec<&str> = log.lines().collect();
    let is_last = |line: &&str| line.contains("msg=\"ready\"");
    let last = lines.iter().position(is_last).ok_or(log)?;
    Ok(lines[..=last].to_vec())
}

#[test]
fn the_start_tells_all_in_a_dozen_lines_and_the_next_host_joins_by_its_command() {
    let lab = Lab::new(&["first", "second"]);
    let engine = Engine::start(&lab, lab.host(0), "page");
    containers(&engine);
    let program = sidecar();
    let key = lab
        .host(0)
        .said(&[&program.display().to_string(), "keygen"]);
    let keys = lab.write("gossip keys", &key).display().to_string();
    let first = AgentBuilder::new(&lab, 0)
        .services(&[target("db", 5432), target("mail", 2525)])
        .without("SIDECAR_DISCOVERY")
        .without("SIDECAR_SEEDS")
        .env("DOCKER_URL", &engine.url())
        .env("SIDECAR_GOSSIP_KEY_FILE", &keys)
        .start();
    let log = eventually("it says that it is ready", READY, || {
        let log = first.log();
        start(&log).map(drop)?;
        Ok(log)
    });
    let lines = start(&log).expect("it was there");
    assert!(lines.len() <= LINES_MAX, "{} lines:\n{log}", lines.len());
    let version = first
        .host
        .said(&[&program.display().to_string(), "--version"]);
    let docker = engine.docker(&["version", "-f", "{{.Server.Version}}"]);
    let found = format!("Docker {docker} runs 4 containers, 2 of them");
    let ip = first.host.ip.to_string();
    let page = format!("http://{ip}:7777/");
    let facts: [&[&str]; 8] = [
        &[version.trim(), "starts", "host=first", "cluster=lab"],
        &[
            "non-default settings: ",
            "SIDECAR_CLUSTER_NAME=lab",
            "sidecar config",
        ],
        &["gossip is encrypted", &ip, "port 7946"],
        &["page and API", &page],
        &["reachable through the built-in proxy at 192.168.168.168"],
        &[
            &found,
            "shy: its label SidecarDiscover=false hides it",
            "inner: it has no label ServicePort_80",
            "docker.sock",
        ],
        &["static file", "services=2"],
        &["ready", "hosts=1", "instances=5", "healthy=5"],
    ];
    for parts in facts {
        let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
        assert!(lines.iter().any(has_all), "no line has {parts:?}:\n{log}");
    }
    assert!(!log.contains(key.trim()), "a key is in the log");

    let (_, command) = log.split_once("run there: ").expect("it says how");
    let (command, _) = command
        .split_once("\"\n")
        .expect("the command ends its line");
    // Replace the settings of the test machine.
    let script = format!(
        "export PATH={}:$PATH SIDECAR_STATE_DIR= SIDECAR_DISCOVERY=\n{command}",
        program.parent().expect("it lies in a directory").display()
    );
    let _second = lab.program(1, "second", &["sh", "-c", &script]);
    eventually("the next host joins", JOINED, || {
        first.expect_members(&["first", "second"])
    });
}

#[test]
fn a_host_that_says_it_is_ready_answers_for_its_services_at_once() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let responder = Responder::start(host, (host.ip, 9500).into());
    responder.set("/", Answer::ok("web"));
    let files = Haproxy::new(&lab, "haproxy");
    for plane in [
        "builtin", "kernel", "haproxy", "builtin", "kernel", "haproxy",
    ] {
        let agent = AgentBuilder::new(&lab, 0)
            .services(&[target("web", 9500)])
            .env("SIDECAR_HAPROXY_DIR", &files.dir().display().to_string())
            .env("SIDECAR_PROXY", plane)
            .start();
        // Poll without a pause, so that the proxy cannot catch up with a premature report.
        let deadline = Instant::now() + READY;
        while let Err(missing) = agent.expect_ready() {
            assert!(Instant::now() < deadline, "{plane}: {missing}");
        }
        let answer = host.get((PROXY_IP, 9500).into(), "/");
        let answer = answer.unwrap_or_else(|error| panic!("{plane}: {error}"));
        assert_eq!(answer.body, "web", "{plane}");
    }
}
