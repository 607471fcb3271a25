//! Calls that HAProxy, Envoy and the kernel contribute to the traffic of the cluster, and the names of calling containers.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    thread,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Answer, Bootstrap, Engine, Envoy, Haproxy, Host, IMAGE, Lab, PROXY_IP,
    Responder, Status, eventually, haproxy_target as target,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const SETTLED: Duration = Duration::from_secs(30);
/// Ports of the instances: one that answers, and one that refuses connections.
const OPEN: u16 = 8300;
const CLOSED: u16 = 8301;
/// ServicePorts.
const WEB: u16 = 10_000;
const DB: u16 = 10_001;
const BROKEN_WEB: u16 = 10_002;
const BROKEN_DB: u16 = 10_003;
const VACANT: u16 = 10_004;
const PROBE: u16 = 10_005;
const SHOP: u16 = 10_006;

fn at(port: u16) -> SocketAddr {
    (PROXY_IP, port).into()
}

/// Sends requests, each on a connection of its own.
fn call(host: &Host, port: u16, path: &str, status: u16, times: usize) {
    for _ in 0..times {
        let response = host.get_patiently(at(port), path, SETTLED);
        assert_eq!(response.expect("a response").status, status);
    }
}

/// Traffic of a service in the last hour.
fn traffic(agent: &Agent, service: &str) -> Result<Value, String> {
    let response = agent.api("/api/v2/traffic?window=1h");
    let body = response.map_err(|error| error.to_string())?.body;
    let document: Value = serde_json::from_str(&body).map_err(|_| body.clone())?;
    let mut services = document["services"].as_array().into_iter().flatten();
    let found = services.find(|found| found["name"] == service);
    found
        .cloned()
        .ok_or_else(|| format!("no {service} in {body}"))
}

/// Waits for total, errors and open connections of services.
fn expect_figures(agent: &Agent, expected: &[(&str, [u64; 3])]) {
    eventually("the figures are exact", SETTLED, || {
        expected.iter().try_for_each(|(service, figures)| {
            let found = traffic(agent, service)?;
            let is_exact =
                json!([found["total"], found["errors"], found["open"]]) == json!(figures);
            is_exact
                .then_some(())
                .ok_or_else(|| format!("{found}, not {figures:?}"))
        })
    });
}

/// Waits for the sum of the series with this prefix.
fn expect_metric(agent: &Agent, prefix: &str, expected: f64) {
    eventually(prefix, SETTLED, || {
        let series = agent.metrics(prefix)?;
        let is_expected = series.values().sum::<f64>() == expected;
        is_expected
            .then_some(())
            .ok_or_else(|| format!("{series:?}"))
    });
}

/// Replaces the services, and waits until the data plane counts calls to the last one, `probe`. The others have their routes
/// by then.
fn serve(lab: &Lab, agent: &mut Agent, services: &[Value], (probe, port): (&str, u16)) {
    let mut write = |services: &[Value]| {
        let name = format!("static-{}.json", agent.host.name);
        lab.write(&name, &Value::from(services.to_vec()).to_string());
        agent.signal(Signal::HUP);
    };
    write(&[services, &[target(probe, "tcp", OPEN, port)]].concat());
    eventually("calls are counted", SETTLED, || {
        let response = agent.host.get(at(port), "/");
        response.map_err(|error| error.to_string())?;
        traffic(agent, probe)
    });
}

/// Starts an agent with these services in its static file. Waits until they have their states and their calls are counted.
fn start(lab: &Lab, agent: AgentBuilder<'_>, services: &[Value]) -> Agent {
    let mut agent = agent.start();
    eventually("the services are checked", SETTLED, || {
        agent.expect_ready()?;
        services.iter().try_for_each(|service| {
            let name = service["Service"]["Name"].as_str().expect("a name");
            let status = if name == "vacant" {
                Status::Unhealthy
            } else {
                Status::Alive
            };
            agent.expect_instances(name, &[(&agent.host.name, status)])
        })
    });
    serve(lab, &mut agent, services, ("probe", PROBE));
    agent
}

/// Calls services in all conditions through a proxy. Returns the agent and the instance of the services.
fn proxy_counts_each_call_once(lab: &Lab, agent: AgentBuilder<'_>) -> (Agent, Responder) {
    let host = lab.host(0);
    let responder = Responder::start(host, (Ipv4Addr::UNSPECIFIED, OPEN).into());
    responder.set("/fail", Answer::status(500));
    let mut vacant = target("vacant", "http", OPEN, VACANT);
    vacant["Check"] = json!({"Type": "HttpGet", "Args": format!("http://127.0.0.1:{OPEN}/fail")});
    let services = [
        target("web", "http", OPEN, WEB),
        target("db", "tcp", OPEN, DB),
        target("broken-web", "http", CLOSED, BROKEN_WEB),
        target("broken-db", "tcp", CLOSED, BROKEN_DB),
        vacant,
    ];
    let agent = start(lab, agent.services(&services), &services);
    let _pool = [(); 2].map(|()| host.connect(at(DB)).expect("a connection"));
    // HAProxy retries a connection for three seconds.
    thread::scope(|scope| {
        scope.spawn(|| call(host, BROKEN_WEB, "/", 503, 1));
        scope.spawn(|| {
            host.get_patiently(at(BROKEN_DB), "/", SETTLED)
                .expect_err("no instance")
        });
        call(host, WEB, "/", 200, 20);
        call(host, WEB, "/fail", 500, 5);
        call(host, DB, "/", 200, 10);
        call(host, VACANT, "/", 503, 3);
    });
    let expected = [
        ("web", [25, 5, 0]),
        ("db", [12, 0, 2]),
        ("broken-web", [1, 1, 0]),
        ("broken-db", [1, 1, 0]),
        ("vacant", [3, 3, 0]),
    ];
    expect_figures(&agent, &expected);
    let [web, db] = ["web", "db"].map(|name| eventually(name, SETTLED, || traffic(&agent, name)));
    assert_eq!([&web["unit"], &db["unit"]], ["requests", "connections"]);
    assert_eq!(web["callers"][0]["kind"], "unknown");
    (agent, responder)
}

/// Replaces `web` by `shop`, which gets its pool or causes a reload, and then restarts HAProxy.
fn haproxy_counts_through_changes(lab: &Lab, agent: AgentBuilder<'_>, haproxy: &Haproxy) {
    let (mut agent, _responder) = proxy_counts_each_call_once(lab, agent);
    let host = lab.host(0);
    call(host, WEB, "/", 200, 4);
    serve(lab, &mut agent, &[], ("second-probe", PROBE + 10));
    let shop = [target("shop", "http", OPEN, SHOP)];
    serve(lab, &mut agent, &shop, ("third-probe", PROBE + 11));
    call(host, SHOP, "/", 200, 7);
    expect_figures(&agent, &[("web", [29, 5, 0]), ("shop", [7, 0, 0])]);
    haproxy.kill();
    serve(lab, &mut agent, &shop, ("fourth-probe", PROBE + 12));
    call(host, SHOP, "/", 200, 9);
    expect_figures(&agent, &[("web", [29, 5, 0]), ("shop", [16, 0, 0])]);
}

#[test]
fn haproxy_runtime_counts_each_call_once_through_a_reused_pool_and_a_restart() {
    let lab = Lab::new(&["solo"]);
    let haproxy = Haproxy::new(&lab, "run");
    let agent = haproxy.with_ports(AgentBuilder::new(&lab, 0), "10000-10099");
    haproxy_counts_through_changes(&lab, agent, &haproxy);
}

#[test]
fn haproxy_classic_counts_each_call_once_through_reloads_and_a_restart() {
    let lab = Lab::new(&["solo"]);
    let haproxy = Haproxy::new(&lab, "classic");
    let agent = haproxy.driven_by(AgentBuilder::new(&lab, 0));
    haproxy_counts_through_changes(&lab, agent, &haproxy);
}

#[test]
fn envoy_counts_each_call_once_with_its_time() {
    let lab = Lab::new(&["solo"]);
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::ours());
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_PROXY", "envoy");
    let (agent, _responder) = proxy_counts_each_call_once(&lab, agent);
    eventually("all requests have a time", SETTLED, || {
        let web = traffic(&agent, "web")?;
        let is_timed = web["timed_share"] == 1.0 && web["p50_ms"].as_f64() > Some(0.0);
        is_timed.then_some(()).ok_or_else(|| web.to_string())
    });
}

#[test]
fn kernel_counts_each_call_once_also_after_a_restart_of_the_agent() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let agent = AgentBuilder::new(&lab, 0).kernel();
    let _responder = Responder::start(host, (Ipv4Addr::UNSPECIFIED, OPEN).into());
    let _receiver = host.datagrams((Ipv4Addr::UNSPECIFIED, OPEN).into());
    let mut log = target("log", "tcp", OPEN, DB);
    log["Service"]["Ports"][0]["Type"] = "udp".into();
    let services = [
        target("web", "http", OPEN, WEB),
        target("db", "tcp", OPEN, DB),
        log,
    ];
    let mut agent = start(&lab, agent.services(&services), &services);
    expect_metric(&agent, "sidecar_kernel_services ", 3.0);
    let mut pool = Vec::from([(); 3].map(|()| host.connect(at(DB)).expect("a connection")));
    let peer = pool[0].local_addr().expect("an address");
    assert_ne!(peer.ip(), PROXY_IP, "the kernel has connected it");
    call(host, DB, "/", 200, 10);
    // The built-in proxy serves HTTP.
    call(host, WEB, "/", 200, 4);
    let sender = host.datagrams((Ipv4Addr::UNSPECIFIED, 0).into());
    for _ in 0..5 {
        sender.send_to(b"line", at(DB)).expect("it is sent");
    }
    expect_figures(
        &agent,
        &[("db", [13, 0, 3]), ("web", [4, 0, 0]), ("log", [1, 0, 0])],
    );

    agent.kill();
    pool.pop();
    agent.restart();
    expect_figures(&agent, &[("db", [0, 0, 2])]);
    call(host, DB, "/", 200, 6);
    pool.clear();
    expect_figures(&agent, &[("db", [6, 0, 0])]);
}

/// Calls `db` from containers and from the host, and waits for their names. The kernel connects `by_kernel` of the calls.
fn containers_are_named(lab: &Lab, agent: AgentBuilder<'_>, by_kernel: f64) {
    let host = lab.host(0);
    let _responder = Responder::start(host, (Ipv4Addr::UNSPECIFIED, OPEN).into());
    let engine = Engine::start(lab, host, "");
    let services = [target("db", "tcp", OPEN, DB)];
    let agent = agent
        .services(&services)
        .env("SIDECAR_DISCOVERY", "docker,static")
        .env("DOCKER_URL", &engine.url());
    let agent = start(lab, agent, &services);
    let mut expected = BTreeMap::new();
    let mut expect_caller = |kind: &str, name: &str, total: usize| {
        expected.insert(format!("{} {}", json!(kind), json!(name)), json!(total));
        eventually("the callers have their names", SETTLED, || {
            let db = traffic(&agent, "db")?;
            let callers = db["callers"].as_array().into_iter().flatten();
            let totals = callers.map(|caller| {
                (
                    format!("{} {}", caller["kind"], caller["name"]),
                    caller["total"].clone(),
                )
            });
            let is_exact = BTreeMap::from_iter(totals) == expected;
            is_exact.then_some(()).ok_or_else(|| db.to_string())
        });
    };
    let run = |name: &str, network: &str| {
        let options = format!(
            "run -d --name {name} --network {network} -l ServiceName={name} -l SidecarDiscover=false {IMAGE} \
             /bin/busybox sleep 600"
        );
        engine.docker(&Vec::from_iter(options.split(' ')));
        engine.docker(&[
            "inspect",
            "-f",
            "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}",
            name,
        ])
    };
    let call_from = |name: &str, times: usize| {
        let script = format!("/bin/busybox wget -qO- http://{}/;", at(DB)).repeat(times);
        engine.docker(&["exec", name, "/bin/busybox", "sh", "-ec", &script]);
    };
    run("cron", "host");
    let address = run("job", "bridge");
    call_from("job", 1);
    expect_caller("service", "job", 1);
    call_from("job", 1);
    // The successor makes no call yet: those of its address stay with the container that has ended.
    engine.docker(&["rm", "-f", "job"]);
    assert_eq!(run("worker", "bridge"), address);
    expect_caller("service", "job", 2);
    call_from("worker", 3);
    expect_caller("service", "worker", 3);
    call_from("cron", 4);
    expect_caller("service", "cron", 4);
    call(host, DB, "/", 200, 5);
    expect_caller("host", &host.name, 5);
    expect_metric(&agent, "sidecar_kernel_connections_total", by_kernel);
}

#[test]
fn builtin_proxy_names_containers_in_bridges_and_in_the_network_of_the_host() {
    let lab = Lab::new(&["dock"]);
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_PROXY", "builtin");
    containers_are_named(&lab, agent, 0.0);
}

#[test]
fn kernel_names_containers_in_bridges_and_in_the_network_of_the_host() {
    let lab = Lab::new(&["dock"]);
    // The programs of the host stay with the built-in proxy.
    let group = Engine::control_group(&lab);
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_PROXY", "kernel")
        .env("SIDECAR_CGROUP", &group.display().to_string());
    containers_are_named(&lab, agent, 9.0);
}
