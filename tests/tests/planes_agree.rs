//! Equivalence of the data planes: the same records lead to the same instances on every plane.
//!
//! One table has the expected result at each ServicePort: first with the older instances only, then with all, then
//! after changes. Each plane runs it with an agent of its own. The documented differences of a plane are in the field
//! `unlike` of [`PLANES`], and are tested like the rest.
//!
//! Instances respond with the address at which they were reached, so the table lists addresses.

mod clients;
mod owner;
mod table;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Bootstrap, Envoy, EventStream, GOSSIP_PORT, Haproxy, Host, Lab,
    LegacyPeer, LegacyPort, Network, PROXY_IP, Status, Timing, envoy_status, eventually,
    haproxy_status,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use clients::*;
use table::*;

/// Timeout for the expected results of a step. The machine may be busy.
const SETTLED: Duration = Duration::from_secs(30);
const JOINED: Duration = Duration::from_secs(10);
/// Requests per unit of share at a port.
const TURNS: usize = 10;
/// Steps in order. The agent starts with the first.
const STEPS: [&str; 3] = ["the elders", "everybody", "after the changes"];

/// Program next to an agent.
#[expect(dead_code, reason = "kept as long as the agent runs")]
enum Companion {
    None,
    Haproxy(Haproxy),
    Envoy(Envoy),
}

/// A data plane. To test another one, add it to [`PLANES`].
struct Plane {
    name: &'static str,
    /// Configures an agent to use it.
    configure: for<'lab> fn(&'lab Lab, AgentBuilder<'lab>) -> (AgentBuilder<'lab>, Companion),
    /// Checks that this plane carries traffic.
    carries: fn(&Agent) -> Result<(), String>,
    /// Whether it prefers endpoints with a low latency, so that shares vary on a busy machine.
    by_latency: bool,
    /// Documented differences: step, ServicePort and expected result.
    unlike: fn() -> Vec<(usize, u16, Meets)>,
}

const PLANES: [Plane; 5] = [
    Plane {
        name: "builtin",
        by_latency: true,
        configure: |_, agent| (agent.env("SIDECAR_PROXY", "builtin"), Companion::None),
        carries: |agent| {
            let listening = agent.metrics("sidecar_proxy_listening")?;
            is(listening.values().any(|it| *it > 0.0), "it listens nowhere")
        },
        unlike: Vec::new,
    },
    Plane {
        name: "kernel",
        // HTTP requests go through the built-in proxy.
        by_latency: true,
        configure: |lab, agent| {
            let group = lab.host(0).control_group().display().to_string();
            let agent = agent.env("SIDECAR_PROXY", "kernel");
            (agent.env("SIDECAR_CGROUP", &group), Companion::None)
        },
        carries: |agent| {
            let answer = agent.api("/api/v2/local").map_err(|it| it.to_string())?;
            let local: Value = serde_json::from_str(&answer.body).map_err(|it| it.to_string())?;
            let kernel = &local["kernel"];
            let by_sockets = kernel["mechanism"] == "sockets";
            is(
                by_sockets && kernel["services"].as_u64() >= Some(6),
                &kernel.to_string(),
            )
        },
        unlike: Vec::new,
    },
    Plane {
        name: "envoy",
        by_latency: false,
        configure: |lab, agent| {
            let envoy = Envoy::start(lab, 0, &Bootstrap::ours());
            let agent = agent.env("SIDECAR_PROXY", "envoy");
            (agent, Companion::Envoy(envoy))
        },
        carries: envoy_carries,
        unlike: Vec::new,
    },
    Plane {
        name: "haproxy",
        by_latency: false,
        configure: |lab, agent| {
            let files = Haproxy::new(lab, "run");
            let agent = agent
                .env("SIDECAR_PROXY", "haproxy")
                .env("SIDECAR_HAPROXY_PORTS", "10000-10099")
                .env("SIDECAR_HAPROXY_POOLS", "64,64")
                .env("SIDECAR_HAPROXY_DIR", &files.dir().display().to_string());
            (agent, Companion::Haproxy(files))
        },
        carries: haproxy_carries,
        unlike: Vec::new,
    },
    Plane {
        name: "haproxy classic",
        by_latency: false,
        configure: |lab, agent| {
            let files = Haproxy::new(lab, "classic");
            (files.driven_by(agent), Companion::Haproxy(files))
        },
        carries: haproxy_carries,
        // A template gets one address per instance for each port of its service.
        unlike: || {
            let shares = [(near(8024), 2), (far(8024), 1)];
            let several = |mode, port| (1, port, answers(mode, &shares));
            let [twins, siblings] = [
                several(Mode::Http, SHARED[0]),
                several(Mode::Tcp, SHARED[1]),
            ];
            let part = (1, PARTLY[0], answers(Mode::Http, &[(near(8022), 1)]));
            let first = |step| (step, DOUBLE, answers(Mode::Tcp, &[(near(8026), 1)]));
            vec![twins, siblings, part, first(0), first(1), first(2)]
        },
    },
];

fn envoy_carries(agent: &Agent) -> Result<(), String> {
    let status = envoy_status(agent)?;
    let stream = &status["streams"][0];
    is(stream["settled"] == true, &status.to_string())
}

fn haproxy_carries(agent: &Agent) -> Result<(), String> {
    let status = haproxy_status(agent)?;
    is(status["state"] == "applied", &status.to_string())
}

fn is(holds: bool, otherwise: &str) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| otherwise.to_owned())
}

/// Checks the result at a port.
fn expect_port(plane: &Plane, host: &Host, port: u16, expected: &Meets) -> Result<(), String> {
    let mut counts = BTreeMap::<Met, usize>::new();
    let mut ask = |mode, times| {
        let asked = || Met::at(host, port, mode);
        let met: Vec<Met> = if mode == Mode::Ws {
            // In parallel, because Envoy takes a second to close an upgraded connection.
            thread::scope(|scope| {
                let asked: Vec<_> = (0..times).map(|_| scope.spawn(asked)).collect();
                let met = asked.into_iter().map(|it| it.join());
                met.map(|it| it.expect("it only asks")).collect()
            })
        } else {
            (0..times).map(|_| asked()).collect()
        };
        for it in met {
            *counts.entry(it).or_default() += 1;
        }
    };
    let agrees = match expected {
        Meets::Closed | Meets::InVain => {
            ask(Mode::Http, 2);
            let mut met = counts.keys();
            met.all(|it| matches!(it, Met::Closed | Met::Unavailable))
        }
        Meets::Unavailable => {
            ask(Mode::Http, 2);
            counts.keys().eq([&Met::Unavailable])
        }
        Meets::Answers(mode, shares) => {
            ask(*mode, TURNS * shares.values().sum::<usize>());
            let is_share = |(address, share): (&SocketAddr, &usize)| {
                let count = counts.get(&Met::Instance(*address)).copied();
                if plane.by_latency {
                    return count.is_some();
                }
                // Tolerance for the connections of other checks.
                let wanted = TURNS * share;
                let slack = TURNS / 5;
                (wanted - slack..=wanted + slack).contains(&count.unwrap_or_default())
            };
            shares.len() == counts.len() && shares.iter().all(is_share)
        }
    };
    if !agrees {
        return Err(format!("expected {expected:?}, seen {counts:?}"));
    }
    Ok(())
}

/// Checks that HTTP ports forward nothing but requests. Tests all ports in parallel, because Envoy takes a second to
/// close such a connection.
fn expect_requests_alone(host: &Host, meets: &BTreeMap<u16, Meets>) -> Result<(), String> {
    let read = |it: &Meets| matches!(it, Meets::Answers(Mode::Http | Mode::Ws, _));
    let ports = meets
        .iter()
        .filter(|(_, it)| read(it))
        .map(|(port, _)| *port);
    thread::scope(|scope| {
        let asked: Vec<_> = ports
            .map(|port| (port, scope.spawn(move || Met::at(host, port, Mode::Tcp))))
            .collect();
        for (port, met) in asked {
            let met = met
                .join()
                .map_err(|_| format!("port {port} cannot be asked"))?;
            if let Met::Instance(address) = met {
                return Err(format!("port {port}: {address} gets what is no request"));
            }
        }
        Ok(())
    })
}

/// Routes in the agent's API.
fn routes(agent: &Agent) -> Result<Value, String> {
    let answer = agent.api("/api/v2/routes").map_err(|it| it.to_string())?;
    let mut said: Value = serde_json::from_str(&answer.body).map_err(|it| it.to_string())?;
    // The number of changes differs between agents.
    said["version"].take();
    Ok(said)
}

/// Checks that the agent's routes match the table.
fn expect_routes(
    routes: &Value,
    meets: &BTreeMap<u16, Meets>,
    step: usize,
    cases: &[Case],
) -> Result<(), String> {
    let list = |name: &str| routes[name].as_array().cloned().unwrap_or_default();
    let port = |it: &Value| {
        it["service_port"]
            .as_u64()
            .and_then(|it| u16::try_from(it).ok())
    };
    let routed: BTreeSet<_> = list("routes").iter().filter_map(port).collect();
    let is_listed = |it: &Meets| !matches!(it, Meets::Closed | Meets::Unavailable);
    let open = meets.iter().filter(|(_, it)| is_listed(it));
    let open: BTreeSet<_> = open.map(|(port, _)| *port).collect();
    if routed != open {
        return Err(format!("routes are said to be {routed:?}, not {open:?}"));
    }
    let excluded: BTreeSet<_> = list("excluded")
        .iter()
        .map(|it| {
            let text = |name: &str| it[name].as_str().unwrap_or_default().to_owned();
            (
                port(it).unwrap_or_default(),
                text("service"),
                text("reason"),
            )
        })
        .collect();
    let wanted = cases.iter().flat_map(|it| &it.steps[step].excluded);
    let wanted: BTreeSet<_> = wanted
        .map(|(port, service, reason)| (*port, (*service).to_owned(), (*reason).to_owned()))
        .collect();
    if excluded != wanted {
        return Err(format!(
            "said to be excluded are {excluded:?}, not {wanted:?}"
        ));
    }
    Ok(())
}

/// Runs the table on a plane. Returns the agent's routes after each step.
fn run(plane: &Plane, cases: &[Case]) -> Vec<Value> {
    let lab = Lab::new(&HOSTS);
    for (number, host) in lab.hosts().iter().enumerate() {
        let address = format!("fd00:88::{}/64", number + 1);
        host.said(&["ip", "address", "add", &address, "dev", "eth0", "nodad"]);
    }
    let targets = cases
        .iter()
        .flat_map(|it| &it.steps)
        .flat_map(|it| &it.targets);
    let mut listening: BTreeSet<_> = targets.flat_map(|it| &it.ports).map(|it| it.at).collect();
    listening.insert(legacy(8017));
    listening.retain(|at| at.ip() != PROXY_IP);
    for at in listening {
        answer_at(host_of(&lab, at), at);
    }
    let network = Network::Host(Arc::clone(lab.host(2)));
    let mut peer = LegacyPeer::start(network, "lab", Timing::GO);
    announce_legacy(&mut peer);

    let file = |step: usize| -> Vec<Value> {
        let targets = cases.iter().flat_map(|it| &it.steps[step].targets);
        targets.map(Target::json).collect()
    };
    let builder = AgentBuilder::new(&lab, 0)
        .without("SIDECAR_SEEDS")
        .services(&file(0));
    let (builder, _companion) = (plane.configure)(&lab, builder);
    let mut agent = builder.start();
    let seed = (lab.host(0).ip, GOSSIP_PORT).into();
    eventually("the legacy peer joins", JOINED, || peer.join(seed));

    let steps = STEPS.iter().enumerate().map(|(step, title)| {
        if step > 0 {
            lab.write(FILE, &Value::from(file(step)).to_string());
            agent.signal(Signal::HUP);
        }
        let what = format!("with {} for {title} the table is right", plane.name);
        eventually(&what, SETTLED, || {
            let said = expect_step(plane, &agent, cases, step)?;
            (plane.carries)(&agent)?;
            Ok(said)
        })
    });
    let said = steps.collect();
    let path = "/api/v2/events?topics=traffic";
    let listening = agent.host.events(agent.api_address(), path, &[]);
    let mut events = listening.expect("the agent tells events");
    assert_eq!(events.next(SETTLED).name, "hello");
    let what = format!("what {} carries is told", plane.name);
    eventually(&what, SETTLED, || {
        expect_figures(&agent.host, &mut events, cases, STEPS.len() - 1)
    });
    owner::keeps_its_port(plane, &lab, &mut agent, &file(STEPS.len() - 1));
    said
}

/// Checks the agent's traffic metrics: requests at each port with a response, and latencies for HTTP.
fn expect_figures(
    host: &Host,
    events: &mut EventStream,
    cases: &[Case],
    step: usize,
) -> Result<(), String> {
    let told = events.next(SETTLED).json();
    if told["trouble"] != Value::Null {
        return Err(told["trouble"].to_string());
    }
    let ports = told["ports"].as_array().ok_or("no ports")?;
    let mut lacking = None;
    for (port, expected) in cases.iter().flat_map(|it| &it.steps[step].meets) {
        let Meets::Answers(mode, _) = expected else {
            continue;
        };
        let of_port = ports.iter().find(|it| it["service_port"] == *port);
        let of_port = of_port.ok_or_else(|| format!("no figures of port {port}"))?;
        let endpoints = of_port["endpoints"].as_array().ok_or("no endpoints")?;
        let count = |it: &Value| it["requests_total"].as_u64().unwrap_or_default();
        let carried: u64 = endpoints.iter().map(count).sum();
        let is_timed = *mode != Mode::Http || of_port["sum_ms"].is_number();
        if carried < TURNS as u64 || !is_timed {
            lacking = Some(format!("port {port}: {of_port}"));
            // An HAProxy that was reloaded meanwhile has reset its counters.
            for _ in 0..TURNS {
                Met::at(host, *port, *mode);
            }
        }
    }
    lacking.map_or(Ok(()), Err)
}

/// Checks all results of a step.
fn expect_step(plane: &Plane, agent: &Agent, cases: &[Case], step: usize) -> Result<Value, String> {
    let unlike = (plane.unlike)();
    let mut all = BTreeMap::new();
    for case in cases {
        for (port, expected) in &case.steps[step].meets {
            let own = unlike.iter().find(|it| (it.0, it.1) == (step, *port));
            let own = own.map_or(expected, |it| &it.2);
            expect_port(plane, &agent.host, *port, own)
                .map_err(|error| format!("{}: port {port} ({}): {error}", plane.name, case.what))?;
            all.insert(*port, expected.clone());
        }
    }
    expect_requests_alone(&agent.host, &all).map_err(|error| format!("{}: {error}", plane.name))?;
    let said = routes(agent)?;
    expect_routes(&said, &all, step, cases).map_err(|error| format!("{}: {error}", plane.name))?;
    Ok(said)
}

#[test]
fn all_data_planes_route_the_same_records_identically() {
    let cases = table();
    // The planes run in parallel, because most of the time is spent on timeouts.
    let said = thread::scope(|scope| {
        let running = PLANES.map(|plane| {
            let (name, cases) = (plane.name, &cases);
            (name, scope.spawn(move || run(&plane, cases)))
        });
        running.map(|(name, plane)| {
            let said = plane.join();
            (
                name,
                said.unwrap_or_else(|_| panic!("{name} failed, see above")),
            )
        })
    });
    let (first, rest) = said.split_first().expect("there are planes");
    for (name, routes) in rest {
        for (step, title) in STEPS.iter().enumerate() {
            assert_eq!(
                first.1[step], routes[step],
                "{} and {name} do not say the same for {title}",
                first.0
            );
        }
    }
}
