//! The operator's commands with real agents: output, exit codes, and escaping of untrusted text for the terminal. The
//! texts have their cases in `crates/app/cli/src/commands` and `crates/app/api/src/explain`.

use std::{cell::Cell, net::Ipv4Addr};

use blackbox::{
    Agent, AgentBuilder, DockerDaemon, Exit, GOSSIP_PORT, IMAGE, Lab, MockResponse, Process,
    Responder, Status, eventually, sidecar,
};
use rustix::process::Signal;
use serde_json::json;

use crate::fixtures::{
    agent::write_services,
    check::{WAIT_TIMEOUT, equals},
    cluster::{
        PORT, Run, assert_contains, checked_service, command, contains, items, on_all, own_id, run,
        run_until, service,
    },
    plane::{NO_BPF, without_capabilities},
};

const NAMES: [&str; 2] = ["alpha", "beta"];
const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Starts a command that keeps running on the first host.
fn spawn(lab: &Lab, title: &str, line: &str) -> Process {
    let command = command(line);
    lab.spawn(
        0,
        title,
        &Vec::from_iter(command.iter().map(|word| &**word)),
    )
}

/// Starts two agents. `alpha` has `web`, `shop`, which claims the same service port, and `lame` with a failing check.
/// `beta` has `web` and `db`, and an API token.
fn cluster(lab: &Lab) -> (Vec<Responder>, [Agent; 2]) {
    let responders = Responder::on_each(lab, PORT);
    responders[0].set("/health", MockResponse::status(503));
    let (web, lame) = (service("web", 10080), checked_service("lame", 10090));
    let alpha = AgentBuilder::new(lab, 0).services(&[web.clone(), service("shop", 10080), lame]);
    let beta = AgentBuilder::new(lab, 1).services(&[web, checked_service("db", 10432)]);
    // Without steering, the port of another program is a fault to report.
    let alpha = without_capabilities(lab, alpha, NO_BPF);
    let agents = [alpha.start(), beta.env("SIDECAR_API_TOKEN", TOKEN).start()];
    on_all("all instances are known", &agents, |agent| {
        agent.expect_instances("web", &NAMES.map(|name| (name, Status::Alive)))?;
        agent.expect_instances("shop", &[("alpha", Status::Alive)])?;
        agent.expect_instances("lame", &[("alpha", Status::Unhealthy)])?;
        agent.expect_instances("db", &[("beta", Status::Alive)])?;
        agent.expect_ready()
    });
    (responders, agents)
}

#[test]
fn members_and_services_print_tables_and_json() {
    let lab = Lab::new(&NAMES);
    let (_responders, [_alpha, beta]) = cluster(&lab);
    let host = lab.host(0);
    let members = run(host, "members").assert_prints(0, &["\nbeta   alive  sidecar  10.88.0.2"]);
    assert!(!members.stdout.contains('\u{1b}'), "{members:?}");
    let members = run(host, "members --json").json(0);
    assert_eq!(members["hosts"][1]["name"], "beta");

    let services = run(host, "services").assert_prints(0, &[]).stdout;
    let services = Vec::from_iter(services.split_whitespace()).join(" ");
    let rows = [
        "web 2 0 0 0 0 2 10080 http",
        "lame 0 1 0 0 0 1 10090 http down: ",
    ];
    assert_contains(&services, &rows);
    let services = run(host, "services --json").json(0);
    assert_eq!(items(&services["services"]).count(), 4);
    let unhealthy = run(host, "services --status unhealthy --json").json(0);
    assert_eq!(unhealthy["instances"][0]["name"], "lame");
    run(host, "SIDECAR_ADDR=10.88.0.2 services web --host beta")
        .assert_prints(0, &[&own_id(&beta, "web"), "10080→10.88.0.2:8300/tcp"]);
    run(host, "services db --host alpha").assert_fails(1, &["no instances of \"db\" on \"alpha\""]);
}

#[test]
fn explain_shows_routes_and_problems_of_agent() {
    let lab = Lab::new(&NAMES);
    let _cluster = cluster(&lab);
    let host = lab.host(0);
    let routed = [
        "at beta: routed on alpha",
        "✓ route    10432 routes to 10.88.0.2:8300",
        "✓ proxy    the built-in proxy listens on 192.168.168.168:10432",
    ];
    run_until(host, "explain db", 0, &routed);
    // Age and name decide which of the two services owns the port. Here it only matters that one does.
    let port = run(host, "explain 10080").assert_prints(0, &["! excluded instance "]);
    let (owner, other) = match port.stdout.contains("10080 routes to web") {
        true => ("web", "shop"),
        false => ("shop", "web"),
    };
    let cause = format!("tcp port 10080: the ServicePort belongs to {owner}");
    run(host, &format!("explain {other}"))
        .assert_prints(1, &[&cause, "→ give it another service port"]);
    // Only the agent of its own host has the reason.
    let failing = [
        "not routed on alpha",
        "is unhealthy: http://127.0.0.1:8300/health",
        "503",
        "to see the response: curl -i http://127.0.0.1:8300/health",
    ];
    run(host, "explain lame").assert_prints(1, &failing);
    let concealed = ["not routed on alpha", "status 503", "send the API token"];
    run(lab.host(1), "explain lame --addr 10.88.0.1").assert_prints(1, &concealed);
    assert_eq!(run(host, "explain lame --json").json(1)["routed"], false);
}

#[test]
fn drain_and_undrain_print_confirmations() {
    let lab = Lab::new(&NAMES);
    let (_responders, agents) = cluster(&lab);
    let host = lab.host(0);
    let confirmed = [
        "on alpha is Draining until ",
        "\nconfirmed by alpha, beta\n",
    ];
    run(host, "drain web --timeout 10m --wait").assert_prints(0, &confirmed);
    let drained = [("alpha", Status::Draining), ("beta", Status::Alive)];
    assert_eq!(agents[1].expect_instances("web", &drained), Ok(()));
    let undrained = run(host, "undrain web --wait=10s --json").json(0);
    assert_eq!(undrained["applied"]["confirmed"], json!(NAMES));
    assert_eq!(undrained["status"], "Alive");

    // The agent of another host requires its token.
    let file = lab.write("token", TOKEN);
    let remote = format!("drain db --addr 10.88.0.2 --token-file {}", file.display());
    run(host, &remote).assert_prints(0, &["of db on beta is Draining"]);
    lab.write("token", "fedcba9876543210fedcba9876543210\n");
    let rejected = run(host, &remote).assert_fails(4, &["10.88.0.2:7777 rejects the request: "]);
    assert!(!rejected.stderr.contains("fedcba"), "{rejected:?}");
}

#[test]
fn watch_resumes_after_restart_and_ends_on_interrupt() {
    let lab = Lab::new(&NAMES[..1]);
    let agent = AgentBuilder::new(&lab, 0).services(&[service("db", 0)]);
    let mut agent = agent.start();
    let table = spawn(&lab, "watch-table", "watch");
    let json = spawn(&lab, "watch-json", "watch --service db --json");
    // Clients miss changes before their connection is open, so each poll causes another one.
    let is_drained = Cell::new(false);
    let toggle = || {
        let is_undrain = is_drained.replace(!is_drained.get());
        let line = if is_undrain { "undrain db" } else { "drain db" };
        run(lab.host(0), line);
    };
    eventually("both print a change", WAIT_TIMEOUT, || {
        toggle();
        contains(&table.log(), &["Alive → Draining"])?;
        contains(&json.log(), &[r#""name":"db""#])
    });
    agent.restart();
    eventually(
        "changes after the restart are printed",
        WAIT_TIMEOUT,
        || {
            toggle();
            let log = table.log();
            contains(&log, &["lost the connection", "some changes are missing"])?;
            let (_, later) = log.split_once("reconnected after").unwrap_or_default();
            contains(later, &["Alive → Draining"])
        },
    );
    for mut watch in [table, json] {
        watch.signal(Signal::INT);
        assert_eq!(watch.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
    }
}

#[test]
fn watch_ends_when_its_pipe_is_closed() {
    let lab = Lab::new(&["solo"]);
    let _agent = AgentBuilder::new(&lab, 0).start();
    let program = sidecar().display().to_string();
    // No changes, therefore no writes to the closed pipe.
    let script = format!("{{ {program} watch; echo \"ended with $?\" >&2; }} | true");
    let mut shell = lab.spawn(0, "closed", &["bash", "-c", &script]);
    assert_eq!(shell.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
    assert_eq!(shell.log().trim(), "ended with 0");
}

#[test]
fn errors_have_exit_code_and_one_line() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let other_version = Responder::start(host, (Ipv4Addr::LOCALHOST, 7070).into());
    other_version.set("/api/v2/hosts", MockResponse::ok("[]"));
    let refused = "cannot reach the agent at 127.0.0.1:7777: connection refused; start the agent";
    for (line, code, message) in [
        ("members", 3, refused),
        ("services", 3, refused),
        ("watch", 3, refused),
        ("explain web", 3, refused),
        ("drain web", 3, refused),
        ("undrain web", 3, refused),
        ("members --addr a/b", 2, "--addr=\"a/b\""),
        ("members --ca /no/such/file --tls", 2, "/no/such/file"),
        ("members --addr 127.0.0.1:7070", 1, "with the same version"),
        ("members --addr https://127.0.0.1:7070", 3, "https://"),
    ] {
        run(host, line).assert_fails(code, &[message]);
    }
    for line in [
        "members --bogus",
        "drain",
        "drain web --wait=never",
        "services --status well",
        "completions tcsh",
    ] {
        assert_eq!(run(host, line).assert_prints(2, &[]).stdout, "", "{line}");
    }
    // The agent itself still exits with 1 for an unknown option.
    run(host, "--bogus").assert_prints(1, &[]);
}

#[test]
fn control_characters_from_api_are_escaped() {
    let hostile = "w\u{1b}]0;owned\u{7}\u{9b}31m\u{202e}eb";
    let lab = Lab::new(&["solo"]);
    let agent = Responder::start(lab.host(0), (Ipv4Addr::LOCALHOST, 7777).into());
    let instance = json!({ "id": hostile, "name": hostile, "hostname": hostile, "status": hostile,
        "version": hostile, "created": hostile, "updated": hostile, "mode": hostile,
        "ports": [{ "type": hostile, "port": 1, "service_port": 2, "ip": hostile }] });
    let instances = json!({ "version": 1, "instances": [instance] });
    let change = json!({ "id": "1-1", "at": hostile, "latency_ms": 1, "derived": false,
        "previous": hostile, "instance": instance });
    let overview = json!({ "hostname": hostile, "cluster_name": hostile, "ready": true, "now": hostile,
        "agent_version": hostile, "trouble": [hostile],
        "proxy": { "plane": hostile, "bind_ip": "10.0.0.1" } });
    let hosts = json!({ "version": 1, "hosts": [{ "name": hostile, "state": hostile, "kind": hostile,
        "address": hostile, "last_updated": hostile }] });
    let services = json!({ "version": 1, "services": [{ "name": hostile, "mode": hostile }] });
    let routes = json!({ "routes": [], "excluded": [{ "service_port": 2, "service": hostile, "hostname": hostile,
        "id": hostile, "reason": hostile, "explanation": hostile }] });
    let local = json!({
        "sources": { hostile: { "state": hostile, "trouble": hostile } },
        "remarks": [{ "source": hostile, "subject": hostile, "remarks": [hostile] }],
        "checks": { hostile: { "kind": hostile, "args": hostile, "notices": [hostile],
            "service": hostile, "interval_ms": 1, "timeout_ms": 1, "rise": 1, "fall": 1,
            "status": "Unhealthy", "in_a_row": 1,
            "last": { "healthy": false, "at": hostile, "age_ms": 1, "duration_ms": 1,
                "summary": hostile, "output": hostile } } } });
    let proxy = json!({ "ports": [{ "service_port": 2, "service": hostile, "trouble": hostile }] });
    let drained = json!({ "id": hostile, "name": hostile, "hostname": hostile, "status": hostile,
        "until": null, "applied": { "confirmed": [hostile], "unconfirmed": [hostile] } });
    let drain = "instances/w%1B%5D0%3Bowned%07%C2%9B31m%E2%80%AEeb/drain";
    // JSON allows all of these characters unescaped, except for the first.
    for (path, body) in [
        ("overview", &overview),
        ("hosts", &hosts),
        ("services", &services),
        ("instances", &instances),
        ("instances?service=x", &instances),
        ("routes", &routes),
        ("local", &local),
        ("local?probe=true", &local),
        ("proxy", &proxy),
        (drain, &drained),
    ] {
        agent.set(
            &format!("/api/v2/{path}"),
            MockResponse::ok(&body.to_string()),
        );
    }
    let events = format!("event: change\nid: {hostile}\ndata: {change}\n\n");
    agent.set("/api/v2/events?topics=changes", MockResponse::ok(&events));
    agent.set("/metrics", MockResponse::ok(hostile));

    let is_control = |char: char| char.is_control() && char != '\n';
    let assert_escaped = |output: String| {
        let is_raw = output.contains(is_control) || output.contains('\u{202e}');
        assert!(!is_raw && output.contains(r"\u{1b}]0;owned"), "{output:?}");
    };
    let run = |line: &str| run(lab.host(0), &format!("{line} --addr 127.0.0.1"));
    for line in [
        "members",
        "services",
        "services x",
        &format!("explain {hostile}"),
        "explain 2",
        "explain eb",
        &format!("drain {hostile}"),
        "doctor",
    ] {
        let Run { stdout, stderr, .. } = run(line);
        assert_escaped(stdout + &stderr);
    }
    for line in ["members --json", "services --json"] {
        let listing = run(line).assert_prints(0, &["owned"]);
        assert!(!listing.stdout.contains(is_control), "{listing:?}");
        listing.json(0);
    }
    let watch = spawn(&lab, "watch", "watch --addr 127.0.0.1");
    eventually("the change is printed", WAIT_TIMEOUT, || {
        contains(&watch.log(), &["after 1 ms"])
    });
    assert_escaped(watch.log());
}

#[test]
fn explain_finds_containers_that_are_not_announced() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let daemon = DockerDaemon::start(&lab, host, "page");
    for options in [
        "--name cart-1 -l ServiceName=cart -l SidecarDiscover=false",
        "--name jobs-1 -l ServiceName=jobs",
    ] {
        let line = format!("run -d {options} {IMAGE}");
        daemon.docker(&Vec::from_iter(line.split(' ')));
    }
    let _agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &daemon.url())
        .start();
    let hidden = "is not announced: its label SidecarDiscover=false hides it";
    run_until(host, "explain cart", 1, &["container cart-1 (", hidden]);
    run_until(host, "explain jobs", 1, &["it has no service port"]);
    daemon.docker(&["kill", "jobs-1"]);
    run_until(host, "explain jobs", 1, &["not running", "Exited (137)"]);
    let following = "✓ docker   the agent is watching the Docker daemon";
    assert_contains(&run(host, "doctor").stdout, &[following]);
}

#[test]
fn doctor_prints_firewall_rule_for_containers() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let daemon = DockerDaemon::launch(&lab, host, &[]);
    daemon.wait();
    let _services = Responder::on_each(&lab, PORT);
    let _agent = AgentBuilder::new(&lab, 0)
        .services(&[service("web", 10080)])
        .env("DOCKER_URL", &daemon.url())
        .start();
    let interfaces = || host.output(&["ip", "-oneline", "link"]).lines().count();
    let interfaces_before = interfaces();
    let open = "✓ firewall the firewall lets containers reach services at 192.168.168.168";
    run_until(host, "doctor", 0, &[open]);
    let close = "iptables -A INPUT -i lo -j ACCEPT
                 iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
                 iptables -P INPUT DROP";
    host.output(&["sh", "-ec", close]);
    let rule = "iptables -I INPUT -i docker0 -d 192.168.168.168 -j ACCEPT";
    let closed = "! firewall containers in 172.17.0.0/16 cannot connect to services at 192.168.168.168: the firewall of this \
         host drops their packets → run:\n    sudo ";
    run_until(host, "doctor", 0, &[closed, rule]);
    let hint = "its firewall may drop their packets → sidecar doctor";
    run(host, "explain web").assert_prints(0, &[hint]);
    host.output(&["sh", "-c", rule]);
    run_until(host, "doctor", 0, &[open]);
    eventually(
        "the interfaces of the probes are gone",
        WAIT_TIMEOUT,
        || equals(interfaces(), interfaces_before),
    );
}

#[test]
fn config_prints_json() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let line = "SIDECAR_BIND_PORT=7000 SIDECAR_ADDR=elsewhere config --json";
    let config = run(host, line).json(0);
    assert_eq!(config["valid"], true);
    assert_eq!(config["warnings"], json!([]), "SIDECAR_ADDR is known");
    let port = json!({ "name": "SIDECAR_BIND_PORT", "value": "7000", "source": "environment" });
    assert!(items(&config["settings"]).any(|setting| *setting == port));
    let invalid = run(host, "SIDECAR_BIND_PORT=no config --json").json(1);
    assert_eq!(invalid["errors"][0]["name"], "SIDECAR_BIND_PORT");
}

#[test]
fn commands_work_without_data_plane() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _agent = AgentBuilder::new(&lab, 0)
        .services(&[service("web", 10080)])
        .env("SIDECAR_PROXY", "none")
        .start();
    for (line, part) in [
        ("explain web", "! proxy    this host has no data plane"),
        ("doctor", "no data plane, so no bind address is needed"),
        ("services web", "Alive"),
        ("drain web", "web on solo is Draining"),
    ] {
        run_until(host, line, 0, &[part]);
    }
}

#[test]
fn commands_find_agent_at_another_port() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_HTTP_BIND", "0.0.0.0:7070")
        .env("SIDECAR_API_TOKEN", TOKEN)
        .launch();
    run_until(host, "members", 0, &["solo"]);
    assert_contains(&run(host, "doctor").stdout, &["answers at 127.0.0.1:7070"]);
    let differences = [
        "The running agent at 127.0.0.1:7070 uses these other settings until it is restarted:",
        "  * SIDECAR_HTTP_BIND: 0.0.0.0:7070 (environment)",
        "  * SIDECAR_API_TOKEN: (hidden) (environment)",
    ];
    let config = run(host, "config").assert_prints(0, &differences);
    assert!(!config.stdout.contains("0123456789"), "{config:?}");
    let config = run(host, "SIDECAR_HTTP_BIND=0.0.0.0:7071 config --json").json(0);
    assert_eq!(config["running"]["agent"], "127.0.0.1:7070");
    // An explicit address takes precedence.
    run(host, "SIDECAR_HTTP_BIND=0.0.0.0:7071 members")
        .assert_fails(3, &["127.0.0.1:7071", "--addr: 127.0.0.1:7070"]);
}

#[test]
fn doctor_shows_facts_and_warnings_of_a_working_agent() {
    let lab = Lab::new(&NAMES);
    let _cluster = cluster(&lab);
    let host = lab.host(0);
    let findings = [
        "✓ config   the settings of the running agent are valid",
        concat!(
            "✓ agent    the agent of alpha (version ",
            env!("CARGO_PKG_VERSION"),
            ") answers at 127.0.0.1:7777 and is ready"
        ),
        "✓ clock    ",
        "✓ gossip   the agent gossips at 10.88.0.1:7946",
        "10.88.0.1:7946 (chosen by SIDECAR_ADVERTISE_IP)",
        "✓ bind-ip  192.168.168.168 is on an interface",
        "✓ static   the agent is watching the static file (3 instances)",
        "is unhealthy: http",
        " is not routed at tcp port 10080",
        "✓ seeds    10.88.0.2:7946 ",
        "! keys     gossip is in plain text: every host that reaches the gossip port can join and take over services, \
         and there are no tunnels\n    → to encrypt it, ",
        "→ sidecar status",
        "\n0 failed, 5 warnings\n",
    ];
    // The agent's settings apply, not those of the command's environment.
    run(host, "SIDECAR_DISCOVERY=docker SIDECAR_BIND_PORT=0 doctor").assert_prints(0, &findings);
    // For another host, only the data of its agent's API is available.
    let remote =
        run(host, "doctor --addr 10.88.0.2").assert_prints(0, &["the agent of beta (version"]);
    assert!(!remote.stdout.contains("config"), "{remote:?}");
    assert_eq!(run(host, "doctor --json").json(0)["ok"], true);

    let _other_program = host.listen((Ipv4Addr::UNSPECIFIED, 10444).into());
    write_services(&lab, lab.host(0), &[service("late", 10444)]);
    let in_use = "✗ services the proxy cannot listen on 192.168.168.168:10444 for late";
    run_until(host, "doctor", 1, &[in_use, "(pid "]);
}

#[test]
fn doctor_prints_cause_and_remedy_of_failures() {
    let lab = Lab::new(&["solo", "seed"]);
    let host = lab.host(0);
    let file = lab.write("bad.json", "[\n  {\"Service\": {\"Name\": \"web\"}},\n]");
    let keys = lab.write("keys", "not a key\n");
    let _other_program = host.listen((Ipv4Addr::UNSPECIFIED, GOSSIP_PORT).into());
    let line = format!(
        "SIDECAR_ADVERTISE_IP=10.88.0.1 SIDECAR_SEEDS=10.88.0.2,10.88.0.2:7000 SIDECAR_GOSSIP_KEY_FILE={} \
         SIDECAR_DISCOVERY=docker,static DOCKER_URL=unix:///no/such/docker.sock STATIC_CONFIG_FILE={} \
         SIDECAR_PROXY=haproxy SIDECAR_HAPROXY_BINARY=/no/such/haproxy doctor",
        keys.display(),
        file.display()
    );
    let findings = [
        "✓ config   the settings of this shell are valid; no agent responds",
        "✗ agent    cannot reach the agent at 127.0.0.1:7777: connection refused → start the agent",
        "✗ gossip   gossip port 0.0.0.0:7946 is in use: ",
        "→ start the agent with another port: SIDECAR_BIND_PORT=7948",
        "✓ api      API port 0.0.0.0:7777 is free",
        "✗ docker   Docker is unreachable at unix:///no/such/docker.sock: No such file",
        "line 3, column 1",
        "to test it: sidecar static check",
        "✗ seeds    cannot join seed 10.88.0.2:7946",
        "✗ seeds    cannot join seed 10.88.0.2:7000",
        "✗ haproxy  cannot start /no/such/haproxy",
        "✗ keys     gossip key file",
    ];
    let report = run(host, &line).assert_prints(1, &findings).stdout;
    assert!(report.starts_with("✗ docker"), "{report}");
    for failure in report
        .replace("\n    ", " ")
        .lines()
        .filter(|line| line.starts_with('✗'))
    {
        assert_contains(failure, &[": ", " → "]);
    }
    let report = run(host, &format!("{line} --json")).json(1);
    assert_eq!(report["ok"], false);
    let invalid = "✗ config   SIDECAR_HTTP_BIND=\"here\" is not usable: expected IP:PORT";
    run(host, "SIDECAR_HTTP_BIND=here doctor").assert_prints(1, &[invalid]);

    // Without privileges the agent cannot add the bind address. `doctor` tests that by trying.
    let program = sidecar().display().to_string();
    let unprivileged = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"];
    let output = host.run(&[&unprivileged[..], &[&program, "doctor"]].concat());
    let missing = "no interface has the bind address 192.168.168.168: it cannot be added";
    Run::of(output).assert_prints(1, &[missing]);
}
