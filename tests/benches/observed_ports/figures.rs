//! The containers under test, and their figures.

use std::{
    net::{IpAddr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use blackbox::{Engine, IMAGE, Lab, ProjectDirectory, eventually, sidecar, usage};

const ROUNDS: u16 = 15;
const CONTAINERS: usize = 100;
/// Time after which a container is no longer new.
const START_PERIOD: Duration = Duration::from_secs(62);
/// A multiple of the intervals of polls, checks and listings.
const IDLE_TIME: Duration = Duration::from_secs(120);
const TIMEOUT: Duration = Duration::from_secs(40);
const PAUSE: Duration = Duration::from_millis(5);

pub(crate) fn run() {
    delays();
    idle_cost();
}

fn delays() {
    let lab = Lab::new(&["front", "back"]);
    let engines = [0, 1].map(|host| Engine::start_newest(&lab, lab.host(host), "rows"));
    let projects = [0, 1].map(|host| ProjectDirectory::new(&lab, host, &engines[host], "shop"));
    let (key, seed) = (
        projects[0].types("sidecar keygen"),
        lab.host(0).ip.to_string(),
    );
    let agents = [0, 1].map(|host| {
        engines[host]
            .agent(&lab, host)
            .env("SIDECAR_GOSSIP_KEY", &key)
            .env("SIDECAR_SEEDS", &seed)
            .start()
    });
    let file = format!(
        "services:\n  web: {{ image: {IMAGE}, depends_on: [db] }}\n  db: {{ image: {IMAGE} }}\n"
    );
    for (host, service) in ["web", "db"].into_iter().enumerate() {
        eventually("the agent is ready", TIMEOUT, || {
            agents[host].expect_ready()
        });
        projects[host].write("compose.yaml", &file);
        projects[host].types(&format!(
            "sidecar compose {service} && docker compose up -d"
        ));
    }
    let started = Instant::now();
    let ips = [
        address(&engines[0], "SidecarStandIn"),
        address(&engines[1], "SidecarCompose"),
    ];
    let first_answer = |host: usize, port: u16| {
        let (address, start) = (SocketAddr::new(ips[host], port), Instant::now());
        while lab.host(host).get_patiently(address, "/", TIMEOUT).is_err() {
            assert!(start.elapsed() < TIMEOUT, "{address} does not answer");
            thread::sleep(PAUSE);
        }
        Instant::now()
    };
    // The hosts may not have met yet.
    first_answer(0, 80);
    let delay = |port: u16| {
        thread::scope(|scope| {
            scope.spawn(|| {
                engines[1].cli(&format!(
                    "exec shop-db-1 /bin/busybox httpd -h /www -p {port}"
                ))
            });
            let opened = first_answer(1, port);
            first_answer(0, port) - opened
        })
    };
    // Each port opens just after the poll that has found the one before, which is the worst case.
    for (title, age, first) in [
        ("in the first minute", Duration::ZERO, 3000),
        ("later", START_PERIOD, 4000),
    ] {
        thread::sleep(age.saturating_sub(started.elapsed()));
        let mut delays = Vec::from_iter((first..first + ROUNDS).map(delay));
        delays.sort();
        println!(
            "new port {title}: median {:.2?}, longest {:.2?}",
            delays[delays.len() / 2],
            delays[delays.len() - 1]
        );
    }
}

/// Address of the container that has `shop/db` in this label.
fn address(engine: &Engine, label: &str) -> IpAddr {
    let ids = engine.cli(&format!("ps -q --filter label={label}=shop/db"));
    let container = engine.inspect(ids.lines().next().unwrap());
    let ip = &container["NetworkSettings"]["Networks"]["shop_default"]["IPAddress"];
    ip.as_str().unwrap().parse().unwrap()
}

/// Compares an agent that sees the containers with one that does not. Both run the same checks.
fn idle_cost() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start_newest(&lab, lab.host(0), "");
    for number in 0..CONTAINERS {
        engine.run(
            &format!("idle{number}"),
            &format!("--stop-signal KILL -l SidecarCompose=shop/idle{number}"),
        );
    }
    thread::sleep(START_PERIOD);
    let script = format!(
        "#!/bin/sh\nexec unshare --pid --fork --kill-child --mount-proc '{}'\n",
        sidecar().display()
    );
    for (title, program) in [
        ("with", sidecar()),
        ("without", lab.script("agent", &script)),
    ] {
        let mut agent = engine
            .agent(&lab, 0)
            .env("SIDECAR_PROXY", "none")
            .program(&program)
            .start();
        eventually("the agent is ready", TIMEOUT, || agent.expect_ready());
        thread::sleep(IDLE_TIME / 8);
        let processes = lab.host(0).processes(&sidecar().display().to_string());
        let used = || {
            processes
                .iter()
                .map(|pid| usage::processor(pid.cast_unsigned()))
                .sum::<Duration>()
        };
        let before = used();
        thread::sleep(IDLE_TIME);
        let percent = 100.0 * (used() - before).div_duration_f64(IDLE_TIME);
        println!(
            "agent with {CONTAINERS} idle containers, {title} their /proc: {percent:.2} % of a processor"
        );
        agent.kill();
    }
}
