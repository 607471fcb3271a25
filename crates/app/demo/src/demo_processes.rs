//! Processes of the demo: three agents and their sample services.

use std::{
    fs::{self, File},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::RangeInclusive,
    path::PathBuf,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use problem::shell_quote;
use tokio::{
    process::{Child, Command},
    time::timeout,
};

/// Hosts with an agent, by the last byte of their loopback address.
pub(super) const HOST_NUMBERS: RangeInclusive<u8> = 1..=3;
// All ports differ from those of an installed agent and of the manual's examples, so that the demo
// runs beside them.
/// Gossip port of the first agent. Each agent has its own port, since the port number identifies
/// its built-in proxy.
const FIRST_GOSSIP_PORT: u16 = 17946;
const AGENT_API_PORT: u16 = 17777;
/// Delay before a stopped process is restarted.
const CHILD_RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long each child may take to exit after SIGTERM before it is killed. Agents leave the cluster
/// in this time.
const CHILD_STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// Service ports of the two services.
pub(super) const HELLO_SERVICE_PORT: u16 = 19500;
pub(super) const WORLD_SERVICE_PORT: u16 = 19501;

/// A sample service: name, service port, real port and hosts.
struct SampleServiceSpec {
    name: &'static str,
    service_port: u16,
    port: u16,
    hosts: &'static [u8],
    /// Service port of another service that this one calls for each request.
    calls: Option<u16>,
}

const SAMPLE_SERVICES: &[SampleServiceSpec] = &[
    SampleServiceSpec {
        name: "hello",
        service_port: HELLO_SERVICE_PORT,
        port: 18001,
        hosts: &[1, 2, 3],
        calls: Some(WORLD_SERVICE_PORT),
    },
    SampleServiceSpec {
        name: "world",
        service_port: WORLD_SERVICE_PORT,
        port: 18002,
        hosts: &[2, 3],
        calls: None,
    },
];

/// A child process, and the command to restart it.
struct ChildProcess {
    display_name: String,
    command: Command,
    child: Child,
    /// Time at which the child's exit was noticed.
    exited_at: Option<Instant>,
}

/// All processes of the demo, and their temporary directory, which is removed with them.
pub(super) struct DemoProcesses {
    directory: PathBuf,
    processes: Vec<ChildProcess>,
}

fn host_ip(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, host)
}

fn gossip_address(host: u8) -> SocketAddr {
    let port = FIRST_GOSSIP_PORT + u16::from(host) - 1;
    SocketAddr::new(host_ip(host).into(), port)
}

/// Returns the shell command with which the user can run this binary from any directory.
fn sidecar_command() -> anyhow::Result<String> {
    let binary = std::env::current_exe().context("cannot find this binary")?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_this = |dir: PathBuf| {
        dir.join("sidecar")
            .canonicalize()
            .is_ok_and(|path| path == binary)
    };
    if std::env::split_paths(&path).any(is_this) {
        return Ok("sidecar".to_owned());
    }
    Ok(shell_quote(&binary.display().to_string()))
}

pub(super) fn api_address(host: u8) -> SocketAddr {
    SocketAddr::new(host_ip(host).into(), AGENT_API_PORT)
}

/// Returns the URL of a service at the proxy of a host.
pub(super) fn service_url(host: u8, service_port: u16) -> String {
    format!("http://{}:{service_port}/", host_ip(host))
}

pub(super) fn node_name(host: u8) -> String {
    format!("demo-{host}")
}

impl DemoProcesses {
    /// Writes each host's static services file, and starts the sample services and the agents.
    pub(super) fn start() -> anyhow::Result<Self> {
        let directory = std::env::temp_dir().join(format!("sidecar-demo-{}", std::process::id()));
        fs::create_dir_all(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        let mut lab = Self {
            directory,
            processes: Vec::new(),
        };
        for sample in SAMPLE_SERVICES {
            for host in sample.hosts {
                let (name, node) = (sample.name, node_name(*host));
                let mut arguments = vec![
                    "sample-service".to_owned(),
                    format!("--listen={}:{}", host_ip(*host), sample.port),
                    format!("--name={name} from {node}"),
                ];
                if let Some(service_port) = sample.calls {
                    arguments.push(format!("--calls={}", service_url(*host, service_port)));
                }
                lab.spawn_child(format!("{name}@{node}"), &arguments, &[])?;
            }
        }
        HOST_NUMBERS
            .into_iter()
            .try_for_each(|host| lab.spawn_agent(host))?;
        Ok(lab)
    }

    fn spawn_agent(&mut self, host: u8) -> anyhow::Result<()> {
        let ip = host_ip(host);
        let file = self.directory.join(format!("static-{host}.json"));
        fs::write(&file, static_services_json(host))
            .with_context(|| format!("cannot write {}", file.display()))?;
        let seeds = Vec::from_iter(HOST_NUMBERS.map(|host| gossip_address(host).to_string()));
        let environment = [
            ("SIDECAR_NODE_NAME", node_name(host)),
            ("SIDECAR_CLUSTER_NAME", "demo".to_owned()),
            ("SIDECAR_SEEDS", seeds.join(",")),
            ("SIDECAR_ADVERTISE_IP", ip.to_string()),
            ("SIDECAR_GOSSIP_BIND_IP", ip.to_string()),
            ("SIDECAR_BIND_PORT", gossip_address(host).port().to_string()),
            ("SIDECAR_HTTP_BIND", api_address(host).to_string()),
            ("SIDECAR_BIND_IP", ip.to_string()),
            ("SIDECAR_PROXY", "builtin".to_owned()),
            // Disable the xDS server, since all agents would try to bind the same address.
            ("ENVOY_USE_GRPC_API", "false".to_owned()),
            ("SIDECAR_DISCOVERY", "static".to_owned()),
            ("STATIC_CONFIG_FILE", file.display().to_string()),
            // Keep no state on disk: the default directory may belong to an agent installed on this
            // machine.
            ("SIDECAR_STATE_DIR", String::new()),
        ];
        self.spawn_child(format!("agent {}", node_name(host)), &[], &environment)
    }

    /// Starts this program as a child.
    fn spawn_child(
        &mut self,
        display_name: String,
        arguments: &[String],
        environment: &[(&str, String)],
    ) -> anyhow::Result<()> {
        let path = self.directory.join(display_name.replace(' ', "-") + ".log");
        let log = File::options().create(true).append(true).open(&path);
        let log = log.with_context(|| format!("cannot write {}", path.display()))?;
        let mut command = Command::new(std::env::current_exe().context("cannot find this binary")?);
        command.args(arguments).arg("--with-parent");
        // The child gets its own process group, so that Ctrl-C reaches only the demo, which stops
        // its children in order.
        command.process_group(0).kill_on_drop(true);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("SIDECAR_") {
                command.env_remove(name);
            }
        }
        command.envs(environment.iter().cloned());
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.processes.push(ChildProcess {
            child: spawn(&mut command, &display_name)?,
            display_name,
            command,
            exited_at: None,
        });
        Ok(())
    }

    /// Checks that all addresses and ports that the demo needs are free. Otherwise the agents would
    /// fail later, and the error would only appear in their log files.
    pub(super) fn ensure_ports_are_free() -> anyhow::Result<()> {
        for host in HOST_NUMBERS {
            let ip = IpAddr::from(host_ip(host));
            let gossip = gossip_address(host);
            UdpSocket::bind(gossip)
                .map_err(|error| bind_error("UDP", ip, gossip.port(), &error))?;
            let samples = SAMPLE_SERVICES
                .iter()
                .filter(|sample| sample.hosts.contains(&host));
            let ports = [gossip.port(), AGENT_API_PORT]
                .into_iter()
                .chain(SAMPLE_SERVICES.iter().map(|sample| sample.service_port))
                .chain(samples.map(|sample| sample.port));
            for port in ports {
                TcpListener::bind((ip, port))
                    .map_err(|error| bind_error("TCP", ip, port, &error))?;
            }
        }
        Ok(())
    }

    /// Detects children that have exited, and restarts them after a delay. Returns lines to print.
    pub(super) fn restart_exited_children(&mut self) -> anyhow::Result<Vec<String>> {
        let mut lines = Vec::new();
        for process in &mut self.processes {
            let display_name = &process.display_name;
            match (process.child.try_wait()?, process.exited_at) {
                (Some(status), None) => {
                    process.exited_at = Some(Instant::now());
                    lines.push(format!("{display_name} exited: {status}"));
                }
                (_, Some(ended)) if ended.elapsed() >= CHILD_RESTART_DELAY => {
                    (process.child, process.exited_at) =
                        (spawn(&mut process.command, display_name)?, None);
                    lines.push(format!("{display_name} restarted, pid {}", process.pid()));
                }
                _ => {}
            }
        }
        Ok(lines)
    }

    /// Returns the introduction, with a URL and commands to try. Every command works as printed.
    pub(super) fn introduction_text(&self) -> anyhow::Result<String> {
        // The introduction suggests killing an agent. Agents are started last, so the last process
        // is one.
        let pid = self.processes.last().map_or(0, ChildProcess::pid);
        let sidecar = sidecar_command()?;
        let directory = self.directory.display();
        Ok(format!(
            "Three hosts run on this machine, at 127.0.0.1, .2 and .3. Each one discovers
and checks its services, and routes to the healthy instances of all hosts.
The demo keeps sending requests to \"hello\", which calls \"world\" for each.
The map shows hosts as the callers, because the samples are not containers.

  http://127.0.0.1:{AGENT_API_PORT}/   the web UI of the first host
  http://127.0.0.1:{HELLO_SERVICE_PORT}/   service \"hello\", served by all three hosts in turn
  http://127.0.0.1:{WORLD_SERVICE_PORT}/   service \"world\", served by the other two

Try these commands in another terminal. This one shows how fast changes spread:

  # Watch requests, errors and latency. Press q to quit.
  {sidecar} top --addr 127.0.0.1:{AGENT_API_PORT}
  # Make a health check fail. With status=200 it passes again.
  curl -X POST 'http://127.0.0.2:18001/health?status=500'
  # Drain an instance, then put it back into rotation.
  {sidecar} drain hello --addr 127.0.0.2:{AGENT_API_PORT}
  {sidecar} undrain hello --addr 127.0.0.2:{AGENT_API_PORT}
  # Kill an agent. It restarts after {restart} s.
  kill -9 {pid}

Ctrl-C stops the demo. Logs are in {directory}.

",
            restart = CHILD_RESTART_DELAY.as_secs(),
        ))
    }

    /// Returns the number of instances on all hosts.
    pub(super) fn total_instances() -> usize {
        SAMPLE_SERVICES
            .iter()
            .map(|sample| sample.hosts.len())
            .sum()
    }

    /// Sends SIGTERM to all children, kills those that do not exit in time, and removes the
    /// directory.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        self.processes.iter().for_each(ChildProcess::terminate);
        for ChildProcess {
            display_name,
            child,
            ..
        } in &mut self.processes
        {
            if timeout(CHILD_STOP_TIMEOUT, child.wait()).await.is_err() {
                let killed = child.kill().await;
                killed.with_context(|| format!("cannot stop {display_name}"))?;
            }
        }
        fs::remove_dir_all(&self.directory)
            .with_context(|| format!("cannot remove {}", self.directory.display()))
    }
}

impl ChildProcess {
    /// Returns the process ID; 0 if the process does not run.
    fn pid(&self) -> u32 {
        self.child.id().unwrap_or(0)
    }

    fn terminate(&self) {
        let pid = i32::try_from(self.pid()).ok();
        if let Some(pid) = pid.and_then(rustix::process::Pid::from_raw) {
            // Fails if the child has just exited, which is fine.
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
    }
}

fn spawn(command: &mut Command, display_name: &str) -> anyhow::Result<Child> {
    let child = command.spawn();
    child.with_context(|| format!("cannot start {display_name}"))
}

fn bind_error(kind: &str, ip: IpAddr, port: u16, error: &std::io::Error) -> anyhow::Error {
    if error.kind() == std::io::ErrorKind::AddrNotAvailable {
        return anyhow::anyhow!(
            "this machine has no address {ip}; add it with: sudo ifconfig lo0 alias {ip}"
        );
    }
    anyhow::anyhow!(
        "the demo needs {kind} port {port} on {ip}: {error}; is another demo running on this \
         machine?"
    )
}

/// Returns the JSON file that declares one host's services for static discovery, in Go Sidecar's
/// format.
fn static_services_json(host: u8) -> String {
    let targets: Vec<serde_json::Value> = SAMPLE_SERVICES
        .iter()
        .filter(|sample| sample.hosts.contains(&host))
        .map(|sample| {
            serde_json::json!({
                "Service": {
                    "Name": sample.name,
                    "Image": format!("demo/{}:1.0", sample.name),
                    "ProxyMode": "http",
                    "Ports": [{
                        "Type": "tcp",
                        "Port": sample.port,
                        "ServicePort": sample.service_port,
                    }],
                },
                "Check": {
                    "Type": "HttpGet",
                    "Args": format!("http://{{{{ host }}}}:{{{{ tcp {} }}}}/health", sample.service_port),
                },
            })
        })
        .collect();
    serde_json::Value::Array(targets).to_string()
}
