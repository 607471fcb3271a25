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
    time::Duration,
};

use blackbox::{API_PORT, AgentBuilder, Exit, GOSSIP_PORT, Lab, eventually, sidecar};
use serde_json::{Value, json};

const SAID: Duration = Duration::from_secs(20);
const REFUSED: Duration = Duration::from_secs(5);

/// Parts of one log line: the cause and the remedy.
type Line = &'static [&'static str];
/// Arguments, environment variables, and expected log lines.
type Mistake = (
    &'static [&'static str],
    &'static [(&'static str, &'static str)],
    Line,
);
/// Index of the host, environment variables, and expected log lines.
type Wrong<'a> = (usize, &'a [(&'a str, &'a str)], &'a [Line]);

/// Checks that the log has each of these lines.
fn says(log: &str, lines: &[Line]) -> Result<(), String> {
    for parts in lines {
        let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
        if !log.lines().any(has_all) {
            return Err(format!("no line has {parts:?}:\n{log}"));
        }
    }
    Ok(())
}

fn target(name: &str, service_port: u16) -> Value {
    json!({
        "Service": {
            "Name": name,
            "ProxyMode": "tcp",
            "Ports": [{ "Port": 8400, "ServicePort": service_port }],
        },
        "Check": { "Type": "AlwaysSuccessful" },
    })
}

/// Fatal errors: the agent exits at once and logs the reason.
#[test]
fn what_keeps_an_agent_from_starting() {
    let lab = Lab::new(&["solo"]);
    let _other = lab
        .host(0)
        .listen((Ipv4Addr::UNSPECIFIED, GOSSIP_PORT).into());
    let mistakes: [Mistake; 7] = [
        (
            &["--seeds", "10.0.0.1"],
            &[],
            &[
                "unknown flag --seeds",
                "use --cluster-ip, or set SIDECAR_SEEDS",
            ],
        ),
        (
            &["--frobnicate"],
            &[],
            &["unknown flag --frobnicate", "sidecar --help"],
        ),
        (
            &[],
            &[("SIDECAR_DISCOVERY", "dockr")],
            &["SIDECAR_DISCOVERY=\"dockr\"", "expected docker, static"],
        ),
        (
            &[],
            &[("SIDECAR_GOSSIP_KEY", "secret")],
            &["SIDECAR_GOSSIP_KEY", "not base64", "`sidecar keygen`"],
        ),
        (
            &[],
            &[("SIDECAR_GOSSIP_KEY_FILE", "/no/keys")],
            &["/no/keys", "No such file", "sidecar keygen"],
        ),
        (
            &[],
            &[("SIDECAR_GOSSIP_BIND_IP", "10.99.0.1")],
            &[
                "10.99.0.1:7946 cannot be opened",
                "set SIDECAR_GOSSIP_BIND_IP",
            ],
        ),
        (
            &[],
            &[],
            &[
                "port 0.0.0.0:7946 is in use",
                "another port: SIDECAR_BIND_PORT=79",
            ],
        ),
    ];
    for (words, env, line) in mistakes {
        let mut builder = AgentBuilder::new(&lab, 0).args(words);
        for (name, value) in env {
            builder = builder.env(name, value);
        }
        let mut agent = builder.launch();
        let (exit, _) = agent.ends(REFUSED);
        assert_eq!(exit, Exit::Code(1), "{}", agent.log());
        says(&agent.log(), &[line]).unwrap_or_else(|missing| panic!("{missing}"));
    }
}

/// One agent with all resources that another program uses, or that a typo makes unavailable.
#[test]
fn what_is_taken_missing_or_misspelt() {
    let lab = Lab::new(&["solo", "empty"]);
    let host = lab.host(0);
    let _api = host.listen((Ipv4Addr::UNSPECIFIED, API_PORT).into());
    let _service = host.listen((Ipv4Addr::UNSPECIFIED, 9700).into());
    let agent = AgentBuilder::new(&lab, 0)
        .services(&[target("web", 9700)])
        .env("SIDECAR_SEED", "10.88.0.2")
        .env("SIDECAR_SEEDS", "10.88.0.2,nowhere.invalid")
        .env("SIDECAR_DISCOVERY", "docker,static")
        .env("DOCKER_URL", "unix:///no/docker.sock")
        .launch();
    let lines: &[Line] = &[
        &[
            "SIDECAR_SEED is not a known setting",
            "did you mean SIDECAR_SEEDS?",
        ],
        &[
            "API port 0.0.0.0:7777 is in use",
            "another port: SIDECAR_HTTP_BIND=0.0.0.0:7779",
        ],
        &[
            "168:9700",
            "another program listens there",
            "give the service another",
        ],
        &[
            "seed 10.88.0.2:7946",
            "refused",
            "start an agent there, correct SIDECAR_SEEDS",
        ],
        &[
            "seed nowhere.invalid:7946",
            "cannot resolve",
            "correct SIDECAR_SEEDS",
        ],
        &[
            "/no/docker.sock",
            "No such file",
            "check that the engine runs",
        ],
    ];
    eventually("each mistake is a line", SAID, || says(&agent.log(), lines));
    lab.write("static-solo.json", "[ { \"Service\": 7 } ]");
    eventually("so is one in the file", SAID, || {
        says(
            &agent.log(),
            &[&["static-solo.json", "line 1", "expected", "correct it"]],
        )
    });
}

/// Missing privileges, with a root user without capabilities.
#[test]
fn what_is_not_permitted() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let socket = lab.dir().join("docker.sock");
    let _engine = UnixListener::bind(&socket).expect("the lab's directory is writable");
    chown(&socket, Some(65534), None).expect("root may");
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o600)).expect("root may");
    let file = lab.write("static.json", &json!([target("web", 80)]).to_string());
    let (docker, file) = (
        format!("DOCKER_URL=unix://{}", socket.display()),
        format!("STATIC_CONFIG_FILE={}", file.display()),
    );
    let advertise = format!("SIDECAR_ADVERTISE_IP={}", host.ip);
    let program = sidecar().display().to_string();
    let without = "-net_admin,-net_bind_service,-dac_override,-dac_read_search";
    let agent = lab.program(
        0,
        "unprivileged",
        &[
            "setpriv",
            "--bounding-set",
            without,
            "--",
            "env",
            "SIDECAR_PROXY=kernel",
            "SIDECAR_STATE_DIR=",
            &docker,
            &file,
            &advertise,
            &program,
        ],
    );
    let lines: &[Line] = &[
        &[
            "docker engine unreachable",
            "Permission denied",
            "run the agent as its owner, or as root",
        ],
        &[
            "cannot be added",
            "bind address 192.168.168.168",
            "ip address add 192.168.168.168/32 dev lo",
        ],
        &[
            "the built-in proxy serves in place of the kernel",
            "as root or with the capability NET_ADMIN",
        ],
        &[
            "127.0.0.1:80",
            "not permitted",
            "need root or the capability NET_BIND_SERVICE",
        ],
    ];
    eventually("each mistake is a line", SAID, || says(&agent.log(), lines));
}

/// One valid host, and others that try to join its cluster with one mistake each. Some also have a mistake in their
/// proxy settings.
#[test]
fn what_keeps_hosts_apart() {
    let names = ["good", "named", "keyed", "open", "alone"];
    let lab = Lab::new(&names);
    let program = sidecar().display().to_string();
    let [key, other] = [(); 2].map(|()| lab.host(0).said(&[&program, "keygen"]).trim().to_owned());
    let good_ip = lab.host(0).ip.to_string();
    let haproxy = lab.dir().join("haproxy").display().to_string();
    let builder = |number: usize| {
        AgentBuilder::new(&lab, number)
            .env("SIDECAR_GOSSIP_KEY", &key)
            .env("SIDECAR_SEEDS", &good_ip)
    };
    let good = builder(0).start();
    let wrong: [Wrong<'_>; 4] = [
        (
            1,
            &[
                ("SIDECAR_CLUSTER_NAME", "other"),
                ("SIDECAR_PROXY", "haproxy"),
                ("SIDECAR_HAPROXY_BINARY", "/no/haproxy"),
                ("SIDECAR_HAPROXY_DIR", haproxy.as_str()),
            ],
            &[
                &["cannot join seed", "the same SIDECAR_CLUSTER_NAME, here"],
                &[
                    "/no/haproxy cannot be started",
                    "SIDECAR_HAPROXY_BINARY=haproxy",
                ],
            ],
        ),
        (
            2,
            &[
                ("SIDECAR_GOSSIP_KEY", other.as_str()),
                ("SIDECAR_PROXY", "envoy"),
            ],
            &[
                &["cannot join seed", "key", "the same SIDECAR_GOSSIP_KEY"],
                &["no Envoy has connected", "sidecar envoy-bootstrap"],
            ],
        ),
        (
            3,
            &[
                ("SIDECAR_GOSSIP_KEY", ""),
                ("SIDECAR_BIND_IP", good_ip.as_str()),
            ],
            &[
                &["cannot join seed", "key", "the same SIDECAR_GOSSIP_KEY"],
                &[
                    "cannot be added",
                    "it belongs to another host",
                    "set SIDECAR_BIND_IP to an address",
                ],
            ],
        ),
        (
            4,
            &[("SIDECAR_SEEDS", "127.0.0.1")],
            &[&["SIDECAR_SEEDS names only this host", "add another host"]],
        ),
    ];
    let agents = wrong.map(|(number, env, lines)| {
        let env = env.iter();
        let builder = env.fold(builder(number), |it, (name, value)| it.env(name, value));
        (builder.launch(), lines)
    });
    for (agent, lines) in &agents {
        let what = format!("{} says what is wrong", agent.host.name);
        eventually(&what, SAID, || says(&agent.log(), lines));
    }
    // The valid host logs the rejected hosts, too.
    let strangers: &[Line] = &[
        &["has no gossip key in common"],
        &["does not encrypt its gossip"],
    ];
    eventually("the good host knows them", SAID, || {
        says(&good.log(), strangers)
    });
}

/// A second agent on a host, with ports of its own and no services, and one with another bind address.
#[test]
fn a_second_agent_on_one_host() {
    let lab = Lab::new(&["solo"]);
    let ip = lab.host(0).ip.to_string();
    let _first = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_GOSSIP_BIND_IP", &ip)
        .start();
    let mut elsewhere = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_GOSSIP_BIND_IP", "127.0.0.1")
        .launch();
    assert_eq!(elsewhere.ends(REFUSED).0, Exit::Code(1));
    let refused: &[Line] = &[&[
        "port 127.0.0.1:7946 is in use: sidecar",
        "another port: SIDECAR_BIND_PORT=79",
    ]];
    says(&elsewhere.log(), refused).unwrap_or_else(|missing| panic!("{missing}"));
    let program = sidecar().display().to_string();
    let seeds = format!("SIDECAR_SEEDS={}:{GOSSIP_PORT}", lab.host(0).ip);
    let command = [
        "env",
        "SIDECAR_CLUSTER_NAME=lab",
        "DOCKER_URL=unix:///no/docker.sock",
        "SIDECAR_STATE_DIR=",
        "SIDECAR_BIND_PORT=7950",
        "SIDECAR_HTTP_BIND=0.0.0.0:7778",
        &seeds,
        &program,
    ];
    let second = lab.program(0, "second", &command);
    let lines: &[Line] = &[
        &["have the same name", "set a different SIDECAR_NODE_NAME"],
        &[
            "no Docker engine and no static file",
            "check that the engine runs",
        ],
    ];
    eventually("it says what is wrong", SAID, || says(&second.log(), lines));
}
