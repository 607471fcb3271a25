//! One host of the comparison: its commands, and the state of its containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use super::project::{IMAGE, PROGRAM, Project, TOOL};
use crate::{Engine, Lab, ProjectDirectory};

/// The addresses that have given each answer, by `HOST:PORT ANSWER`.
pub(super) type Answers = BTreeMap<String, BTreeSet<String>>;
/// The services that have their own program on a host.
pub(super) type Programs = BTreeMap<String, Program>;

#[derive(Debug, Default)]
pub(super) struct Program {
    pub(super) containers: BTreeSet<String>,
    /// State and exit code of each container.
    pub(super) states: Vec<String>,
    /// The answers that one of the containers gets.
    pub(super) answers: Answers,
}

pub(super) struct Site<'lab> {
    pub(super) name: &'lab str,
    pub(super) engine: Engine,
    pub(super) directory: ProjectDirectory<'lab>,
    /// Its side of the split; `None` for plain Compose.
    side: Option<usize>,
}

impl<'lab> Site<'lab> {
    /// The second side has the system's engine, and the other hosts the newest.
    pub(super) fn start(lab: &'lab Lab, number: usize, program: &Path) -> Self {
        let (host, side) = (lab.host(number), number.checked_sub(1));
        let engine = match side {
            Some(1) => Engine::start(lab, host, ""),
            _ => Engine::start_newest(lab, host, ""),
        };
        engine.import_files(lab, IMAGE, &[(program, &PROGRAM[1..])], &[]);
        let directory = ProjectDirectory::new(lab, number, &engine, "project");
        Self {
            name: &host.name,
            engine,
            directory,
            side,
        }
    }

    /// Writes the files, and returns the output of `sidecar compose`.
    pub(super) fn prepare(&self, project: &Project) -> Result<String, String> {
        for (name, text) in project.files() {
            self.directory.write(&name, &text);
        }
        match self.side {
            Some(side) => self.attempts(&format!("sidecar compose {}", project.choice(side))),
            None => Ok(String::new()),
        }
    }

    pub(super) fn up(&self) -> Result<String, String> {
        self.attempts("timeout 120 docker compose up -d --remove-orphans")
    }

    pub(super) fn run_tool(&self) -> Result<Answers, String> {
        let output = self.attempts(&format!(
            "timeout 60 docker compose run --rm -T {TOOL} </dev/null"
        ))?;
        Ok(answers_in(&output))
    }

    pub(super) fn programs(&self, project: &Project) -> Result<Programs, String> {
        let mut programs = Programs::new();
        for id in self.engine.containers(true) {
            let container = self.engine.inspect(&id);
            let Some(name) = container["Args"][1]
                .as_str()
                .filter(|_| container["Path"] == PROGRAM)
            else {
                continue;
            };
            let (program, state) = (
                programs.entry(name.to_owned()).or_default(),
                &container["State"],
            );
            program
                .states
                .push(format!("{} {}", state["Status"], state["ExitCode"]));
            if state["Running"] == true
                && container["Config"]["Labels"]["com.docker.compose.container-number"] == "1"
            {
                let ask = format!(
                    "docker exec {id} {PROGRAM} ask {name} {}",
                    project.targets()
                );
                program.answers = answers_in(&self.attempts(&ask)?);
            }
            program.containers.insert(id);
        }
        Ok(programs)
    }

    pub(super) fn clear(&self) -> Result<String, String> {
        self.attempts(
            "docker ps -aq | xargs -r docker rm -f; docker network prune -f; rm -f compose.*",
        )
    }

    fn attempts(&self, script: &str) -> Result<String, String> {
        let outcome = self.directory.attempts(script);
        outcome.map_err(|output| format!("{}: `{script}` fails:\n{output}", self.name))
    }
}

fn answers_in(output: &str) -> Answers {
    let mut answers = Answers::new();
    for line in output.lines() {
        if let [target, answer, "at", address] = Vec::from_iter(line.split(' '))[..] {
            answers
                .entry(format!("{target} {answer}"))
                .or_default()
                .insert(address.to_owned());
        }
    }
    answers
}
