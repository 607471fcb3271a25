//! `sidecar wait`: when it returns, the data plane of every host has the routes, whatever it is. And `sidecar history`, which
//! every host can show for all.

use std::time::Duration;

use blackbox::{
    Agent, AgentBuilder, Answer, Bootstrap, Envoy, Haproxy, Host, Lab, Responder, Route, Status,
    eventually, sidecar,
};
use serde_json::{Value, json};

const REAL_PORT: u16 = 8300;
/// HAProxy in runtime mode listens on these ports from the start.
const FIRST_PORT: u16 = 10_000;
const SETTLED: Duration = Duration::from_secs(40);
/// Changes in the main test. Each is a new service, which is the most work for a data plane.
const ROUNDS: u16 = 5;

fn target(name: &str, service_port: u16) -> Value {
    json!({
        "Service": {
            "Name": name,
            "Image": "web:1.4.2",
            "Ports": [{ "Type": "tcp", "Port": REAL_PORT, "ServicePort": service_port }],
        },
        "Check": { "Type": "HttpGet", "Args": format!("http://127.0.0.1:{REAL_PORT}/health") },
    })
}

struct Said {
    code: Option<i32>,
    text: String,
}

fn run(host: &Host, words: &str) -> Said {
    let program = sidecar().display().to_string();
    let words = format!("{words} --addr 127.0.0.1");
    let command = [&[&*program], &words.split(' ').collect::<Vec<_>>()[..]].concat();
    let output = host.run(&command);
    let text = [output.stdout, output.stderr].concat();
    Said {
        code: output.status.code(),
        text: String::from_utf8_lossy(&text).into_owned(),
    }
}

#[test]
fn every_data_plane_routes_when_the_command_returns() {
    let names = ["source", "kernel", "runtime", "classic", "envoy", "none"];
    let lab = Lab::new(&names);
    let _services = Responder::on_each(&lab, REAL_PORT);
    let (runtime, classic) = (Haproxy::new(&lab, "run"), Haproxy::new(&lab, "classic"));
    let _envoy = Envoy::start(&lab, 4, &Bootstrap::ours());
    let configure = |number: usize, agent: AgentBuilder<'_>| match names[number] {
        "kernel" => agent.kernel().start(),
        "envoy" | "none" => agent.env("SIDECAR_PROXY", names[number]).start(),
        "runtime" => runtime.with_ports(agent, "10000-10019").start(),
        "classic" => classic.driven_by(agent).start(),
        _ => agent.start(),
    };
    let agents: Vec<Agent> = (0..names.len())
        .map(|number| configure(number, AgentBuilder::new(&lab, number)))
        .collect();
    eventually("all are ready", SETTLED, || {
        agents.iter().try_for_each(|agent| {
            agent.expect_members(&names)?;
            agent.expect_ready()
        })
    });
    let mut targets = Vec::new();
    for round in 0..ROUNDS {
        let (name, port) = (format!("web-{round}"), FIRST_PORT + round);
        targets.push(target(&name, port));
        lab.write(
            "static-source.json",
            &Value::from(targets.clone()).to_string(),
        );
        let said = run(
            lab.host(1),
            &format!("wait {name} --version 1.4.2 --timeout 30s"),
        );
        assert_eq!(said.code, Some(0), "{}", said.text);
        for host in &lab.hosts()[..5] {
            let answer = host.route(port);
            assert!(
                matches!(answer, Route::Answer(_)),
                "{} at once: {answer:?}",
                host.name
            );
            assert!(
                said.text.contains(&format!("{} after", host.name)),
                "{}",
                said.text
            );
        }
    }
    // And back: nobody routes to a drained instance once the command returns.
    let drained = run(lab.host(0), "drain web-0");
    assert_eq!(drained.code, Some(0), "{}", drained.text);
    let said = run(lab.host(2), "wait web-0 --gone --timeout 30s");
    assert_eq!(said.code, Some(0), "{}", said.text);
    for host in &lab.hosts()[..5] {
        let answer = host.route(FIRST_PORT);
        assert!(
            !matches!(answer, Route::Answer(_)),
            "{} still routes",
            host.name
        );
    }
}

#[test]
fn a_data_plane_that_leaves_something_out_does_not_confirm_it() {
    let names = ["source", "classic", "envoy"];
    let lab = Lab::new(&names);
    let _services = Responder::on_each(&lab, REAL_PORT);
    let classic = Haproxy::new(&lab, "classic");
    let _envoy = Envoy::start(&lab, 2, &Bootstrap::ours());
    let agents = [
        AgentBuilder::new(&lab, 0).start(),
        classic.driven_by(AgentBuilder::new(&lab, 1)).start(),
        AgentBuilder::new(&lab, 2)
            .env("SIDECAR_PROXY", "envoy")
            .start(),
    ];
    eventually("all are ready", SETTLED, || {
        agents.iter().try_for_each(|agent| {
            agent.expect_members(&names)?;
            agent.expect_ready()
        })
    });
    let expect = |words: &str, code, part: &str| {
        let said = run(lab.host(0), words);
        assert_eq!(said.code, Some(code), "{words}: {}", said.text);
        assert!(said.text.contains(part), "{words}: {}", said.text);
    };

    // The built-in proxy relays UDP beside HAProxy and Envoy. Other programs have its port.
    let udp_port = FIRST_PORT + 10;
    let taken = [1, 2].map(|host| {
        let any = std::net::Ipv4Addr::UNSPECIFIED;
        lab.host(host).datagrams((any, udp_port).into())
    });
    let syslog = json!({
        "Service": {
            "Name": "syslog",
            "Image": "syslog:1",
            "Ports": [{ "Type": "udp", "Port": 5514, "ServicePort": udp_port }],
        },
        "Check": { "Type": "AlwaysSuccessful" },
    });
    let services = Value::from(vec![syslog, target("web", FIRST_PORT)]);
    lab.write("static-source.json", &services.to_string());
    expect(
        "wait syslog --timeout 5s",
        7,
        "not confirmed to be routed by classic, envoy\n",
    );
    drop(taken);
    expect("wait syslog --timeout 30s", 0, "classic after");

    // In classic mode, all instances of a service need the same ports.
    expect("wait web --timeout 30s", 0, "classic after");
    let mut newer = target("web", FIRST_PORT);
    newer["Service"]["Image"] = "web:2.0".into();
    let ports = newer["Service"]["Ports"].as_array_mut();
    let port = json!({ "Type": "tcp", "Port": REAL_PORT, "ServicePort": FIRST_PORT + 1 });
    ports.expect("it is a list").push(port);
    lab.write("static-envoy.json", &Value::from(vec![newer]).to_string());
    expect(
        "wait web --version 2.0 --timeout 5s",
        7,
        "not confirmed to be routed by classic\n",
    );
}

#[test]
fn failures_are_told_apart_and_remembered_by_all_hosts() {
    let names = ["alpha", "beta", "gamma"];
    let lab = Lab::new(&names);
    let services = Responder::on_each(&lab, REAL_PORT);
    let mut agents: Vec<Agent> = (0..3)
        .map(|host| {
            AgentBuilder::new(&lab, host)
                .services(&[target("web", FIRST_PORT)])
                .start()
        })
        .collect();
    let said = run(lab.host(0), "wait web --count 3 --timeout 30s");
    assert_eq!(said.code, Some(0), "{}", said.text);
    for (words, code, part) in [
        ("wait web --count 4 --timeout 1s", 1, "fewer than 4"),
        ("wait web --version 2 --timeout 1s", 1, "no such instance"),
        ("wait wbe --gone", 1, "no such instance"),
        ("wait web --gone --timeout 1s", 6, "not gone"),
    ] {
        let said = run(lab.host(0), words);
        assert_eq!(said.code, Some(code), "{words}: {}", said.text);
        assert!(said.text.contains(part), "{words}: {}", said.text);
    }

    // The check of another host fails; its output is there all the same.
    services[1].set(
        "/health",
        Answer {
            status: 503,
            ..Answer::ok("no database\n")
        },
    );
    eventually("beta is unhealthy", SETTLED, || {
        agents[0].expect_instances(
            "web",
            &[
                ("alpha", Status::Alive),
                ("beta", Status::Unhealthy),
                ("gamma", Status::Alive),
            ],
        )
    });
    let said = run(lab.host(0), "wait web --count 3 --timeout 1s");
    assert_eq!(said.code, Some(6), "{}", said.text);
    assert!(said.text.contains("no database"), "{}", said.text);
    services[1].set(
        "/health",
        Answer {
            status: 503,
            ..Answer::ok("wrong password\n")
        },
    );
    eventually("the latest output is shown", SETTLED, || {
        let said = run(lab.host(0), "wait web --count 3 --timeout 1s");
        let is_latest = said.text.contains("wrong password");
        is_latest.then_some(()).ok_or(said.text)
    });

    // A host that cannot answer.
    agents[2].signal(rustix::process::Signal::STOP);
    let said = run(lab.host(0), "wait web --timeout 1s");
    assert_eq!(said.code, Some(7), "{}", said.text);
    assert!(
        said.text.contains("not confirmed to be routed by gamma"),
        "{}",
        said.text
    );
    agents[2].kill();
    eventually("gamma is dead", SETTLED, || {
        agents[0].expect_members(&["alpha", "beta"])
    });

    // The history outlives the host that died and the restart of the one that is asked.
    let has_all = |host: usize| {
        let said = run(lab.host(host), "history web");
        let lines = ["host died", "Alive → Unhealthy", "no database", "1.4.2"];
        match lines.into_iter().find(|it| !said.text.contains(it)) {
            Some(missing) => Err(format!("no {missing:?} in\n{}", said.text)),
            None => Ok(()),
        }
    };
    eventually("every host knows what happened", SETTLED, || {
        has_all(0)?;
        has_all(1)
    });
    agents[0].signal(rustix::process::Signal::USR1);
    agents[0].ends(Duration::from_secs(8));
    agents[1].kill();
    agents[0].restart();
    eventually("alone and restarted, it still knows", SETTLED, || {
        let said = run(lab.host(0), "history web");
        let is_known = said.text.contains("host died") && said.text.contains("Alive → Unhealthy");
        is_known.then_some(()).ok_or(said.text)
    });
}
