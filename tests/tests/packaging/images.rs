//! The images and Compose files of `docker/`, built and run by a real engine as their header comments describe, without
//! a registry. The second image uses the HAProxy of this machine.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    process::Command,
    time::Instant,
};

use blackbox::{
    API_PORT, Engine, Host, Lab, Request, eventually, project, require, sidecar, stripped,
};

use crate::{
    commands::demo::await_samples,
    fixtures::{
        check::{SETTLED, ensure},
        source::{assert_parts, has_parts},
    },
};

const SERVICE_PORT: u16 = 9500;
const HAPROXY: &str = "haproxy:3.2";

fn localhost(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// A host with an engine that has no images yet.
struct Site<'lab> {
    host: &'lab Host,
    engine: Engine,
}

impl<'lab> Site<'lab> {
    fn start(lab: &'lab Lab, number: usize) -> Self {
        let host = lab.host(number);
        let engine = Engine::launch(lab, host, &[]);
        engine.wait();
        Self { host, engine }
    }

    /// Imports a stand-in for the image [`HAPROXY`].
    fn import_haproxy(&self, lab: &Lab) {
        let users = lab.write("passwd", "root:x:0:0::/:\nhaproxy:x:99:99::/:\n");
        let groups = lab.write("group", "root:x:0:\nhaproxy:x:99:\n");
        let files = [
            (&*require("haproxy"), "usr/local/sbin/haproxy"),
            (&*require("busybox"), "bin/sh"),
            (&users, "etc/passwd"),
            (&groups, "etc/group"),
        ];
        let changes = [
            "ENV PATH=/usr/local/sbin:/usr/local/bin:/bin",
            r#"CMD ["haproxy", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]"#,
        ];
        self.engine.import_files(lab, HAPROXY, &files, &changes);
    }

    /// Runs a command line in `docker/` against this site's engine. It must succeed.
    fn run(&self, line: &str, variables: &[(&str, &str)]) {
        let output = Command::new("sh")
            .args(["-c", line])
            .current_dir(project().join("docker"))
            .env("DOCKER_HOST", self.engine.url())
            .env("DOCKER_SOCKET", self.engine.socket())
            .env("CONTROL_GROUPS", self.host.control_group())
            .envs(variables.iter().copied())
            .output()
            .expect("sh can be started");
        assert!(output.status.success(), "{line}: {output:?}");
    }

    fn compose(&self, files: &[&str], command: &str, join: &str) {
        require("docker-compose");
        let line = format!("docker-compose --file {} {command}", files.join(" --file "));
        self.run(&line, &[("SIDECAR_JOIN", join)]);
    }

    /// Runs a function while the services of these Compose files are up.
    fn with(&self, files: &[&str], check: impl FnOnce()) {
        self.compose(files, "up --detach", "");
        check();
        self.compose(files, "down --timeout 5", "");
    }

    /// Waits until the service responds from this many instances.
    fn await_served(&self, instances: usize) {
        eventually("the service is reached", SETTLED, || {
            let pages = self.host.answers(SERVICE_PORT, 12)?;
            ensure(pages.len() == instances, format!("{pages:?}"))
        });
    }

    /// Sends a request to the agent as a browser on this host does.
    fn browse(&self, path: &str) -> String {
        let request = Request {
            headers: &[("Host", "localhost:7777")],
            ..Request::get(path)
        };
        let response = self
            .host
            .request(localhost(API_PORT), &request)
            .expect("the API responds");
        assert_eq!(response.status, 200, "{}", response.body);
        response.body
    }
}

/// The agent runs in the host's network with the minimum of capabilities, and does not announce itself.
fn agent_has_minimal_privileges(site: &Site<'_>) {
    let services = site.browse("/api/v2/services");
    assert!(
        services.contains("\"hello\"") && !services.contains("\"sidecar"),
        "{services}"
    );
    let agent = site.host.processes("/usr/local/bin/sidecar")[0];
    let status = fs::read_to_string(format!("/proc/{agent}/status")).expect("it runs");
    // NET_ADMIN and NET_BIND_SERVICE, by their bits in linux/capability.h.
    assert_parts(status, &format!("CapEff:\t{:016x}", 1 << 12 | 1 << 10));
}

fn kernel_balances(site: &Site<'_>) {
    let files = ["compose.yaml", "compose.kernel.yaml", "compose.hello.yaml"];
    site.with(&files, || {
        site.await_served(1);
        eventually("the programs are attached", SETTLED, || {
            has_parts(site.browse("/api/v2/local"), r#""mechanism": "sockets""#)
        });
        // For hosts with AppArmor, and for Linux 5.10.
        let settings = site.engine.inspect("sidecar");
        assert_parts(settings, "apparmor=unconfined … memlock");
    });
}

fn haproxy_outlives_the_agent(site: &Site<'_>) {
    site.with(&["compose.haproxy.yaml", "compose.hello.yaml"], || {
        site.await_served(1);
        assert!(!site.host.processes("haproxy").is_empty(), "HAProxy serves");
        site.engine.cli("stop sidecar");
        site.await_served(1);
    });
}

/// The agent uses a proxy in front of the engine that allows read access only.
fn engine_is_read_only(site: &Site<'_>) {
    let files = ["compose.yaml", "compose.filter.yaml", "compose.hello.yaml"];
    site.with(&files, || {
        site.await_served(1);
        let volume = site
            .engine
            .cli("volume inspect --format {{.Mountpoint}} docker_engine");
        let docker = |command: &str| {
            let line = format!("docker --host unix://{volume}/docker.sock {command}");
            site.host.try_output(&["sh", "-c", &line])
        };
        docker("ps").expect("reading is allowed");
        for command in ["stop docker_hello_1", "images", "exec docker_hello_1 id"] {
            assert_parts(docker(command).expect_err(command), "403");
        }
    });
}

/// Three hosts, reached by published ports of this one.
fn playground_is_a_cluster(site: &Site<'_>) {
    let service_ports = [9500, 9501, 9502].map(localhost);
    site.compose(&["compose.playground.yaml"], "up --detach", "");
    await_samples(site.host, service_ports, &["host1", "host2", "host3"]);
    assert!(site.browse("/ui/").contains("<html"));
    let fail = Request::post("/health?status=500");
    let response = site.host.request(localhost(8082), &fail);
    response.expect("the sample responds");
    await_samples(site.host, service_ports, &["host1", "host3"]);
}

#[test]
fn compose_files_work_as_their_comments_describe() {
    let lab = Lab::new(&["solo"]);
    lab.host(0).control_group();
    let site = Site::start(&lab, 0);
    site.import_haproxy(&lab);
    let program = stripped(&lab, &sidecar());
    site.run(
        "./build",
        &[("SIDECAR_BIN", &program), ("HAPROXY", HAPROXY)],
    );
    kernel_balances(&site);
    haproxy_outlives_the_agent(&site);
    engine_is_read_only(&site);
    playground_is_a_cluster(&site);
}

/// The same command on each of two new hosts, and one request. `COLD_RUNS=5` repeats it five times and prints the
/// times.
#[test]
fn two_commands_start_a_cluster_of_two_hosts() {
    let runs = std::env::var("COLD_RUNS").map_or(1, |runs| runs.parse().expect("a number"));
    for run in 1..=runs {
        let lab = Lab::new(&["one", "two"]);
        let sites = [0, 1].map(|host| Site::start(&lab, host));
        let program = stripped(&lab, &sidecar());
        for site in &sites {
            site.run("./build", &[("SIDECAR_BIN", &program), ("HAPROXY", "none")]);
        }
        let started = Instant::now();
        // The name of the cluster is part of the line.
        let create = "run --rm --network=host --env=SIDECAR_CLUSTER_NAME=shop sidecar join-token";
        let line = sites[0].engine.cli(create);
        let join = line.trim_start_matches("SIDECAR_JOIN=");
        for site in &sites {
            site.compose(&["compose.yaml", "compose.hello.yaml"], "up --detach", join);
        }
        let commands = started.elapsed();
        sites.iter().for_each(|site| site.await_served(2));
        let total = started.elapsed();
        println!(
            "run {run}: balanced over both hosts after {total:?}, {commands:?} of it in the commands"
        );
        let config = sites[1].engine.cli("exec sidecar sidecar config");
        assert_parts(config, "SIDECAR_CLUSTER_NAME: shop");
        agent_has_minimal_privileges(&sites[0]);
    }
}

#[test]
fn invite_and_join_connect_two_containers_for_good() {
    let lab = Lab::new(&["one", "two"]);
    let sites = [0, 1].map(|host| Site::start(&lab, host));
    let (program, files) = (
        stripped(&lab, &sidecar()),
        ["compose.yaml", "compose.hello.yaml"],
    );
    for site in &sites {
        site.run("./build", &[("SIDECAR_BIN", &program), ("HAPROXY", "none")]);
        site.compose(&files, "up --detach", "");
        site.await_served(1);
    }
    let line = sites[0].engine.cli("exec sidecar sidecar invite");
    let hosts = sites[1]
        .engine
        .cli(&format!("exec sidecar sidecar join {line}"));
    assert_parts(hosts, "one … two");
    sites[1].await_served(2);

    sites[1].compose(&files, "up --detach --force-recreate sidecar", "");
    sites[1].await_served(2);
}
