//! How the user follows advice, and what counts as advice that does not help.

use std::{collections::BTreeMap, time::Duration};

use super::{DOCKER_START_DELAY, Sequence};
use crate::sequences::{
    advice::{Advice, Fix},
    command::{Action, Command, Variables},
    findings::{Invariant, without_numbers},
    project::{BASE_IMAGE, Place, Service},
    state::Expected,
    writes::Store,
};

/// Maximum number of commands for one event.
const ATTEMPTS_MAX: usize = 6;

/// A failure that an event has caused on purpose.
pub(super) enum Failure {
    /// A command, and its output.
    Command(Command, String),
    /// A killed container, and what was expected until then.
    Crash {
        service: Service,
        place: Place,
        expected: Expected,
    },
}

/// The fixes that the user has tried for each problem, in their order.
type Tried = BTreeMap<String, Vec<Fix>>;

impl Sequence<'_, '_> {
    /// Runs a command until it has no advice left to follow, or has failed as intended.
    pub(super) fn run_and_follow_advice(&mut self, command: Command) {
        self.continue_with(command, Tried::new());
    }

    fn continue_with(&mut self, mut command: Command, mut tried: Tried) {
        for _ in 0..ATTEMPTS_MAX {
            let ending = self.run(&command);
            let (has_failed, is_refusal) = (!ending.is_success(), ending.is_refusal());
            let output = ending.output;
            let code = self.checkouts.code_mut(command.checkout);
            let has_to_fail = command.broken_service(code).is_some() || ending.signal.is_some();
            if has_failed && !is_refusal && has_to_fail {
                command.interruption = None;
                self.failure = Some(Failure::Command(command, output));
                return;
            }
            if has_failed && !is_refusal {
                // The next command would hide the state after this one.
                self.check_containers(Duration::ZERO);
            }
            self.needed_fix |= has_failed;
            let findings = self.findings.len();
            if self.follow(&output, &mut command, &mut tried) {
                continue;
            }
            if has_failed && self.findings.len() == findings {
                let mut lines = output.lines();
                let error =
                    lines.find(|line| line.starts_with('✗') || line.starts_with("sidecar: "));
                let summary = format!(
                    "no fix helps with: {}",
                    without_numbers(error.unwrap_or_default())
                );
                self.find(Invariant::Advice, summary, output);
            }
            return;
        }
        self.find(
            Invariant::Advice,
            "each fix leads to another problem",
            format!("{tried:#?}"),
        );
    }

    /// Follows the advice after an intended failure. There is none if the event went well after all.
    pub(super) fn recover_from(&mut self, failure: Option<Failure>) {
        match failure {
            None => {}
            Some(Failure::Command(mut command, output)) => {
                let mut tried = Tried::new();
                // A killed command has had no time for advice, and the manual says to run it again.
                self.follow(&output, &mut command, &mut tried);
                self.continue_with(command, tried);
            }
            Some(Failure::Crash {
                service,
                place,
                expected,
            }) => {
                let mut output =
                    self.run_on_host(place, &format!("sidecar explain shop/{}", service.name()));
                // `explain` follows the calls, which succeed if another container serves them.
                if Advice::all_in(&output).is_empty() {
                    output = self.run_on_host(place, "sidecar status");
                }
                // All its lines are about the same problem, so one fix has to do.
                let advice = Advice::all_in(&output);
                let fixes = advice.iter().flat_map(|advice| {
                    advice.fixes.iter().flatten().map(move |fix| (*fix, advice))
                });
                let mut fixes = Vec::from_iter(fixes);
                // `docker start` is suggested only "if the container still exists".
                fixes.retain(|(fix, advice)| {
                    let container = advice.line.rsplit(' ').next().unwrap_or_default();
                    *fix != Fix::StartContainer
                        || self
                            .hosts
                            .shell(place)
                            .try_run(&format!("docker inspect {container}"))
                            .is_ok()
                });
                if fixes.is_empty() {
                    return self.find(Invariant::Advice, "there is no fix for a crash", &output);
                }
                match fixes[self.random.below(fixes.len())] {
                    (Fix::StartContainer, advice) => {
                        self.run_on_host(
                            place,
                            advice.command("docker start ").unwrap_or_default(),
                        );
                        self.expectation.services.insert(service, expected);
                        self.expectation.crashed.remove(&service);
                        self.start_delay = DOCKER_START_DELAY;
                    }
                    (fix, advice) => {
                        let mut command = Command::new(Action::Up);
                        self.apply(fix, advice, &mut command);
                        self.run_and_follow_advice(command);
                    }
                }
            }
        }
    }

    /// Applies one fix for each problem in the output. Returns whether there was any, so that the command has to run again.
    fn follow(&mut self, output: &str, command: &mut Command, tried: &mut Tried) -> bool {
        let mut chosen = BTreeMap::new();
        // Problems of one output may differ only in a number, and none of their fixes has been tried yet.
        let tried_before = tried.clone();
        for advice in Advice::all_in(output) {
            let Some(mut fixes) = advice.fixes.clone() else {
                let summary = format!("unknown advice: {}", without_numbers(advice.line));
                self.find(Invariant::Advice, summary, advice.line);
                continue;
            };
            let problem = without_numbers(advice.problem());
            let earlier = tried_before.get(&problem).map_or(&[][..], Vec::as_slice);
            // That fix has two steps, and says so.
            let is_second_step = earlier == [Fix::NameAnonymousVolume]
                && fixes.contains(&Fix::RecoverAnonymousVolume);
            if let Some(fix) = earlier.last().filter(|_| !is_second_step) {
                let summary = format!("{fix:?} does not help with: {problem}");
                self.find(Invariant::Advice, summary, advice.line);
            }
            fixes.retain(|fix| !earlier.contains(fix) && self.is_applicable(*fix));
            // Beside one of these, `--move-data` is a later step of the same fix, and no alternative.
            if fixes.contains(&Fix::NameAnonymousVolume)
                || fixes.contains(&Fix::ListHostAndMoveData)
            {
                fixes.retain(|fix| *fix != Fix::AddMoveData);
            }
            if !fixes.is_empty() {
                let fix = fixes[self.random.below(fixes.len())];
                tried.entry(problem).or_default().push(fix);
                chosen
                    .entry((
                        fix,
                        advice.command("ssh ").or_else(|| advice.command("docker ")),
                    ))
                    .or_insert(advice);
            }
        }
        for ((fix, _), advice) in &chosen {
            self.note(&format!("following {fix:?}"));
            self.apply(*fix, advice, command);
        }
        !chosen.is_empty()
    }

    /// Returns whether the condition holds under which a fix is suggested.
    fn is_applicable(&self, fix: Fix) -> bool {
        let layout = self.checkouts.layout;
        match fix {
            Fix::DeclareDisposable => {
                !self.stores.contains(&Store::Journal) && !layout.has_disposable_database
            }
            Fix::UseOldCopy => layout.placement == self.checkouts.deployed_layout.placement,
            _ => true,
        }
    }

    fn apply(&mut self, fix: Fix, advice: &Advice<'_>, command: &mut Command) {
        let checkouts = &mut self.checkouts;
        let (old, new) = (checkouts.deployed_layout, checkouts.layout);
        match fix {
            Fix::RunAgain => {}
            Fix::RecreateProxy => drop(command.flags.insert("--recreate=proxy")),
            Fix::AddMoveData => {
                command.flags.insert("--move-data");
                if advice.line.contains("pass no service names") {
                    command.action = Action::Up;
                }
            }
            Fix::ExportVariables => command.variables = Variables::All,
            Fix::ListEmptyHost => checkouts.layout.lists_second_host = true,
            Fix::ListHostAndMoveData => {
                checkouts.layout.lists_second_host = true;
                command.flags.insert("--move-data");
            }
            Fix::ListUnderHome(service) => checkouts.layout.placement.move_service(service),
            Fix::UseOldCopy => {
                command.flags.remove("--move-data");
                command.flags.insert("--force");
            }
            Fix::NameAnonymousVolume => {
                checkouts.layout.has_named_journal = true;
                if advice.line.contains("and then add --move-data") {
                    self.apply(Fix::AddMoveData, advice, command);
                }
            }
            Fix::BackUpOldCopy => {
                let line = advice.command("ssh ").unwrap_or_default();
                let outcome = self.hosts.laptop().try_run(line);
                self.note(&format!("laptop$ {line}"));
                if let Err(output) = outcome {
                    self.find(
                        Invariant::Advice,
                        "the printed backup command fails",
                        output,
                    );
                }
            }
            Fix::DeclareDisposable => {
                checkouts.layout.has_disposable_database = true;
                self.run_and_follow_advice(Command::new(Action::Up));
            }
            Fix::RevertDataPath => {
                checkouts.layout.data_directory = old.data_directory;
                checkouts.layout.orders_volume = old.orders_volume;
            }
            Fix::MoveFiles => {
                checkouts.deployed_layout.data_directory = new.data_directory;
                let (from, to) = (old.data_directory(), new.data_directory());
                self.work_on_orders(&format!(
                    "-v {}:/data {BASE_IMAGE} sh -c 'mv /data/{from} /data/{to}'",
                    old.orders_volume()
                ));
                command.flags.insert("--force");
            }
            Fix::CopyVolume => {
                checkouts.deployed_layout.orders_volume = new.orders_volume;
                let (from, to) = (old.orders_volume(), new.orders_volume());
                self.work_on_orders(&format!(
                    "-v {from}:/from -v {to}:/to {BASE_IMAGE} sh -c 'cp -a /from/. /to'"
                ));
            }
            Fix::RecoverAnonymousVolume => {
                let line = advice.command("docker run ").unwrap_or_default();
                self.run_on_host(old.placement.home(Service::Db), line);
            }
            Fix::RepairCode => {
                checkouts.code_mut(command.checkout).set_broken(None);
                command.variables = Variables::All;
            }
            Fix::CheckOutCommit => {
                let commit = advice.commit().unwrap_or_default();
                if !checkouts.check_out(command.checkout, commit) {
                    self.find(
                        Invariant::Advice,
                        "the named commit does not exist",
                        advice.line,
                    );
                }
                command.variables = printed_variables(advice);
            }
            Fix::DeployWorkingVersion => {
                checkouts.check_out_last_deployed(command.checkout);
                command.variables = Variables::All;
            }
            Fix::SetTag => command.variables = printed_variables(advice),
            Fix::Redeploy => {
                checkouts.revert_failed_changes();
                *command = Command::new(Action::Up);
            }
            Fix::StartContainer | Fix::RemoveVolume => {
                // The name of a container or volume says nothing of the host.
                let start = if fix == Fix::StartContainer {
                    "docker start "
                } else {
                    "docker volume rm "
                };
                for place in Place::ALL {
                    self.run_on_host(place, advice.command(start).unwrap_or_default());
                }
            }
        }
    }

    /// Stops the database, and runs a container with these arguments on its host.
    fn work_on_orders(&mut self, arguments: &str) {
        let place = self.checkouts.deployed_layout.placement.home(Service::Db);
        for container in self.hosts.containers() {
            if container.service == Service::Db {
                self.run_on_host(container.place, &format!("docker stop {}", container.id));
            }
        }
        self.expectation.services.remove(&Service::Db);
        self.run_on_host(
            place,
            &format!("docker run --rm --network none {arguments}"),
        );
    }
}

/// The user copies a printed command as it is, into a shell without the pipeline's variables.
fn printed_variables(advice: &Advice<'_>) -> Variables {
    let assignments = advice
        .command("TAG=")
        .and_then(|command| command.split(" sidecar ").next());
    match assignments {
        None => Variables::None,
        // The user fills in the value.
        Some(text) if text.contains('…') => Variables::All,
        Some(text) => Variables::Printed(text.to_owned()),
    }
}
