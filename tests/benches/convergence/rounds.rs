//! Rounds of the convergence bench and their result table.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use blackbox::{
    Agent, AgentBuilder, Answer, Engine, Host, IMAGE, Lab, Responder, Route, Status, eventually,
};
use serde_json::{Value, json};

/// Default of `CONVERGENCE_ROUNDS`.
const ROUNDS: usize = 30;
/// Polling interval, short compared with the milliseconds that are measured.
const PAUSE: Duration = Duration::from_millis(1);
const PATIENCE: Duration = Duration::from_secs(30);

const CONTAINER_PORT: u16 = 9500;
const CHECKED_PORT: u16 = 9501;
/// Port that is known before the container starts, so that the bench can poll for its first response.
const PUBLISHED_PORT: u16 = 18080;

fn rounds() -> usize {
    std::env::var("CONVERGENCE_ROUNDS").map_or(ROUNDS, |rounds| rounds.parse().expect("a number"))
}

pub(crate) fn run() {
    let lab = Lab::alone(&["dock", "file", "consumer"]);
    let engine = Engine::start(&lab, lab.host(0), "container\n");
    let service = Responder::start(lab.host(1), (Ipv4Addr::UNSPECIFIED, 8100).into());
    service.set("/", Answer::ok("static\n"));
    let agents = [
        AgentBuilder::new(&lab, 0)
            .env("SIDECAR_DISCOVERY", "docker")
            .env("DOCKER_URL", &engine.url())
            .start(),
        AgentBuilder::new(&lab, 1).services(&[checked(0)]).start(),
        AgentBuilder::new(&lab, 2).start(),
    ];
    eventually("all are members", PATIENCE, || {
        agents
            .iter()
            .try_for_each(|agent| agent.expect_members(&["dock", "file", "consumer"]))
    });

    let mut table = Table::default();
    containers(&lab, &engine, &mut table);
    health(&lab, &agents[1], &service, &mut table);
    table.print();
}

/// Starts and kills a container. Measures from its first answer on its own host to the first response at the service
/// port of another host, and from its last response to the end of the route on all hosts. Polling begins before the start on
/// all sides, because the return of the Docker client does not mark the moment.
fn containers(lab: &Lab, engine: &Engine, table: &mut Table) {
    let line = format!(
        "create --name web -p {PUBLISHED_PORT}:80 -l ServiceName=container -l ServicePort_80=9500 -l HealthCheck=HttpGet"
    );
    let check = "HealthCheckArgs=http://{{ host }}:{{ tcp 9500 }}/";
    engine.docker(&Vec::from_iter(line.split(' ').chain(["-l", check, IMAGE])));
    let (dock, consumer) = (lab.host(0), lab.host(2));
    let at = SocketAddr::from((dock.ip, PUBLISHED_PORT));
    let responds = || {
        dock.get(at, "/")
            .is_ok_and(|response| response.status == 200)
    };
    for _ in 0..rounds() {
        let (own, elsewhere) = thread::scope(|scope| {
            let own = scope.spawn(|| until(responds));
            let elsewhere = scope.spawn(|| until(|| open(consumer, CONTAINER_PORT)));
            engine.docker(&["start", "web"]);
            (joined(own), joined(elsewhere))
        });
        table.add(
            "container answers -> first answer on another host",
            elsewhere,
            own,
        );
        until(|| lab.hosts().iter().all(|host| open(host, CONTAINER_PORT)));
        let (own, everywhere) = thread::scope(|scope| {
            let own = scope.spawn(|| until(|| !responds()));
            let everywhere = scope.spawn(|| {
                until_all(lab.hosts(), |host| {
                    host.route(CONTAINER_PORT) == Route::Closed
                })
            });
            engine.docker(&["kill", "web"]);
            (joined(own), joined(everywhere))
        });
        table.add(
            "container stops answering -> route gone on all hosts",
            everywhere,
            own,
        );
    }
}

fn joined<T>(watcher: thread::ScopedJoinHandle<'_, T>) -> T {
    watcher.join().expect("watching does not panic")
}

/// Lets a check fail and pass again. Measures until the API of the instance's own host reports it, and until all hosts
/// route by it.
fn health(lab: &Lab, owner: &Agent, service: &Responder, table: &mut Table) {
    for round in 0..rounds() {
        let before = ids(owner);
        let targets = json!([checked(round + 1)]);
        lab.write("static-file.json", &targets.to_string());
        until(|| ids(owner).is_disjoint(&before) && !ids(owner).is_empty());
        until(|| lab.hosts().iter().all(|host| open(host, CHECKED_PORT)));
        service.set("/health", Answer::status(500));
        let flipped = Instant::now();
        let (checked, noticed, withdrawn) =
            turn(lab, owner, service, flipped, Status::Unhealthy, |host| {
                host.route(CHECKED_PORT) == Route::Closed
            });
        table.add(
            "check flips to failing -> route gone on all hosts",
            withdrawn,
            flipped,
        );
        table.add(
            "failing answer given -> route gone on all hosts",
            withdrawn,
            checked,
        );
        table.add(
            "owner's API says unhealthy -> route gone on all hosts",
            withdrawn,
            noticed,
        );

        service.set("/health", Answer::ok("fine"));
        let flipped = Instant::now();
        let (checked, _, offered) = turn(lab, owner, service, flipped, Status::Alive, |host| {
            open(host, CHECKED_PORT)
        });
        table.add(
            "passing answer given -> route back on all hosts",
            offered,
            checked,
        );
    }
}

/// The checked service. Each round uses another instance, because flap damping would delay one that fails repeatedly.
fn checked(round: usize) -> Value {
    json!({
        "Service": {
            "Name": "checked",
            "Ports": [
                { "Type": "tcp", "Port": 8100, "ServicePort": CHECKED_PORT },
                { "Type": "udp", "Port": 20_000 + round },
            ],
        },
        "Check": { "Type": "HttpGet", "Args": "http://127.0.0.1:8100/health" },
    })
}

/// IDs of the alive instances of the checked service.
fn ids(owner: &Agent) -> BTreeSet<String> {
    let instances = owner.instances("checked").unwrap_or_default();
    let alive = instances
        .into_iter()
        .filter(|instance| instance.status == Status::Alive);
    alive.map(|instance| instance.id).collect()
}

/// Times of the first check after the change, of the new status in the API of the instance's own host, and of the
/// moment when the condition held on all hosts.
fn turn(
    lab: &Lab,
    owner: &Agent,
    service: &Responder,
    flipped: Instant,
    status: Status,
    holds: impl Fn(&Host) -> bool + Sync,
) -> (Instant, Instant, Instant) {
    thread::scope(|scope| {
        let noticed = scope.spawn(|| {
            until(|| {
                // The instances of earlier rounds are tombstones.
                let instances = owner.instances("checked").unwrap_or_default();
                instances.iter().any(|instance| instance.status == status)
            })
        });
        let last = until_all(lab.hosts(), holds);
        let noticed = joined(noticed);
        let checks = service.request_times("/health");
        let checked = checks
            .into_iter()
            .find(|&at| at > flipped)
            .expect("a check came before the change");
        (checked, noticed, last)
    })
}

fn open(host: &Host, service_port: u16) -> bool {
    matches!(host.route(service_port), Route::Answer(_))
}

/// Polls all hosts at once, and returns the time at which the condition first held on the last of them.
fn until_all(hosts: &[Arc<Host>], holds: impl Fn(&Host) -> bool + Sync) -> Instant {
    thread::scope(|scope| {
        let watchers: Vec<_> = hosts
            .iter()
            .map(|host| scope.spawn(|| until(|| holds(host))))
            .collect();
        let times = watchers.into_iter().map(joined);
        times.max().expect("a lab has hosts")
    })
}

/// Polls until the condition holds, and returns that time.
fn until(holds: impl Fn() -> bool) -> Instant {
    let start = Instant::now();
    loop {
        if holds() {
            return Instant::now();
        }
        assert!(
            start.elapsed() < PATIENCE,
            "the condition does not hold within {PATIENCE:?}"
        );
        thread::sleep(PAUSE);
    }
}

/// Times by kind, in the order in which the kinds first occurred.
#[derive(Default)]
struct Table(Vec<(&'static str, Vec<Duration>)>);

impl Table {
    /// Two polling threads may observe simultaneous events in the wrong order. That counts as zero.
    fn add(&mut self, title: &'static str, then: Instant, since: Instant) {
        let time = then.saturating_duration_since(since);
        match self.0.iter_mut().find(|(name, _)| *name == title) {
            Some((_, times)) => times.push(time),
            None => self.0.push((title, vec![time])),
        }
    }

    #[expect(clippy::print_stdout, reason = "a bench prints its figures")]
    fn print(mut self) {
        println!(
            "{:<56} {:>6} {:>9} {:>9} {:>9}",
            "", "rounds", "p50 ms", "p99 ms", "max ms"
        );
        for (title, times) in &mut self.0 {
            times.sort();
            let at = |percent: usize| {
                let rank = (times.len() * percent).div_ceil(100).max(1);
                times[rank - 1].as_secs_f64() * 1000.0
            };
            println!(
                "{title:<56} {:>6} {:>9.1} {:>9.1} {:>9.1}",
                times.len(),
                at(50),
                at(99),
                at(100)
            );
        }
    }
}
