//! Instances that are replaced under load: containers of the lab's web server on one host, its agent, requests at a
//! constant rate to the service port of that host, and their results.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Write as _,
    path::Path,
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::{
    Agent, AgentBuilder, DockerDaemon, Exit, Failure, Lab, PROXY_IP, Report, Route, Status,
    Traffic, WAIT_TIMEOUT, eventually,
};

const IMAGE: &str = "lab/backend:1.0";
const SERVICE: &str = "web";
const SERVICE_PORT: u16 = 9500;
/// Linger time of a container after SIGTERM. It must exceed the time that hosts need to receive the change.
const LINGER_MS: &str = "3000";
const STOPPED: Duration = Duration::from_secs(15);
/// Containers that are started or stopped in parallel.
const AT_ONCE: usize = 4;
/// `docker kill` returns when the signal is sent. The process ends a moment later.
const KILL_DELAY: Duration = Duration::from_millis(200);

/// Replacements in a round.
#[derive(Debug, Clone, Copy)]
pub struct Round {
    /// Instances replaced by stopping one of two before the next is started.
    pub stop_first: usize,
    /// Instances replaced by starting one before the only one is stopped.
    pub start_first: usize,
    /// Number of instances after scaling up from one. Afterwards the service is scaled down to one again.
    pub scale: usize,
    /// Instances killed, one of two at a time.
    pub kills: usize,
}

/// A host with a daemon, an agent, and instances that are started and stopped.
#[derive(Debug)]
pub struct Deploys<'lab> {
    daemon: &'lab DockerDaemon,
    agent: Agent,
    /// Running containers, the oldest first.
    running: VecDeque<String>,
    number: usize,
    ended: usize,
    events: Mutex<Vec<Event>>,
    /// Begin and end of each time in which instances were killed.
    kills: Vec<(Instant, Instant)>,
}

#[derive(Debug, Clone)]
struct Event {
    at: Instant,
    description: String,
}

impl<'lab> Deploys<'lab> {
    /// Starts two instances and waits until they serve. `backend` is the program in the containers.
    ///
    /// # Panics
    /// When they do not.
    pub fn start(
        lab: &Lab,
        daemon: &'lab DockerDaemon,
        agent: AgentBuilder<'_>,
        backend: &Path,
    ) -> Self {
        daemon.import_backend(lab, backend, IMAGE);
        let agent = agent
            .env("SIDECAR_DISCOVERY", "docker")
            .env("DOCKER_URL", &daemon.url())
            .start();
        let mut deploys = Self {
            daemon,
            agent,
            running: VecDeque::new(),
            number: 0,
            ended: 0,
            events: Mutex::default(),
            kills: Vec::new(),
        };
        deploys.scale(2);
        deploys.await_ready();
        eventually("they are reached", WAIT_TIMEOUT, || {
            match deploys.agent.host.route(SERVICE_PORT) {
                Route::Answer(_) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        deploys
    }

    /// Starts clients of the service.
    pub fn traffic(&self, per_second: u32) -> Traffic {
        let at = (PROXY_IP, SERVICE_PORT).into();
        Traffic::start(&self.agent.host, at, per_second)
    }

    /// Replaces instances in every way that `round` lists. Begins and ends with two instances.
    ///
    /// # Panics
    /// When a container or the agent does not follow.
    pub fn round(&mut self, round: Round) {
        for _ in 0..round.stop_first {
            self.scale(1);
            self.scale(2);
        }
        self.scale(1);
        for _ in 0..round.start_first {
            self.scale(2);
            self.scale(1);
        }
        self.restart_agent();
        self.scale(round.scale);
        self.scale(1);
        self.scale(2);
        for _ in 0..round.kills {
            self.kill_one();
            self.scale(2);
        }
    }

    fn event(&self, description: String) {
        let at = Instant::now();
        let event = Event { at, description };
        self.events
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(event);
    }

    /// Starts or stops instances until this many run.
    fn scale(&mut self, to: usize) {
        let begin = self.number;
        self.number += to.saturating_sub(self.running.len());
        let new: Vec<_> = (begin..self.number)
            .map(|number| format!("web-{number}"))
            .collect();
        let surplus = self.running.len().saturating_sub(to);
        let old: Vec<_> = self.running.drain(..surplus).collect();
        self.ended += old.len();
        each(&new, |name| self.run(name));
        each(&old, |name| self.stop(name));
        self.running.extend(new);
    }

    /// Starts a container and waits until the agent lists it as healthy.
    fn run(&self, name: &str) {
        self.event(format!("start of {name}"));
        let id = self.daemon.cli(&format!(
            "run -d --rm -P --name {name} -l ServiceName={SERVICE} -l ServicePort_80={SERVICE_PORT} \
             -l HealthCheck=HttpGet -l 'HealthCheckArgs=http://{{{{ host }}}}:{{{{ tcp {SERVICE_PORT} }}}}/' \
             {IMAGE} /lab-backend 0.0.0.0:80 {name} {LINGER_MS}"
        ));
        eventually(&format!("{name} is healthy"), WAIT_TIMEOUT, || {
            let instances = self.agent.instances(SERVICE)?;
            let new = instances
                .iter()
                .find(|instance| id.starts_with(&instance.id));
            let is_alive = new.is_some_and(|instance| instance.status == Status::Alive);
            is_alive
                .then_some(())
                .ok_or_else(|| format!("{instances:?}"))
        });
        self.event(format!("{name} is healthy"));
    }

    fn stop(&self, name: &str) {
        self.event(format!("stop of {name}"));
        self.daemon.docker(&["stop", name]);
        self.event(format!("end of {name}"));
    }

    fn kill_one(&mut self) {
        let name = self.running.pop_front().expect("one runs");
        self.ended += 1;
        self.event(format!("kill of {name}"));
        let begun = Instant::now();
        self.daemon.docker(&["kill", &name]);
        self.kills.push((begun, Instant::now() + KILL_DELAY));
    }

    fn restart_agent(&mut self) {
        self.event("restart of the agent".to_owned());
        self.agent.signal(Signal::USR1);
        let (exit, _) = self.agent.wait_for_exit(STOPPED);
        assert_eq!(exit, Exit::Code(0));
        self.agent.restart();
        self.await_ready();
        self.event("the agent is ready".to_owned());
    }

    fn await_ready(&self) {
        eventually("the agent is ready", WAIT_TIMEOUT, || {
            self.agent.expect_ready()
        });
    }

    /// Failures that a deploy must not cause. Allowed are only those of non-idempotent requests that were in flight
    /// when an instance was killed.
    pub fn unexpected_failures<'a>(&self, report: &'a Report) -> Vec<&'a Failure> {
        let excused = |failure: &Failure| {
            let overlaps =
                |(begun, over): &(_, _)| failure.failed >= *begun && failure.sent <= *over;
            !failure.idempotent && self.kills.iter().any(overlaps)
        };
        report
            .failures
            .iter()
            .filter(|failure| !excused(failure))
            .collect()
    }

    /// Summary of the results, as text.
    pub fn summary(&self, report: &Report) -> String {
        let mut text = format!(
            "{} requests while {} instances ended: {} failed, {} of them inexcusably\n\
             {} instances answered; p50 {:?}, p99 {:?}, p99.9 {:?}, longest {:?}; sent late by {:?} at most; \
             {} kept connections found closed\n",
            report.requests,
            self.ended,
            report.failed,
            self.unexpected_failures(report).len(),
            report.answers.len(),
            report.time(0.5),
            report.time(0.99),
            report.time(0.999),
            report.time(1.0),
            report.late,
            report.reopened,
        );
        let mut kinds = BTreeMap::<_, usize>::new();
        for failure in &report.failures {
            let connection = if failure.kept { "kept" } else { "new" };
            let kind = format!("{} ({connection}): {}", failure.request, failure.error);
            *kinds.entry(kind).or_default() += 1;
        }
        for (kind, count) in kinds {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{count:6} × {kind}");
        }
        text
    }

    /// Details of each failure, with the event next to it.
    pub fn details(&self, failures: &[&Failure]) -> String {
        let events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        let mut text = String::new();
        for failure in failures {
            let distance = |event: &&Event| {
                let before = failure.failed.saturating_duration_since(event.at);
                before.max(event.at.saturating_duration_since(failure.failed))
            };
            let event = events.iter().min_by_key(distance);
            let near = event.map_or_else(String::new, |event| {
                let order = if event.at <= failure.failed {
                    "after"
                } else {
                    "before"
                };
                format!("{:?} {order} {}", distance(&event), event.description)
            });
            let _ = writeln!(
                text,
                "{near}: {} (under way for {:?}, {}): {}",
                failure.request,
                failure.failed - failure.sent,
                if failure.kept { "kept" } else { "new" },
                failure.error
            );
        }
        text
    }
}

/// Runs a function for each name, a few in parallel.
fn each(names: &[String], act: impl Fn(&str) + Sync) {
    for names in names.chunks(AT_ONCE) {
        thread::scope(|scope| {
            for name in names {
                scope.spawn(|| act(name));
            }
        });
    }
}
