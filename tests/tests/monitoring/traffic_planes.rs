//! Calls that HAProxy, Envoy and the kernel contribute to the traffic of the cluster, and the names of calling containers.

use std::{collections::BTreeMap, thread};

use blackbox::{
    Agent, AgentBuilder, DockerDaemon, Host, IMAGE, Lab, MockResponse, PROXY_IP, Responder, Status,
};
use serde_json::{Value, json};

use crate::fixtures::{agent::get_json, check::*, plane::*};

/// Ports of the instances: one that answers, and one that refuses connections.
const OPEN: u16 = 8300;
const CLOSED: u16 = 8301;
/// Service ports.
const WEB: u16 = 10_000;
const DB: u16 = 10_001;
const BROKEN_WEB: u16 = 10_002;
const BROKEN_DB: u16 = 10_003;
const VACANT: u16 = 10_004;
const PROBE: u16 = 10_005;
const SHOP: u16 = 10_006;

/// Sends requests, each on a connection of its own.
fn call(host: &Host, port: u16, path: &str, status: u16, times: usize) {
    for _ in 0..times {
        let response = host.get_with_timeout(proxied(port), path, WAIT_TIMEOUT);
        assert_eq!(response.unwrap().status, status);
    }
}

/// Traffic of a service in the last hour.
fn traffic(agent: &Agent, service: &str) -> Check<Value> {
    let document = get_json(agent, "/api/v2/traffic?window=1h")?;
    let mut services = document["services"].as_array().into_iter().flatten();
    let traffic = services.find(|traffic| traffic["name"] == service).cloned();
    traffic.ok_or_else(|| format!("no {service} in {document}"))
}

/// Waits for total, errors and open connections of services.
fn expect_figures(agent: &Agent, expected: &[(&str, [u64; 3])]) {
    wait("the figures are exact", || {
        expected.iter().try_for_each(|(service, figures)| {
            let traffic = traffic(agent, service)?;
            let actual = ["total", "errors", "open"].map(|field| traffic[field].as_u64());
            equals((service, actual), (service, figures.map(Some)))
        })
    });
}

/// Replaces the services, adds a probe at this port, and waits until the data plane counts calls to it. The others have
/// their routes by then.
fn serve(lab: &Lab, agent: &mut Agent, services: &[Value], port: u16) {
    let probe = format!("probe-{port}");
    announce(
        lab,
        agent,
        &[services, &[target(&probe, "tcp", OPEN, port)]].concat(),
    );
    wait("calls are counted", || {
        agent.host.get(proxied(port), "/").map_err(describe)?;
        traffic(agent, &probe)
    });
}

/// Starts an agent with these services in its static file. Waits until they have their states and their calls are counted.
fn start(lab: &Lab, agent: AgentBuilder<'_>, services: &[Value]) -> Agent {
    let mut agent = agent.start();
    wait_ready(&agent);
    for service in services {
        let name = service["Service"]["Name"].as_str().unwrap();
        let status = match name {
            "vacant" => Status::Unhealthy,
            _ => Status::Alive,
        };
        wait(name, || {
            agent.expect_instances(name, &[(&agent.host.name, status)])
        });
    }
    serve(lab, &mut agent, services, PROBE);
    agent
}

/// Calls services in all conditions through a proxy. Returns the agent and the instance of the services.
fn proxy_counts_each_call_once(lab: &Lab, proxy: &Proxy<'_>) -> (Agent, Responder) {
    let (host, responder) = (lab.host(0), Responder::start(lab.host(0), any(OPEN)));
    responder.set("/fail", MockResponse::status(500));
    let failing = format!("http://127.0.0.1:{OPEN}/fail");
    let services = [
        target("web", "http", OPEN, WEB),
        target("db", "tcp", OPEN, DB),
        target("broken-web", "http", CLOSED, BROKEN_WEB),
        target("broken-db", "tcp", CLOSED, BROKEN_DB),
        checked(target("vacant", "http", OPEN, VACANT), &failing),
    ];
    let agent = start(lab, proxy.agent(&services), &services);
    let _pool = [(); 2].map(|()| host.connect(proxied(DB)).unwrap());
    // HAProxy retries a connection for three seconds.
    thread::scope(|scope| {
        scope.spawn(|| call(host, BROKEN_WEB, "/", 503, 1));
        scope.spawn(|| {
            host.get_with_timeout(proxied(BROKEN_DB), "/", WAIT_TIMEOUT)
                .unwrap_err()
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
    let [web, db] = ["web", "db"].map(|name| wait(name, || traffic(&agent, name)));
    assert_eq!([&web["unit"], &db["unit"]], ["requests", "connections"]);
    assert_eq!(web["callers"][0]["kind"], "unknown");
    (agent, responder)
}

/// Replaces `web` by `shop`, which gets its pool or causes a reload, and then restarts HAProxy.
fn haproxy_counts_through_changes(mode: Plane) {
    let lab = Lab::new(&["solo"]);
    let (host, proxy) = (lab.host(0), mode.on(&lab, 0));
    let (mut agent, _responder) = proxy_counts_each_call_once(&lab, &proxy);
    call(host, WEB, "/", 200, 4);
    serve(&lab, &mut agent, &[], PROBE + 10);
    let shop = [target("shop", "http", OPEN, SHOP)];
    serve(&lab, &mut agent, &shop, PROBE + 11);
    call(host, SHOP, "/", 200, 7);
    expect_figures(&agent, &[("web", [29, 5, 0]), ("shop", [7, 0, 0])]);
    proxy.haproxy().kill();
    serve(&lab, &mut agent, &shop, PROBE + 12);
    call(host, SHOP, "/", 200, 9);
    expect_figures(&agent, &[("web", [29, 5, 0]), ("shop", [16, 0, 0])]);
}

#[test]
fn runtime_mode_counts_calls_through_pool_reuse_and_restart() {
    haproxy_counts_through_changes(Plane::Runtime);
}

#[test]
fn classic_mode_counts_calls_through_reloads_and_restart() {
    haproxy_counts_through_changes(Plane::Classic);
}

#[test]
fn envoy_counts_each_call_once_with_its_time() {
    let lab = Lab::new(&["solo"]);
    let proxy = Plane::Envoy.on(&lab, 0);
    let (agent, _responder) = proxy_counts_each_call_once(&lab, &proxy);
    wait("all requests have a time", || {
        let web = traffic(&agent, "web")?;
        ensure(
            web["timed_share"] == 1.0 && web["p50_ms"].as_f64() > Some(0.0),
            web,
        )
    });
}

#[test]
fn kernel_counts_each_call_once_through_an_agent_restart() {
    let lab = Lab::new(&["solo"]);
    let (host, agent) = (lab.host(0), AgentBuilder::new(&lab, 0).kernel());
    let _servers = (Responder::start(host, any(OPEN)), host.bind_udp(any(OPEN)));
    let services = [
        target("web", "http", OPEN, WEB),
        target("db", "tcp", OPEN, DB),
        udp_target("log", OPEN, DB),
    ];
    let mut agent = start(&lab, agent.services(&services), &services);
    wait("the kernel has the routes", || {
        equals(metric(&agent, "sidecar_kernel_services ")?, 3.0)
    });
    let mut pool = Vec::from([(); 3].map(|()| host.connect(proxied(DB)).unwrap()));
    let source = pool[0].local_addr().unwrap().ip();
    assert_ne!(source, PROXY_IP, "the connection is not direct");
    call(host, DB, "/", 200, 10);
    // The built-in proxy serves HTTP.
    call(host, WEB, "/", 200, 4);
    let sender = host.bind_udp(any(0));
    for _ in 0..5 {
        sender.send_to(b"line", proxied(DB)).unwrap();
    }
    let expected = [("db", [13, 0, 3]), ("web", [4, 0, 0]), ("log", [1, 0, 0])];
    expect_figures(&agent, &expected);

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
    let (host, _responder) = (lab.host(0), Responder::start(lab.host(0), any(OPEN)));
    let daemon = DockerDaemon::start(lab, host, "");
    let services = [target("db", "tcp", OPEN, DB)];
    let agent = agent
        .services(&services)
        .env("SIDECAR_DISCOVERY", "docker,static")
        .env("DOCKER_URL", &daemon.url());
    let agent = start(lab, agent, &services);
    let mut expected = BTreeMap::new();
    let mut expect_callers = |callers: &[(&str, &str, u64)]| {
        for (kind, name, total) in callers {
            expected.insert(json!([kind, name]).to_string(), Some(*total));
        }
        wait("the callers have their names", || {
            let db = traffic(&agent, "db")?;
            let callers = db["callers"].as_array().into_iter().flatten();
            let key = |caller: &Value| json!([caller["kind"], caller["name"]]).to_string();
            let totals = callers.map(|caller| (key(caller), caller["total"].as_u64()));
            equals(&BTreeMap::from_iter(totals), &expected)
        });
    };
    let run = |name: &str, network: &str| {
        let options = format!(
            "run -d --name {name} --network {network} -l ServiceName={name} -l SidecarDiscover=false {IMAGE} \
             /bin/busybox sleep 600"
        );
        daemon.docker(&Vec::from_iter(options.split(' ')));
        let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        daemon.docker(&["inspect", "-f", address, name])
    };
    let call_from = |name: &str, times: usize| {
        let script = format!("/bin/busybox wget -qO- http://{}/;", proxied(DB)).repeat(times);
        daemon.docker(&["exec", name, "/bin/busybox", "sh", "-ec", &script]);
    };
    run("cron", "host");
    let address = run("job", "bridge");
    call_from("job", 1);
    expect_callers(&[("service", "job", 1)]);
    call_from("job", 1);
    // The successor makes no call yet: those of its address stay with the container that has ended.
    daemon.docker(&["rm", "-f", "job"]);
    assert_eq!(run("worker", "bridge"), address);
    expect_callers(&[("service", "job", 2)]);
    call_from("worker", 3);
    expect_callers(&[("service", "worker", 3)]);
    call_from("cron", 4);
    expect_callers(&[("service", "cron", 4)]);
    call(host, DB, "/", 200, 5);
    expect_callers(&[("host", &host.name, 5)]);
    // No reading lies between these jobs, which get one address in turn.
    for (number, service) in ["dump", "upload", "dump", "upload"].iter().enumerate() {
        let name = format!("{service}-{number}");
        let job = format!(
            "run -d --name {name} -l ServiceName={service} -p 80 -l HealthCheck=AlwaysSuccessful {IMAGE} \
             /bin/busybox sleep 600"
        );
        let id = daemon.docker(&Vec::from_iter(job.split(' ')));
        call_from(&name, 1);
        // A container that ends before the agent has listed it counts as the host.
        wait("the agent has listed the job", || {
            let catalog = get_json(&agent, "/api/services.json")?.to_string();
            ensure(catalog.contains(&id[..12]), catalog)
        });
        daemon.docker(&["rm", "-f", &name]);
    }
    expect_callers(&[("service", "dump", 2), ("service", "upload", 2)]);
    wait("the kernel counts its connections", || {
        equals(
            metric(&agent, "sidecar_kernel_connections_total")?,
            by_kernel,
        )
    });
}

#[test]
fn builtin_proxy_names_callers_in_bridge_and_host_networks() {
    let lab = Lab::new(&["dock"]);
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_PROXY", "builtin");
    containers_are_named(&lab, agent, 0.0);
}

#[test]
fn kernel_names_callers_in_bridge_and_host_networks() {
    let lab = Lab::new(&["dock"]);
    // The programs of the host stay with the built-in proxy.
    let group = DockerDaemon::control_group(&lab);
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_PROXY", "kernel")
        .env("SIDECAR_CGROUP", &group.display().to_string());
    containers_are_named(&lab, agent, 13.0);
}
