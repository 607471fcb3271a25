//! The ways from a client's container to the servers. Each build has two hosts; the other ways use those of the first.

use std::{path::Path, time::Duration};

use blackbox::{Agent, Engine, Lab, ProjectDirectory, eventually, postgres_programs, require};

use crate::vpns::Vpn;

const PATIENCE: Duration = Duration::from_secs(120);
const KEY: &str = "ZGF0YWJhc2VzIGJlbmNoIQ==";
const EXPOSED: &str = "expose: ['5432', '6379', '5201']";
const PUBLISHED: &str = "ports: ['5432:5432', '6379:6379', '5201:5201']";

/// An image whose programs are those of this machine, in a mounted `/usr`.
const IMAGE_SCRIPT: &str = "mkdir -p root/etc root/usr; mkdir -m 1777 root/tmp
for name in bin lib lib64; do ln -s usr/$name root/$name; done
printf '%s\\n' root:x:0:0::/:/bin/sh postgres:x:70:70::/tmp:/bin/sh >root/etc/passwd
mv serve root; tar -C root -c . | docker import - usr";

#[derive(Debug)]
pub(crate) struct Way<'a> {
    pub(crate) name: String,
    pub(crate) is_vpn: bool,
    engine: &'a Engine,
    project: &'static str,
    /// An address, so that no new connection waits for DNS.
    pub(crate) server: String,
}

impl<'a> Way<'a> {
    /// Fills the database behind `server`, a name or an address.
    fn new(name: String, engine: &'a Engine, project: &'static str, server: &str) -> Self {
        let mut way = Self {
            name,
            is_vpn: false,
            engine,
            project,
            server: server.to_owned(),
        };
        let pgbench = postgres_programs().join("pgbench");
        let fill = format!(
            "{} -i -h {server} -U postgres >/dev/null 2>&1; echo $?",
            pgbench.display()
        );
        eventually("the database answers", PATIENCE, || {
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
    pub(crate) fn call(&self, script: &str) -> String {
        let client = format!("{}-app-1", self.project);
        self.engine.docker(&[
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

pub(crate) fn start_engine(lab: &Lab, host: usize) -> Engine {
    for program in ["redis-server", "redis-benchmark", "iperf3"] {
        require(program);
    }
    let engine = Engine::start(lab, lab.host(host), "");
    let servers = format!(
        "cd /tmp; redis-server --protected-mode no --save '' & iperf3 -s &
{0}/initdb -N -A trust data; echo 'host all all all trust' >>data/pg_hba.conf; exec {0}/postgres -D data -h '*' -k /tmp -F",
        postgres_programs().display()
    );
    let directory = ProjectDirectory::new(lab, host, &engine, "image");
    directory.write("serve", &servers);
    directory.types(IMAGE_SCRIPT);
    engine
}

/// Plain Compose on one host, which comes first, and a published port: as it is, and through each VPN.
pub(crate) fn without_sidecar<'a>(lab: &Lab, engines: &'a [Engine], vpns: &[Vpn]) -> Vec<Way<'a>> {
    project(lab, 0, &engines[0], "plain", EXPOSED).types("docker compose up -d");
    project(lab, 1, &engines[1], "open", PUBLISHED).types("docker compose up -d db");
    let way = |name: &str, server: &str| Way::new(name.to_owned(), &engines[0], "plain", server);
    let mut ways = vec![
        way("plain Compose, one host", "db"),
        way("published port, no encryption", &lab.host(1).ip.to_string()),
    ];
    ways.extend(vpns.iter().map(|vpn| Way {
        is_vpn: true,
        ..way(vpn.name, &format!("{}.2", vpn.network))
    }));
    ways
}

/// A stand-in on the host `first`, for servers there and on the next host.
pub(crate) fn with_sidecar<'a>(
    lab: &Lab,
    engines: &'a [Engine],
    first: usize,
    (build, program): (&str, &Path),
) -> ([Way<'a>; 2], [Agent; 2]) {
    let agents = [first, first + 1].map(|host| {
        let agent = engines[host]
            .agent(lab, host)
            .program(program)
            .env("SIDECAR_GOSSIP_KEY", KEY);
        agent
            .env("SIDECAR_SEEDS", &lab.host(first).ip.to_string())
            .start()
    });
    for agent in &agents {
        eventually("the agent is ready", PATIENCE, || agent.expect_ready());
    }
    for (host, name, services) in [
        (first, "same", "app db"),
        (first + 1, "spread", "db"),
        (first, "spread", "app"),
    ] {
        let script = format!(
            "{} compose {services}; docker compose up -d",
            program.display()
        );
        project(lab, host, &engines[host], name, EXPOSED).types(&script);
    }
    let ways = [
        ("stand-in, same host", "same"),
        ("stand-in and tunnel", "spread"),
    ];
    let ways = ways.map(|(name, project)| {
        Way::new(format!("{name}, {build}"), &engines[first], project, "db")
    });
    (ways, agents)
}

fn project<'lab>(
    lab: &'lab Lab,
    host: usize,
    engine: &Engine,
    name: &str,
    ports: &str,
) -> ProjectDirectory<'lab> {
    let directory = ProjectDirectory::new(lab, host, engine, name);
    let common = "image: usr, volumes: ['/usr:/usr:ro']";
    let file = format!(
        "services:
  app: {{ {common}, command: [/bin/sleep, 1d], environment: [PGDATABASE=postgres], depends_on: [db] }}
  db: {{ {common}, user: '70', command: [/bin/sh, /serve], {ports} }}"
    );
    directory.write("compose.yaml", &file);
    directory
}
