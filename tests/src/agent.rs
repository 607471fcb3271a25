//! An agent on a host, as its users and peers see it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    Exit, Json, Lab, Process, Response, WAIT_TIMEOUT, binary, host::Host, tools, wait::eventually,
};

/// Port of every agent's API.
pub const API_PORT: u16 = 7777;
/// Gossip port of every agent.
pub const GOSSIP_PORT: u16 = 7946;
/// Address at which clients on every host reach all services.
pub const PROXY_IP: Ipv4Addr = Ipv4Addr::new(192, 168, 168, 168);

/// Values of an instance's `Status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the words of the API")]
pub enum Status {
    Alive,
    Tombstone,
    Unhealthy,
    Unknown,
    Draining,
}

impl Status {
    pub(crate) fn of(number: Option<i64>) -> Self {
        match number {
            Some(0) => Self::Alive,
            Some(1) => Self::Tombstone,
            Some(2) => Self::Unhealthy,
            Some(3) => Self::Unknown,
            Some(4) => Self::Draining,
            other => panic!("no status has the number {other:?}"),
        }
    }
}

/// One instance as an agent's API lists it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instance {
    /// Host on which it runs.
    pub host: String,
    /// Its status.
    pub status: Status,
    /// Its ID.
    pub id: String,
}

/// Response to a client at a service port of its own host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// No instance: the connection is refused, or the proxy responds with its own error, as it does for a while after
    /// the last instance has gone.
    Closed,
    /// 200 with this body.
    Answer(String),
    /// Any other response or error, as text.
    Broken(String),
}

/// Whether the body is the proxy's own error for a service without healthy instances.
fn is_no_instance_error(body: &str) -> bool {
    body.starts_with("sidecar: no instance of ") && body.ends_with(" is healthy\n")
}

impl Host {
    /// Requests `/` at a service port, as a client on this host does.
    pub fn route(&self, service_port: u16) -> Route {
        match self.get_with_timeout((PROXY_IP, service_port).into(), "/", crate::CONNECT_TIMEOUT) {
            Ok(Response {
                status: 200, body, ..
            }) => Route::Answer(body.trim_end().to_owned()),
            Ok(Response {
                status: 503, body, ..
            }) if is_no_instance_error(&body) => Route::Closed,
            Ok(Response { status, body, .. }) => Route::Broken(format!("{status}: {body}")),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Route::Closed,
            Err(error) => Route::Broken(error.to_string()),
        }
    }

    /// Number of responses by body, for this many requests.
    ///
    /// # Errors
    /// At the first request without a 200.
    pub fn count_responses(
        &self,
        service_port: u16,
        requests: usize,
    ) -> Result<BTreeMap<String, usize>, String> {
        let mut counts = BTreeMap::new();
        for _ in 0..requests {
            match self.route(service_port) {
                Route::Answer(response) => *counts.entry(response).or_default() += 1,
                other => return Err(format!("{} at {service_port}: {other:?}", self.name)),
            }
        }
        Ok(counts)
    }

    /// Checks that the service port responds with `expected`.
    ///
    /// # Errors
    /// With the actual response.
    pub fn expect_route(&self, service_port: u16, expected: &Route) -> Result<(), String> {
        let actual = self.route(service_port);
        if actual == *expected {
            return Ok(());
        }
        Err(format!(
            "on {} port {service_port} is {actual:?}, not {expected:?}",
            self.name
        ))
    }
}

/// Builder of an agent.
#[derive(Debug)]
pub struct AgentBuilder<'lab> {
    lab: &'lab Lab,
    host: Arc<Host>,
    title: String,
    program: PathBuf,
    command: Vec<String>,
    env: BTreeMap<String, String>,
}

impl<'lab> AgentBuilder<'lab> {
    /// An agent on a host, in a cluster named `lab`, with the first two of the other hosts as seeds and without any
    /// services.
    pub fn new(lab: &'lab Lab, host: usize) -> Self {
        let host = Arc::clone(lab.host(host));
        let seeds: Vec<_> = lab
            .hosts()
            .iter()
            .filter(|other| other.address != host.address)
            .take(2)
            .map(|other| other.address.to_string())
            .collect();
        let title = format!("sidecar-{}", host.name);
        let builder = Self {
            lab,
            title,
            program: binary::sidecar(),
            command: Vec::new(),
            env: BTreeMap::new(),
            host,
        };
        let ip = builder.host.address.to_string();
        let state = lab.dir().join(format!("state-{}", builder.host.name));
        let builder = builder
            .env("SIDECAR_CLUSTER_NAME", "lab")
            .env("SIDECAR_ADVERTISE_IP", &ip)
            // The lab's requests have `lab` in their `Host` header.
            .env("SIDECAR_API_HOSTS", "lab")
            // By default all agents of the machine would share one state directory.
            .env("SIDECAR_STATE_DIR", &state.display().to_string())
            .services(&[]);
        if seeds.is_empty() {
            builder
        } else {
            builder.env("SIDECAR_SEEDS", &seeds.join(","))
        }
    }

    /// Selects another build of the program.
    #[must_use]
    pub fn program(mut self, path: &Path) -> Self {
        path.clone_into(&mut self.program);
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.env.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Removes an environment variable.
    #[must_use]
    pub fn env_remove(mut self, name: &str) -> Self {
        self.env.remove(name);
        self
    }

    /// Makes the host its own only seed, like the first host of a cluster without a key.
    #[must_use]
    pub fn first_host(self) -> Self {
        let own = self.host.address.to_string();
        self.env("SIDECAR_SEEDS", &own)
    }

    /// Selects the kernel data plane, for the control group of this host.
    #[must_use]
    pub fn kernel(self) -> Self {
        let group = self.host.control_group().display().to_string();
        self.env("SIDECAR_PROXY", "kernel")
            .env("SIDECAR_CGROUP", &group)
    }

    /// Appends arguments to the command line.
    #[must_use]
    pub fn args(mut self, args: &[&str]) -> Self {
        self.command.extend(args.iter().map(|&arg| arg.to_owned()));
        self
    }

    /// Writes a static file with these targets for the agent.
    #[must_use]
    pub fn services(self, targets: &[Value]) -> Self {
        let name = static_file(&self.host);
        let path = self
            .lab
            .write(&name, &Value::from(targets.to_vec()).to_string());
        self.env("SIDECAR_DISCOVERY", "static")
            .env("STATIC_CONFIG_FILE", &path.display().to_string())
    }

    /// Environment variables of the agent, for tests that start it in another way.
    pub fn environment(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.env.iter();
        pairs.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Starts the agent and waits until its API responds.
    ///
    /// # Panics
    /// When it ends or does not respond in time.
    pub fn start(self) -> Agent {
        let mut agent = self.launch();
        agent.wait_for_api();
        agent
    }

    /// Starts the agent without waiting for its API.
    pub fn launch(self) -> Agent {
        let env: Vec<_> = self.env.into_iter().collect();
        let dir = self.lab.dir().to_owned();
        let (host, title, command) = (self.host, self.title, self.command);
        let program = self.program;
        let process = spawn(&host, &dir, &title, &program, &command, &env);
        Agent {
            host,
            title,
            program,
            command,
            env,
            dir,
            process,
        }
    }
}

fn static_file(host: &Host) -> String {
    format!("static-{}.json", host.name)
}

fn spawn(
    host: &Host,
    dir: &Path,
    title: &str,
    program: &Path,
    args: &[String],
    env: &[(String, String)],
) -> Process {
    let program = program.display().to_string();
    let command: Vec<&str> = std::iter::once(program.as_str())
        .chain(args.iter().map(String::as_str))
        .collect();
    Process::start(host, dir, title, &[], &command, env)
}

/// A running agent.
#[derive(Debug)]
pub struct Agent {
    /// Host on which it runs.
    pub host: Arc<Host>,
    title: String,
    program: PathBuf,
    command: Vec<String>,
    env: Vec<(String, String)>,
    dir: PathBuf,
    process: Process,
}

impl Agent {
    /// Waits until the API responds.
    ///
    /// # Panics
    /// When the agent ends or does not respond in time.
    pub fn wait_for_api(&mut self) {
        let what = format!("the API of {} answers", self.host.name);
        eventually(&what, WAIT_TIMEOUT, || {
            if let Some(exit) = self.process.exit_status() {
                panic!(
                    "the agent of {} ended with {exit:?}:\n{}",
                    self.host.name,
                    self.process.log()
                );
            }
            self.api("/api/state.json")
                .map(drop)
                .map_err(|error| error.to_string())
        });
    }

    /// Restarts the agent with the same settings, after it ended.
    ///
    /// # Panics
    /// As [`AgentBuilder::start`].
    pub fn restart(&mut self) {
        self.process.kill();
        self.process = spawn(
            &self.host,
            &self.dir,
            &self.title,
            &self.program,
            &self.command,
            &self.env,
        );
        self.wait_for_api();
    }

    /// Uses a copy of this program from the next start on. The copy is a different file.
    ///
    /// # Panics
    /// When it cannot be copied.
    pub fn replace_program(&mut self, program: &Path) {
        let copy = self.dir.join(format!("{}-{}", self.title, self.pid()));
        // A child process copies it, for the reason given at `Lab::script`.
        let paths = [program, &copy].map(|path| path.display().to_string());
        tools::run(&["cp", &paths[0], &paths[1]]);
        self.program = copy;
    }

    /// Sets an environment variable from the next start on.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.env.retain(|(variable, _)| variable != name);
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends a signal.
    ///
    /// # Panics
    /// When the agent has ended.
    pub fn signal(&mut self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Waits until the agent ends; see [`Process::wait_for_exit`].
    pub fn wait_for_exit(&mut self, within: Duration) -> (Exit, Duration) {
        self.process.wait_for_exit(within)
    }

    /// Exit status, if it has ended.
    pub fn exit_status(&mut self) -> Option<Exit> {
        self.process.exit_status()
    }

    /// Process ID.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The complete log.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Number of log lines with this text.
    pub fn count_log_lines(&self, word: &str) -> usize {
        self.process.count_log_lines(word)
    }

    /// Address of its API.
    pub fn api_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, API_PORT).into()
    }

    /// Sends `GET path` to its API from its own host.
    ///
    /// # Errors
    /// As [`Host::get`].
    pub fn api(&self, path: &str) -> io::Result<Response> {
        self.host.get(self.api_address(), path)
    }

    /// The hosts that it lists as members of the cluster.
    ///
    /// # Errors
    /// When it does not respond.
    pub fn members(&self) -> Result<BTreeSet<String>, String> {
        let response = self
            .api("/api/services.json")
            .map_err(|error| error.to_string())?
            .json();
        let members = response
            .member("ClusterMembers")
            .map(Json::members)
            .unwrap_or_default();
        Ok(members.iter().map(|(name, _)| name.clone()).collect())
    }

    /// Checks that it lists exactly these members.
    ///
    /// # Errors
    /// With the members that it lists.
    pub fn expect_members(&self, names: &[&str]) -> Result<(), String> {
        let actual = self.members()?;
        let wanted: BTreeSet<_> = names.iter().map(|&name| name.to_owned()).collect();
        if actual == wanted {
            return Ok(());
        }
        Err(format!(
            "{} lists {actual:?}, not {wanted:?}",
            self.host.name
        ))
    }

    /// Checks that it reports to be ready.
    ///
    /// # Errors
    /// With the conditions that are missing.
    pub fn expect_ready(&self) -> Result<(), String> {
        let response = self.api("/ready").map_err(|error| error.to_string())?;
        (response.status == 200).then_some(()).ok_or(response.body)
    }

    /// Metrics by name prefix: name with labels, and value.
    ///
    /// # Errors
    /// When it does not respond.
    pub fn metrics(&self, name: &str) -> Result<BTreeMap<String, f64>, String> {
        let response = self.api("/metrics").map_err(|error| error.to_string())?;
        let lines = response.body.lines().filter(|line| line.starts_with(name));
        lines
            .map(|line| {
                let (series, value) = line.rsplit_once(' ').ok_or(line)?;
                let value = value.parse().map_err(|_| line)?;
                Ok((series.to_owned(), value))
            })
            .collect::<Result<_, &str>>()
            .map_err(|line| format!("{}: not a metric: {line}", self.host.name))
    }

    /// Its instances of a service, sorted by host.
    ///
    /// # Errors
    /// When it does not respond.
    pub fn instances(&self, service: &str) -> Result<Vec<Instance>, String> {
        let path = format!("/api/services/{}.json", service.replace('/', "%2F"));
        let response = self.api(&path).map_err(|error| error.to_string())?;
        if response.status == 404 {
            return Ok(Vec::new());
        }
        let json = response.json();
        let list = json
            .member("Services")
            .and_then(|services| services.member(service));
        let field = |instance: &Json, key: &str| instance.member(key).map(|v| v.text().to_owned());
        let mut instances: Vec<_> = list
            .map(Json::elements)
            .unwrap_or_default()
            .iter()
            .map(|instance| Instance {
                host: field(instance, "Hostname").unwrap_or_default(),
                status: Status::of(instance.member("Status").and_then(Json::number)),
                id: field(instance, "ID").unwrap_or_default(),
            })
            .collect();
        instances.sort();
        Ok(instances)
    }

    /// Checks that the instances of a service are exactly these. Hosts without an instance may be omitted, and so may
    /// tombstones of hosts that are listed with another status, too.
    ///
    /// # Errors
    /// With the instances that it lists.
    pub fn expect_instances(&self, service: &str, wanted: &[(&str, Status)]) -> Result<(), String> {
        let actual = self.instances(service)?;
        let mut actual: Vec<_> = actual.iter().map(|i| (i.host.as_str(), i.status)).collect();
        let mut wanted = wanted.to_vec();
        actual.sort();
        wanted.sort();
        if actual == wanted {
            return Ok(());
        }
        Err(format!(
            "{} lists {actual:?} of {service}, not {wanted:?}",
            self.host.name
        ))
    }
}
