//! One run of a command under load, and the state that its ending promises.

use std::collections::BTreeSet;

use super::{SECRET, Sequence};
use crate::{
    WAIT_TIMEOUT,
    sequences::{
        command::{Action, Command, Variables},
        ending::{EXIT_UNHEALTHY, Ending, Prospect, SIGNAL_MARK},
        expectation::{Progress, settle},
        findings::{Finding, Invariant},
        hosts::{Container, instances},
        project::{Code, Service},
        queue::Load,
        rollback::Change,
        state::{Expected, Instances},
    },
};

impl Sequence<'_, '_> {
    /// Runs a command once, checks its ending, and notes what it has promised.
    pub(super) fn run(&mut self, command: &Command) -> Ending {
        let commit = self.checkouts.prepare(command.checkout);
        let code = *self.checkouts.code_mut(command.checkout);
        let line = command.line(&code, &self.secret());
        let (before, snapshot) = (self.hosts.containers(), self.hosts.snapshot());
        let load = self.load(&before);
        let ending = self
            .hosts
            .queue
            .under_load(load, || self.execute(command, &line));
        self.note(&format!(
            "{:?} at {commit:.8}$ {line}\n{}\nexit code {}",
            command.checkout,
            ending.output,
            ending
                .code
                .map_or_else(|| "missing".to_owned(), |code| code.to_string())
        ));
        self.last_command = Command {
            interruption: None,
            ..command.clone()
        };
        if ending.signal.is_some() {
            self.await_end_of_rollback();
        }

        self.check_secrecy(&ending.output);
        self.findings
            .extend(ending.check_exit(self.prospect(command, &code)));
        if ending.claims_no_change() {
            self.findings
                .extend(self.hosts.snapshot().check_unchanged_since(&snapshot));
        }
        self.note_stored_tag(command, &code, &ending);
        if ending.is_refusal() {
            return ending;
        }

        if command.action == Action::DownVolumes {
            self.hosts.queue.writes().delete_project_volumes();
            self.hosts.create_archive();
        }
        let expectation = &mut self.expectation;
        expectation
            .crashed
            .retain(|service, _| command.action == Action::UpWeb && *service != Service::Web);
        if ending.is_success() {
            self.expect_success(command, &code, commit);
        } else {
            self.expect_rollback(command, code, &before, &ending);
        }
        ending
    }

    fn secret(&self) -> String {
        format!("{SECRET}{}", self.secret_number)
    }

    /// Returns writes to the services that work when the command begins.
    fn load(&self, containers: &[Container]) -> Load {
        let places = |service| instances(containers, service).working().places();
        let mut stores = self.stores.clone();
        stores.retain(|store| !places(store.owner()).is_empty());
        let mut moving = Service::STATEFUL.to_vec();
        moving
            .retain(|&service| places(service) != [self.checkouts.layout.placement.home(service)]);
        Load { stores, moving }
    }

    fn execute(&self, command: &Command, line: &str) -> Ending {
        let (output, code) = match self.hosts.laptop().try_run(&command.script(line)) {
            Ok(output) => {
                let (output, code) = output
                    .rsplit_once('\n')
                    .expect("the script prints the exit code");
                let code = code.parse().expect("the exit code is a number");
                (output.trim_end().to_owned(), Some(code))
            }
            Err(output) => (output, None),
        };
        let interruption = command
            .interruption
            .filter(|_| output.contains(SIGNAL_MARK));
        Ending {
            code,
            output,
            signal: interruption.map(|interruption| interruption.signal),
        }
    }

    /// Waits for the hosts, whose rollback may outlast an interrupted command.
    fn await_end_of_rollback(&mut self) {
        let summary = "a host does not finish after an interruption";
        let findings = settle(WAIT_TIMEOUT, || {
            Vec::from_iter(
                self.hosts
                    .has_session()
                    .then(|| Finding::new(Invariant::Exit, summary, "")),
            )
        });
        self.findings.extend(findings);
    }

    fn prospect(&self, command: &Command, code: &Code) -> Prospect {
        if command.broken_service(code).is_some() {
            Prospect::Fails
        } else if command.variables == Variables::None
            && self.stored_tags.iter().any(|tag| tag.is_broken)
        {
            Prospect::MayFail
        } else {
            Prospect::Works
        }
    }

    fn note_stored_tag(&mut self, command: &Command, code: &Code, ending: &Ending) {
        if command.variables == Variables::None || command.deployed_services().is_empty() {
            return;
        }
        // A command that ends early may or may not have sent its variables.
        if ending.is_success() {
            self.stored_tags = BTreeSet::new();
        }
        self.stored_tags.insert(code.tag);
    }

    fn target(&self, service: Service, code: &Code) -> Instances {
        Instances::deployed_by(
            service,
            code,
            &self.secret(),
            self.checkouts.layout.placement,
        )
    }

    fn expect_success(&mut self, command: &Command, code: &Code, commit: String) {
        for &service in command.deployed_services() {
            let target = Expected::exactly(self.target(service, code));
            self.expectation.services.insert(service, target);
        }
        let expectation = &mut self.expectation;
        match command.action {
            Action::Up => self.checkouts.mark_deployed(commit),
            Action::UpWeb if expectation.progress == Progress::Complete => {}
            Action::UpWeb => {
                expectation.progress = Progress::Partial;
                return;
            }
            Action::Down | Action::DownVolumes => {
                expectation.services = Service::ALL
                    .map(|service| (service, Expected::down()))
                    .into();
            }
        }
        expectation.progress = Progress::Complete;
    }

    fn expect_rollback(
        &mut self,
        command: &Command,
        mut code: Code,
        before: &[Container],
        ending: &Ending,
    ) {
        self.expectation.progress = Progress::Partial;
        if ending.leaves_new_container(Service::Db) {
            // The user does not take a volume away from a database that has it.
            let checkouts = &mut self.checkouts;
            checkouts.deployed_layout.has_named_journal = checkouts.layout.has_named_journal;
        }
        if command.variables == Variables::None {
            let mut tags = self.stored_tags.iter();
            code.tag = tags.rfind(|tag| tag.is_broken).copied().unwrap_or(code.tag);
        }
        if command.deployed_services().is_empty() || ending.code.is_none() {
            // The manual promises nothing after a `down` that fails, or a command that hangs.
            return self.expectation.services.clear();
        }
        for &service in command.deployed_services() {
            let change = Change {
                service,
                before: &instances(before, service),
                target: &self.target(service, &code),
                moves_data: command.moves_data(),
                ending,
            };
            match change.expected() {
                Some(expected) => self.expectation.services.insert(service, expected),
                None => self.expectation.services.remove(&service),
            };
        }
        let unfinished = if ending.code == Some(EXIT_UNHEALTHY) {
            command.broken_service(&code)
        } else {
            // The hosts know of the deploy once one of its steps has begun.
            let after = self.hosts.containers();
            let mut services = command.deployed_services().iter().copied();
            let outdated =
                services.find(|&service| instances(&after, service) != self.target(service, &code));
            outdated.filter(|_| ending.signal.is_some() && ending.has_steps())
        };
        if let Some(service) = unfinished {
            self.expectation.progress = Progress::Unfinished(service);
        }
    }
}
