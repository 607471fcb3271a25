//! The two hosts and the laptop of a lab: their programs, their containers and their files.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
};

use rustix::process::Signal;
use serde_json::Value;

use super::{
    project::{ARCHIVE_VOLUME, BASE_IMAGE, LEDGER_FILE, Place, SHARED_NETWORK, Service, Tag},
    queue::Queue,
    snapshot::{ContainerRun, Snapshot},
    state::{Instance, Instances, Version},
    writes::{Writes, name_if_whole},
};
use crate::{
    Agent, DockerDaemon, Image, Lab, Laptop, ProjectDirectory, WAIT_TIMEOUT, eventually, tools,
};

/// The names that the lab needs.
pub(super) const NAMES: [&str; 3] = ["one", "two", "laptop"];
/// The program in all containers.
const PROGRAM: &str = "/service";
/// The container of another project on each host.
pub(super) const CALLER: &str = "gateway";

/// Variables that save processor time in the thousands of short runs of `docker` and Compose.
const SHORT_GO_PROGRAMS: [&str; 2] = ["GOGC=off", "GOMAXPROCS=1"];

/// A running container of a service.
#[derive(Debug)]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) service: Service,
    pub(super) place: Place,
    pub(super) version: Version,
}

/// Returns the instances of a service among these containers.
pub(super) fn instances(containers: &[Container], service: Service) -> Instances {
    let own = containers
        .iter()
        .filter(|container| container.service == service);
    Instances::from_iter(own.map(|container| Instance {
        place: container.place,
        version: container.version.clone(),
    }))
}

struct Server<'lab> {
    daemon: DockerDaemon,
    /// Stands for a shell on the host.
    shell: ProjectDirectory<'lab>,
    agent: Option<Agent>,
}

pub(super) struct Hosts<'lab> {
    lab: &'lab Lab,
    servers: [Server<'lab>; 2],
    laptop: Laptop<'lab>,
    pub(super) queue: Queue,
    image: Image,
    imported: Mutex<BTreeSet<Tag>>,
}

impl<'lab> Hosts<'lab> {
    /// Starts Docker and the SSH servers. [`Self::reset`] starts the agents.
    pub(super) fn start(lab: &'lab Lab) -> Self {
        let mut laptop = Laptop::new(lab, "shop");
        let image = image(lab);
        let daemons = [0, 1].map(|number| DockerDaemon::launch(lab, lab.host(number), &[]));
        daemons.iter().for_each(DockerDaemon::wait);
        let [one, two] = daemons;
        one.import(&image, BASE_IMAGE, &[&run_instruction()]);
        // A second import would make another image, of which a move warns.
        let archive = lab.dir().join("base.tar").display().to_string();
        one.docker(&["save", "--output", &archive, BASE_IMAGE]);
        two.docker(&["load", "--input", &archive]);
        let servers = [(0, one), (1, two)].map(|(number, daemon)| {
            daemon.import(
                &Image::from_files(lab, &[(&tools::require("busybox"), "bin/cp")]),
                "busybox",
                &[],
            );
            daemon.cli(&format!("network create {SHARED_NETWORK}"));
            daemon.cli(&format!(
                "run -d --name {CALLER} --network {SHARED_NETWORK} --restart always \
                 -e ROLE={CALLER} {BASE_IMAGE}"
            ));
            let mut shell = ProjectDirectory::new(lab, number, &daemon, "shell");
            shell.variables.extend(SHORT_GO_PROGRAMS.map(str::to_owned));
            shell.use_newest_compose();
            laptop.start_ssh_server(&shell);
            Server {
                daemon,
                shell,
                agent: None,
            }
        });
        Self {
            lab,
            servers,
            laptop,
            queue: Queue::start(lab.host(2)),
            image,
            imported: Mutex::default(),
        }
    }

    /// Removes all traces of the project, and installs `program` on all machines. The agents are then as the package starts them.
    pub(super) fn reset(&mut self, program: &Path) {
        for (number, server) in self.servers.iter_mut().enumerate() {
            if let Some(mut agent) = server.agent.take() {
                agent.signal(Signal::TERM);
                agent.wait_for_exit(WAIT_TIMEOUT);
            }
            let state = self.lab.dir().join(format!("state-{}", NAMES[number]));
            server.shell.run(&format!(
                "docker ps -aqf label=com.docker.compose.project | xargs -r docker rm -f
                docker network prune -f
                docker volume ls -q | xargs -r docker volume rm
                rm -rf ../sidecar-projects ../.sidecar-up.* ../*.backup-* {} {}/*",
                state.display(),
                self.lab.own_etc(server.shell.host).display()
            ));
            server.shell.install(program);
            let agent = server.daemon.agent(self.lab, number);
            server.agent = Some(agent.env_remove("SIDECAR_SEEDS").program(program).start());
        }
        self.await_agents();
        self.laptop.project.install(program);
        self.laptop
            .project
            .run("rm -rf ../second; find . -mindepth 1 -delete");
        *self.queue.writes() = Writes::default();
    }

    fn await_agents(&self) {
        for agent in self.servers.iter().flat_map(|server| &server.agent) {
            eventually("the agent is ready", WAIT_TIMEOUT, || agent.expect_ready());
        }
    }

    fn server(&self, place: Place) -> &Server<'lab> {
        &self.servers[place as usize]
    }

    /// The user's checkout.
    pub(super) fn laptop(&self) -> &ProjectDirectory<'lab> {
        &self.laptop.project
    }

    pub(super) fn shell(&self, place: Place) -> &ProjectDirectory<'lab> {
        &self.server(place).shell
    }

    /// Gives both hosts an image of `web`, in place of a registry.
    pub(super) fn publish(&self, tag: Tag) {
        let mut imported = self.imported.lock().expect("no import has panicked");
        if !imported.insert(tag) {
            return;
        }
        let broken = if tag.is_broken { "yes" } else { "" };
        let variables = format!("ENV RELEASE={tag} BROKEN={broken}");
        for server in &self.servers {
            let instructions = [&*run_instruction(), &variables];
            server
                .daemon
                .import(&self.image, &format!("shop:{tag}"), &instructions);
        }
    }

    /// Creates the external volume wherever it is missing.
    pub(super) fn create_archive(&self) {
        for server in &self.servers {
            server.daemon.docker(&["volume", "create", ARCHIVE_VOLUME]);
        }
    }

    pub(super) fn restart_docker(&self) {
        thread::scope(|scope| {
            for daemon in self.servers.iter().map(|server| &server.daemon) {
                scope.spawn(|| {
                    daemon.stop();
                    daemon.start_again();
                });
            }
        });
        self.await_agents();
    }

    /// Returns the running containers of the services, without stand-ins.
    pub(super) fn containers(&self) -> Vec<Container> {
        let of_service = |(place, details): (Place, Value)| {
            let variables = variables(&details);
            let mut services = Service::ALL.into_iter();
            let service =
                services.find(|service| variables.get("ROLE") == Some(&service.name()))?;
            (details["Path"] == PROGRAM).then(|| Container {
                id: text(&details["Id"]),
                service,
                place,
                version: Version::from_variables(&variables),
            })
        };
        Vec::from_iter(self.inspect_containers(false).filter_map(of_service))
    }

    /// Describes all containers of the project, also stand-ins and stopped ones.
    pub(super) fn snapshot(&self) -> Snapshot {
        let describe = |(place, details): (Place, Value)| {
            let labels = &details["Config"]["Labels"];
            let state = &details["State"];
            let is_broken = Version::from_variables(&variables(&details)).is_broken;
            (labels["com.docker.compose.project"] == "shop").then(|| ContainerRun {
                place,
                name: text(&details["Name"]),
                id: text(&details["Id"]),
                is_running: state["Running"] == true,
                started_at: (!is_broken).then(|| text(&state["StartedAt"])),
            })
        };
        Snapshot(self.inspect_containers(true).filter_map(describe).collect())
    }

    fn inspect_containers(&self, includes_stopped: bool) -> impl Iterator<Item = (Place, Value)> {
        Place::ALL.into_iter().flat_map(move |place| {
            let daemon = &self.server(place).daemon;
            let ids = daemon.containers(includes_stopped).into_iter();
            // A container may have been removed since it was listed.
            ids.filter_map(move |id| Some((place, daemon.try_inspect(&id).ok()?)))
        })
    }

    /// Returns whether a host still works for a command of the laptop.
    pub(super) fn has_session(&self) -> bool {
        let mut hosts = self.servers.iter().map(|server| server.shell.host);
        hosts.any(|host| !host.processes("session").is_empty())
    }

    /// Runs the program of a container with these arguments. Returns its output, or Docker's error.
    pub(super) fn exec(&self, place: Place, container: &str, arguments: &str) -> String {
        let outcome = self.shell(place).try_run(&format!(
            "set -f; docker exec {container} {PROGRAM} {arguments}"
        ));
        outcome.unwrap_or_else(|error| error)
    }

    /// Returns the names of the whole writes in all volumes, home directories and `/etc`, backups included.
    pub(super) fn stored_writes(&self) -> BTreeSet<String> {
        let mut directories = Vec::<PathBuf>::new();
        for server in &self.servers {
            directories.push(server.daemon.socket().with_file_name("data/volumes"));
            directories.push(server.shell.path().with_file_name(""));
            directories.push(self.lab.own_etc(server.shell.host));
        }
        let mut names = BTreeSet::new();
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    directories.push(entry.path());
                } else if name.starts_with(LEDGER_FILE) {
                    let text = fs::read_to_string(entry.path()).unwrap_or_default();
                    names.extend(text.lines().filter_map(name_if_whole).map(str::to_owned));
                } else if name.starts_with("write-")
                    && fs::read_to_string(entry.path())
                        .is_ok_and(|text| name_if_whole(text.trim_end()) == Some(&name))
                {
                    names.insert(name);
                }
            }
        }
        names
    }
}

fn variables(container: &Value) -> BTreeMap<&str, &str> {
    let entries = container["Config"]["Env"].as_array().into_iter().flatten();
    BTreeMap::from_iter(entries.filter_map(|entry| entry.as_str()?.split_once('=')))
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn run_instruction() -> String {
    format!(r#"CMD ["{PROGRAM}", "run"]"#)
}

fn image(lab: &Lab) -> Image {
    let program = lab.script("service", include_str!("service"));
    let handler = lab.script("handler", &format!("#!/bin/sh\nexec {PROGRAM} answer\n"));
    let files = [
        (&*tools::require("busybox"), "bin/sh"),
        (&program, &PROGRAM[1..]),
        (&handler, "www/cgi-bin/data"),
    ];
    Image::from_files(lab, &files)
}
