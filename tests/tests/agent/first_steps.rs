//! Common mistakes of new users: each is one log line with the cause and the remedy.
//!
//! For mistakes in labels see `docker_labels`, for two hosts with one name `two_hosts_one_name`, and for the effect on
//! other services `bad_input`.

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::{
        fs::{PermissionsExt as _, chown},
        net::UnixListener,
    },
};

use blackbox::{
    API_PORT, AgentBuilder, Exit, GOSSIP_PORT, Lab, eventually, haproxy_target, sidecar,
};

use crate::{
    agent::config_errors::run,
    fixtures::{
        agent::output_of,
        check::WAIT_TIMEOUT,
        plane::{NO_BPF, without_capabilities},
        source::{await_lines, has_lines, with_variables},
    },
};

/// Checks that an agent with these arguments and variables exits at once, with this line.
#[track_caller]
fn assert_fatal(lab: &Lab, arguments: &str, variables: &[(&str, &str)], line: &str) {
    let (exit, output) = run(lab, arguments, variables);
    assert_eq!(exit, Exit::Code(1), "{output}");
    assert_eq!(has_lines(&output, &[line]), Ok(()));
}

#[test]
fn fatal_errors_are_logged_with_their_remedy() {
    let lab = Lab::new(&["solo"]);
    let _other = lab
        .host(0)
        .listen((Ipv4Addr::UNSPECIFIED, GOSSIP_PORT).into());
    let flag = "unknown flag --seeds … use --cluster-ip, or set SIDECAR_SEEDS";
    assert_fatal(&lab, "--seeds 10.0.0.1", &[], flag);
    let port = "port 0.0.0.0:7946 is in use … another port: SIDECAR_BIND_PORT=79";
    assert_fatal(&lab, "", &[], port);
    for (name, value, line) in [
        (
            "SIDECAR_DISCOVERY",
            "dockr",
            "SIDECAR_DISCOVERY=\"dockr\" … expected docker, static",
        ),
        (
            "SIDECAR_GOSSIP_KEY",
            "secret",
            "SIDECAR_GOSSIP_KEY … not base64 … `sidecar keygen`",
        ),
        (
            "SIDECAR_GOSSIP_KEY_FILE",
            "/no/keys",
            "/no/keys … No such file … sidecar keygen",
        ),
        (
            "SIDECAR_GOSSIP_BIND_IP",
            "10.99.0.1",
            "10.99.0.1:7946 cannot be opened … set SIDECAR_GOSSIP_BIND_IP",
        ),
    ] {
        assert_fatal(&lab, "", &[(name, value)], line);
    }
}

#[test]
fn taken_ports_and_typos_are_logged_with_their_remedy() {
    let lab = Lab::new(&["solo", "empty"]);
    let _taken =
        [API_PORT, 9700].map(|port| lab.host(0).listen((Ipv4Addr::UNSPECIFIED, port).into()));
    let agent = without_capabilities(&lab, AgentBuilder::new(&lab, 0), NO_BPF)
        .services(&[haproxy_target("web", "tcp", 8400, 9700)])
        .env("SIDECAR_SEED", "10.88.0.2")
        .env("SIDECAR_SEEDS", "10.88.0.2,nowhere.invalid")
        .env("SIDECAR_DISCOVERY", "docker,static")
        .env("DOCKER_URL", "unix:///no/docker.sock")
        .launch();
    let lines = [
        "SIDECAR_SEED is not a known setting … did you mean SIDECAR_SEEDS?",
        "API port 0.0.0.0:7777 is in use … another port: SIDECAR_HTTP_BIND=0.0.0.0:7779",
        "168:9700 … another program listens there … give the service another",
        "seed 10.88.0.2:7946 … refused … start its agent … correct SIDECAR_SEEDS",
        "seed nowhere.invalid:7946 … cannot resolve … correct SIDECAR_SEEDS",
        "/no/docker.sock … No such file … correct DOCKER_URL",
    ];
    await_lines(&agent, &lines);
    lab.write("static-solo.json", "[ { \"Service\": 7 } ]");
    await_lines(
        &agent,
        &["static-solo.json … line 1 … expected … correct the file"],
    );
}

/// The agent runs as root without capabilities.
#[test]
fn missing_privileges_are_logged_with_their_remedy() {
    let lab = Lab::new(&["solo"]);
    let socket = lab.dir().join("docker.sock");
    let _daemon = UnixListener::bind(&socket).expect("the lab's directory is writable");
    chown(&socket, Some(65534), None).expect("the test runs as root");
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o600)).expect("the test runs as root");
    let script = format!(
        "#!/bin/sh\nexec setpriv --bounding-set -net_admin,-net_bind_service,-dac_override,-dac_read_search '{}'\n",
        sidecar().display()
    );
    let agent = AgentBuilder::new(&lab, 0)
        .program(&lab.script("unprivileged", &script))
        .services(&[haproxy_target("web", "tcp", 8400, 80)])
        .env_remove("SIDECAR_DISCOVERY")
        .env("DOCKER_URL", &format!("unix://{}", socket.display()))
        .env("SIDECAR_PROXY", "kernel")
        .launch();
    let lines = [
        "Docker is unreachable … Permission denied … run the agent as its owner, or as root",
        "cannot be added … bind address 192.168.168.168 … ip address add 192.168.168.168/32 dev lo",
        "kernel (BPF) load balancing is unavailable; using the built-in proxy … as root or with the capability NET_ADMIN",
        "127.0.0.1:80 … not permitted … need root or the capability NET_BIND_SERVICE",
    ];
    await_lines(&agent, &lines);
}

/// One valid host, and others that try to join its cluster with one mistake each. Some also have a mistake in their
/// proxy settings.
#[test]
fn failed_joins_are_logged_with_their_remedy() {
    let lab = Lab::new(&["good", "named", "keyed", "open", "alone"]);
    let [key, other_key] = [(); 2].map(|()| output_of(lab.host(0), &["keygen"]));
    let start = |host, variables: &[(&str, &str)]| {
        let agent = AgentBuilder::new(&lab, host).env("SIDECAR_SEEDS", "10.88.0.1");
        with_variables(agent.env("SIDECAR_GOSSIP_KEY", key.trim()), variables).start()
    };
    let good = start(0, &[]);

    let directory = lab.dir().join("haproxy").display().to_string();
    let variables = [
        ("SIDECAR_CLUSTER_NAME", "other"),
        ("SIDECAR_PROXY", "haproxy"),
        ("SIDECAR_HAPROXY_BINARY", "/no/haproxy"),
        ("SIDECAR_HAPROXY_DIR", &directory),
    ];
    let name = "cannot join seed … the same SIDECAR_CLUSTER_NAME … on this host";
    let haproxy = "/no/haproxy cannot be started … SIDECAR_HAPROXY_BINARY=haproxy";
    await_lines(&start(1, &variables), &[name, haproxy]);

    let variables = [
        ("SIDECAR_GOSSIP_KEY", other_key.trim()),
        ("SIDECAR_PROXY", "envoy"),
    ];
    let key = "cannot join seed … key … the same SIDECAR_GOSSIP_KEY";
    let envoy = "no Envoy has connected … sidecar envoy-bootstrap";
    let keyed = start(2, &variables);
    await_lines(&keyed, &[key, envoy]);
    await_lines(&good, &["has no gossip key in common"]);

    let variables = [("SIDECAR_GOSSIP_KEY", ""), ("SIDECAR_BIND_IP", "10.88.0.1")];
    let address = "a seed has the bind address … set SIDECAR_BIND_IP to an address";
    let open = start(3, &variables);
    await_lines(&open, &[key, address]);
    await_lines(&good, &["does not encrypt its gossip"]);

    let alone = "SIDECAR_SEEDS names only this host … add another host";
    await_lines(&start(4, &[("SIDECAR_SEEDS", "127.0.0.1")]), &[alone]);
}

/// A second agent on a host with another bind address, and one with ports of its own and no services.
#[test]
fn second_agent_on_a_host_logs_its_conflicts() {
    let lab = Lab::new(&["solo"]);
    let _first = AgentBuilder::new(&lab, 0)
        .first_host()
        .env("SIDECAR_GOSSIP_BIND_IP", "10.88.0.1")
        .start();
    let port = "port 127.0.0.1:7946 is in use: sidecar … another port: SIDECAR_BIND_PORT=79";
    assert_fatal(&lab, "", &[("SIDECAR_GOSSIP_BIND_IP", "127.0.0.1")], port);

    let script = "SIDECAR_CLUSTER_NAME=lab DOCKER_URL=unix:///no/docker.sock SIDECAR_STATE_DIR= SIDECAR_BIND_PORT=7950 \
                  SIDECAR_HTTP_BIND=0.0.0.0:7778 SIDECAR_SEEDS=10.88.0.1:7946 exec \"$0\"";
    let program = sidecar().display().to_string();
    let second = lab.spawn(0, "second", &["sh", "-c", script, &program]);
    let lines = [
        "have the same name … set a different SIDECAR_NODE_NAME",
        "unreachable at unix:///no/docker.sock and there is no static file … correct DOCKER_URL",
    ];
    eventually("the log has the lines", WAIT_TIMEOUT, || {
        has_lines(&second.log(), &lines)
    });
}
