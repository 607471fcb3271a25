//! The course of a run: start, rounds, and the search for leaks.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{BufRead as _, BufReader},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    Faults, STEP_TIMEOUT,
    cluster::{Cluster, command, lock},
    docker::State,
    failures::Failures,
    judge::{Condition, Flow, Place, Request},
    layout::{HOSTS, Plane, SERVICES, SITE_HOSTS, STEADY_HOST},
    leaks::Usage,
    now,
    schedule::{Event, Random, Round, Schedule, Theme},
};
use crate::{Lab, Process, StatusReport, eventually};

/// Threads that execute events. They live as long as the run, since a [`Process`] ends with its thread.
const WORKERS: usize = 16;

/// An event, and a sender that is dropped at its end.
type Job = (Event, mpsc::Sender<()>);

/// Returns the report of the violations, if there are any.
pub(super) fn run(settings: &Faults, lab: &Lab, program: &Path) -> Result<(), String> {
    let schedule = Schedule::new(settings.seed);
    let flows = Flow::all().filter(|flow| flow.place != Place::Ingress);
    let pause_ms = (flows.count() * 1_000 / settings.per_second.max(1)).max(1);
    let cluster = &attempt(|| Cluster::start(lab, program, &schedule.planes, pause_ms))?;
    let (jobs, queue) = mpsc::sync_channel::<Job>(WORKERS);
    let queue = Mutex::new(queue);
    thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| work(cluster, &queue));
        }
        guard(cluster, || {
            Run::start(settings, cluster, jobs).complete(schedule);
        });
    });
    let journal = lock(&cluster.journal);
    if journal.has_violations() {
        return Err(journal.report());
    }
    Ok(())
}

fn work(cluster: &Cluster<'_>, queue: &Mutex<mpsc::Receiver<Job>>) {
    let next = || lock(queue).recv();
    while let Ok((event, _running)) = next() {
        guard(cluster, || cluster.execute(&event));
        cluster.step(format!("end of {}", event.kind.name()));
    }
}

/// Turns a panic, such as that of a wait that times out, into a violation.
fn guard(cluster: &Cluster<'_>, act: impl FnOnce()) {
    if let Err(message) = attempt(act) {
        lock(&cluster.journal).violation(now(), message);
    }
}

fn attempt<T>(act: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(act)).map_err(|panic| match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(other) => other
            .downcast_ref::<&str>()
            .map_or("a panic", |text| text)
            .to_owned(),
    })
}

struct Run<'run, 'lab> {
    settings: &'run Faults,
    cluster: &'run Cluster<'lab>,
    jobs: mpsc::SyncSender<Job>,
    visitors: Vec<Process>,
    requests: BufReader<File>,
    /// Beginning of a line that a client is still writing.
    line: String,
    started: Instant,
}

impl<'run, 'lab> Run<'run, 'lab> {
    /// Starts the clients as soon as the cluster serves.
    fn start(
        settings: &'run Faults,
        cluster: &'run Cluster<'lab>,
        jobs: mpsc::SyncSender<Job>,
    ) -> Self {
        let path = cluster.requests_file();
        let file = File::create(&path).and_then(|_| File::open(&path));
        let file = file.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        cluster.settle();
        for (host, node) in cluster.nodes.iter().enumerate() {
            cluster.start_host_client(host, &mut lock(node));
        }
        Self {
            settings,
            cluster,
            jobs,
            visitors: SITE_HOSTS.map(|host| cluster.start_visitor(host)).into(),
            requests: BufReader::new(file),
            line: String::new(),
            started: Instant::now(),
        }
    }

    fn complete(mut self, mut schedule: Schedule) {
        self.bring_container_clients(State::Running);
        self.hear_all_flows();
        let beginning = Usage::of(self.cluster.lab.host(STEADY_HOST));
        self.await_quiet_status();
        self.progress("start");
        let mut random = Random(self.settings.seed);
        loop {
            // First, so that the errors of no other round name the service.
            self.lose_service(&mut random);
            for round in schedule.next_rounds() {
                self.play(&round);
                if lock(&self.cluster.journal).has_violations() {
                    return;
                }
            }
            if self.started.elapsed() >= Duration::from_secs(self.settings.seconds) {
                break;
            }
        }
        self.find_leaks(&beginning);
        self.progress("no leaks");
    }

    fn play(&mut self, round: &Round) {
        let cluster = self.cluster;
        let theme = round.theme;
        cluster.step(format!("round of {theme:?}"));
        match theme {
            Theme::SickInstances
            | Theme::Glitches
            | Theme::PlannedChanges
            | Theme::DnsFailover
            | Theme::Shutdown => {}
            Theme::ShortOutage => cluster.begin(Condition::ShortOutage),
            Theme::Faults => cluster.begin(Condition::Faults),
        }
        let (running, all_ended) = mpsc::channel();
        for event in &round.events {
            thread::sleep(event.pause);
            if self
                .settings
                .without
                .split(',')
                .any(|name| name == event.kind.name())
            {
                continue;
            }
            self.jobs
                .send((*event, running.clone()))
                .expect("the workers run");
        }
        drop(running);
        all_ended
            .recv()
            .expect_err("workers only drop their senders");
        let last_event = Instant::now();
        // The requests are judged even if the cluster does not settle: their violations may be the cause.
        guard(cluster, || {
            self.bring_container_clients(State::Running);
            cluster.settle();
            cluster.end(&Condition::Faults);
            cluster.end(&Condition::ShortOutage);
        });
        let settling = last_event.elapsed();
        guard(cluster, || {
            self.await_status("has no ✗ about reachability", StatusReport::check_served);
        });
        self.hear_all_flows();
        cluster.check_writes();
        self.progress(&format!("{theme:?}, settled in {settling:.0?}"));
    }

    /// Stops or pauses all instances of a service until `status` is judged. No other fault lasts 15 s, and meanwhile none
    /// occurs, so all hosts are connected and the calls still fail when the command returns.
    fn lose_service(&mut self, random: &mut Random) {
        let cluster = self.cluster;
        let service = random.below(SERVICES.len());
        let (name, state) = (
            SERVICES[service].name,
            [State::Stopped, State::Paused][random.below(2)],
        );
        cluster.step(format!("round without {name}"));
        cluster.begin(Condition::Faults);
        for container in lock(&cluster.services[service]).iter() {
            cluster.bring(container, state);
        }
        let mut failures = Failures::default();
        eventually("its calls have failed for 15 s", STEP_TIMEOUT, || {
            while let Some(request) = self.next_request() {
                lock(&cluster.journal).request(&request);
                if request.flow.service == service {
                    failures.add(&request);
                }
            }
            failures
                .must_be_named()
                .then_some(())
                .ok_or_else(|| format!("{failures:?}"))
        });
        for (host, host_name) in HOSTS.iter().enumerate() {
            let what = format!("`status` on {host_name} names {name}");
            eventually(&what, STEP_TIMEOUT, || {
                let status = self.status(host)?;
                if status.reports_outage_of(name) {
                    return Ok(());
                }
                assert!(status.is_incomplete(), "not true: {what}: {status:?}");
                Err(format!("{status:?}"))
            });
        }
        cluster.settle();
        cluster.end(&Condition::Faults);
        self.hear_all_flows();
        self.progress(&format!("{name} was {state:?}"));
    }

    /// Failed calls and restarts are problems for a minute or more after their end.
    fn await_quiet_status(&self) {
        self.await_status("names nothing", StatusReport::check_quiet);
    }

    fn await_status(&self, what: &str, judge: fn(&StatusReport) -> Result<(), String>) {
        for (host, name) in HOSTS.iter().enumerate() {
            eventually(&format!("`status` on {name} {what}"), STEP_TIMEOUT, || {
                judge(&self.status(host)?)
            });
        }
    }

    fn status(&self, host: usize) -> Result<StatusReport, String> {
        let output = command(self.cluster.lab, host, "status --json")?;
        serde_json::from_str(&output).map_err(|error| format!("{error}: {output}"))
    }

    fn bring_container_clients(&self, state: State) {
        for host in 0..HOSTS.len() {
            self.cluster.container_client(host).bring(state);
        }
    }

    /// Judges requests until each flow has completed one that began after this call.
    fn hear_all_flows(&mut self) {
        let (since, mut silent) = (now(), BTreeSet::from_iter(Flow::all()));
        eventually("all clients send requests", STEP_TIMEOUT, || {
            while let Some(request) = self.next_request() {
                lock(&self.cluster.journal).request(&request);
                if request.sent > since {
                    silent.remove(&request.flow);
                }
            }
            silent
                .first()
                .map_or(Ok(()), |flow| Err(format!("none from {flow}")))
        });
    }

    fn next_request(&mut self) -> Option<Request> {
        self.requests
            .read_line(&mut self.line)
            .expect("the file is readable");
        let line = self
            .line
            .ends_with('\n')
            .then(|| std::mem::take(&mut self.line))?;
        // A client that is killed in a write leaves a part of a line.
        serde_json::from_str(&line).ok()
    }

    /// Ends the clients and then the agents. Replaced proxies and idle sessions take up to a minute to end.
    fn find_leaks(&mut self, beginning: &Usage) {
        let cluster = self.cluster;
        self.visitors.clear();
        self.bring_container_clients(State::Removed);
        cluster
            .nodes
            .iter()
            .for_each(|node| lock(node).client = None);
        cluster.step("the clients have ended".to_owned());
        let await_usage = |host: usize, judge: &dyn Fn(&Usage, Plane) -> Result<(), String>| {
            let (what, plane) = (
                format!("{} has no leak", HOSTS[host]),
                lock(&cluster.nodes[host]).plane,
            );
            eventually(&what, STEP_TIMEOUT, || {
                judge(&Usage::of(cluster.lab.host(host)), plane)
            });
        };
        (0..HOSTS.len()).for_each(|host| await_usage(host, &Usage::check_idle));
        await_usage(STEADY_HOST, &|usage, _| usage.check_growth(beginning));
        self.await_quiet_status();
        cluster
            .nodes
            .iter()
            .for_each(|node| lock(node).stop(Signal::TERM));
        cluster.step("the agents have left".to_owned());
        (0..HOSTS.len()).for_each(|host| await_usage(host, &Usage::check_leftovers));
    }

    #[allow(clippy::print_stdout, reason = "a long run shows its progress")]
    fn progress(&self, what: &str) {
        let seconds = self.started.elapsed().as_secs();
        let journal = lock(&self.cluster.journal);
        let (verdicts, writes) = (&journal.verdicts, journal.writes);
        println!("{seconds:5} s  {what}: {verdicts:?}, {writes} writes");
    }
}
