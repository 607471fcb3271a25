//! Equivalence of the data planes: the same records lead to the same instances on every plane.
//!
//! One table has the expected result at each service port: first with the older instances only,
//! then with all, then after changes. Each plane runs it with an agent of its own. The documented
//! differences of HAProxy's classic mode are in the table, too. The choice of owner, mode and
//! endpoints has its cases in the crate `routes`.
//!
//! Instances respond with the address at which they were reached, so the table lists addresses.

mod clients;
mod owner;
mod table;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    thread,
};

use blackbox::{
    Agent, GOSSIP_PORT, Host, Lab, LegacyPeer, PROXY_IP, Status, Timing, envoy_status,
    haproxy_status,
};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{cli, get_json},
    check::*,
    plane::*,
};
use clients::*;
use table::*;

/// Requests per unit of share at a port.
const TURNS: usize = 5;

/// Checks that the plane itself carries the traffic.
fn carries(plane: Plane, agent: &Agent) -> Check {
    match plane {
        Plane::Builtin => ensure(metric(agent, "sidecar_proxy_listening")? > 0.0, plane),
        Plane::Kernel => {
            let kernel = &get_json(agent, "/api/v2/local")?["kernel"];
            let has_services = kernel["services"].as_u64() >= Some(6);
            ensure(kernel["mechanism"] == "sockets" && has_services, kernel)
        }
        Plane::Runtime | Plane::Classic => equals(&haproxy_status(agent)?["state"], "applied"),
        Plane::Envoy => equals(&envoy_status(agent)?["streams"][0]["settled"], true),
    }
}

/// Maps items in parallel.
fn in_parallel<T: Send, U: Send>(
    items: impl IntoIterator<Item = T>,
    map: impl Fn(T) -> U + Sync,
) -> Vec<U> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(items.into_iter().map(|item| scope.spawn(|| map(item))));
        Vec::from_iter(threads.into_iter().map(|thread| thread.join().unwrap()))
    })
}

/// Checks the result at a port.
fn expect_port(plane: Plane, host: &Host, port: u16, expected: &Expected) -> Check {
    let (mode, count) = match expected {
        Expected::Shares(mode, shares) => (*mode, TURNS * shares.values().sum::<usize>()),
        _ => (Mode::Http, 2),
    };
    let call = |_| Outcome::of(host, port, mode);
    let outcomes = match mode {
        // Envoy takes a second to close an upgraded connection.
        Mode::Ws => in_parallel(0..count, call),
        _ => host.within(|| (0..count).map(|_| Outcome::here(port, mode)).collect()),
    };
    let mut counts = BTreeMap::<Outcome, usize>::new();
    for outcome in outcomes {
        *counts.entry(outcome).or_default() += 1;
    }
    let has_share = |(address, share): (&SocketAddr, &usize)| {
        // The built-in proxy, which also serves HTTP beside the kernel, prefers endpoints with a low latency.
        let by_latency = matches!(plane, Plane::Builtin | Plane::Kernel);
        let count = counts.get(&Outcome::Instance(*address));
        // The tolerance is for the connections of other checks.
        count.is_some_and(|count| by_latency || count.abs_diff(TURNS * share) <= 1)
    };
    let is_refusal = |outcome: &Outcome| matches!(outcome, Outcome::Closed | Outcome::Unavailable);
    let agrees = match expected {
        Expected::Closed | Expected::Unreachable => counts.keys().all(is_refusal),
        Expected::Unavailable => counts.keys().eq([&Outcome::Unavailable]),
        Expected::Shares(_, shares) => shares.len() == counts.len() && shares.iter().all(has_share),
    };
    ensure(agrees, format_args!("{counts:?}, not {expected:?}"))
}

/// Routes in the agent's API.
fn routes(agent: &Agent) -> Check<Value> {
    let mut routes = get_json(agent, "/api/v2/routes")?;
    // The number of changes differs between agents.
    routes["version"].take();
    Ok(routes)
}

/// Values of these fields for each element of a list, as JSON.
fn columns(list: &Value, fields: &[&str]) -> BTreeSet<String> {
    let row = |row: &Value| Value::from_iter(fields.iter().map(|field| row[field].clone()));
    let rows = list.as_array().into_iter().flatten();
    rows.map(|element| row(element).to_string()).collect()
}

fn exclusions(routes: &Value) -> BTreeSet<String> {
    columns(&routes["excluded"], &["service_port", "service", "reason"])
}

/// Waits for all results of a step, and returns the agent's routes.
fn expect_step(plane: Plane, agent: &Agent, step: &Step, previous: &Step) -> Value {
    let host = &agent.host;
    // Ports that change come first, so that the others are checked after the change.
    let mut ports = Vec::from_iter(&step.ports);
    ports.sort_by_key(|(port, expected)| previous.ports.get(port) == Some(expected));
    for (port, expected) in ports {
        let classic = step.classic.get(port).filter(|_| plane == Plane::Classic);
        wait(&format!("{plane:?} has the table's port {port}"), || {
            expect_port(plane, host, *port, classic.unwrap_or(expected))
        });
    }
    let ports_where = |condition: fn(&Expected) -> bool| {
        let ports = step.ports.iter();
        ports.filter_map(move |(port, expected)| condition(expected).then_some(*port))
    };
    let http = |expected: &_| matches!(expected, Expected::Shares(Mode::Http | Mode::Ws, _));
    wait(
        &format!("{plane:?} forwards only requests at HTTP ports"),
        || {
            // In parallel, because Envoy takes a second to close such a connection.
            let outcomes =
                in_parallel(ports_where(http), |port| Outcome::of(host, port, Mode::Tcp));
            let is_forwarded = |outcome: &_| matches!(outcome, Outcome::Instance(_));
            ensure(!outcomes.iter().any(is_forwarded), &outcomes)
        },
    );
    let routed =
        ports_where(|expected| !matches!(expected, Expected::Closed | Expected::Unavailable));
    let routed = BTreeSet::from_iter(routed.map(|port| json!([port]).to_string()));
    wait(&format!("{plane:?} has the table's routes"), || {
        let routes = routes(agent)?;
        equals(&columns(&routes["routes"], &["service_port"]), &routed)?;
        equals(&exclusions(&routes), &step.excluded)?;
        carries(plane, agent).map(|()| routes)
    })
}

/// Waits for the agent's traffic events: requests at each port with instances, and latencies for HTTP.
fn expect_traffic(plane: Plane, agent: &Agent, step: &Step) {
    let path = "/api/v2/events?topics=traffic";
    let mut events = agent.host.events(agent.api_address(), path, &[]).unwrap();
    assert_eq!(events.next(WAIT_TIMEOUT).name, "hello");
    wait(&format!("{plane:?} reports its traffic"), || {
        let event = events.next(WAIT_TIMEOUT).json();
        equals(&event["trouble"], &Value::Null)?;
        let ports = event["ports"].as_array().ok_or("no ports")?;
        let mut lacking = Vec::new();
        for (port, expected) in &step.ports {
            let Expected::Shares(mode, _) = expected else {
                continue;
            };
            let figures = ports
                .iter()
                .find(|figures| figures["service_port"] == *port);
            let figures = figures.ok_or_else(|| format!("no figures of port {port}"))?;
            let endpoints = figures["endpoints"].as_array().into_iter().flatten();
            let requests = endpoints.filter_map(|endpoint| endpoint["requests_total"].as_u64());
            let is_timed = *mode != Mode::Http || figures["sum_ms"].is_number();
            if requests.sum::<u64>() < TURNS as u64 || !is_timed {
                lacking.push(figures);
                // An HAProxy that was reloaded meanwhile has reset its counters.
                in_parallel(0..TURNS, |_| Outcome::of(&agent.host, *port, *mode));
            }
        }
        ensure(lacking.is_empty(), lacking)
    });
}

/// Runs the table on a plane. Returns the agent's routes after each step.
fn run(plane: Plane, steps: &[Step; 3]) -> Vec<Value> {
    let lab = Lab::new(&HOSTS);
    for (host, number) in lab.hosts().iter().zip(1..) {
        execute(
            host,
            &format!("ip address add fd00:88::{number}/64 dev eth0 nodad"),
        )
        .unwrap();
    }
    let addresses = steps
        .iter()
        .flat_map(|step| &step.targets)
        .flat_map(addresses);
    for address in BTreeSet::from_iter(addresses.chain([legacy(8017)])) {
        serve_at(&lab, address);
    }
    let mut peer = LegacyPeer::start(Arc::clone(lab.host(2)), "lab", Timing::GO);
    announce_legacy(&mut peer);

    let proxy = plane.on(&lab, 0);
    let agent = proxy.agent(&steps[0].targets).first_host();
    let mut agent = agent.env("SIDECAR_HAPROXY_POOLS", "64,64").start();
    let seed = (agent.host.ip, GOSSIP_PORT).into();
    wait("the legacy peer joins", || peer.join(seed));
    let mut routes = vec![expect_step(plane, &agent, &steps[0], &Step::default())];
    for (previous, step) in steps.iter().zip(&steps[1..]) {
        announce(&lab, &mut agent, &step.targets);
        routes.push(expect_step(plane, &agent, step, previous));
    }
    expect_traffic(plane, &agent, &steps[2]);
    owner::keeps_its_port(plane, &lab, &mut agent);
    routes
}

#[test]
fn all_data_planes_route_the_same_records_identically() {
    let steps = table();
    // The planes run in parallel, because most of the time is spent on timeouts.
    let routes = in_parallel(Plane::ALL, |plane| run(plane, &steps));
    for (plane, of_plane) in Plane::ALL.iter().zip(&routes) {
        assert_eq!(*of_plane, routes[0], "{plane:?}");
    }
}
