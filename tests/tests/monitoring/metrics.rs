//! Monitoring: Prometheus metrics, statsd, health and readiness.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use blackbox::{AgentBuilder, Lab, POLL, Responder, eventually, sidecar};
use serde_json::Value;

use crate::fixtures::{
    agent::write_services,
    check::{WAIT_TIMEOUT, equals, metric, serves},
    cluster::{PORT, assert_contains, service},
};

const STATSD_PORT: u16 = 8125;

/// A statsd server on the first host.
struct Statsd {
    socket: UdpSocket,
    /// Largest value by name and type, such as `sidecar.memberlist.gossip|ms`.
    values: BTreeMap<String, f64>,
}

impl Statsd {
    fn start(lab: &Lab) -> Self {
        let socket = lab
            .host(0)
            .bind_udp((Ipv4Addr::LOCALHOST, STATSD_PORT).into());
        socket.set_nonblocking(true).expect("the socket is open");
        let values = BTreeMap::new();
        Self { socket, values }
    }

    /// Reads the datagrams that have arrived, and checks their syntax.
    fn receive(&mut self) {
        let mut buffer = [0; 65_536];
        while let Ok(length) = self.socket.recv(&mut buffer) {
            let datagram = str::from_utf8(&buffer[..length]).expect("lines are UTF-8");
            assert!(length <= 1400 && datagram.ends_with('\n'), "{datagram}");
            for line in datagram.lines() {
                let (name, rest) = line.split_once(':').expect(line);
                let (value, rest) = rest.split_once('|').expect(line);
                assert_eq!(value.split_once('.').expect(line).1.len(), 6, "{line}");
                let (kind, rate) = rest.split_once("|@").unzip();
                let kind = kind.unwrap_or(rest);
                assert!(["ms", "c", "g"].contains(&kind), "{line}");
                if let Some(rate) = rate {
                    let rate: f64 = rate.parse().expect(line);
                    assert!(rate > 0.0 && rate < 1.0 && kind == "ms", "{line}");
                }
                let largest = self.values.entry(format!("{name}|{kind}")).or_default();
                *largest = largest.max(value.parse().expect(line));
            }
        }
    }

    /// Waits for lines with these names and types, each after the prefix `sidecar.`.
    fn expect(&mut self, names: &[&str]) {
        eventually("all names arrive", WAIT_TIMEOUT, || {
            self.receive();
            let is_missing = |name: &&&str| !self.values.contains_key(&format!("sidecar.{name}"));
            equals(names.iter().find(is_missing), None)
        });
    }
}

#[test]
fn statsd_receives_go_sidecar_metric_names() {
    let lab = Lab::new(&["node-a", "node-b"]);
    let mut statsd = Statsd::start(&lab);
    let services = ["first", "second", "third"].map(|name| service(name, 0));
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_STATS_ADDR", &format!("127.0.0.1:{STATSD_PORT}"))
        .services(&services[..2])
        .start();
    let mut peer = AgentBuilder::new(&lab, 1).services(&services[2..]).start();
    statsd.expect(&[
        "services_state.AddServiceEntry|ms",
        "services_state.BroadcastServices|ms",
        "services_state.SendServices|ms",
        "services_state.TombstoneOthersServices|ms",
        "delegate.NotifyMsg|ms",
        "delegate.GetBroadcasts|ms",
        "delegate.MergeRemoteState|ms",
        "memberlist.gossip|ms",
        "memberlist.probeNode|ms",
        "memberlist.pushPullNode|ms",
        "memberlist.tcp.accept|c",
        "memberlist.tcp.connect|c",
        "memberlist.tcp.sent|c",
        "memberlist.udp.sent|c",
        "memberlist.udp.received|c",
        "memberlist.msg.alive|c",
        "node-a.delegate.pendingBroadcasts|g",
        "node-a.memberlist.health.score|g",
        "node-a.runtime.num_goroutines|g",
        "node-a.runtime.alloc_bytes|g",
        "node-a.runtime.sys_bytes|g",
    ]);
    assert!(statsd.values["sidecar.node-a.runtime.sys_bytes|g"] > 1e6);
    write_services(&lab, lab.host(0), &services[..1]);
    peer.kill();
    statsd.expect(&[
        "services_state.BroadcastTombstones|ms",
        "memberlist.msg.suspect|c",
        "memberlist.msg.dead|c",
    ]);

    // The loss and the return of a receiver are logged once each.
    drop(statsd);
    eventually("the loss is logged", WAIT_TIMEOUT, || {
        equals(agent.count_log_lines("cannot send metrics to statsd"), 1)
    });
    let mut statsd = Statsd::start(&lab);
    statsd.expect(&["node-a.runtime.sys_bytes|g"]);
    eventually("the return is logged", WAIT_TIMEOUT, || {
        equals(agent.count_log_lines("resolved: cannot send metrics"), 1)
    });
    assert_eq!(
        agent.count_log_lines("msg=\"cannot send metrics to statsd"),
        1
    );
}

/// Metric families of an exposition, by name, with their type. Checks the syntax of each line.
fn families(exposition: &str) -> BTreeMap<&str, &str> {
    let mut families = BTreeMap::new();
    let mut described = BTreeSet::new();
    for line in exposition.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').expect(line);
            assert!(!help.is_empty() && described.insert(name), "{line}");
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').expect(line);
            assert!(described.contains(name), "no help before {line}");
            assert_eq!(families.insert(name, kind), None, "{name} twice");
        } else {
            let (series, value) = line.rsplit_once(' ').expect(line);
            assert!(value.parse::<f64>().is_ok(), "{line}");
            let name = series.split('{').next().expect(line);
            let histogram = ["_bucket", "_sum", "_count"]
                .iter()
                .find_map(|suffix| name.strip_suffix(suffix))
                .filter(|family| families.get(family) == Some(&"histogram"));
            let kind = *families.get(histogram.unwrap_or(name)).expect(line);
            assert_eq!(name.ends_with("_total"), kind == "counter", "{line}");
        }
    }
    families
}

#[test]
fn serves_prometheus_metrics_health_and_readiness() {
    let lab = Lab::new(&["node-a"]);
    let services = [service("first", 0), service("second", 0)];
    let agent = AgentBuilder::new(&lab, 0).services(&services).start();
    let health = agent.api("/health").unwrap();
    assert_eq!((health.status, &*health.body), (200, r#"{"status":"ok"}"#));
    let alive = r#"sidecar_catalog_instances{status="Alive"}"#;
    eventually("both services are alive", WAIT_TIMEOUT, || {
        agent.expect_ready()?;
        equals(metric(&agent, alive)?, 2.0)
    });
    let scrape = agent.api("/metrics").unwrap().body;
    assert!(families(&scrape).len() > 60, "{scrape}");
    for (name, least) in [
        ("sidecar_ready", 1.0),
        ("process_resident_memory_bytes", 1e6),
        ("process_open_fds", 5.0),
        ("process_cpu_seconds_total", 0.001),
        ("process_start_time_seconds", 1.7e9),
        ("sidecar_writer_steps_total{step=\"announce\"}", 2.0),
    ] {
        let value = agent.metrics(name).unwrap()[name];
        assert!(value >= least, "{name} is {value}");
    }
}

#[test]
fn readiness_lists_awaited_engine() {
    let lab = Lab::new(&["node-a"]);
    // The agent waits for a missing daemon for a while, then serves without it.
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", "unix:///nonexistent/docker.sock")
        .start();
    let response = agent.api("/ready").unwrap();
    assert_eq!(response.status, 503, "{response:?}");
    let readiness: Value = serde_json::from_str(&response.body).unwrap();
    assert_contains(&readiness["awaited"].to_string(), &["docker"]);
    assert_eq!(
        agent.metrics("sidecar_ready").unwrap()["sidecar_ready"],
        0.0
    );
}

#[test]
fn profile_merges_agent_and_proxy() {
    let lab = Lab::new(&["alpha"]);
    let _responders = Responder::on_each(&lab, PORT);
    let program = std::env::var_os("SIDECAR_BIN_WITH_SYMBOLS").map_or_else(sidecar, Into::into);
    let agent = AgentBuilder::new(&lab, 0)
        .program(&program)
        .env("SIDECAR_PROFILER", "true");
    let agent = agent.services(&[service("web", 9500)]).start();
    eventually("the proxy runs", WAIT_TIMEOUT, || {
        serves(lab.host(0), 9500, "alpha")
    });
    let url = "http://127.0.0.1:7777/debug/pprof/profile?seconds=2";
    let fetch = format!("curl -sSf --noproxy '*' --max-time 90 '{url}' | gzip -dc");
    let profile = thread::scope(|scope| {
        let fetching = scope.spawn(|| lab.host(0).output(&["sh", "-c", &fetch]));
        // An idle process has no samples. After the sampling the agent reads its symbols, which takes longer.
        let start = Instant::now();
        while !fetching.is_finished() {
            agent.api("/api/services.json").unwrap();
            serves(lab.host(0), 9500, "alpha").unwrap();
            if start.elapsed() > Duration::from_secs(5) {
                thread::sleep(POLL / 10);
            }
        }
        fetching.join().unwrap()
    });
    // Both processes run the same binary. Its mappings must be merged into one.
    let program = program.canonicalize().unwrap().display().to_string();
    assert_eq!(profile.matches(&program).count(), 1, "{profile}");
    // Only the agent runs the first module, and only the proxy the second.
    assert_contains(&profile, &["api::http", "proxy::builtin::http"]);
}
