//! Mistakes of operators and their printed remedies. Each test makes a mistake, runs the command
//! that `doctor` or `explain` prints, and expects that the problem is gone.

mod api;
mod checks;
mod closed_host;
mod cluster;
mod explain;
mod firewalld;
mod host;
mod host_drain;
mod image_labels;
mod keys;
mod names;
mod networks;
mod rotation;
mod settings_file;
mod sources;
mod static_file;

use std::{process::Output, sync::Arc, thread};

use blackbox::{Agent, AgentBuilder, Host, Lab, eventually, sidecar};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixtures::{
    check::{WAIT_TIMEOUT, ensure},
    docker::DockerFixture,
    source::{COMMAND_POLL, eventually_by_command},
};

/// An operator's shell on a host, as root.
struct Shell {
    host: Arc<Host>,
    variables: Vec<String>,
}

impl Shell {
    fn new(lab: &Lab, host: usize) -> Self {
        lab.script("sudo", "#!/bin/sh\nexec \"$@\"\n");
        let program = format!("#!/bin/sh\nexec '{}' \"$@\"\n", sidecar().display());
        lab.script("sidecar", &program);
        let path = std::env::var("PATH").unwrap_or_default();
        Self {
            host: lab.host(host).clone(),
            variables: vec![format!("PATH={}:{path}", lab.dir().display())],
        }
    }

    /// A shell on the host of the daemon.
    fn beside(docker: &DockerFixture) -> Self {
        let url = docker.daemon.url();
        Self::new(&docker.lab, 0)
            .with("DOCKER_HOST", &url)
            .with("DOCKER_URL", &url)
    }

    /// Sets a variable.
    fn with(mut self, name: &str, value: &str) -> Self {
        self.variables.push(format!("{name}={value}"));
        self
    }

    fn output(&self, line: &str) -> Output {
        let variables = self.variables.iter().map(String::as_str);
        let command = ["env"].into_iter().chain(variables);
        let command: Vec<&str> = command.chain(["sh", "-c", line]).collect();
        self.host.run(&command)
    }

    /// Runs a line that must succeed, and returns its output.
    fn run(&self, line: &str) -> String {
        let output = self.output(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a line until it succeeds.
    fn retry(&self, line: &str) {
        eventually_by_command(line, || {
            let output = self.output(line);
            ensure(output.status.success(), format!("{output:?}"))
        });
    }

    /// Returns the warnings and failures of `sidecar doctor` or `sidecar explain NAME`.
    fn problems(&self, command: &str) -> Result<Vec<Value>, String> {
        let output = self.output(&format!("sidecar {command} --json"));
        let document: Value =
            serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
        let parts = document["parts"].as_array().into_iter().flatten();
        let lists = parts.map(|part| &part["steps"]);
        let lists = lists.chain([&document["findings"]]);
        let steps = lists.filter_map(Value::as_array).flatten();
        let problems = steps.filter(|step| step["state"] != "ok");
        Ok(problems.cloned().collect())
    }

    /// Waits until the command reports a problem with this fragment and a command as its remedy, and returns that.
    fn remedy(&self, command: &str, fragment: &str) -> String {
        self.field_of_problem(command, fragment, "command")
    }

    /// The same for a remedy in words.
    fn advice(&self, command: &str, fragment: &str) -> String {
        self.field_of_problem(command, fragment, "fix")
    }

    fn field_of_problem(&self, command: &str, fragment: &str, field: &str) -> String {
        eventually_by_command(&format!("{command} reports {fragment:?}"), || {
            let problems = self.problems(command)?;
            let mut matching = problems
                .iter()
                .filter(|problem| mentions(problem, fragment));
            let remedy = matching.find_map(|problem| problem[field].as_str());
            remedy
                .map(str::to_owned)
                .ok_or_else(|| format!("{problems:#?}"))
        })
    }

    /// Waits until the command no longer reports a problem with this fragment, and it does not return at once.
    fn expect_gone(&self, command: &str, fragment: &str) {
        let is_gone = || {
            let mut problems = self.problems(command)?.into_iter();
            let problem = problems.find(|problem| mentions(problem, fragment));
            problem.map_or(Ok(()), |problem| Err(problem.to_string()))
        };
        eventually_by_command(&format!("{fragment:?} is gone"), is_gone);
        thread::sleep(2 * COMMAND_POLL);
        is_gone().expect("the problem does not return");
    }

    /// Runs the remedy for the problem with this fragment, and expects that the problem is gone.
    fn corrects(&self, command: &str, fragment: &str) {
        self.run(&self.remedy(command, fragment));
        self.expect_gone(command, fragment);
    }

    /// Restarts the agent with the settings that `doctor` prints as the remedy, and expects that the problem is gone.
    fn corrects_setting(&self, agent: &mut Agent, fragment: &str) {
        self.restart_with(agent, &self.remedy("doctor", fragment));
        self.expect_gone("doctor", fragment);
    }

    /// Restarts an agent with settings in the syntax of a shell: `NAME=value NAME='other value'`.
    fn restart_with(&self, agent: &mut Agent, settings: &str) {
        for setting in self.run(&format!("printf '%s\\n' {settings}")).lines() {
            let (name, value) = setting.split_once('=').expect("a setting");
            agent.set_env(name, value);
        }
        agent.signal(Signal::USR1);
        agent.wait_for_exit(WAIT_TIMEOUT);
        agent.restart();
        eventually("the agent is ready", WAIT_TIMEOUT, || agent.expect_ready());
    }
}

fn mentions(problem: &Value, fragment: &str) -> bool {
    let fields = ["what", "cause"].map(|key| problem[key].as_str().unwrap_or_default());
    fields.iter().any(|field| field.contains(fragment))
}

/// An agent on the first host that runs as root without these capabilities, such as `-net_admin,-chown`.
fn without_capabilities<'lab>(lab: &'lab Lab, capabilities: &str) -> AgentBuilder<'lab> {
    crate::fixtures::plane::without_capabilities(lab, AgentBuilder::new(lab, 0), capabilities)
}
