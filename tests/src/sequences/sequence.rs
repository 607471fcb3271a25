//! One sequence: a user who runs commands and follows their advice, and the checks after each step.

mod checkouts;
mod commands;
mod fixes;

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    mem,
    time::{Duration, Instant},
};

use self::{checkouts::Checkouts, fixes::Failure};
use super::{
    command::{Action, Checkout, Command, Interruption, Variables},
    derive_seed,
    ending::Signal,
    events::{Crash, DataPath, Event, Situation},
    expectation::{Expectation, settle},
    findings::{Finding, Invariant, Outcome, Step},
    hosts::{Hosts, instances},
    project::{Layout, Place, Service, Tag},
    status::{Status, Symptom},
    writes::Store,
};
use crate::faults::Random;

/// The start of every value of the secret.
const SECRET: &str = "hidden-password-";
/// The number of steps in a deploy of `web`, roughly.
const DEPLOY_STEPS: usize = 11;

/// The time in which containers have to work when Docker starts them, without a deploy.
const DOCKER_START_DELAY: Duration = Duration::from_secs(30);
/// The time in which `status` has to follow a change.
const STATUS_DELAY: Duration = Duration::from_secs(20);

pub(super) struct Sequence<'run, 'lab> {
    hosts: &'run Hosts<'lab>,
    seed: u64,
    /// Makes the choices of the current step.
    random: Random,
    /// The stores that get writes. In half of the sequences, the anonymous volume stays empty.
    stores: Vec<Store>,
    checkouts: Checkouts<'run, 'lab>,
    secret_number: u32,
    /// The tags that the hosts may have stored for a command without variables.
    stored_tags: BTreeSet<Tag>,
    last_command: Command,
    /// The intended failure of the last event, for [`Event::FollowAdvice`].
    failure: Option<Failure>,
    expectation: Expectation,
    steps: Vec<Step>,
    findings: Vec<Finding>,
    needed_fix: bool,
    /// The time that the containers of the current step get to start. A command has promised its result by the time it exits.
    start_delay: Duration,
    transcript: String,
}

impl<'run, 'lab> Sequence<'run, 'lab> {
    /// Runs the first deploy, on hosts that have just been reset.
    pub(super) fn start(hosts: &'run Hosts<'lab>, seed: u64) -> Self {
        let mut random = Random(seed);
        let mut stores = Store::ALL.to_vec();
        if random.below(2) == 0 {
            stores.retain(|store| *store != Store::Journal);
        }
        let layout = Layout::new(random.below(2) == 0);
        if layout.has_external_archive {
            hosts.create_archive();
        }
        let mut sequence = Self {
            hosts,
            seed,
            random,
            stores,
            checkouts: Checkouts::new(hosts, layout),
            secret_number: 1,
            stored_tags: BTreeSet::new(),
            last_command: Command::new(Action::Up),
            failure: None,
            expectation: Expectation::default(),
            steps: Vec::new(),
            findings: Vec::new(),
            needed_fix: false,
            start_delay: Duration::ZERO,
            transcript: String::new(),
        };
        sequence.step(Event::Deploy);
        sequence
    }

    pub(super) fn situation(&self) -> Situation {
        Situation {
            placement: self.checkouts.deployed_layout.placement,
            last: self.steps.last().map_or(Event::Deploy, |step| step.event),
        }
    }

    /// Lets an event occur, checks all invariants, and then writes more data.
    pub(super) fn step(&mut self, event: Event) {
        let start = Instant::now();
        self.note(&format!("\n## {} {event}", self.steps.len()));
        // A replay with another program makes the same choices, however many the earlier steps have needed.
        self.random = Random(derive_seed(self.seed, self.steps.len() as u64));
        let failure = self.failure.take();
        self.cause(event, failure);

        self.check_writes();
        let delay = mem::take(&mut self.start_delay);
        self.check_containers(delay);
        self.check_status();
        self.expectation.write(self.hosts, &self.stores);

        let findings = mem::take(&mut self.findings);
        for finding in &findings {
            self.note(&format!("FINDING {finding}"));
        }
        let writes = self.hosts.queue.writes().count();
        self.note(&format!(
            "({:.0?}, {writes} writes so far)",
            start.elapsed()
        ));
        self.steps.push(Step {
            event,
            needed_fix: mem::take(&mut self.needed_fix),
            findings,
        });
    }

    /// Returns the results, and all commands with their output.
    pub(super) fn finish(self) -> (Outcome, String) {
        let outcome = Outcome {
            seed: self.seed,
            steps: self.steps,
        };
        (outcome, self.transcript)
    }

    fn cause(&mut self, event: Event, failure: Option<Failure>) {
        let mut command = Command::new(Action::Up);
        let checkouts = &mut self.checkouts;
        match event {
            Event::Deploy => checkouts.release(None),
            Event::BrokenDeploy(service) => checkouts.release(Some(service)),
            Event::UpWeb => {
                checkouts.release_web();
                command.action = Action::UpWeb;
            }
            Event::EarlierCommit => {
                checkouts.clone_earlier_commit();
                command.checkout = Checkout::Second;
                command.variables = Variables::None;
            }
            Event::Move(service) | Event::MoveBack(service) | Event::FailedMove(service) => {
                checkouts.revert_failed_changes();
                checkouts.layout.placement.move_service(service);
                checkouts.layout.lists_second_host = true;
                if event == Event::FailedMove(service) {
                    checkouts.code_mut(Checkout::Main).set_broken(Some(service));
                }
                command.flags.insert("--move-data");
            }
            Event::AddHost | Event::RemoveHost => {
                checkouts.revert_failed_changes();
                checkouts.layout.placement.has_second_web = event == Event::AddHost;
                checkouts.layout.lists_second_host = event == Event::AddHost;
            }
            Event::Down => command.action = Action::Down,
            Event::DownVolumes => {
                checkouts.layout.has_external_archive = true;
                checkouts.deployed_layout.has_external_archive = true;
                command.action = Action::DownVolumes;
            }
            Event::Repeat => command = self.last_command.clone(),
            Event::RotateSecret => self.secret_number += 1,
            Event::CtrlC | Event::Crash(Crash::Laptop) => {
                checkouts.release(None);
                command.interruption = Some(Interruption {
                    signal: if event == Event::CtrlC {
                        Signal::Interrupt
                    } else {
                        Signal::Kill
                    },
                    after_steps: 1 + self.random.below(DEPLOY_STEPS),
                });
            }
            Event::ChangeDataPath(part) => {
                checkouts.revert_failed_changes();
                let number = checkouts.next_number();
                match part {
                    DataPath::Variable => checkouts.layout.data_directory = number,
                    DataPath::Volume => checkouts.layout.orders_volume = number,
                }
            }
            Event::Crash(Crash::Container(service)) => return self.crash(service),
            Event::RestartDocker => {
                self.start_delay = DOCKER_START_DELAY;
                // Its restart policy is `always`.
                self.expectation.crashed.remove(&Service::Db);
                return self.hosts.restart_docker();
            }
            Event::Prune => {
                for place in Place::ALL {
                    self.run_on_host(place, "docker system prune --force");
                }
                return;
            }
            Event::FollowAdvice => return self.recover_from(failure),
        }
        self.run_and_follow_advice(command);
    }

    fn crash(&mut self, service: Service) {
        let containers = self.hosts.containers();
        let Some(container) = containers
            .iter()
            .find(|container| container.service == service)
        else {
            return;
        };
        self.run_on_host(container.place, &format!("docker kill {}", container.id));
        let expected = self.expectation.services.remove(&service);
        if let Some(expected) = expected.filter(|_| !container.version.is_broken) {
            let symptom = match instances(&containers, service).working().places().len() {
                1 if service != Service::Worker => Symptom::Down,
                _ => Symptom::Stopped,
            };
            self.expectation.crashed.insert(service, symptom);
            self.failure = Some(Failure::Crash {
                service,
                place: container.place,
                expected,
            });
        }
    }

    fn run_on_host(&mut self, place: Place, script: &str) -> String {
        let output = self
            .hosts
            .shell(place)
            .try_run(script)
            .unwrap_or_else(|output| output);
        self.note(&format!("{}$ {script}\n{output}", place.name()));
        self.check_secrecy(&output);
        output
    }

    fn check_secrecy(&mut self, output: &str) {
        if let Some(line) = output.lines().find(|line| line.contains(SECRET)) {
            self.find(Invariant::Secret, "the output contains the password", line);
        }
    }

    fn check_writes(&mut self) {
        let writes = self.hosts.queue.writes().clone();
        // A second search finds the files that were renamed during the first.
        let mut files = self.hosts.stored_writes();
        files.extend(self.hosts.stored_writes());
        for (store, names) in writes.lost(&files) {
            self.hosts.queue.writes().forget(&names);
            let summary = format!("a write to the {} exists on no host", store.name());
            self.find(Invariant::Data, summary, names.join(" "));
        }
    }

    fn check_containers(&mut self, within: Duration) {
        let writes = self.hosts.queue.writes().clone();
        let mut unseen = Vec::new();
        let mut findings = settle(within, || {
            unseen.clear();
            self.expectation
                .differences(self.hosts, &writes, &mut unseen)
        });
        if self.checkouts.layout.has_disposable_database {
            for finding in findings
                .iter_mut()
                .filter(|finding| finding.summary.starts_with("db runs without"))
            {
                finding.summary += ", after the suggested `data: false`";
            }
        }
        if findings.is_empty() {
            self.expectation.narrow_to(&self.hosts.containers());
        } else {
            // The following steps start from a state that no command has promised.
            self.expectation.services.clear();
            self.hosts.queue.writes().leave_behind(&unseen);
        }
        self.findings.extend(findings);
    }

    fn check_status(&mut self) {
        let hosts = self.hosts;
        let mut statuses = Vec::new();
        let mut outputs = Vec::new();
        let findings = settle(STATUS_DELAY, || {
            statuses = Vec::from(Place::ALL.map(|place| status(hosts, place, "")));
            outputs.extend(statuses.iter().map(|status| status.output.clone()));
            self.expectation
                .status_differences(&statuses, &hosts.queue.writes())
        });
        self.expectation.accept_status(&findings);
        self.findings.extend(findings);
        for problem in BTreeSet::from_iter(statuses.iter().flat_map(Status::problems)) {
            self.note(&format!("status: {problem}"));
        }
        // The screen shortens its lines, and leaves out problems that do not fit.
        outputs.extend(Place::ALL.map(|place| status(hosts, place, "--json").output));
        self.check_secrecy(&outputs.join("\n"));
    }

    fn find(
        &mut self,
        invariant: Invariant,
        summary: impl Into<String>,
        details: impl Into<String>,
    ) {
        self.findings
            .push(Finding::new(invariant, summary, details));
    }

    fn note(&mut self, text: &str) {
        writeln!(self.transcript, "{text}").expect("a string accepts any text");
    }
}

fn status(hosts: &Hosts<'_>, place: Place, flags: &str) -> Status {
    let outcome = hosts
        .shell(place)
        .try_run(&format!("sidecar status {flags}"));
    Status {
        place,
        is_success: outcome.is_ok(),
        output: outcome.unwrap_or_else(|output| output),
    }
}
