//! A cluster with five services on each host, and with callers whose traffic is known.
//!
//! The hosts pass only the gossip port, so calls take tunnels, and no API is open to another host.

use std::{collections::BTreeMap, path::Path, thread, time::Duration};

use serde_json::Value;

use crate::{
    Agent, AgentBuilder, DockerDaemon, GOSSIP_PORT, Lab, Process, caller::PortStats, eventually,
    haproxy_target,
};

const SERVICES_PER_HOST: usize = 5;
const BACKEND_PORT: u16 = 8300;
const FIRST_SERVICE_PORT: usize = 10_000;
const IMAGE: &str = "lab/caller:1";
const SETTLED: Duration = Duration::from_secs(120);
const TEAMS: [&str; 10] = [
    "shop", "cart", "orders", "billing", "search", "stock", "users", "mail", "media", "ship",
];
const ROLES: [&str; SERVICES_PER_HOST] = ["web", "api", "jobs", "cache", "store"];

/// The running cluster.
#[derive(Debug)]
pub struct Shop<'lab> {
    lab: &'lab Lab,
    /// One for each host.
    pub agents: Vec<Agent>,
    /// Daemons of the first hosts.
    daemons: Vec<DockerDaemon>,
    caller: &'lab str,
    _backends: Vec<Process>,
}

/// Calls of one caller to one service.
#[derive(Debug, Clone)]
pub struct Line {
    /// Kind and name of the caller, as the API has them.
    pub caller: (&'static str, String),
    /// Name of the service.
    pub service: String,
    /// Delay of most responses.
    pub delay_ms: u64,
    /// Results of the load generator.
    pub measured: PortStats,
}

/// A load generator.
#[derive(Debug)]
struct Caller {
    host: usize,
    /// Service of its container; `None` for a program of the host.
    container: Option<usize>,
    targets: Vec<usize>,
}

impl<'lab> Shop<'lab> {
    /// Starts the cluster with the programs `lab-backend` and `lab-caller`, and with Docker on so many hosts.
    ///
    /// # Panics
    /// When a host does not route all services in time.
    pub fn start(lab: &'lab Lab, [backend, caller]: [&'lab str; 2], daemons: usize) -> Self {
        let hosts = 0..lab.hosts().len();
        let daemons =
            Vec::from_iter((0..daemons).map(|host| DockerDaemon::launch(lab, lab.host(host), &[])));
        let listen = format!("0.0.0.0:{BACKEND_PORT}");
        let backends = hosts.clone().map(|host| {
            lab.allow_only_port(host, GOSSIP_PORT);
            lab.spawn(host, &format!("backend-{host}"), &[backend, &listen, "ok"])
        });
        let backends = backends.collect();
        for daemon in &daemons {
            daemon.wait();
            daemon.import_files(lab, IMAGE, &[(Path::new(caller), "caller")], &[]);
        }
        let agents = hosts.clone().map(|host| {
            let services = host * SERVICES_PER_HOST..(host + 1) * SERVICES_PER_HOST;
            let target =
                |service| haproxy_target(&name(service), "http", BACKEND_PORT, port(service));
            let agent = AgentBuilder::new(lab, host)
                .services(&Vec::from_iter(services.map(target)))
                .env("SIDECAR_GOSSIP_KEY", "c2hvcCBzaG9wIHNob3AgIQ==")
                .env("SIDECAR_PRIVATE", "true");
            match daemons.get(host) {
                Some(daemon) => agent
                    .env("SIDECAR_DISCOVERY", "static,docker")
                    .env("DOCKER_URL", &daemon.url()),
                None => agent,
            }
            .start()
        });
        let agents = Vec::from_iter(agents);
        for agent in &agents {
            eventually("all services are routed", SETTLED, || {
                let proxy = agent
                    .api("/api/v2/proxy")
                    .map_err(|error| error.to_string())?;
                let proxy: Value = serde_json::from_str(&proxy.body).expect("JSON");
                let ports = proxy["ports"].as_array().into_iter().flatten();
                let served = ports
                    .filter(|port| port["listening"] == true && port["endpoints"][0].is_object());
                let missing = hosts.len() * SERVICES_PER_HOST - served.count();
                (missing == 0)
                    .then_some(())
                    .ok_or_else(|| format!("{missing} are missing"))
            });
        }
        Self {
            lab,
            agents,
            daemons,
            caller,
            _backends: backends,
        }
    }

    /// Runs load generators for some seconds, with this rate on each line. The programs of a host call `fan_out` services
    /// of the next hosts, and two containers on each daemon call three. The fastest service takes
    /// `delay_ms`.
    ///
    /// # Panics
    /// When a request gets no response.
    pub fn call(&self, fan_out: usize, per_second: u32, seconds: u32, delay_ms: u64) -> Vec<Line> {
        let count = self.agents.len() * SERVICES_PER_HOST;
        let programs = (0..self.agents.len()).map(|host| Caller {
            host,
            container: None,
            targets: Vec::from_iter(
                (0..fan_out).map(|step| ((host + 1) * SERVICES_PER_HOST + step) % count),
            ),
        });
        let containers = (0..2 * self.daemons.len()).map(|number| {
            let (host, role) = (number / 2, number % 2);
            let service = host * SERVICES_PER_HOST + role;
            Caller {
                host,
                container: Some(service),
                targets: [1, 3, 6].map(|step| (service + step) % count).into(),
            }
        });
        let delay = |service: usize| delay_ms + delay_ms * (service % 7) as u64 / 4;
        let run = |caller: Caller| {
            let targets = caller.targets.iter();
            let targets = targets.map(|service| format!("{}:{}", port(*service), delay(*service)));
            let arguments = format!(
                "{per_second} {seconds} {}",
                Vec::from_iter(targets).join(" ")
            );
            let (kind, caller_name, output) = match caller.container.map(name) {
                Some(name) => {
                    let labels = format!("-l ServiceName={name} -l SidecarDiscover=false");
                    let line = format!("run --rm {labels} {IMAGE} /caller {arguments}");
                    let output = self.daemons[caller.host].docker(&Vec::from_iter(line.split(' ')));
                    ("service", name, output)
                }
                None => {
                    let (host, command) = (self.lab.host(caller.host), [self.caller].into_iter());
                    let output = host.output(&Vec::from_iter(command.chain(arguments.split(' '))));
                    ("host", host.name.clone(), output)
                }
            };
            let measured: BTreeMap<u16, PortStats> = serde_json::from_str(&output).expect(&output);
            Vec::from_iter(caller.targets.iter().map(|service| Line {
                caller: (kind, caller_name.clone()),
                service: name(*service),
                delay_ms: delay(*service),
                measured: measured[&port(*service)].clone(),
            }))
        };
        thread::scope(|scope| {
            let callers = programs.chain(containers);
            let running = Vec::from_iter(callers.map(|caller| scope.spawn(|| run(caller))));
            let lines = running.into_iter().map(|caller| caller.join());
            lines.flat_map(|lines| lines.expect("responses")).collect()
        })
    }
}

impl Line {
    /// Returns the time that this share of the requests to a service did not exceed, as the load generators saw it.
    pub fn quantile_ms(lines: &[Self], service: &str, share: f64) -> f64 {
        let lines = lines.iter().filter(|line| line.service == service);
        let mut millis = Vec::from_iter(lines.flat_map(|line| &line.measured.millis));
        millis.sort_by(|left, right| left.total_cmp(right));
        *millis[(millis.len() as f64 * share).ceil() as usize - 1]
    }
}

fn name(service: usize) -> String {
    let (host, role) = (service / SERVICES_PER_HOST, service % SERVICES_PER_HOST);
    let (team, role) = (TEAMS[host % TEAMS.len()], ROLES[role]);
    match host / TEAMS.len() {
        0 => format!("{team}-{role}"),
        round => format!("{team}-{role}-{round}"),
    }
}

fn port(service: usize) -> u16 {
    u16::try_from(FIRST_SERVICE_PORT + service).expect("few services")
}
