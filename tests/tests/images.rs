//! The images and Compose files of `docker/`, built and run by a real engine as their header comments describe, without
//! a registry. The second image uses the HAProxy of this machine.

use std::{
    collections::BTreeSet,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use blackbox::{API_PORT, Engine, Host, Lab, Request, eventually, require, sidecar, stripped};

const STARTED: Duration = Duration::from_secs(30);
const SERVICE_PORT: u16 = 9500;
const HAPROXY: &str = "haproxy:3.2";

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker")
}

/// A host with an engine that has the images.
struct Site<'lab> {
    host: &'lab Host,
    engine: Engine,
}

impl<'lab> Site<'lab> {
    /// Starts an engine and builds the image with the agent only.
    fn start(lab: &'lab Lab, number: usize) -> Self {
        let host = lab.host(number);
        let engine = Engine::start(lab, host, "unused\n");
        let site = Self { host, engine };
        let program = stripped(lab, &sidecar());
        site.run(
            &["./build"],
            &[("SIDECAR_BIN", &program), ("HAPROXY", "none")],
        );
        site
    }

    /// Starts an engine and builds the image with the agent and HAProxy.
    fn with_haproxy(lab: &'lab Lab, number: usize) -> Self {
        let host = lab.host(number);
        let engine = Engine::start(lab, host, "unused\n");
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
        engine.import_files(lab, HAPROXY, &files, &changes);
        let site = Self { host, engine };
        let program = stripped(lab, &sidecar());
        site.run(
            &["./build"],
            &[("SIDECAR_BIN", &program), ("HAPROXY", HAPROXY)],
        );
        site
    }

    /// Runs a command in `docker/` against this site's engine. It must succeed.
    fn run(&self, command: &[&str], env: &[(&str, &str)]) {
        let url = self.engine.url();
        let socket = url.trim_start_matches("unix://");
        let output = Command::new(command[0])
            .args(&command[1..])
            .current_dir(directory())
            .envs([("DOCKER_HOST", url.as_str()), ("DOCKER_SOCKET", socket)])
            .env("CONTROL_GROUPS", self.host.control_group())
            .envs(env.iter().copied())
            .output()
            .unwrap_or_else(|error| panic!("{}: {error}", command[0]));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{}: {said}", command.join(" "));
    }

    /// Runs a function while the services of these Compose files are up.
    fn with(&self, files: &[&str], act: impl FnOnce()) {
        self.compose(files, &["up", "--detach"], "");
        act();
        self.compose(files, &["down", "--timeout", "5"], "");
    }

    fn compose(&self, files: &[&str], words: &[&str], join: &str) {
        require("docker-compose");
        let files = files.iter().flat_map(|&file| ["--file", file]);
        let command = ["docker-compose"].into_iter().chain(files);
        let command: Vec<_> = command.chain(words.iter().copied()).collect();
        self.run(&command, &[("SIDECAR_JOIN", join)]);
    }

    /// Waits until the service responds from this many instances.
    fn is_served(&self, instances: usize) {
        eventually("the service is reached", STARTED, || {
            let answers = self.host.answers(SERVICE_PORT, 12)?;
            (answers.len() == instances)
                .then_some(())
                .ok_or_else(|| format!("{answers:?}"))
        });
    }

    /// Sends a request to an agent as a browser on this host does.
    fn asks(&self, port: u16, path: &str) -> String {
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let request = Request {
            headers: &[("Host", &format!("localhost:{port}"))],
            ..Request::get(path)
        };
        let answer = self.host.request(at, &request).expect("it answers");
        assert_eq!(answer.status, 200, "{}", answer.body);
        answer.body
    }
}

/// The agent in the host's network, with the minimum of capabilities.
fn it_runs_alone(site: &Site<'_>) {
    site.with(&["compose.yaml", "compose.hello.yaml"], || {
        site.is_served(1);
        let services = site.asks(API_PORT, "/api/v2/services");
        assert!(services.contains("\"hello\""), "{services}");
        assert!(
            !services.contains("\"sidecar"),
            "it announces itself: {services}"
        );
        let agents = site.host.processes("/usr/local/bin/sidecar");
        let agent = agents.first().expect("it runs");
        let status = fs::read_to_string(format!("/proc/{agent}/status")).expect("it runs");
        // NET_ADMIN and NET_BIND_SERVICE, by their bits in linux/capability.h.
        let capabilities = format!("CapEff:\t{:016x}", 1 << 12 | 1 << 10);
        assert!(status.contains(&capabilities), "{status}");
    });
}

/// The kernel leads connections to instances.
fn the_kernel_balances(site: &Site<'_>) {
    let files = ["compose.yaml", "compose.kernel.yaml", "compose.hello.yaml"];
    site.with(&files, || {
        site.is_served(1);
        eventually("the programs are attached", STARTED, || {
            let local = site.asks(API_PORT, "/api/v2/local");
            let is_attached = local.contains("\"mechanism\": \"sockets\"");
            is_attached.then_some(()).ok_or(local)
        });
        // For hosts with AppArmor, and for Linux 5.10.
        let settings = site.engine.docker(&["inspect", "sidecar"]);
        for setting in ["apparmor=unconfined", "memlock"] {
            assert!(settings.contains(setting), "{settings}");
        }
    });
}

/// The proxy outlives the agent that configures it.
fn haproxy_stands_beside_it(site: &Site<'_>) {
    site.with(&["compose.haproxy.yaml", "compose.hello.yaml"], || {
        site.is_served(1);
        assert!(!site.host.processes("haproxy").is_empty(), "HAProxy serves");
        site.engine.docker(&["stop", "sidecar"]);
        site.is_served(1);
    });
}

/// The agent uses a proxy in front of the engine that allows read access only.
fn the_engine_is_read_only(site: &Site<'_>) {
    let files = ["compose.yaml", "compose.filter.yaml", "compose.hello.yaml"];
    site.with(&files, || {
        site.is_served(1);
        let volume = [
            "volume",
            "inspect",
            "--format",
            "{{.Mountpoint}}",
            "docker_engine",
        ];
        let filtered = format!("unix://{}/docker.sock", site.engine.docker(&volume));
        let docker = |words: &[&str]| {
            let mut command = Command::new(require("docker"));
            let output = command.args(["--host", &filtered]).args(words).output();
            let output = output.expect("docker can be started");
            (
                output.status.success(),
                String::from_utf8_lossy(&output.stderr).into_owned(),
            )
        };
        assert_eq!(docker(&["ps"]), (true, String::new()));
        for command in [
            &["stop", "docker_hello_1"][..],
            &["images"],
            &["exec", "docker_hello_1", "id"],
        ] {
            let (done, said) = docker(command);
            assert!(!done && said.contains("403"), "{command:?}: {said}");
        }
    });
}

/// Three hosts, reached by published ports of this one.
fn the_playground_is_a_cluster(site: &Site<'_>) {
    let at = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let served_by = |wanted: &[&str]| {
        eventually("exactly these serve every host", STARTED, || {
            for port in 9500..=9502 {
                let mut found = BTreeSet::new();
                for _ in 0..9 {
                    let answer = site
                        .host
                        .get(at(port), "/")
                        .map_err(|error| error.to_string())?;
                    found.insert(answer.body.trim_end().to_owned());
                }
                if !found.iter().map(String::as_str).eq(wanted.iter().copied()) {
                    return Err(format!("{port}: {found:?}"));
                }
            }
            Ok(())
        });
    };
    site.with(&["compose.playground.yaml"], || {
        let all = ["hello from host1", "hello from host2", "hello from host3"];
        served_by(&all);
        assert!(site.asks(7777, "/ui/").contains("<html"));
        let ill = Request::post("/health?status=500");
        site.host
            .request(at(8082), &ill)
            .expect("the sample answers");
        served_by(&[all[0], all[2]]);
    });
}

#[test]
fn images_and_compose_files_do_what_they_say() {
    let lab = Lab::new(&["solo"]);
    lab.host(0).control_group();
    let site = Site::with_haproxy(&lab, 0);
    it_runs_alone(&site);
    the_kernel_balances(&site);
    haproxy_stands_beside_it(&site);
    the_engine_is_read_only(&site);
    the_playground_is_a_cluster(&site);
}

/// The same command on each of two new hosts, and one request. `COLD_RUNS=5` repeats it five times and prints the
/// times.
#[test]
fn two_commands_lead_from_nothing_to_a_request_that_two_hosts_answer() {
    let runs = std::env::var("COLD_RUNS").map_or(1, |runs| runs.parse().expect("a number"));
    for run in 1..=runs {
        let lab = Lab::new(&["one", "two"]);
        let sites = [Site::start(&lab, 0), Site::start(&lab, 1)];
        let started = Instant::now();
        // The name of the cluster is part of the line.
        let line = sites[0].engine.docker(&[
            "run",
            "--rm",
            "--network=host",
            "--env=SIDECAR_CLUSTER_NAME=shop",
            "sidecar",
            "join-token",
        ]);
        let join = line.trim_start_matches("SIDECAR_JOIN=");
        for site in &sites {
            let files = ["compose.yaml", "compose.hello.yaml"];
            site.compose(&files, &["up", "--detach"], join);
        }
        let commanded = started.elapsed();
        for site in &sites {
            site.is_served(2);
        }
        let took = started.elapsed();
        let config = sites[1]
            .engine
            .docker(&["exec", "sidecar", "sidecar", "config"]);
        assert!(config.contains("SIDECAR_CLUSTER_NAME: shop"), "{config}");
        println!(
            "run {run}: balanced over both hosts after {took:?}, {commanded:?} of it in the commands"
        );
    }
}
