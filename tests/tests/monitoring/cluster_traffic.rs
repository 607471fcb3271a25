//! Traffic of the whole cluster: `/api/v2/traffic`, `sidecar top`, and the callers in `sidecar explain`.

use std::{collections::BTreeSet, io::Read as _};

use blackbox::{
    Agent, AgentBuilder, GOSSIP_PORT, Lab, Line, PROXY_IP, Responder, Shop, Timing, WAIT_TIMEOUT,
    caller::SLOW_FACTOR, eventually, haproxy_target, protocols::Protocol, sidecar,
};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{get_v2_json, stop_for_restart},
    check::{ensure, equals, serves, wait},
    cluster::{PORT, assert_contains, go_sidecar, items, run, service},
};

const PROGRAMS: [&str; 2] = [
    env!("CARGO_BIN_EXE_lab-backend"),
    env!("CARGO_BIN_EXE_lab-caller"),
];

fn run_json(agent: &Agent, line: &str) -> Result<Value, String> {
    let output = run(&agent.host, &format!("{line} --json")).stdout;
    serde_json::from_str(&output).map_err(|error| format!("{error}: {output}"))
}

/// Waits until the lines of the map are these: `caller → service: calls, errors, open connections`.
fn expect_map(agent: &Agent, expected: impl IntoIterator<Item = String>) -> Value {
    let expected = BTreeSet::from_iter(expected);
    eventually("the map has the real callers", WAIT_TIMEOUT, || {
        let summary = run_json(agent, "top --window 1h")?;
        let lines = items(&summary["services"]).flat_map(|service| {
            items(&service["callers"]).map(|caller| {
                let (kind, name, service) = (&caller["kind"], &caller["name"], &service["name"]);
                let (total, errors, open) = (&caller["total"], &caller["errors"], &caller["open"]);
                format!("{kind} {name} → {service}: {total}, {errors}, {open}").replace('"', "")
            })
        });
        let lines = BTreeSet::from_iter(lines);
        let different = Vec::from_iter(lines.symmetric_difference(&expected));
        ensure(different.is_empty(), different).map(|()| summary)
    })
}

/// The hosts pass only port 7946. A request through a tunnel counts once.
#[test]
fn ten_hosts_report_exactly_the_generated_calls() {
    let names = Vec::from_iter((1..=10).map(|number| format!("host-{number:02}")));
    let lab = Lab::new(&Vec::from_iter(names.iter().map(String::as_str)));
    let shop = Shop::start(&lab, PROGRAMS, 2);
    let lines = shop.call(6, 5, 4, 100);
    let expected = lines.iter().map(|line| {
        let ((kind, name), measured) = (&line.caller, &line.measured);
        let (total, errors) = (measured.millis.len(), measured.errors);
        format!("{kind} {name} → {}: {total}, {errors}, 0", line.service)
    });
    let summary = expect_map(&shop.agents[4], expected);
    assert_eq!(items(&summary["services"]).count(), 50);
    assert_eq!(items(&summary["hosts"]).count(), 10);
    for line in &lines {
        let mut services = items(&summary["services"]);
        let service = services.find(|service| service["name"] == line.service);
        let service = service.expect("it is on the map");
        // However busy the machine is, the proxy's time lies between that of the instance and that of the client.
        for (key, share, factor) in [("p50_ms", 0.5, 1), ("p99_ms", 0.99, SLOW_FACTOR)] {
            let least = (line.delay_ms * factor) as f64 * 0.95;
            let most = Line::quantile_ms(&lines, &line.service, share) * 1.05;
            let reported = service[key].as_f64().expect("a time");
            assert!((least..most).contains(&reported), "{key} {most}: {service}");
        }
        assert_eq!(service["timed_share"], 1.0);
    }

    let explanation = run(lab.host(9), "explain shop-api").stdout;
    let callers = explanation.split_once("shop-api: callers in the last hour\n");
    let callers = callers.expect(&explanation).1.lines().skip(1).take(2);
    let callers = callers.map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
    let expected = ["service shop-web 20 1 0", "host host-10 20 1 0"];
    assert_eq!(Vec::from_iter(callers), expected, "{explanation}");
    let table = run(lab.host(0), "top --window 1h").stdout;
    assert_eq!(table.lines().count(), 51);
}

#[test]
fn lists_idle_callers_and_hosts_without_figures() {
    let lab = Lab::new(&["server", "client", "go"]);
    let program = env!("CARGO_BIN_EXE_lab-protocols");
    let _server = lab.spawn(0, "server", &[program, "server"]);
    let mut udp = haproxy_target("log", "tcp", Protocol::Udp.port(), 10_001);
    udp["Service"]["Ports"][0]["Type"] = "udp".into();
    let database = haproxy_target("db", "tcp", Protocol::Database.port(), 10_000);
    let targets = [database, udp, haproxy_target("down", "http", 9, 10_002)];
    let server = AgentBuilder::new(&lab, 0).services(&targets).start();
    let mut client = AgentBuilder::new(&lab, 1).start();
    let _go = go_sidecar(&lab, 2, 0, Timing::GO);
    let host = client.host.clone();
    eventually("the instances listen and are routed", WAIT_TIMEOUT, || {
        let direct = host.connect((server.host.ip, Protocol::Database.port()).into());
        direct.map_err(|error| error.to_string())?;
        let proxy = get_v2_json(&client, "proxy")?.to_string();
        let ready = [r#""listening":true"#, r#""avoided""#].map(|key| proxy.matches(key).count());
        ensure(ready == [3, 3], proxy)
    });

    let mut pooled = host.connect((PROXY_IP, 10_000).into()).expect("a proxy");
    pooled.read_exact(&mut [0]).expect("a greeting");
    let socket = host.bind_udp(([0, 0, 0, 0], 0).into());
    for _ in 0..2 {
        socket
            .send_to(b"line", (PROXY_IP, 10_001))
            .expect("a route");
    }
    let failed = host.get((PROXY_IP, 10_002).into(), "/").expect("a proxy");
    assert!(failed.status >= 500);
    let line = |figures: &str| format!("host client → {figures}");
    let all = ["db: 1, 0, 1", "log: 1, 0, 1", "down: 1, 1, 0"];
    let figures = expect_map(&server, all.map(line));
    let units = items(&figures["services"]).map(|service| &service["unit"]);
    assert_eq!(
        Vec::from_iter(units),
        ["connections", "requests", "connections"]
    );

    // The hour of a restarted agent is empty, but its proxy knows the open connections.
    stop_for_restart(&mut client);
    client.restart();
    eventually("the pool is a caller", WAIT_TIMEOUT, || {
        let explanation = run_json(&server, "explain db")?;
        let callers = &explanation["traffic"]["services"][0]["callers"];
        let pool = json!([{"kind": "host", "name": "client", "total": 0, "per_second": 0.0, "errors": 0, "open": 1}]);
        equals(callers, &pool)
    });

    let rule = format!(
        "table inet closed {{ chain input {{ type filter hook input priority 0; tcp dport {GOSSIP_PORT} drop; }}; }}"
    );
    host.output(&["nft", &rule]);
    let explanation = run(&server.host, "explain db").stdout;
    let notes = [
        "db: calls are unknown on 2 of 3 hosts; the others had none in the last",
        "client: no figures (no answer in time)",
        "go: no figures (its agent does not count traffic)",
    ];
    assert_contains(&explanation, &notes);
}

#[test]
fn top_follows_keys_and_restores_the_terminal() {
    let lab = Lab::new(&["alone"]);
    let _agent = AgentBuilder::new(&lab, 0).start();
    let screen = lab.dir().join("screen");
    let session = format!(
        "stty -g; {} top; echo exit $?; stty -g",
        sidecar().display()
    );
    let typing = format!(
        "shows() {{ timeout 60 sh -c \"until grep -qs '$1' {screen}; do sleep 0.1; done\"; }}
        {{ shows 'last 1m .* by rate'; printf s; shows 'by errors'; printf w; shows 'last 10m'; printf q; shows 'exit 0'; }} |
            TERM=xterm script -qfc '{session}' {screen}",
        screen = screen.display()
    );
    let output = lab.host(0).output(&["sh", "-c", &typing]);
    assert_contains(&output, &["last 10m on 1 of 1 host, by errors"]);
    let (before, after) = output.split_once("\u{1b}[?1049l").expect(&output);
    let modes = before.lines().next().expect("the modes");
    assert_eq!(Vec::from_iter(after.lines()), ["exit 0", modes]);
}

#[test]
fn top_scrolls_in_a_terminal_of_80_by_24() {
    let lab = Lab::new(&["alone"]);
    let _responders = Responder::on_each(&lab, PORT);
    let ports = 9600..9640;
    let services = ports
        .clone()
        .map(|port| service(&format!("web-{port}"), port));
    let agent = AgentBuilder::new(&lab, 0);
    let _agent = agent.services(&Vec::from_iter(services)).start();
    for port in ports {
        wait("the service answers", || serves(lab.host(0), port, "alone"));
    }
    let screen = lab.dir().join("screen");
    let session = format!(
        "stty cols 80 rows 24; {} top --window 1h --sort service",
        sidecar().display()
    );
    let typing = format!(
        "shows() {{ timeout 60 sh -c \"until grep -qs '$1' {screen}; do sleep 0.1; done\"; }}
        {{ shows 'rows 1 to .* of 40'; printf '\\033[B'; shows 'rows 2 to'; printf G; shows 'to 40 of 40'; printf q; }} |
            TERM=xterm script -qfc '{session}' {screen}",
        screen = screen.display()
    );
    let output = lab.host(0).output(&["sh", "-c", &typing]);
    let drawings = Vec::from_iter(output.split("\u{1b}[H").skip(1));
    let (first, last) = (drawings[0], drawings[drawings.len() - 1]);
    assert_contains(first, &["SERVICE", "web-9600", "rows 1 to"]);
    assert_contains(last, &["SERVICE", "web-9639", "to 40 of 40"]);
    assert!(!last.contains("web-9600"), "{last}");
    assert_eq!(first.matches('\n').count(), 23, "{first}");
}
