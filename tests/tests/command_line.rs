//! The operator's commands with real agents: output for people and for programs, exit codes, and escaping of untrusted
//! text for the terminal.

use std::{
    net::{Ipv4Addr, SocketAddr},
    process::Output,
    time::Duration,
};

use blackbox::{
    API_PORT, Agent, AgentBuilder, Answer, Engine, Exit, GOSSIP_PORT, Host, IMAGE, Lab, Process,
    Responder, Status, eventually,
};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Timeout for changes to reach all agents. They take less than a second; the machine may be busy.
const SEEN: Duration = Duration::from_secs(15);
/// Timeout for a dead host. The suspicion timeout of a host with three peers is 5 s.
const DEAD: Duration = Duration::from_secs(30);
/// Port of the services in the tests.
const REAL_PORT: u16 = 8300;

/// A service. A path of the responder on its host determines its health.
fn service(name: &str, service_port: u16) -> Value {
    let url = format!("http://{{{{ host }}}}:{REAL_PORT}/{name}");
    json!({
        "Service": { "Name": name, "Ports": [{ "Port": REAL_PORT, "ServicePort": service_port }] },
        "Check": { "Type": "HttpGet", "Args": url },
    })
}

/// Output and exit code of a command.
#[derive(Debug)]
struct Said {
    code: i32,
    out: String,
    err: String,
}

impl Said {
    fn of(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("it writes UTF-8");
        Self {
            code: output.status.code().expect("it ends by itself"),
            out: text(&output.stdout),
            err: text(&output.stderr),
        }
    }

    #[track_caller]
    fn ends(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{self:?}");
        self
    }

    #[track_caller]
    fn says(self, parts: &[&str]) -> Self {
        for part in parts {
            assert!(self.out.contains(part), "no {part:?} in {self:?}");
        }
        self
    }

    /// Checks that the output is a single line on standard error.
    #[track_caller]
    fn complains(self, parts: &[&str]) -> Self {
        assert_eq!(self.out, "", "{self:?}");
        assert_eq!(self.err.lines().count(), 1, "{self:?}");
        for part in parts {
            assert!(self.err.contains(part), "no {part:?} in {self:?}");
        }
        self
    }

    #[track_caller]
    fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A command line on a host, with only these environment variables.
fn command(env: &[(&str, &str)], words: &[&str]) -> Vec<String> {
    let path = std::env::var("PATH").expect("there is a search path");
    let mut command = vec![
        "env".to_owned(),
        "-i".to_owned(),
        format!("PATH={path}:/usr/sbin:/sbin"),
    ];
    command.extend(env.iter().map(|(name, value)| format!("{name}={value}")));
    command.push(blackbox::sidecar().display().to_string());
    command.extend(words.iter().map(|word| (*word).to_owned()));
    command
}

fn run(host: &Host, env: &[(&str, &str)], words: &[&str]) -> Said {
    let command = command(env, words);
    let command: Vec<&str> = command.iter().map(String::as_str).collect();
    Said::of(&host.run(&command))
}

fn sidecar(host: &Host, words: &str) -> Said {
    run(host, &[], &words.split(' ').collect::<Vec<_>>())
}

fn watching(lab: &Lab, title: &str, words: &[&str]) -> Process {
    let command = command(&[], words);
    let command: Vec<&str> = command.iter().map(String::as_str).collect();
    lab.program(0, title, &command)
}

/// The ID of a host's instance of a service.
fn id_of(agent: &Agent, service: &str, host: &str) -> String {
    let instances = agent.instances(service).expect("the API answers");
    let found = instances.into_iter().find(|it| it.host == host);
    found.unwrap_or_else(|| panic!("no {service} on {host}")).id
}

/// Two hosts. `alpha` has `web`, `shop`, which claims the same service port, and `lame` with a failing check. `beta`
/// has `web` and `db`.
struct Two {
    lab: Lab,
    alpha: Agent,
    beta: Agent,
    responders: Vec<Responder>,
}

fn two() -> Two {
    let lab = Lab::new(&["alpha", "beta"]);
    let responders = Responder::on_each(&lab, REAL_PORT);
    responders[0].set("/lame", Answer::status(503));
    let alpha = AgentBuilder::new(&lab, 0)
        .services(&[
            service("web", 10080),
            service("shop", 10080),
            service("lame", 10090),
        ])
        .start();
    let beta = AgentBuilder::new(&lab, 1)
        .services(&[service("web", 10080), service("db", 10432)])
        .start();
    let both = [("alpha", Status::Alive), ("beta", Status::Alive)];
    eventually("both know everything", SEEN, || {
        for agent in [&alpha, &beta] {
            agent.expect_instances("web", &both)?;
            agent.expect_instances("shop", &[("alpha", Status::Alive)])?;
            agent.expect_instances("lame", &[("alpha", Status::Unhealthy)])?;
            agent.expect_instances("db", &[("beta", Status::Alive)])?;
            agent.expect_ready()?;
        }
        Ok(())
    });
    Two {
        lab,
        alpha,
        beta,
        responders,
    }
}

#[test]
fn members_and_services_are_tables_for_people_and_documents_for_programs() {
    let it = two();
    let host = it.lab.host(0);
    let members = sidecar(host, "members").ends(0);
    let lines: Vec<&str> = members.out.lines().collect();
    assert!(
        lines[0].starts_with("HOST   STATE  KIND     ADDRESS"),
        "{members:?}"
    );
    assert!(
        lines[1].starts_with("alpha  alive  sidecar  10.88.0.1"),
        "{members:?}"
    );
    assert!(
        lines[2].starts_with("beta   alive  sidecar  10.88.0.2"),
        "{members:?}"
    );
    assert!(
        !members.out.contains('\u{1b}'),
        "there is no terminal: {members:?}"
    );
    let document = sidecar(host, "members --json").ends(0).json();
    assert_eq!(document["hosts"][1]["name"], "beta");

    let services = sidecar(host, "services").ends(0);
    let line = |name: &str| {
        let line = services.out.lines().find(|line| line.starts_with(name));
        let words = line.unwrap_or_default().split_whitespace();
        // Without the reason, a sentence.
        words.take(9).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(
        line("web"),
        ["web", "2", "0", "0", "0", "0", "2", "10080", "http"]
    );
    assert_eq!(
        line("lame"),
        ["lame", "0", "1", "0", "0", "0", "1", "10090", "http"]
    );
    let document = sidecar(host, "services --json").ends(0).json();
    assert_eq!(document["services"].as_array().map(Vec::len), Some(4));

    // The same from another host, by flag or variable.
    let address = format!("10.88.0.2:{API_PORT}");
    let there = run(host, &[("SIDECAR_ADDR", &address)], &["services", "web"]).ends(0);
    for name in ["alpha", "beta"] {
        let id = id_of(&it.beta, "web", name);
        assert!(there.out.contains(&id), "{there:?}");
    }
    sidecar(
        host,
        "services web --host beta --status alive --addr 10.88.0.2",
    )
    .ends(0)
    .says(&[
        "SERVICE",
        "web",
        "beta",
        "Alive",
        "10080→10.88.0.2:8300/tcp",
    ]);
    let document = sidecar(host, "services --status unhealthy --json")
        .ends(0)
        .json();
    assert_eq!(document["instances"][0]["name"], "lame");
    sidecar(host, "services wbe")
        .ends(1)
        .complains(&["did you mean web?"]);
    sidecar(host, "services db --host alpha")
        .ends(1)
        .complains(&["no instances of \"db\" on \"alpha\""]);
}

#[test]
fn explain_walks_to_the_cause() {
    let mut it = two();
    let host = it.lab.host(0).clone();
    let web = id_of(&it.alpha, "web", "alpha");
    // Age and name decide which of the two services owns the port. Here it only matters that one does.
    let routes = it.alpha.api("/api/v2/routes").expect("the API answers");
    let routes: Value = serde_json::from_str(&routes.body).expect("JSON");
    let owner = routes["routes"].as_array().expect("routes");
    let owner = owner
        .iter()
        .find(|it| it["service_port"] == 10080)
        .expect("a route");
    let (owner, other) = if owner["service"] == "web" {
        ("web", "shop")
    } else {
        ("shop", "web")
    };

    sidecar(&host, "explain db").ends(0).says(&[
        "db ",
        "at beta: routed on alpha",
        "✓ check    its health check runs on beta → sidecar explain",
        "✓ record   its status is Alive",
        "✓ host     beta at 10.88.0.2",
        "✓ route    10432 leads to 10.88.0.2:8300",
    ]);
    eventually("the proxy is seen to listen", SEEN, || {
        let said = sidecar(&host, &format!("explain {owner}"));
        let listens = "✓ proxy    the built-in proxy listens at 192.168.168.168:10080";
        let is_good = said.code == 0 && said.out.contains(listens);
        is_good.then_some(()).ok_or_else(|| format!("{said:?}"))
    });
    sidecar(&host, &format!("explain {other}")).ends(1).says(&[
        "not routed on alpha",
        "✗ route    instance is not routed",
        &format!("tcp port 10080: the ServicePort belongs to {owner}"),
        "→ give it another service port",
    ]);
    sidecar(&host, "explain 10080").ends(0).says(&[
        &format!("10080 leads to {owner} in mode http"),
        &format!("! excluded instance is not routed: {other}"),
    ]);
    sidecar(&host, "explain lame").ends(1).says(&[
        "is unhealthy: HttpGet: http://10.88.0.1:8300/lame",
        "503",
        "→ curl -i http://10.88.0.1:8300/lame",
        "✗ record   its status is Unhealthy",
    ]);
    sidecar(&host, &format!("explain {}", &web[..web.len() - 1])).says(&[&web]);
    sidecar(&host, "explain wbe").ends(1).says(&[
        "✗ record   no host in the cluster announces it: similar names: web → sidecar explain web",
    ]);
    sidecar(&host, "explain 8300")
        .ends(1)
        .says(&["8300 is the real port of"]);
    let document = sidecar(&host, "explain lame --json").ends(1).json();
    assert_eq!(document["routed"], false);
    assert_eq!(document["parts"][0]["steps"][0]["step"], "source");

    // Only the agent of its own host has the reason. The command can also query that agent remotely.
    it.responders[1].set("/db", Answer::status(500));
    let failed = &[("beta", Status::Unhealthy)];
    eventually("db fails", SEEN, || it.alpha.expect_instances("db", failed));
    let there = format!(
        "sidecar explain {} --addr 10.88.0.2:7777",
        id_of(&it.alpha, "db", "beta")
    );
    sidecar(&host, "explain db")
        .ends(1)
        .says(&["its check at beta fails", &there]);
    sidecar(&host, "explain db --addr 10.88.0.2")
        .ends(1)
        .says(&["not routed on beta", "is unhealthy: HttpGet", "500"]);

    it.beta.kill();
    eventually("beta is dead", DEAD, || {
        let said = sidecar(&host, "explain db");
        let parts = [
            "record   its status is Tombstone",
            "its host is dead",
            "✗ host     beta",
        ];
        let is_told = said.code == 1 && parts.iter().all(|part| said.out.contains(part));
        is_told.then_some(()).ok_or_else(|| format!("{said:?}"))
    });
}

#[test]
fn drain_and_undrain_tell_who_has_confirmed() {
    let mut it = two();
    let host = it.lab.host(0).clone();
    let db = id_of(&it.alpha, "db", "beta");
    let lame = id_of(&it.alpha, "lame", "alpha");

    // By service name, waiting for the confirmation of all hosts.
    let said = sidecar(&host, "drain web --timeout 10m --wait").ends(0);
    let said = said.says(&[
        "of web on alpha is Draining until ",
        "\nconfirmed by alpha, beta\n",
    ]);
    assert_eq!(said.out.lines().count(), 2, "{said:?}");
    for agent in [&it.alpha, &it.beta] {
        let drained = [("alpha", Status::Draining), ("beta", Status::Alive)];
        agent
            .expect_instances("web", &drained)
            .expect("all have confirmed");
    }
    sidecar(&host, "explain web").says(&["record   its status is Draining", "sidecar undrain "]);
    let document = sidecar(&host, "undrain web --wait=10s --json")
        .ends(0)
        .json();
    assert_eq!(document["applied"]["confirmed"], json!(["alpha", "beta"]));
    assert_eq!(document["status"], "Alive");

    // By an ID prefix, without waiting.
    let said = sidecar(&host, &format!("drain {}", &lame[..lame.len() - 1])).ends(0);
    assert_eq!(said.out, format!("{lame} of lame on alpha is Draining\n"));
    sidecar(&host, &format!("undrain {lame}")).ends(0);

    // An instance of another host: the error has the command for that host, which requires a token.
    let there = format!("sidecar drain {db} --addr 10.88.0.2:7777 --token-file FILE");
    sidecar(&host, "drain db")
        .ends(1)
        .complains(&["runs on beta, not on alpha", &there]);
    let words = format!("drain {db} --addr 10.88.0.2");
    sidecar(&host, &words)
        .ends(4)
        .complains(&["the agent at 10.88.0.2:7777 rejects the request: "]);
    sidecar(&host, "drain nothing")
        .ends(1)
        .complains(&["no instance has the ID or the name"]);
    let token = "0123456789abcdef0123456789abcdef";
    it.beta.set("SIDECAR_API_TOKEN", token);
    it.beta.restart();
    eventually("beta has its services again", SEEN, || {
        it.beta.expect_instances("db", &[("beta", Status::Alive)])
    });
    let file = it
        .lab
        .write("token", &format!("{token}\n"))
        .display()
        .to_string();
    let words = format!("drain db --addr 10.88.0.2 --token-file {file}");
    sidecar(&host, &words)
        .ends(0)
        .says(&["of db on beta is Draining"]);
    it.lab.write("token", "fedcba9876543210fedcba9876543210\n");
    let refused = sidecar(&host, &words).ends(4);
    assert!(!refused.err.contains("fedcba"), "{refused:?}");

    // An unreachable host has not confirmed.
    it.lab.cable(1, false);
    let said = sidecar(&host, "drain web --wait=1s").ends(5);
    said.says(&[
        "is Draining",
        "confirmed by alpha",
        "not confirmed within 1s by beta",
    ]);
    it.lab.cable(1, true);
}

#[test]
fn watch_shows_changes_goes_on_after_a_restart_and_ends_cleanly() {
    let mut it = two();
    let mut people = watching(&it.lab, "watch-people", &["watch"]);
    let mut programs = watching(
        &it.lab,
        "watch-programs",
        &["watch", "--service", "db", "--json"],
    );
    // Both clients must be connected before the first change.
    let wait_for = |process: &Process, what: &str| {
        eventually(what, SEEN, || {
            let log = process.log();
            log.contains(what).then_some(()).ok_or(log)
        });
    };
    let mut is_up = false;
    eventually("both see a change", SEEN, || {
        // Clients miss changes before their connection is open.
        is_up = !is_up;
        let answer = if is_up {
            Answer::status(500)
        } else {
            Answer::ok("")
        };
        it.responders[1].set("/db", answer);
        let status = if is_up {
            Status::Unhealthy
        } else {
            Status::Alive
        };
        eventually("the change is known", SEEN, || {
            it.alpha.expect_instances("db", &[("beta", status)])
        });
        let logs = (people.log(), programs.log());
        let both = !logs.0.is_empty() && !logs.1.is_empty();
        both.then_some(()).ok_or_else(|| format!("{logs:?}"))
    });
    wait_for(&people, "Alive → Unhealthy");
    it.responders[1].set("/db", Answer::ok(""));
    let fine = &[("beta", Status::Alive)];
    eventually("db is fine", SEEN, || it.alpha.expect_instances("db", fine));
    wait_for(&programs, "\"Alive\"");

    it.alpha.restart();
    wait_for(&people, "lost the connection");
    wait_for(&people, "reconnected after");
    wait_for(&people, "some changes are missing");
    it.responders[1].set("/db", Answer::status(500));
    let last = || {
        let log = people.log();
        let after = log
            .rsplit("reconnected")
            .next()
            .unwrap_or_default()
            .to_owned();
        let is_there = after.contains("db") && after.contains("→ Unhealthy");
        is_there.then_some(()).ok_or(log)
    };
    eventually("the change after the restart is seen", SEEN, last);

    for process in [&mut people, &mut programs] {
        process.signal(Signal::INT);
        assert_eq!(process.ends(SEEN).0, Exit::Code(0));
    }
    for line in programs.log().lines().filter(|line| line.starts_with('{')) {
        let change: Value = serde_json::from_str(line).expect("an object a line");
        assert_eq!(change["instance"]["name"], "db");
    }
    assert!(programs.log().lines().any(|line| line.starts_with('{')));
}

#[test]
fn watch_ends_when_nobody_reads_it_any_more() {
    let lab = Lab::new(&["solo"]);
    let _agent = AgentBuilder::new(&lab, 0).start();
    let program = blackbox::sidecar().display().to_string();
    // No changes, therefore no writes to the closed pipe.
    let script = format!("{{ {program} watch; echo \"ended with $?\" >&2; }} | true");
    let mut shell = lab.program(0, "closed", &["bash", "-c", &script]);
    assert_eq!(shell.ends(SEEN).0, Exit::Code(0));
    assert_eq!(shell.log().trim(), "ended with 0");
}

#[test]
fn exit_codes_and_complaints_tell_what_went_wrong() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    for words in [
        "members",
        "services",
        "watch",
        "explain web",
        "drain web",
        "undrain web",
    ] {
        sidecar(host, words).ends(3).complains(&[
            "cannot reach the agent at 127.0.0.1:7777: connection refused; is it running?",
        ]);
    }
    let bind = ("SIDECAR_HTTP_BIND", "0.0.0.0:7070");
    run(host, &[bind], &["members"])
        .ends(3)
        .complains(&["127.0.0.1:7070"]);
    for words in [
        "members --bogus",
        "drain",
        "drain web --timeout soon",
        "drain web --wait=never",
        "services --status well",
        "completions tcsh",
    ] {
        let said = sidecar(host, words).ends(2);
        assert_eq!(said.out, "", "{said:?}");
    }
    sidecar(host, "members --addr a/b")
        .ends(2)
        .complains(&["--addr=\"a/b\""]);
    sidecar(host, "members --ca /no/such/file --tls")
        .ends(2)
        .complains(&["/no/such/file"]);
    // The agent itself still exits with 1 for an unknown option.
    sidecar(host, "--bogus").ends(1);

    let at = SocketAddr::from((Ipv4Addr::LOCALHOST, 7070));
    let refusing = Responder::start(host, at);
    for (status, code) in [(403, 4), (421, 4), (401, 4), (500, 1), (404, 1), (302, 1)] {
        let body = r#"{"status":"error","message":"because \u001b[31m"}"#.to_owned();
        refusing.set("/api/v2/hosts", Answer { status, body });
        let said = sidecar(host, "members --addr 127.0.0.1:7070").ends(code);
        said.complains(&["127.0.0.1:7070", r"because \u{1b}[31m"]);
    }
    refusing.set("/api/v2/hosts", Answer::ok("[]"));
    sidecar(host, "members --addr 127.0.0.1:7070")
        .ends(1)
        .complains(&["have another version"]);
    sidecar(host, "members --addr https://127.0.0.1:7070")
        .ends(3)
        .complains(&["https://127.0.0.1:7070"]);
}

#[test]
fn names_of_the_network_do_not_reach_the_terminal_raw() {
    let hostile = "w\u{1b}]0;owned\u{7}\u{9b}31m\u{202e}eb";
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let at = SocketAddr::from((Ipv4Addr::LOCALHOST, 7070));
    let evil = Responder::start(host, at);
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
    let excluded = json!([{ "service_port": 2, "service": hostile, "hostname": hostile, "id": hostile,
        "reason": hostile, "explanation": hostile }]);
    let local = json!({
        "sources": { hostile: { "state": hostile, "trouble": hostile } },
        "remarks": [{ "source": hostile, "subject": hostile, "remarks": [hostile] }],
        "checks": { hostile: { "kind": hostile, "args": hostile, "notices": [hostile],
            "service": hostile, "interval_ms": 1, "timeout_ms": 1, "rise": 1, "fall": 1,
            "status": "Unhealthy", "in_a_row": 1,
            "last": { "healthy": false, "at": hostile, "age_ms": 1, "duration_ms": 1,
                "summary": hostile, "output": hostile } } } });
    let proxy = json!({ "ports": [{ "service_port": 2, "service": hostile, "trouble": hostile }] });
    // Documents of a hostile agent. JSON allows all of these characters unescaped, except for the first.
    for (path, document) in [
        ("/api/v2/overview", &overview),
        ("/api/v2/hosts", &hosts),
        ("/api/v2/services", &services),
        ("/api/v2/instances", &instances),
        ("/api/v2/instances?service=x", &instances),
        (
            "/api/v2/routes",
            &json!({ "routes": [], "excluded": excluded }),
        ),
        ("/api/v2/local", &local),
        ("/api/v2/proxy", &proxy),
    ] {
        evil.set(path, Answer::ok(&document.to_string()));
    }
    let events = format!("event: change\nid: {hostile}\ndata: {change}\n\n");
    evil.set("/api/v2/events?topics=changes", Answer::ok(&events));
    evil.set("/metrics", Answer::ok(hostile));
    let drained = json!({ "id": hostile, "name": hostile, "hostname": hostile, "status": hostile,
        "until": null, "applied": { "confirmed": [hostile], "unconfirmed": [hostile] } });
    let encoded = "w%1B%5D0%3Bowned%07%C2%9B31m%E2%80%AEeb";
    let path = format!("/api/v2/instances/{encoded}/drain");
    evil.set(&path, Answer::ok(&drained.to_string()));
    let is_harmless = |text: &str| {
        let harmful = |char: char| char.is_control() && char != '\n' || char == '\u{202e}';
        assert!(!text.contains(harmful), "{text:?}");
        assert!(text.contains(r"\u{1b}]0;owned"), "{text:?}");
    };
    let address = ["--addr", "127.0.0.1:7070"];
    for words in [
        &["members"][..],
        &["services"],
        &["services", "x"],
        &["explain", hostile],
        &["explain", "2"],
        &["explain", "eb"],
        &["drain", hostile],
        &["doctor"],
    ] {
        let said = run(host, &[], &[words, &address].concat());
        is_harmless(&format!("{}{}", said.out, said.err));
    }
    for words in [&["members", "--json"][..], &["services", "--json"]] {
        let said = run(host, &[], &[words, &address].concat()).ends(0);
        let is_control = |char: char| char.is_control() && char != '\n';
        assert!(!said.out.contains(is_control), "{said:?}");
        assert!(said.json().to_string().contains("owned"), "{said:?}");
    }
    let mut watch = watching(&lab, "watch", &[&["watch"][..], &address].concat());
    eventually("the change is shown", SEEN, || {
        let log = watch.log();
        log.contains("after 1 ms").then_some(()).ok_or(log)
    });
    is_harmless(&watch.log());
    watch.signal(Signal::INT);
    assert_eq!(watch.ends(SEEN).0, Exit::Code(0));
}

#[test]
fn an_agent_that_speaks_tls_is_known_by_its_certificate_on_its_own_host() {
    let lab = Lab::new(&["solo", "other"]);
    let host = lab.host(0);
    blackbox::require("openssl");
    let [cert, key] = ["cert.pem", "key.pem"].map(|it| lab.dir().join(it).display().to_string());
    let curve = "ec_paramgen_curve:prime256v1";
    host.said(&[
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        curve,
        "-nodes",
        "-days",
        "2",
        "-subj",
        "/CN=elsewhere",
        "-addext",
        "subjectAltName=IP:10.88.0.1",
        "-addext",
        "basicConstraints=critical,CA:FALSE",
        "-keyout",
        &key,
        "-out",
        &cert,
    ]);
    let _agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_API_TLS_CERT", &cert)
        .env("SIDECAR_API_TLS_KEY", &key)
        .launch();
    let env = [("SIDECAR_API_TLS_CERT", cert.as_str())];
    eventually("it answers its own host", SEEN, || {
        let said = run(host, &env, &["members"]);
        let is_there = said.code == 0 && said.out.contains("solo");
        is_there.then_some(()).ok_or_else(|| format!("{said:?}"))
    });
    let there = ["members", "--addr", "https://10.88.0.1", "--ca", &cert];
    run(lab.host(1), &[], &there).ends(0).says(&["solo"]);
    run(lab.host(1), &[], &there[..3])
        .ends(3)
        .complains(&["cannot reach the agent at https://"]);
    sidecar(host, "members")
        .ends(1)
        .complains(&["this port requires TLS"]);
}

#[test]
fn explain_finds_containers_that_are_not_announced() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let engine = Engine::start(&lab, host, "page");
    let hidden = [
        "--label",
        "ServiceName=cart",
        "--label",
        "SidecarDiscover=false",
    ];
    for (name, options) in [
        ("cart-1", &hidden[..]),
        ("jobs-1", &["--label", "ServiceName=jobs"]),
    ] {
        engine.docker(&[&["run", "-d", "--name", name], options, &[IMAGE]].concat());
    }
    let url = engine.url();
    let env = [
        ("SIDECAR_DISCOVERY", "docker"),
        ("DOCKER_URL", url.as_str()),
    ];
    let _agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &url)
        .start();
    run(host, &env, &["explain", "cart"]).ends(1).says(&[
        "✗ source   container cart-1 (",
        "is not announced: its label SidecarDiscover=false hides it",
        "✗ record   no host in the cluster announces it",
    ]);
    sidecar(host, "explain jobs")
        .ends(1)
        .says(&["✗ ports    it has no service port"]);
    engine.docker(&["kill", "jobs-1"]);
    eventually("the other is known to have ended", SEEN, || {
        let said = run(host, &env, &["explain", "jobs"]);
        let is_told = said.code == 1 && said.out.contains("it is not running: Exited (137)");
        is_told.then_some(()).ok_or_else(|| format!("{said:?}"))
    });
    let well = run(host, &env, &["doctor"]);
    well.says(&["✓ docker   the agent is following docker"]);
}

#[test]
fn doctor_names_the_rule_for_a_firewall_that_drops_packets_of_containers() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let engine = Engine::start(&lab, host, "page");
    let _services = Responder::on_each(&lab, REAL_PORT);
    let agent = AgentBuilder::new(&lab, 0)
        .services(&[service("web", 10080)])
        .env("DOCKER_URL", &engine.url())
        .start();
    eventually("the service is alive", SEEN, || {
        agent.expect_instances("web", &[("solo", Status::Alive)])
    });
    let doctor = |line: &str| {
        eventually(line, SEEN, || {
            let said = sidecar(host, "doctor");
            let is_told = said.code == 0 && said.out.contains(line);
            is_told.then_some(()).ok_or_else(|| format!("{said:?}"))
        });
    };
    let interfaces = host.said(&["ip", "-oneline", "link"]);
    let reached = "✓ firewall containers on this host reach services at 192.168.168.168";
    doctor(reached);
    for rule in [
        "-A INPUT -i lo -j ACCEPT",
        "-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
        "-P INPUT DROP",
    ] {
        host.said(&["sh", "-c", &format!("iptables {rule}")]);
    }
    let rule = "iptables -I INPUT -s 172.17.0.0/16 -d 192.168.168.168 -j ACCEPT";
    doctor(&format!(
        "! firewall containers in 172.17.0.0/16 cannot connect to services at 192.168.168.168: the firewall of this \
         host drops their packets → sudo {rule}"
    ));
    sidecar(host, "explain web")
        .ends(0)
        .says(&["its firewall may drop their packets → sidecar doctor"]);
    host.said(&["sh", "-c", rule]);
    doctor(reached);
    eventually("the interfaces of the tests are gone", SEEN, || {
        let left = host.said(&["ip", "-oneline", "link"]);
        let count = |text: &str| text.lines().count();
        (count(&left) == count(&interfaces))
            .then_some(())
            .ok_or(left)
    });
}

#[test]
fn config_is_there_for_programs_too() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let env = [("SIDECAR_BIND_PORT", "7000"), ("SIDECAR_ADDR", "elsewhere")];
    let document = run(host, &env, &["config", "--json"]).ends(0).json();
    assert_eq!(document["valid"], true);
    assert_eq!(document["warnings"], json!([]), "SIDECAR_ADDR is known");
    let settings = document["settings"].as_array().expect("settings");
    let port = settings.iter().find(|it| it["name"] == "SIDECAR_BIND_PORT");
    let wanted = json!({ "name": "SIDECAR_BIND_PORT", "value": "7000", "source": "environment" });
    assert_eq!(port, Some(&wanted));
    let bad = run(host, &[("SIDECAR_BIND_PORT", "no")], &["config", "--json"]).ends(1);
    assert_eq!(bad.json()["errors"][0]["name"], "SIDECAR_BIND_PORT");
}

#[test]
fn a_host_without_a_data_plane_answers_every_command() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _services = Responder::on_each(&lab, REAL_PORT);
    let agent = AgentBuilder::new(&lab, 0)
        .services(&[service("web", 10080)])
        .env("SIDECAR_PROXY", "none")
        .start();
    eventually("the service is alive", SEEN, || {
        agent.expect_instances("web", &[("solo", Status::Alive)])?;
        agent.expect_ready()
    });
    sidecar(host, "members").ends(0).says(&["solo"]);
    sidecar(host, "services web").ends(0).says(&["Alive"]);
    sidecar(host, "drain web")
        .ends(0)
        .says(&["web on solo is Draining"]);
    sidecar(host, "undrain web").ends(0);
    eventually("it is routed again", SEEN, || {
        let said = sidecar(host, "explain web");
        let is_told = said.code == 0 && said.out.contains("! proxy    this host has no data plane");
        is_told.then_some(()).ok_or_else(|| format!("{said:?}"))
    });
    sidecar(host, "doctor")
        .ends(0)
        .says(&["no data plane, so no bind address is needed"]);
}

#[test]
fn the_agent_is_found_at_another_port_and_compared_with_the_shell() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_HTTP_BIND", "0.0.0.0:7070")
        .env("SIDECAR_API_TOKEN", "0123456789abcdef0123456789abcdef")
        .launch();
    eventually("it answers", SEEN, || {
        let said = sidecar(host, "members");
        let is_there = said.code == 0 && said.out.contains("solo");
        is_there.then_some(()).ok_or_else(|| format!("{said:?}"))
    });
    sidecar(host, "doctor").says(&["answers at 127.0.0.1:7070"]);
    let said = sidecar(host, "config").ends(0).says(&[
        "The running agent at 127.0.0.1:7070 uses these other settings until it is restarted:",
        "  * SIDECAR_CLUSTER_NAME: lab (environment)",
        "  * SIDECAR_HTTP_BIND: 0.0.0.0:7070 (environment)",
        "  * SIDECAR_API_TOKEN: (hidden) (environment)",
    ]);
    assert!(!said.out.contains("0123456789"), "{said:?}");
    let env = [("SIDECAR_HTTP_BIND", "0.0.0.0:7071")];
    let document = run(host, &env, &["config", "--json"]).ends(0).json();
    assert_eq!(document["running"]["agent"], "127.0.0.1:7070");
    // An explicit address takes precedence.
    run(host, &env, &["members"])
        .ends(3)
        .complains(&["127.0.0.1:7071", "--addr: 127.0.0.1:7070"]);
}

#[test]
fn doctor_shows_facts_and_warnings_of_a_working_agent() {
    let it = two();
    let host = it.lab.host(0);
    // The agent's settings apply, not those of the command's environment.
    let env = [("SIDECAR_DISCOVERY", "docker"), ("SIDECAR_BIND_PORT", "0")];
    let well = run(host, &env, &["doctor"]).ends(0);
    let well = well.says(&[
        "✓ config   the settings of the running agent are valid",
        "✓ agent    the agent 0.1.0 of alpha answers at 127.0.0.1:7777 and is ready",
        "✓ clock    ",
        "✓ gossip   the agent gossips at 10.88.0.1:7946",
        "10.88.0.1:7946 (chosen by SIDECAR_ADVERTISE_IP)",
        "✓ bind-ip  192.168.168.168 is on an interface",
        "✓ static   the agent is following static; instances: 3",
"is unhealthy: HttpGet",
"! route    instance is not routed",
        "✓ seeds    10.88.0.2:7946 ",
        "! keys     gossip is in plain text: every host that reaches the gossip port can join and take over services, and there are no tunnels → \
         sidecar join-token",
        "\n0 failed, 4 warnings\n",
    ]);
    assert!(!well.out.contains('✗'), "{well:?}");
    // For another host, only the data of its agent's API is available.
    let there = sidecar(host, "doctor --addr 10.88.0.2")
        .ends(0)
        .says(&["of beta answers"]);
    assert!(!there.out.contains("config"), "{there:?}");
    let document = sidecar(host, "doctor --json").ends(0).json();
    assert_eq!(document["ok"], true);
    // A service port that another program uses.
    let taken = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 10444));
    let _taken = host.listen(taken);
    it.lab.write(
        "static-alpha.json",
        &json!([service("late", 10444)]).to_string(),
    );
    eventually("the port is found taken", SEEN, || {
        let said = sidecar(host, "doctor");
        let line = "✗ services late: cannot listen on 192.168.168.168:10444";
        let is_told = said.code == 1 && said.out.contains(line) && said.out.contains("(pid ");
        is_told.then_some(()).ok_or_else(|| format!("{said:?}"))
    });
}

#[test]
fn doctor_names_cause_and_fix_of_what_is_wrong() {
    let lab = Lab::new(&["solo", "seed"]);
    let host = lab.host(0);
    let file = lab.write("bad.json", "[\n  {\"Service\": {\"Name\": \"web\"}},\n]");
    let file = file.display().to_string();
    let keys = lab.write("keys", "not a key\n").display().to_string();
    let _gossip = host.listen((Ipv4Addr::UNSPECIFIED, GOSSIP_PORT).into());
    let env = [
        ("SIDECAR_ADVERTISE_IP", "10.88.0.1"),
        ("SIDECAR_SEEDS", "10.88.0.2,10.88.0.2:7000"),
        ("SIDECAR_DISCOVERY", "docker,static"),
        ("DOCKER_URL", "unix:///no/such/docker.sock"),
        ("STATIC_CONFIG_FILE", &file),
        ("SIDECAR_GOSSIP_KEY_FILE", &keys),
        ("SIDECAR_PROXY", "haproxy"),
        ("SIDECAR_HAPROXY_BINARY", "/no/such/haproxy"),
    ];
    let said = run(host, &env, &["doctor"]).ends(1).says(&[
        "✓ config   the settings of this shell are valid; no agent responds",
        "✗ agent    cannot reach the agent at 127.0.0.1:7777: connection refused → is it running?",
        "✗ gossip   gossip port 0.0.0.0:7946 is in use: ",
        "(pid ",
        "→ stop it, or start the agent with another port: SIDECAR_BIND_PORT=7948",
        "✓ api      API port 0.0.0.0:7777 is free",
        "✗ docker   docker engine unreachable at unix:///no/such/docker.sock: cannot connect",
        "→ check that the engine runs",
        "line 3, column 1",
        "to test it: sidecar static check",
        "✗ seeds    cannot join seed 10.88.0.2:7946",
        "✗ seeds    cannot join seed 10.88.0.2:7000",
        "✗ haproxy  cannot start /no/such/haproxy",
        "✗ keys     gossip key file",
        "failed,",
    ]);
    for line in said.out.lines().filter(|line| line.starts_with('✗')) {
        assert!(
            line.contains(": ") && line.contains(" → "),
            "no cause and fix: {line}"
        );
    }
    let document = run(host, &env, &["doctor", "--json"]).ends(1).json();
    assert_eq!(document["ok"], false);
    // Without privileges the agent cannot add the bind address. `doctor` tests that by trying.
    let path = blackbox::sidecar().display().to_string();
    let unprivileged = [
        "setpriv",
        "--bounding-set",
        "-all",
        "--inh-caps",
        "-all",
        &path,
        "doctor",
    ];
    let said = Said::of(&host.run(&unprivileged));
    let said = said.says(&[
        "✗ bind-ip  no interface has the bind address 192.168.168.168: it cannot be added",
    ]);
    assert_eq!(said.code, 1);
    let bad = run(host, &[("SIDECAR_HTTP_BIND", "here")], &["doctor"]).ends(1);
    bad.says(&["✗ config   SIDECAR_HTTP_BIND=\"here\" is not usable: expected IP:PORT"]);
}
