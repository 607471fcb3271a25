//! `sidecar demo`: the documented behaviour of the first minute, on a host that has an agent already.

use std::{
    collections::BTreeSet,
    fs,
    net::{Ipv4Addr, SocketAddr},
};

use blackbox::{
    AgentBuilder, Exit, Host, Lab, PROXY_IP, Responder, eventually, haproxy_target, require,
    sidecar,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixtures::{
    agent::cli_ok,
    check::{WAIT_TIMEOUT, ensure, equals, wait},
    cluster::PORT,
    source::await_lines,
};

/// Default width of a terminal.
const COLUMNS: usize = 80;

fn on_demo_host(number: u8, port: u16) -> SocketAddr {
    (Ipv4Addr::new(127, 0, 0, number), port).into()
}

/// Waits until exactly the samples of these hosts, such as `demo-1`, respond at each address.
pub(crate) fn await_samples(client: &Host, addresses: [SocketAddr; 3], hosts: &[&str]) {
    let expected = BTreeSet::from_iter(hosts.iter().map(|host| format!("hello from {host}")));
    for at in addresses {
        eventually(&format!("{hosts:?} respond at {at}"), WAIT_TIMEOUT, || {
            let mut pages = BTreeSet::new();
            for _ in 0..9 {
                let response = client.get(at, "/").map_err(|error| error.to_string())?;
                pages.insert(response.body.trim_end().to_owned());
            }
            ensure(pages == expected, format!("{pages:?}"))
        });
    }
}

/// Waits until each service has had more calls than the start of the demo makes.
fn await_calls(client: &Host) {
    eventually("both services are called", WAIT_TIMEOUT, || {
        let body = cli_ok(client, "top --json --addr 127.0.0.1:17777");
        let traffic: Value = serde_json::from_str(&body).expect("JSON");
        let totals = [0, 1].map(|service| traffic["services"][service]["total"].as_u64());
        ensure(totals.iter().all(|total| *total > Some(30)), body)
    });
}

#[test]
fn printed_commands_work_and_no_process_remains() {
    let lab = Lab::new(&["laptop"]);
    let host = lab.host(0);
    let _service = Responder::on_each(&lab, PORT);
    let program = sidecar().display().to_string();
    // The service of the README, which has the name of a sample.
    let services = Value::from(vec![haproxy_target("hello", "http", PORT, 9500)]);
    let file = lab.write("installed.json", &services.to_string());
    let file = format!("STATIC_CONFIG_FILE={}", file.display());
    let state = format!("SIDECAR_STATE_DIR={}/installed", lab.dir().display());
    let _installed = lab.spawn(0, "installed", &["env", &file, &state, &program]);
    let check_installed = || {
        let response = host.get((PROXY_IP, 9500).into(), "/");
        equals(response.map_err(|error| error.to_string())?.status, 200)
    };
    wait("the installed agent serves", check_installed);
    let processes = || [host.processes("proxy-worker"), host.processes(&program)].concat();
    let before = processes();
    let mut demo = AgentBuilder::new(&lab, 0).args(&["demo"]).launch();
    await_lines(&demo, &["every host knows all instances"]);
    let output = demo.log();
    for line in output.lines().filter(|line| !line.contains(&program)) {
        assert!(line.chars().count() <= COLUMNS, "too long: {line}");
    }
    await_calls(host);
    let addresses = output.lines().filter_map(|line| {
        let at = line.trim_start().strip_prefix("http://")?;
        at.split('/').next()?.parse::<SocketAddr>().ok()
    });
    let addresses: Vec<SocketAddr> = addresses.collect();
    assert_eq!(addresses.len(), 3, "{output}");
    for at in addresses {
        let response = host.get(at, "/").expect("the page responds");
        assert!((200..400).contains(&response.status), "{at}: {response:?}");
    }
    let service_ports = [1, 2, 3].map(|number| on_demo_host(number, 19500));
    let all = ["demo-1", "demo-2", "demo-3"];
    await_samples(host, service_ports, &all);

    // Run the printed commands in order, as a user would.
    let is_command = |line: &&str| {
        let prefixes = ["curl ", "kill ", &program];
        prefixes.iter().any(|prefix| line.starts_with(prefix))
    };
    let commands: Vec<&str> = output
        .lines()
        .map(str::trim_start)
        .filter(is_command)
        .collect();
    let [top, fail, drain, undrain, kill] = commands[..] else {
        panic!("not five commands: {commands:?}");
    };
    let table = host.output(&["sh", "-c", top]);
    assert!(
        table.contains("hello") && table.contains("world"),
        "{table}"
    );
    require("curl");
    let run = |command: &str, change: &str| {
        host.output(&["sh", "-c", command]);
        await_lines(&demo, &[&format!("hello on {change}")]);
    };
    run(fail, "demo-2: Alive → Unhealthy … on all 3 hosts");
    await_samples(host, service_ports, &["demo-1", "demo-3"]);
    let recover = fail.replace("500", "200");
    run(&recover, "demo-2: Unhealthy → Alive … on all 3 hosts");
    run(drain, "demo-2: Alive → Draining … on all 3 hosts");
    run(undrain, "demo-2: Draining → Alive … on all 3 hosts");
    run(kill, "demo-3: Alive → Down … on both hosts");
    await_lines(&demo, &["agent demo-3 restarted"]);
    // Other agents may know the new instance before its own agent is queried, and may know that it exists before they
    // know its status.
    let alive = "hello on demo-3:  …  → Alive, on all 3 hosts";
    await_lines(&demo, &[alive, "demo-3 responds"]);
    await_samples(host, service_ports, &all);
    // Each host has its own proxy process and keeps it.
    let logs = output
        .lines()
        .find_map(|line| line.split_once("Logs are in "));
    let (_, logs) = logs.expect("a log directory");
    for number in 1..=3 {
        let log = format!("{}/agent-demo-{number}.log", logs.trim_end_matches('.'));
        let log = fs::read_to_string(&log).unwrap_or_else(|error| panic!("{log}: {error}"));
        assert!(!log.contains("the proxy process has exited"), "{log}");
    }

    assert_eq!(check_installed(), Ok(()));
    let members = cli_ok(host, "members");
    assert!(
        members.contains("laptop") && !members.contains("demo-"),
        "{members}"
    );

    demo.signal(Signal::INT);
    assert_eq!(demo.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
    for (number, port) in [(1, 17777), (2, 19500), (3, 18001)] {
        let at = on_demo_host(number, port);
        assert!(host.get(at, "/").is_err(), "{at} still responds");
    }
    assert_eq!(check_installed(), Ok(()));
    let mut left = processes();
    left.retain(|pid| !before.contains(pid));
    assert!(left.is_empty(), "{left:?} still run");
}
