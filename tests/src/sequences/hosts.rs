//! The two hosts and the laptop of a lab: their programs, their containers and their files.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
};

use rustix::process::Signal;

use super::{
    project::{ARCHIVE_VOLUME, BASE_IMAGE, Place, SHARED_NETWORK, Service, Tag},
    queue::Queue,
    writes::Writes,
};
use crate::{Agent, Engine, Image, Lab, Laptop, ProjectDirectory, SETTLED, eventually, tools};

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
    pub(super) variables: BTreeMap<String, String>,
}

struct Server<'lab> {
    engine: Engine,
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
        let engines = [0, 1].map(|number| Engine::launch(lab, lab.host(number), &[]));
        engines.iter().for_each(Engine::wait);
        let [one, two] = engines;
        one.import(&image, BASE_IMAGE, &[&run_instruction()]);
        // A second import would make another image, of which a move warns.
        let archive = lab.dir().join("base.tar").display().to_string();
        one.docker(&["save", "--output", &archive, BASE_IMAGE]);
        two.docker(&["load", "--input", &archive]);
        let servers = [(0, one), (1, two)].map(|(number, engine)| {
            engine.import(&Image::of_files(lab, &[(&tools::require("busybox"), "bin/cp")]), "busybox", &[]);
engine.cli(&format!("network create {SHARED_NETWORK}"));
            engine.cli(&format!(
                "run -d --name {CALLER} --network {SHARED_NETWORK} --restart always -e ROLE={CALLER} {BASE_IMAGE}"
            ));
            let mut shell = ProjectDirectory::new(lab, number, &engine, "shell");
            shell.variables.extend(SHORT_GO_PROGRAMS.map(str::to_owned));
            laptop.gets_login(&shell);
            Server {
                engine,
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
                agent.ends(SETTLED);
            }
            let state = self.lab.dir().join(format!("state-{}", NAMES[number]));
            server.shell.types(&format!(
                "docker ps -aqf label=com.docker.compose.project | xargs -r docker rm -f
                docker network prune -f
                docker volume ls -q | xargs -r docker volume rm
                rm -rf ../sidecar-projects ../*.backup-* {}",
                state.display()
            ));
            server.shell.install(program);
            let agent = server.engine.agent(self.lab, number);
            server.agent = Some(agent.without("SIDECAR_SEEDS").program(program).start());
        }
        self.await_agents();
        self.laptop.project.install(program);
        self.laptop
            .project
            .types("rm -rf ../second; find . -mindepth 1 -delete");
        *self.queue.writes() = Writes::default();
    }

    fn await_agents(&self) {
        for agent in self.servers.iter().flat_map(|server| &server.agent) {
            eventually("the agent is ready", SETTLED, || agent.expect_ready());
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
                .engine
                .import(&self.image, &format!("shop:{tag}"), &instructions);
        }
    }

    /// Creates the external volume wherever it is missing.
    pub(super) fn create_archive(&self) {
        for server in &self.servers {
            server.engine.docker(&["volume", "create", ARCHIVE_VOLUME]);
        }
    }

    pub(super) fn restart_docker(&self) {
        thread::scope(|scope| {
            for engine in self.servers.iter().map(|server| &server.engine) {
                scope.spawn(|| {
                    engine.stop();
                    engine.start_again();
                });
            }
        });
        self.await_agents();
    }

    /// Returns the running containers of the services, without stand-ins.
    pub(super) fn containers(&self) -> Vec<Container> {
        let mut containers = Vec::new();
        for place in Place::ALL {
            let engine = &self.server(place).engine;
            for id in engine.containers(false) {
                // A rollback that outlasts its command may have removed the container by now.
                let Ok(details) = engine.try_inspect(&id) else {
                    continue;
                };
                let entries = details["Config"]["Env"].as_array().into_iter().flatten();
                let pairs = entries.filter_map(|entry| entry.as_str()?.split_once('='));
                let variables = BTreeMap::from_iter(
                    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())),
                );
                let role = variables.get("ROLE").map(String::as_str);
                let service = Service::ALL
                    .into_iter()
                    .find(|service| role == Some(service.name()));
                if let Some(service) = service
                    && details["Path"] == PROGRAM
                {
                    containers.push(Container {
                        id,
                        service,
                        place,
                        variables,
                    });
                }
            }
        }
        containers
    }

    /// Runs the program of a container with these arguments. Returns its output, or Docker's error.
    pub(super) fn exec(&self, place: Place, container: &str, arguments: &str) -> String {
        let outcome = self.shell(place).attempts(&format!(
            "set -f; docker exec {container} {PROGRAM} {arguments}"
        ));
        outcome.unwrap_or_else(|error| error)
    }

    /// Returns the names of the writes in all volumes and home directories, backups included.
    pub(super) fn stored_writes(&self) -> BTreeSet<String> {
        let mut directories = Vec::<PathBuf>::new();
        for server in &self.servers {
            directories.push(server.engine.socket().with_file_name("data/volumes"));
            directories.push(server.shell.path().with_file_name(""));
        }
        let mut names = BTreeSet::new();
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    directories.push(entry.path());
                } else if name.starts_with("write-") {
                    names.insert(name);
                }
            }
        }
        names
    }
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
    Image::of_files(lab, &files)
}
