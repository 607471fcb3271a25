//! The agent of a host in the fault test, with its data plane and the host's client.

use std::{
    fs,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

use super::{
    STEP_TIMEOUT,
    layout::{
        DATAGRAM_PORT, LAPTOP, Plane, SERVICE_PORTS, SERVICES, STEADY_HOST, STREAM_PORT,
        stood_in_on,
    },
    leaks::{Program, Role},
};
use crate::{
    Agent, AgentBuilder, Bootstrap, DockerDaemon, Envoy, Haproxy, Lab, NameServer, Process,
    eventually, host::ENTER_GROUP,
};

/// Time for which `sidecar-shutdown.service` waits for the agent.
const WITHDRAWN_WITHIN: Duration = Duration::from_secs(10);
/// "At a boot, Docker waits until the agent routes or fails, at most 30 s" (`docs/guides/production.md`).
const ROUTES_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Node<'lab> {
    lab: &'lab Lab,
    host: usize,
    /// Join line in the settings; empty for the stored one.
    pub(super) token: String,
    /// Control group for the kernel data plane. Unlike [`Host::control_group`](crate::Host::control_group), it can have the
    /// groups of containers.
    group: PathBuf,
    /// The agent's `/run/sidecar`.
    run_dir: PathBuf,
    /// Data plane from the next start on.
    pub(super) plane: Plane,
    /// Threads of the proxy from the next start on. A change replaces the proxy.
    pub(super) threads: usize,
    agent: Option<Agent>,
    pub(super) envoy: Option<Envoy>,
    pub(super) client: Option<Process>,
    stand_in: Option<Process>,
    runtime: Haproxy,
    classic: Haproxy,
}

impl<'lab> Node<'lab> {
    pub(super) fn new(lab: &'lab Lab, host: usize, plane: Plane, token: &str) -> Self {
        let name = &lab.host(host).name;
        let group = DockerDaemon::control_group(lab).join(name);
        fs::create_dir_all(group.join("client"))
            .unwrap_or_else(|error| panic!("{}: {error}", group.display()));
        let run_dir = lab.dir().join(format!("run-{name}"));
        fs::create_dir(&run_dir).expect("the lab's directory is writable");
        Self {
            lab,
            host,
            token: token.to_owned(),
            group,
            run_dir,
            plane,
            threads: 1,
            agent: None,
            envoy: None,
            client: None,
            stand_in: None,
            runtime: Haproxy::new(lab, &format!("runtime-{name}")),
            classic: Haproxy::new(lab, &format!("classic-{name}")),
        }
    }

    /// Starts the agent, and Envoy if the data plane lacks it.
    pub(super) fn launch(&mut self) {
        self.provide_envoy();
        self.agent = Some(self.builder().launch());
    }

    /// Starts the agent before the daemon, and waits for its notification to systemd. `/ready`
    /// would wait for the daemon.
    pub(super) fn boot(&mut self) {
        let path = self.run_dir.join("notify").display().to_string();
        let socket = UnixDatagram::bind(&path).expect("the lab's directory is writable");
        socket.set_nonblocking(true).expect("the socket is open");
        self.provide_envoy();
        self.agent = Some(self.builder().env("NOTIFY_SOCKET", &path).launch());
        eventually("the agent routes", ROUTES_WITHIN, || {
            let mut buffer = [0; 1024];
            let length = socket
                .recv(&mut buffer)
                .map_err(|error| error.to_string())?;
            match String::from_utf8_lossy(&buffer[..length]).trim() {
                "READY=1" => Ok(()),
                other => Err(other.to_owned()),
            }
        });
    }

    fn builder(&self) -> AgentBuilder<'lab> {
        let socket = DockerDaemon::socket_on(self.lab, self.lab.host(self.host));
        let mut agent = AgentBuilder::new(self.lab, self.host)
            .env_remove("SIDECAR_SEEDS")
            .env_remove("SIDECAR_CLUSTER_NAME")
            .env("SIDECAR_JOIN", &self.token)
            .env("RUNTIME_DIRECTORY", &self.run_dir.display().to_string())
            .env("SIDECAR_DISCOVERY", "docker")
            .env("DOCKER_URL", &format!("unix://{}", socket.display()))
            .env("SIDECAR_PROXY_THREADS", &self.threads.to_string());
        if self.host == STEADY_HOST {
            // It announces the managed database.
            let program =
                NameServer::client_script(self.lab, LAPTOP, "steady-agent", &crate::sidecar());
            agent = agent
                .program(&program)
                .env("SIDECAR_DISCOVERY", "docker,static");
        }
        match self.plane {
            Plane::Builtin => agent,
            Plane::Kernel => agent
                .env("SIDECAR_PROXY", "kernel")
                .env("SIDECAR_CGROUP", &self.group.display().to_string()),
            Plane::Runtime => self.runtime.with_ports(agent, SERVICE_PORTS),
            Plane::Classic => self.classic.driven_by(agent),
            Plane::Envoy => agent.env("SIDECAR_PROXY", "envoy"),
        }
    }

    pub(super) fn provide_envoy(&mut self) {
        if self.plane == Plane::Envoy && self.envoy.is_none() {
            self.envoy = Some(Envoy::start(self.lab, self.host, &Bootstrap::delta()));
        }
    }

    /// Starts the agent and waits until it is ready.
    pub(super) fn start(&mut self) {
        self.launch();
        self.await_ready();
    }

    /// Restarts the agent with another value of `SIDECAR_JOIN`.
    pub(super) fn restart_with(&mut self, token: String) {
        self.stop(Signal::USR1);
        self.token = token;
        self.start();
    }

    pub(super) fn await_api(&mut self) {
        self.await_agent("responds", |agent| {
            agent
                .api("/health")
                .map(drop)
                .map_err(|error| error.to_string())
        });
    }

    pub(super) fn await_ready(&mut self) {
        self.await_agent("is ready", Agent::expect_ready);
    }

    pub(super) fn await_peers(&mut self) {
        self.await_agent("has joined", |agent| match agent.members()? {
            members if members.len() > 1 => Ok(()),
            members => Err(format!("{members:?}")),
        });
    }

    fn await_agent(&mut self, what: &str, check: impl Fn(&Agent) -> Result<(), String>) {
        let agent = self.agent();
        let name = agent.host.name.clone();
        eventually(&format!("the agent of {name} {what}"), STEP_TIMEOUT, || {
            assert_eq!(agent.exit_status(), None, "the agent of {name} has ended");
            check(agent)
        });
    }

    pub(super) fn agent(&mut self) -> &mut Agent {
        self.agent.as_mut().expect("the agent was started")
    }

    /// Sends a signal to the agent and waits for its end.
    pub(super) fn stop(&mut self, signal: Signal) {
        self.agent().signal(signal);
        self.agent().wait_for_exit(STEP_TIMEOUT);
    }

    /// Announces a shutdown and waits for the agent, as `sidecar-shutdown.service` does.
    pub(super) fn withdraw(&mut self) {
        self.agent().signal(Signal::USR2);
        eventually(
            "the agent withdraws its instances",
            WITHDRAWN_WITHIN,
            || fs::metadata(self.run_dir.join("withdrawn")).map_err(|error| error.to_string()),
        );
    }

    /// Kills the built-in proxy, HAProxy and Envoy. The agent has to replace the first two.
    pub(super) fn kill_proxies(&mut self) {
        let programs = Program::all(self.lab.host(self.host)).into_iter();
        let proxies = programs.filter(|program| program.role != Role::Agent);
        for pid in proxies.filter_map(|program| Pid::from_raw(program.pid)) {
            // The process may have ended already.
            let _ = kill_process(pid, Signal::KILL);
        }
        self.envoy = None;
    }

    /// Sends a signal to the agent and all proxies.
    pub(super) fn signal_programs(&self, signal: Signal) {
        let programs = Program::all(self.lab.host(self.host)).into_iter();
        for pid in programs.filter_map(|program| Pid::from_raw(program.pid)) {
            // The process may have ended already.
            let _ = kill_process(pid, signal);
        }
    }

    /// Starts the client of the host itself, in the control group.
    pub(super) fn start_client(&mut self, program: &Path, arguments: &[&str]) {
        self.start_stand_in();
        let group = self.group.join("client/cgroup.procs").display().to_string();
        let program = program.display().to_string();
        let command = [
            &["sh", "-c", ENTER_GROUP, "sh", &group, &program],
            arguments,
        ]
        .concat();
        self.client = Some(self.lab.spawn(self.host, "clients", &command));
    }

    pub(super) fn kill_stand_in(&mut self) {
        let mut stand_in = self.stand_in.take().expect("the stand-in was started");
        stand_in.signal(Signal::KILL);
        stand_in.wait_for_exit(STEP_TIMEOUT);
    }

    pub(super) fn start_stand_in(&mut self) {
        let host = self.lab.host(self.host);
        let script = format!(
            "mkdir -p {lab}/stand-in-{name} && cd {lab}/stand-in-{name} && ln -sfn ../state-{name}/stand-ins proxy && \
             exec {program} stand-in {service} {DATAGRAM_PORT}/udp {STREAM_PORT}/tcp",
            lab = self.lab.dir().display(),
            name = host.name,
            program = crate::sidecar().display(),
            service = SERVICES[stood_in_on(self.host)].name,
        );
        self.stand_in = Some(
            self.lab
                .spawn(self.host, "stand-ins", &["sh", "-c", &script]),
        );
        eventually("the stand-in has its ports", STEP_TIMEOUT, || {
            host.connect((host.ip, STREAM_PORT).into())
                .map_err(|error| error.to_string())
        });
    }

    /// Forgets the programs of a host that has lost power, and removes their files in `/run`.
    pub(super) fn forget_programs(&mut self) {
        (self.agent, self.envoy, self.client) = (None, None, None);
        self.stand_in = None;
        for dir in [self.runtime.dir(), self.classic.dir(), &self.run_dir] {
            fs::remove_dir_all(dir)
                .and_then(|()| fs::create_dir(dir))
                .unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        }
    }
}
