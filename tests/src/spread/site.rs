//! One host of the comparison: its commands, and the state of its containers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
    sync::Mutex,
};

use serde_json::Value;

use super::{
    journal,
    project::{DATA, IMAGE, PROGRAM, Project, TOOL},
    versions::{Plugins, Store},
};
use crate::{
    DockerDaemon, Host, Lab, ProjectDirectory, WAIT_TIMEOUT,
    daemon::{CONTAINERD_STORE, request},
    eventually,
    image::Image,
};

/// The addresses that have given each answer, by `HOST:PORT NAME/BUILD` or `HOST:PORT hangs`.
pub(super) type Answers = BTreeMap<String, BTreeSet<String>>;
/// The services that have their own program on a host.
pub(super) type Programs = BTreeMap<String, Program>;

#[derive(Debug, Default)]
pub(super) struct Program {
    pub(super) containers: BTreeSet<String>,
    /// State and exit code of each container.
    pub(super) states: Vec<String>,
    /// The answers that one of the containers gets, and that of its published port.
    pub(super) answers: Answers,
    /// The servers that have given these answers, with their releases.
    pub(super) heard: BTreeSet<(String, String)>,
    /// The releases of its running servers.
    pub(super) releases: BTreeSet<String>,
    /// Names of the volumes with its data.
    pub(super) volumes: BTreeSet<String>,
}

pub(super) struct ComposeHost<'lab> {
    pub(super) name: &'lab str,
    pub(super) daemon: DockerDaemon,
    pub(super) directory: ProjectDirectory<'lab>,
    /// Its side of the split; `None` for plain Compose.
    side: Option<usize>,
    host: &'lab Host,
    /// The files of all images.
    image: &'lab Image,
    /// The directory that its daemon and its commands see as `/etc/opt`.
    etc: PathBuf,
    /// The instructions of the image behind each tag. A second import would make another image.
    imported: Mutex<BTreeMap<String, Vec<String>>>,
}

impl<'lab> ComposeHost<'lab> {
    /// With the classic store, the second side has the system's daemon. All other daemons are the
    /// newest.
    pub(super) fn start(lab: &'lab Lab, number: usize, image: &'lab Image, store: Store) -> Self {
        let (host, side) = (lab.host(number), number.checked_sub(1));
        let daemon = match (side, store) {
            (Some(_), Store::Containerd) => {
                DockerDaemon::launch_newest(lab, host, &[CONTAINERD_STORE])
            }
            (Some(1), Store::Classic) => DockerDaemon::launch(lab, host, &[]),
            _ => DockerDaemon::launch_newest(lab, host, &[]),
        };
        daemon.wait();
        daemon.import(image, IMAGE, &[]);
        let directory = ProjectDirectory::new(lab, number, &daemon, "project");
        Self {
            name: &host.name,
            daemon,
            directory,
            side,
            host,
            image,
            etc: lab.own_etc(host),
            imported: Mutex::default(),
        }
    }

    pub(super) fn use_plugins(&self, plugins: &Plugins) {
        self.directory
            .use_plugins(&[&plugins.compose, &plugins.buildx]);
    }

    /// Compares the ledger of each server that has one here with its journal.
    pub(super) fn check_ledgers(&self, project: &Project) -> Result<(), String> {
        for server in project.servers(self.side) {
            let Some(ledger) = project.ledger(server) else {
                continue;
            };
            let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
            // The journal first, since the server keeps writing.
            let journal = read(self.directory.path().join(ledger.journal()));
            let records = read(ledger.path(self.directory.path(), &self.etc));
            journal::check(&journal, &records, ledger.has_hooks)
                .map_err(|fault| format!("{server} on {} {fault}", self.name))?;
        }
        Ok(())
    }

    pub(super) fn runs(&self, project: &Project, server: &str) -> bool {
        project.servers(self.side).any(|name| name == server)
    }

    /// Writes the files, and imports the new images of this host's servers.
    pub(super) fn receive(&self, project: &Project) {
        for (name, text) in project.files() {
            self.directory.write(&name, &text);
        }
        for ledger in project
            .servers(None)
            .filter_map(|name| project.ledger(name))
        {
            let project = self.directory.path();
            for path in [
                ledger.path(project, &self.etc),
                project.join(ledger.journal()),
            ] {
                if path.exists() {
                    continue;
                }
                // An empty file could be a database, and so would make the server stateful.
                fs::create_dir_all(path.with_file_name(""))
                    .and_then(|()| fs::write(path, "\n"))
                    .expect("the lab's directory is writable");
            }
        }
        let mut imported = self.imported.lock().expect("no import has panicked");
        let servers = project.servers(self.side);
        for (tag, instructions) in servers.filter_map(|name| project.imported_image(name)) {
            if imported.get(tag) != Some(&instructions) {
                let changes: Vec<_> = instructions.iter().map(String::as_str).collect();
                self.daemon.import(self.image, tag, &changes);
                imported.insert(tag.to_owned(), instructions);
            }
        }
    }

    /// Receives the project, and returns the output of `sidecar compose`.
    pub(super) fn prepare(&self, project: &Project) -> Result<String, String> {
        self.receive(project);
        match self.side {
            Some(side) => self.try_run(&format!("sidecar compose {}", project.choice(side))),
            None => Ok(String::new()),
        }
    }

    pub(super) fn up(&self) -> Result<String, String> {
        self.try_run("timeout 120 docker compose up -d --remove-orphans")
    }

    /// Waits until the running servers have opened their ports.
    pub(super) fn await_servers(&self) {
        for container in self.containers() {
            if container["Args"][0] != "serve" || container["State"]["Running"] != true {
                continue;
            }
            let line = format!(
                "GET /containers/{}/logs?stdout=true",
                text(&container["Id"])
            );
            eventually("the server has opened its ports", WAIT_TIMEOUT, || {
                let log = request(self.daemon.socket(), &line, "")?;
                log.ends_with("ready\n").then_some(()).ok_or(log)
            });
        }
    }

    /// Runs `sidecar deploy`, which has to exit with this code, and returns its output.
    pub(super) fn deploy(&self, flags: &str, exit: u8) -> Result<String, String> {
        let command = format!("sidecar deploy {flags}");
        let with_own_etc = format!(
            "unshare --mount sh -c 'mount --bind {} /etc/opt && {command}'",
            self.etc.display()
        );
        let output = self.try_run(&format!("set +e; {with_own_etc}; echo exit code $?"))?;
        let output = format!("{}: `{command}` says:\n{output}", self.name);
        if output.ends_with(&format!("exit code {exit}")) {
            Ok(output)
        } else {
            Err(format!("{output}, expected {exit}"))
        }
    }

    /// Name and time of the last start of each container.
    pub(super) fn starts(&self) -> Vec<String> {
        let start = |container: &Value| {
            format!(
                "{} {}",
                text(&container["Name"]),
                text(&container["State"]["StartedAt"])
            )
        };
        self.containers().iter().map(start).collect()
    }

    pub(super) fn run_tool(&self) -> Result<Answers, String> {
        let output = self.try_run(&format!(
            "timeout 60 docker compose run --rm -T {TOOL} </dev/null"
        ))?;
        Ok(answers_in(&output))
    }

    pub(super) fn programs(&self, project: &Project) -> Result<Programs, String> {
        let mut programs = Programs::new();
        for container in self.containers() {
            let id = text(&container["Id"]);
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
            program.containers.insert(id.to_owned());
            let mounts = container["Mounts"].as_array().into_iter().flatten();
            let data = mounts.filter(|mount| mount["Destination"] == DATA);
            program
                .volumes
                .extend(data.map(|mount| text(&mount["Name"]).to_owned()));
            if state["Running"] != true || container["Args"][0] != "serve" {
                continue;
            }
            program.releases.insert(release_of(&container));
            if program.answers.is_empty() {
                let output = self.ask(project, name, id)?;
                program.answers = answers_in(&output);
                program.heard = releases_in(&output);
            }
        }
        Ok(programs)
    }

    /// Sorted by name, so that each look asks from the same replica.
    fn containers(&self) -> Vec<Value> {
        let ids = self.daemon.containers(true);
        let mut containers: Vec<_> = ids.iter().map(|id| self.daemon.inspect(id)).collect();
        containers.sort_by(|one, other| text(&one["Name"]).cmp(text(&other["Name"])));
        containers
    }

    /// Calls all targets from a container, and its service's published port from the host.
    fn ask(&self, project: &Project, name: &str, id: &str) -> Result<String, String> {
        let targets = project.targets();
        let output = self.try_run(&format!("docker exec {id} {PROGRAM} ask {name} {targets}"))?;
        let Some(port) = project.published_port(name) else {
            return Ok(output);
        };
        let stream = self.host.connect((self.host.ip, port).into());
        let answer = stream.and_then(io::read_to_string).unwrap_or_default();
        Ok(format!("{output}\npublished:{port} {answer} at host"))
    }

    /// Its containers and its override file, for the report of a failure.
    pub(super) fn describe(&self) -> String {
        self.try_run("docker ps -a; cat compose.override.yaml")
            .unwrap_or_else(|output| output)
    }

    pub(super) fn clear(&self) -> Result<String, String> {
        self.try_run(
            "docker ps -aq | xargs -r docker rm -f; docker network prune -f; rm -f compose.*",
        )
    }

    fn try_run(&self, script: &str) -> Result<String, String> {
        let outcome = self.directory.try_run(script);
        outcome.map_err(|output| format!("{}: `{script}` fails:\n{output}", self.name))
    }
}

/// The server in a key of [`Answers`]; `None` for a call that hangs.
pub(super) fn server_in(answer: &str) -> Option<&str> {
    let (_, identity) = answer.split_once(' ')?;
    identity.split_once('/').map(|(name, _)| name)
}

fn answers_in(output: &str) -> Answers {
    let mut answers = Answers::new();
    for line in output.lines() {
        let words: Vec<_> = line.split_whitespace().collect();
        if let [target, answer, "at", address] = words[..] {
            let server = answer.split_once('#').map_or(answer, |(server, _)| server);
            answers
                .entry(format!("{target} {server}"))
                .or_default()
                .insert(address.to_owned());
        }
    }
    answers
}

fn releases_in(output: &str) -> BTreeSet<(String, String)> {
    let release_in = |line: &str| {
        let (answer, rest) = line.split_once('#')?;
        let (release, _) = rest.split_once(' ')?;
        Some((server_in(answer)?.to_owned(), release.to_owned()))
    };
    output.lines().filter_map(release_in).collect()
}

fn release_of(container: &Value) -> String {
    let number = |prefix| {
        let mut variables = container["Config"]["Env"].as_array().into_iter().flatten();
        variables
            .find_map(|variable| text(variable).strip_prefix(prefix))
            .unwrap_or("0")
    };
    ["IMAGE_RELEASE=", "FILE_RELEASE="].map(number).join(".")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
