//! Time until every host routes by a change. Each program has three hosts: one with a daemon, one
//! with a static file, and one that only calls.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use blackbox::{
    Agent, AgentBuilder, DockerDaemon, Host, IMAGE, Lab, MockResponse, Responder, Route, Status,
    WAIT_TIMEOUT, builds, eventually,
};
use serde_json::{Value, json};

use super::{
    rounds::{scaled, turns},
    table::{Table, percentile},
};

const ROUNDS: usize = 30;
const HOSTS: usize = 3;
/// Polling interval, short compared with the milliseconds that are measured.
const PAUSE: Duration = Duration::from_millis(1);

const CONTAINER_PORT: u16 = 9500;
const CHECKED_PORT: u16 = 9501;
/// Port that is known before the container starts, so that the bench can poll for its first response.
const PUBLISHED_PORT: u16 = 18080;

/// The changes of a round.
const CHANGES: [&str; 3] = [
    "a container accepts requests → first response through another host",
    "a check fails → no host routes to it",
    "a container is killed → no host routes to it",
];

pub(super) fn run() {
    let builds = builds();
    let names = ["dock", "file", "caller", "dock2", "file2", "caller2"];
    let lab = Lab::exclusive(&names[..HOSTS * builds.len()]);
    let programs = builds.iter().map(|(_, program)| program).enumerate();
    let clusters = programs.map(|(index, program)| Cluster::start(&lab, HOSTS * index, program));
    let clusters = Vec::from_iter(clusters);
    let mut times = vec![Vec::new(); clusters.len()];
    for round in 0..scaled(ROUNDS) {
        for build in turns(round, clusters.len()) {
            let cluster = &clusters[build];
            let started = cluster.start_container();
            let killed = cluster.kill_container();
            times[build].push([started, cluster.fail_check(round), killed]);
        }
    }
    let mut table = Table::of_builds();
    for (build, rounds) in times.iter().enumerate() {
        for (index, change) in CHANGES.iter().enumerate() {
            let millis =
                Vec::from_iter(rounds.iter().map(|round| round[index].as_secs_f64() * 1e3));
            for time in &millis {
                table.add(&format!("{change}, p50"), build, *time);
            }
            table.add(&format!("{change}, p99"), build, percentile(&millis, 99));
        }
    }
    let rounds = scaled(ROUNDS);
    table.print(&format!(
        "Propagation among three hosts in ms, {rounds} rounds:"
    ));
}

/// The hosts of one program. Polling begins before a change, because the return of the Docker client does not mark its moment. Two
/// polling threads may observe simultaneous events in the wrong order, which counts as zero.
struct Cluster<'lab> {
    lab: &'lab Lab,
    hosts: &'lab [Arc<Host>],
    daemon: DockerDaemon,
    /// The service in the static file.
    service: Responder,
    agents: [Agent; HOSTS],
}

impl<'lab> Cluster<'lab> {
    fn start(lab: &'lab Lab, first: usize, program: &Path) -> Self {
        let hosts = &lab.hosts()[first..first + HOSTS];
        let daemon = DockerDaemon::start(lab, &hosts[0], "container\n");
        daemon.cli(&format!(
            "create --name web -p {PUBLISHED_PORT}:80 -l ServiceName=container -l ServicePort_80={CONTAINER_PORT} \
             -l HealthCheck=HttpGet -l 'HealthCheckArgs=http://{{{{ host }}}}:{{{{ tcp {CONTAINER_PORT} }}}}/' {IMAGE}"
        ));
        let service = Responder::start(&hosts[1], (Ipv4Addr::UNSPECIFIED, 8100).into());
        service.set("/", MockResponse::ok("static\n"));
        let seed = hosts[0].ip.to_string();
        let agents = [
            daemon.agent(lab, first),
            AgentBuilder::new(lab, first + 1),
            AgentBuilder::new(lab, first + 2),
        ]
        .map(|agent| agent.program(program).env("SIDECAR_SEEDS", &seed).start());
        let names = Vec::from_iter(hosts.iter().map(|host| host.name.as_str()));
        for agent in &agents {
            eventually("all are members", WAIT_TIMEOUT, || {
                agent.expect_members(&names)
            });
            eventually("the agent is ready", WAIT_TIMEOUT, || agent.expect_ready());
        }
        Self {
            lab,
            hosts,
            daemon,
            service,
            agents,
        }
    }

    /// From the container's first response on its own host to the first one at the service port of another host.
    fn start_container(&self) -> Duration {
        let time = thread::scope(|scope| {
            let own = scope.spawn(|| until(|| self.container_responds()));
            let elsewhere = scope.spawn(|| until(|| is_open(&self.hosts[2], CONTAINER_PORT)));
            self.daemon.docker(&["start", "web"]);
            joined(elsewhere).saturating_duration_since(joined(own))
        });
        self.until_all(|host| is_open(host, CONTAINER_PORT));
        time
    }

    /// From the container's last response to the end of its route on all hosts.
    fn kill_container(&self) -> Duration {
        thread::scope(|scope| {
            let own = scope.spawn(|| until(|| !self.container_responds()));
            let everywhere = scope.spawn(|| self.until_all(|host| is_closed(host, CONTAINER_PORT)));
            self.daemon.docker(&["kill", "web"]);
            joined(everywhere).saturating_duration_since(joined(own))
        })
    }

    /// From the first check that gets an error to the end of the route on all hosts.
    fn fail_check(&self, round: usize) -> Duration {
        let earlier = self.alive_ids();
        self.service.set("/health", MockResponse::ok("fine"));
        let file = format!("static-{}.json", self.hosts[1].name);
        self.lab.write(&file, &json!([checked(round)]).to_string());
        until(|| !self.alive_ids().is_subset(&earlier));
        self.until_all(|host| is_open(host, CHECKED_PORT));

        self.service.set("/health", MockResponse::status(500));
        let passed = self.service.request_times("/health").len();
        let withdrawn = self.until_all(|host| is_closed(host, CHECKED_PORT));
        // A check that has arrived between the two statements above has failed, too.
        let checks = self.service.request_times("/health");
        let failed = checks.get(passed).or_else(|| checks.last()).unwrap();
        withdrawn.saturating_duration_since(*failed)
    }

    fn container_responds(&self) -> bool {
        let dock = &self.hosts[0];
        let response = dock.get(SocketAddr::from((dock.ip, PUBLISHED_PORT)), "/");
        response.is_ok_and(|response| response.status == 200)
    }

    /// IDs of the alive instances of the checked service.
    fn alive_ids(&self) -> BTreeSet<String> {
        let instances = self.agents[1].instances("checked").unwrap_or_default();
        let alive = instances
            .into_iter()
            .filter(|instance| instance.status == Status::Alive);
        alive.map(|instance| instance.id).collect()
    }

    /// Polls all hosts at once, and returns the time at which the condition first held on the last of them.
    fn until_all(&self, holds: impl Fn(&Host) -> bool + Sync) -> Instant {
        thread::scope(|scope| {
            let hosts = self.hosts.iter();
            let watchers = hosts.map(|host| scope.spawn(|| host.within(|| until(|| holds(host)))));
            let times = Vec::from_iter(watchers).into_iter().map(joined);
            times.max().expect("a cluster has hosts")
        })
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
        "Check": { "Type": "HttpGet", "Args": "http://127.0.0.1:8100/health", "Interval": "200ms" },
    })
}

fn is_open(host: &Host, service_port: u16) -> bool {
    matches!(host.route(service_port), Route::Answer(_))
}

fn is_closed(host: &Host, service_port: u16) -> bool {
    host.route(service_port) == Route::Closed
}

fn joined<T>(watcher: thread::ScopedJoinHandle<'_, T>) -> T {
    watcher.join().expect("watching does not panic")
}

/// Polls until the condition holds, and returns that time.
fn until(holds: impl Fn() -> bool) -> Instant {
    let start = Instant::now();
    while !holds() {
        assert!(
            start.elapsed() < WAIT_TIMEOUT,
            "the condition does not hold within {WAIT_TIMEOUT:?}"
        );
        thread::sleep(PAUSE);
    }
    Instant::now()
}
