//! First start of an agent: its log on an ordinary host, and a second host that joins with the printed command.

use std::time::Instant;

use blackbox::{
    AgentBuilder, DockerDaemon, Haproxy, Lab, Responder, eventually, haproxy_target, sidecar,
};

use crate::fixtures::{
    agent::output_of,
    check::{WAIT_TIMEOUT, serves},
    source::{await_lines, has_lines},
};

/// Maximum length of the start-up log, so that users read it.
const LINES_MAX: usize = 12;

#[test]
fn startup_log_is_short_and_its_join_command_works() {
    let lab = Lab::new(&["first", "second"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "page");
    for (name, options) in [
        ("web-1", "-P -l ServicePort_80=9500"),
        ("web-2", "-P -l ServicePort_80=9500"),
        ("shy", "--network none -l SidecarDiscover=false"),
        ("inner", "-l ServiceName=inner"),
    ] {
        daemon.run(name, &format!("{options} -l HealthCheck=AlwaysSuccessful"));
    }
    let program = sidecar();
    let key = output_of(lab.host(0), &["keygen"]);
    let keys = lab.write("gossip keys", &key).display().to_string();
    let services = [("db", 5432), ("mail", 2525)];
    let first = AgentBuilder::new(&lab, 0)
        .services(&services.map(|(name, port)| haproxy_target(name, "http", port, port)))
        .env_remove("SIDECAR_DISCOVERY")
        .env_remove("SIDECAR_SEEDS")
        .env("DOCKER_URL", &daemon.url())
        .env("SIDECAR_GOSSIP_KEY_FILE", &keys)
        .start();
    let ready = "msg=\"ready\"";
    await_lines(
        &first,
        &[&format!("{ready} … hosts=1 … instances=5 … healthy=5")],
    );
    let log = first.log();
    let (startup, _) = log.split_once(ready).expect("the line is there");
    assert!(startup.lines().count() <= LINES_MAX, "{log}");
    let version = output_of(lab.host(0), &["--version"]);
    let docker = daemon.cli("version -f {{.Server.Version}}");
    let containers = format!(
        "Docker {docker} runs 4 containers, 2 with a reachable ServicePort … shy: its label SidecarDiscover=false hides it … \
         inner: it has no label ServicePort_80 … docker.sock"
    );
    let lines = [
        &format!("{} … starts … host=first … cluster=lab", version.trim()),
        "non-default settings:  … SIDECAR_CLUSTER_NAME=lab … sidecar config",
        "gossip is encrypted … 10.88.0.1 … port 7946",
        "the web UI and the API … http://10.88.0.1:7777/",
        "reachable through the built-in proxy at 192.168.168.168",
        &containers,
        "static file … services=2",
    ];
    has_lines(startup, &lines).unwrap();
    assert!(!log.contains(key.trim()), "a key is in the log");

    let (_, settings) = log.split_once("these settings: ").expect("advice");
    let (settings, _) = settings
        .split_once("\"\n")
        .expect("the settings end their line");
    // Replace the settings of the test machine.
    let script = format!(
        "export PATH={}:$PATH SIDECAR_STATE_DIR= SIDECAR_DISCOVERY=\n{settings} sidecar",
        program.parent().expect("it lies in a directory").display()
    );
    let _second = lab.spawn(1, "second", &["sh", "-c", &script]);
    eventually("the next host joins", WAIT_TIMEOUT, || {
        first.expect_members(&["first", "second"])
    });
}

#[test]
fn ready_host_routes_its_services_at_once() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _service = Responder::start(host, (host.ip, 9500).into());
    let files = Haproxy::new(&lab, "haproxy");
    for plane in ["builtin", "kernel", "haproxy"].repeat(2) {
        let agent = AgentBuilder::new(&lab, 0)
            .services(&[haproxy_target("web", "http", 9500, 9500)])
            .env("SIDECAR_HAPROXY_DIR", &files.dir().display().to_string())
            .env("SIDECAR_PROXY", plane)
            .start();
        // Poll without a pause, so that the proxy cannot catch up with a premature report.
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while let Err(missing) = agent.expect_ready() {
            assert!(Instant::now() < deadline, "{plane}: {missing}");
        }
        serves(host, 9500, "/").expect(plane);
    }
}
