//! The cluster of the fault test, and the commands of its operator.
//!
//! An event locks the things that it changes, so events on the same thing take turns. To prevent deadlocks, locks are
//! taken in the order of the fields of [`Cluster`], and services in the order of their numbers.

use std::{
    fs::File,
    io::Write as _,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use super::{
    STEP_TIMEOUT,
    docker::{Container, IMAGE, PROGRAM, State},
    journal::{Journal, clock},
    judge::{Condition, Running, judge_routes},
    layout::{HOSTS, LAPTOP, Plane, REPLICAS, SERVICES, host_of, is_backup},
    managed::ManagedDatabase,
    node::Node,
    now,
    site::IngressProject,
    store::Store,
};
use crate::{API_PORT, DockerDaemon, Image, Lab, Process, eventually, sidecar};

#[derive(Debug)]
pub(super) struct Cluster<'lab> {
    pub(super) lab: &'lab Lab,
    pub(super) site: Mutex<IngressProject<'lab>>,
    pub(super) store: Mutex<Store<'lab>>,
    pub(super) managed: Mutex<ManagedDatabase>,
    pub(super) glitch: Mutex<()>,
    /// Containers of each service, by replica.
    pub(super) services: Vec<Mutex<Vec<Container<'lab>>>>,
    /// Lock of planned restarts of agents: the manual changes one host at a time.
    pub(super) rollout: Mutex<()>,
    pub(super) keys: Mutex<()>,
    pub(super) partition: Mutex<()>,
    /// Keeps pauses and power cuts apart. The lab's kernel survives a cut, and with it the frozen group of a paused container.
    pub(super) freezer: Mutex<()>,
    /// Locks of the packet filter of each host.
    pub(super) filters: Vec<Mutex<()>>,
    pub(super) daemons: Vec<Mutex<DockerDaemon>>,
    pub(super) nodes: Vec<Mutex<Node<'lab>>>,
    pub(super) journal: Mutex<Journal>,
    log: File,
    /// Number of the next container of each service.
    numbers: [AtomicUsize; SERVICES.len()],
    program: PathBuf,
    pause_ms: usize,
}

/// Locks a part of the cluster. A failed event is in the journal already.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<'lab> Cluster<'lab> {
    /// Starts daemons, containers and agents. `pause_ms` is the mean pause between the requests of
    /// a flow.
    pub(super) fn start(lab: &'lab Lab, program: &Path, planes: &[Plane], pause_ms: usize) -> Self {
        let daemons = Vec::from_iter(
            lab.hosts()[..HOSTS.len()]
                .iter()
                .map(|host| DockerDaemon::launch(lab, host, &[])),
        );
        let image = Image::from_files(lab, &[(program, PROGRAM)]);
        for daemon in &daemons {
            daemon.wait_within(STEP_TIMEOUT);
        }
        // Separate imports would have different IDs, which `status` reports as different versions
        // of the site.
        let archive = lab.dir().join("faults-image.tar").display().to_string();
        daemons[0].import(&image, IMAGE, &[]);
        daemons[0].docker(&["save", "--output", &archive, IMAGE]);
        for daemon in &daemons[1..] {
            daemon.docker(&["load", "--input", &archive]);
        }
        let line = command(lab, 0, "join-token").expect("the first host creates a key");
        let token = line.trim().trim_start_matches("SIDECAR_JOIN=");
        let node = |(host, &plane)| Mutex::new(Node::new(lab, host, plane, token));
        let cluster = Self {
            lab,
            site: Mutex::new(IngressProject::new(lab, &daemons)),
            store: Mutex::new(Store::start(lab)),
            managed: Mutex::new(ManagedDatabase::start(lab)),
            glitch: Mutex::default(),
            services: SERVICES.map(|_| Mutex::default()).into(),
            rollout: Mutex::default(),
            keys: Mutex::default(),
            partition: Mutex::default(),
            freezer: Mutex::default(),
            filters: HOSTS.map(|_| Mutex::default()).into(),
            daemons: daemons.into_iter().map(Mutex::new).collect(),
            nodes: planes.iter().enumerate().map(node).collect(),
            journal: Mutex::default(),
            log: File::create(lab.dir().join("steps.log"))
                .expect("the lab's directory is writable"),
            numbers: Default::default(),
            program: program.to_owned(),
            pause_ms,
        };
        for (host, plane) in planes.iter().enumerate() {
            cluster.step(format!("{} has {plane:?}", HOSTS[host]));
            if *plane == Plane::Classic {
                cluster.begin(Condition::Reloading(host));
            }
            lock(&cluster.nodes[host]).launch();
        }
        thread::scope(|scope| {
            for (service, containers) in cluster.services.iter().enumerate() {
                let hosts = (0..REPLICAS).map(move |replica| host_of(service, replica));
                let cluster = &cluster;
                scope.spawn(move || {
                    lock(containers).extend(hosts.map(|at| cluster.run(service, at)));
                });
            }
            for node in &cluster.nodes {
                let mut node = lock(node);
                node.await_peers();
                node.await_ready();
            }
            cluster.deploy_site(&lock(&cluster.site));
        });
        cluster
    }

    /// Notes a step in the journal, and in the lab's `steps.log`, where a long run can be followed.
    pub(super) fn step(&self, text: String) {
        let line = format!("{} {text}\n", clock(now()));
        (&self.log)
            .write_all(line.as_bytes())
            .expect("the lab's directory is writable");
        lock(&self.journal).step(now(), text);
    }

    pub(super) fn begin(&self, condition: Condition) {
        lock(&self.journal).begin(now(), condition);
    }

    pub(super) fn end(&self, condition: &Condition) {
        lock(&self.journal).end(now(), condition);
    }

    /// Starts a new container of a service.
    pub(super) fn run(&self, service: usize, host: usize) -> Container<'lab> {
        let container = Container::server(self.lab, host, service, self.next_number(service));
        self.bring(&container, State::Running);
        container
    }

    pub(super) fn next_number(&self, service: usize) -> usize {
        self.numbers[service].fetch_add(1, Ordering::Relaxed)
    }

    /// Brings a container into a state, and notes that.
    pub(super) fn bring(&self, container: &Container<'_>, state: State) {
        container.bring(state);
        let (name, host) = (&container.name, HOSTS[container.host]);
        let address = container.address().zip(container.id().ok());
        let address = address.map_or_else(String::new, |(ip, id)| format!(" as {id} at {ip}"));
        self.step(format!("  {name} on {host} is {state:?}{address}"));
    }

    /// Repeats a command of `sidecar` on a host until it succeeds.
    pub(super) fn retry(&self, host: usize, arguments: &str) {
        let what = format!("`sidecar {arguments}` succeeds on {}", HOSTS[host]);
        eventually(&what, STEP_TIMEOUT, || command(self.lab, host, arguments));
        self.step(format!("  {what}"));
    }

    /// Repeats a command for a container until it succeeds. It starts the container first, which a
    /// daemon that was stopped at the wrong moment does not.
    pub(super) fn retry_for(&self, container: &Container<'_>, verb: &str, options: &str) {
        let what = format!("`sidecar {verb} {} {options}` succeeds", container.name);
        eventually(&what, STEP_TIMEOUT, || {
            container.bring(State::Running);
            let arguments = format!("{verb} {} {options}", container.id()?);
            command(self.lab, container.host, &arguments)
        });
        self.step(format!("  {what}"));
    }

    /// File to which all clients append their requests.
    pub(super) fn requests_file(&self) -> PathBuf {
        self.lab.dir().join("requests")
    }

    fn client_arguments(&self, host: usize, place: &str) -> [String; 4] {
        let file = self.requests_file().display().to_string();
        [
            place.to_owned(),
            host.to_string(),
            self.pause_ms.to_string(),
            file,
        ]
    }

    pub(super) fn start_host_client(&self, host: usize, node: &mut Node<'_>) {
        let arguments = self.client_arguments(host, "ask-on-host");
        node.start_client(&self.program, &arguments.each_ref().map(String::as_str));
    }

    /// Starts the laptop's client of the ingress on a host.
    pub(super) fn start_visitor(&self, host: usize) -> Process {
        let [program, file] =
            [&self.program, &self.requests_file()].map(|path| path.display().to_string());
        let (number, address) = (host.to_string(), self.ingress(host).to_string());
        let command = [&program, "visit", &number, &address, &file];
        self.lab.spawn(LAPTOP, "clients", &command)
    }

    pub(super) fn container_client(&self, host: usize) -> Container<'lab> {
        let arguments = self.client_arguments(host, "ask-in-container");
        let arguments = arguments.each_ref().map(String::as_str);
        Container::client(self.lab, host, &arguments, &self.requests_file())
    }

    /// Starts the containers that have not survived, and waits until all hosts have applied the routes to exactly the
    /// containers that are no backups, and `doctor` finds no problem.
    pub(super) fn settle(&self) {
        self.settle_store();
        self.settle_site();
        let mut running = Vec::new();
        for (service, containers) in self.services.iter().enumerate() {
            for container in lock(containers).iter() {
                container.bring(State::Running);
                let (host, id) = (container.host, container.id().expect("it runs"));
                if !is_backup(&container.name) {
                    running.push(Running { service, host, id });
                }
            }
        }
        let on_all = |check: &dyn Fn(usize) -> Result<(), String>| {
            let named = |host: usize| check(host).map_err(|why| format!("{}: {why}", HOSTS[host]));
            (0..HOSTS.len()).try_for_each(named)
        };
        let has_routes = |host| {
            let api = (Ipv4Addr::LOCALHOST, API_PORT).into();
            let response = self.lab.host(host).get(api, "/api/v2/routes");
            let body = response.map_err(|error| error.to_string())?.body;
            judge_routes(&serde_json::from_str(&body).unwrap_or_default(), &running)
        };
        eventually("the cluster settles", STEP_TIMEOUT, || {
            on_all(&has_routes)?;
            on_all(&|host| command(self.lab, host, "doctor").map(drop))?;
            for service in SERVICES {
                let wait = format!("wait {} --count {REPLICAS} --timeout 5s", service.name);
                command(self.lab, 0, &wait)?;
            }
            on_all(&has_routes)
        });
        self.step("the cluster has settled".to_owned());
    }
}

/// Runs `sidecar` on a host as its operator does. Returns its standard output, or all output if it fails.
pub(super) fn command(lab: &Lab, host: usize, arguments: &str) -> Result<String, String> {
    let host = lab.host(host);
    let state = lab.dir().join(format!("state-{}", host.name));
    let state = format!("SIDECAR_STATE_DIR={}", state.display());
    let ip = format!("SIDECAR_ADVERTISE_IP={}", host.ip);
    let daemon = format!(
        "DOCKER_URL=unix://{}",
        DockerDaemon::socket_on(lab, host).display()
    );
    let program = sidecar().display().to_string();
    // Without the address, a command would choose among the agents of all labs.
    let prefix = [
        "env",
        &state,
        &ip,
        &daemon,
        "SIDECAR_ADDR=127.0.0.1",
        &program,
    ];
    let output = host.run(&Vec::from_iter(
        prefix.into_iter().chain(arguments.split(' ')),
    ));
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    if output.status.success() {
        Ok(stdout.into_owned())
    } else {
        Err(format!(
            "`sidecar {arguments}`: {}\n{stdout}{stderr}",
            output.status
        ))
    }
}
