//! The ways from a client's container to the servers. Each build has two hosts; the other ways use those of the first.

use std::{path::Path, time::Duration};

use blackbox::{
    Agent, DockerDaemon, Lab, Process, ProjectDirectory, eventually, postgres_programs, require,
};

use super::vpns::Vpn;

pub(super) const PLAIN: &str = "plain Compose";
pub(super) const HAPROXIES: &str = "two HAProxies, no encryption";
pub(super) const SAME_HOST: &str = "stand-in, same host";
pub(super) const TUNNEL: &str = "stand-in and tunnel";
const DIRECT: &str = "SidecarDirect, same host";

const TIMEOUT: Duration = Duration::from_secs(120);
const KEY: &str = "ZGF0YWJhc2VzIGJlbmNoIQ==";
const PORTS: [u16; 3] = [5432, 6379, 5201];
const EXPOSED: &str = "expose: ['5432', '6379', '5201']";
const PUBLISHED: &str = "ports: ['5432:5432', '6379:6379', '5201:5201']";

/// An image whose programs are those of this machine, in a mounted `/usr`.
const IMAGE_SCRIPT: &str = "mkdir -p root/etc root/usr; mkdir -m 1777 root/tmp
for name in bin lib lib64; do ln -s usr/$name root/$name; done
printf '%s\\n' root:x:0:0::/:/bin/sh postgres:x:70:70::/tmp:/bin/sh >root/etc/passwd
mv serve root; tar -C root -c . | docker import - usr";

#[derive(Debug)]
pub(super) struct Way<'a> {
    pub(super) name: String,
    daemon: &'a DockerDaemon,
    project: &'static str,
    /// An address, so that no new connection waits for DNS.
    pub(super) server: String,
}

impl<'a> Way<'a> {
    /// Fills the database behind `server`, a name or an address.
    fn new(name: String, daemon: &'a DockerDaemon, project: &'static str, server: &str) -> Self {
        let mut way = Self {
            name,
            daemon,
            project,
            server: server.to_owned(),
        };
        let pgbench = postgres_programs().join("pgbench");
        let fill = format!(
            "{} -i -h {server} -U postgres >/dev/null 2>&1; echo $?",
            pgbench.display()
        );
        eventually("the database answers", TIMEOUT, || {
            match way.call(&fill).trim() {
                "0" => Ok(()),
                code => Err(format!("{}: pgbench has ended with {code}", way.name)),
            }
        });
        let addresses = way.call(&format!("getent ahostsv4 {server}"));
        addresses
            .split_whitespace()
            .next()
            .unwrap()
            .clone_into(&mut way.server);
        way
    }

    /// Runs a script in the client's container.
    pub(super) fn call(&self, script: &str) -> String {
        let client = format!("{}-app-1", self.project);
        self.daemon.docker(&[
            "exec",
            &client,
            "/bin/timeout",
            "60",
            "/bin/sh",
            "-c",
            script,
        ])
    }
}

/// The name of a way through a build.
pub(super) fn name(way: &str, build: &str) -> String {
    format!("{way}, {build}")
}

/// Starts a daemon on each host.
pub(super) fn start_daemons(lab: &Lab) -> Vec<DockerDaemon> {
    for program in ["redis-server", "redis-benchmark", "iperf3"] {
        require(program);
    }
    Vec::from_iter((0..lab.hosts().len()).map(|host| start_daemon(lab, host)))
}

fn start_daemon(lab: &Lab, host: usize) -> DockerDaemon {
    let daemon = DockerDaemon::start(lab, lab.host(host), "");
    let servers = format!(
        "cd /tmp; redis-server --protected-mode no --save '' & iperf3 -s &
{0}/initdb -N -A trust data; echo 'host all all all trust' >>data/pg_hba.conf; exec {0}/postgres -D data -h '*' -k /tmp -F",
        postgres_programs().display()
    );
    let directory = ProjectDirectory::new(lab, host, &daemon, "image");
    directory.write("serve", &servers);
    directory.run(IMAGE_SCRIPT);
    daemon
}

/// Plain Compose on one host. And servers on the second host: behind two HAProxies, and at published ports through each VPN.
pub(super) fn without_sidecar<'a>(
    lab: &Lab,
    daemons: &'a [DockerDaemon],
    vpns: &[Vpn],
) -> (Vec<Way<'a>>, [Process; 2]) {
    project(lab, 0, &daemons[0], "plain", EXPOSED).run("docker compose up -d");
    project(lab, 1, &daemons[1], "open", PUBLISHED).run("docker compose up -d db");
    let haproxies = start_haproxies(lab, &daemons[1]);
    let way = |name: &str, server: &str| Way::new(name.to_owned(), &daemons[0], "plain", server);
    let mut ways = vec![
        way(PLAIN, "db"),
        way(HAPROXIES, &lab.host(0).ip.to_string()),
    ];
    let through = |vpn: &Vpn| way(vpn.name, &format!("{}.2", vpn.network));
    ways.extend(vpns.iter().map(through));
    (ways, haproxies)
}

/// Relays from the address of the first host to the servers of the second: about the most that two hops in user space can reach.
fn start_haproxies(lab: &Lab, second: &DockerDaemon) -> [Process; 2] {
    let container = second.inspect("open-db-1");
    let servers = &container["NetworkSettings"]["Networks"]["open_default"]["IPAddress"];
    let (entrance, between) = (lab.host(0).ip, lab.host(1).ip);
    // The servers' own ports are published on the second host.
    let stations = |port: u16| {
        [
            format!("{entrance}:{port}"),
            format!("{between}:{}", 10_000 + port),
            format!("{}:{port}", servers.as_str().unwrap()),
        ]
    };
    [0, 1].map(|host| {
        let mut config = "global\n  maxconn 500\n\
                          defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 1m\n  timeout server 1m\n"
            .to_owned();
        for port in PORTS {
            let stations = stations(port);
            let (from, to) = (&stations[host], &stations[host + 1]);
            config += &format!("listen {port}\n  bind {from}\n  server next {to}\n");
        }
        let file = lab.write(&format!("haproxy-{host}.cfg"), &config);
        let command = ["haproxy", "-db", "-f", file.to_str().unwrap()];
        lab.spawn(host, "haproxy", &command)
    })
}

/// The ways of the build with this index, for servers on the client's host and on the next. Only the build under test has
/// direct calls.
pub(super) fn with_sidecar<'a>(
    lab: &Lab,
    daemons: &'a [DockerDaemon],
    index: usize,
    (build, program): (&str, &Path),
) -> (Vec<Way<'a>>, [Agent; 2]) {
    let first = 2 * index;
    let agents = [first, first + 1].map(|host| {
        let agent = daemons[host]
            .agent(lab, host)
            .program(program)
            .env("SIDECAR_GOSSIP_KEY", KEY);
        agent
            .env("SIDECAR_SEEDS", &lab.host(first).ip.to_string())
            .start()
    });
    for agent in &agents {
        eventually("the agent is ready", TIMEOUT, || agent.expect_ready());
    }
    let up = |host: usize, name: &str, services: &str, settings: &str| {
        let script = format!(
            "{} compose {services}; docker compose up -d",
            program.display()
        );
        project(lab, host, &daemons[host], name, settings).run(&script);
    };
    up(first, "same", "app db", EXPOSED);
    up(first + 1, "spread", "db", EXPOSED);
    up(first, "spread", "app", EXPOSED);
    let mut ways = vec![(SAME_HOST, "same"), (TUNNEL, "spread")];
    if index == 0 {
        let settings = format!("{EXPOSED}, labels: [SidecarDirect=true]");
        up(first, "direct", "app db", &settings);
        ways.insert(0, (DIRECT, "direct"));
    }
    let way = |(way, project)| Way::new(name(way, build), &daemons[first], project, "db");
    (ways.into_iter().map(way).collect(), agents)
}

/// The ID of the stand-in that leads to the tunnel of the build with this index.
pub(super) fn stand_in(daemons: &[DockerDaemon], index: usize) -> String {
    let container = daemons[2 * index].inspect("spread-db-1");
    container["Id"].as_str().unwrap().to_owned()
}

/// A project whose service `db` has these further settings.
fn project<'lab>(
    lab: &'lab Lab,
    host: usize,
    daemon: &DockerDaemon,
    name: &str,
    settings: &str,
) -> ProjectDirectory<'lab> {
    let directory = ProjectDirectory::new(lab, host, daemon, name);
    let common = "image: usr, volumes: ['/usr:/usr:ro']";
    let file = format!(
        "services:
  app: {{ {common}, command: [/bin/sleep, 1d], environment: [PGDATABASE=postgres], depends_on: [db] }}
  db: {{ {common}, user: '70', command: [/bin/sh, /serve], {settings} }}"
    );
    directory.write("compose.yaml", &file);
    directory
}
