//! The files of `examples/schedulers`, used unchanged as in `docs/discovery/drains.md`. The lab's web server replaces the
//! nginx image. For the files for Mesos see `mesos.rs`, for the unit `package.rs`.

use std::{fs, path::Path, time::Duration};

use blackbox::{
    Agent, AgentBuilder, DockerDaemon, Exit, Lab, PROXY_IP, Status, Traffic, eventually,
    haproxy_target, project_root, require, sidecar, stable_compose,
};
use serde_json::{Value, json};

use crate::fixtures::{
    check::{ensure, serves},
    source::assert_parts,
};

const SERVICE: &str = "awesome-svc";
const SERVICE_PORT: u16 = 9530;
/// The image in the files.
const IMAGE: &str = "nginx:1.27";
const INVENTORY: &str =
    "web-01 ansible_connection=local ansible_python_interpreter='{{ ansible_playbook_python }}'\n";
/// Timeout of a tool with all its waits, or of a container's start, on a busy machine.
const DONE: Duration = Duration::from_secs(120);
/// Request rate. Tests share the machine, and containers get only a small part of a busy one.
const PER_SECOND: u32 = 50;
const BACKEND: &str = env!("CARGO_BIN_EXE_lab-backend");
/// Gossip port of the agents. The default one is used by Docker Swarm.
const GOSSIP_PORT: &str = "7947";

fn example(name: &str) -> String {
    fs::read_to_string(project_root().join("examples/schedulers").join(name)).expect(name)
}

/// A host with a daemon and an agent, and a second host without them.
struct SchedulerFixture {
    agent: Agent,
    daemon: DockerDaemon,
    lab: Lab,
}

impl SchedulerFixture {
    fn start() -> Self {
        let lab = Lab::new(&["web-01", "web-02"]);
        let daemon = DockerDaemon::launch(&lab, lab.host(0), &[]);
        daemon.wait();
        daemon.import_backend(&lab, Path::new(BACKEND), IMAGE);
        let agent = daemon.agent(&lab, 0).first_host();
        let agent = agent.env("SIDECAR_BIND_PORT", GOSSIP_PORT).start();
        Self { agent, daemon, lab }
    }

    /// Runs a shell script in the lab's directory, and expects this exit code. Returns its output. `sidecar` is on the
    /// search path, as on a host of a cluster, and `$1` is the image.
    fn run(&self, script: &str, code: i32) -> String {
        let program = sidecar();
        let directory = program.parent().expect("it lies in a directory").display();
        let script = format!(
            "export PATH={directory}:$PATH DOCKER_HOST={}\n{script}",
            self.daemon.url()
        );
        // Each run has a new log.
        self.lab.write("deploy.log", "");
        let mut tool = self
            .lab
            .spawn(0, "deploy", &["sh", "-c", &script, "sh", IMAGE]);
        assert_eq!(tool.wait_for_exit(DONE).0, Exit::Code(code), "{script}");
        tool.log()
    }

    /// Waits until exactly this many instances are left, and all are alive.
    fn await_instances(&self, count: usize) {
        eventually(&format!("{count} instances are alive"), DONE, || {
            let mut instances = self.agent.instances(SERVICE)?;
            instances.retain(|instance| instance.status != Status::Tombstone);
            let are_alive = instances
                .iter()
                .all(|instance| instance.status == Status::Alive);
            ensure(
                are_alive && instances.len() == count,
                format!("{instances:?}"),
            )
        });
    }

    /// Replaces all of this many instances while clients send requests. None may fail.
    fn replace_under_load(&self, count: usize, script: &str) {
        self.await_instances(count);
        let host = &self.agent.host;
        eventually("the service is reached", DONE, || {
            serves(host, SERVICE_PORT, "backend")
        });
        let before = self.daemon.containers(false);
        let traffic = Traffic::start(host, (PROXY_IP, SERVICE_PORT).into(), PER_SECOND);
        self.run(script, 0);
        eventually("all are replaced", DONE, || {
            let running = self.daemon.containers(false);
            let are_new = running.iter().all(|id| !before.contains(id));
            ensure(are_new && running.len() == count, running.join(" "))?;
            ensure(traffic.sent() > 100, "few requests")
        });
        let report = traffic.stop();
        assert!(report.failures.is_empty(), "{:#?}", report.failures);
        self.await_instances(count);
    }

    /// Runs a script on a host without containers, and again under load.
    fn deploy_twice(&self, count: usize, script: &str) {
        self.run(script, 0);
        self.replace_under_load(count, script);
    }

    /// Runs a script beside a job of Compose, which must stay, and an old container in a restart loop, which must go.
    fn deploy_beside_job_and_restart_loop(&self, script: &str) {
        let run = format!("run --detach --label ServiceName={SERVICE}");
        let oneoff = "--label com.docker.compose.oneoff=True";
        self.daemon
            .cli(&format!("{run} --name job {oneoff} {IMAGE}"));
        // Without an address, the program fails at once.
        let failing = "--restart always --entrypoint /lab-backend";
        self.daemon
            .cli(&format!("{run} --name looping {failing} {IMAGE}"));
        self.run(script, 0);
        let names = self.daemon.cli("ps --all --format {{.Names}}");
        let exists = |name| names.lines().any(|line| line == name);
        assert!(exists("job") && !exists("looping"), "{names}");
        self.daemon.cli("rm --force job");
    }

    /// Replaces the image by one whose containers do not serve port 80.
    fn break_image(&self) {
        let changes = [
            "EXPOSE 80",
            r#"CMD ["/lab-backend", "0.0.0.0:81", "backend"]"#,
        ];
        let files = [(Path::new(BACKEND), "lab-backend")];
        self.daemon.import_files(&self.lab, IMAGE, &files, &changes);
    }

    /// Runs a script that must fail, remove its new containers and keep the old ones. Returns its output.
    fn deploy_fails(&self, script: &str) -> String {
        let before = self.daemon.containers(false);
        // The new containers never become healthy, so a short wait has the same result as a long one.
        let output = self.run(&script.replace("--timeout 60s", "--timeout 1s"), 1);
        let containers = [false, true].map(|all| self.daemon.containers(all));
        assert_eq!(containers, [before.clone(), before], "{script}");
        output
    }
}

#[test]
fn script_replaces_containers_or_keeps_the_old_ones() {
    let fixture = SchedulerFixture::start();
    let script = format!("set -- $1 2\n{}", example("deploy.sh"));
    fixture.deploy_twice(2, &script);
    fixture.deploy_beside_job_and_restart_loop(&script);
    let mistyped = format!("set -- $1 two\n{}", example("deploy.sh"));
    assert_parts(fixture.run(&mistyped, 2), "expected a number");
    fixture.break_image();
    assert_parts(fixture.deploy_fails(&script), "the old containers stay");
    fixture.await_instances(2);
}

#[test]
fn drain_of_a_job_succeeds_and_that_of_a_hidden_container_fails() {
    let fixture = SchedulerFixture::start();
    fixture.run(&format!("set -- $1 1\n{}", example("deploy.sh")), 0);
    let run = |name, label| {
        let labels = format!("--label ServiceName={SERVICE} --label {label}");
        fixture
            .daemon
            .cli(&format!("run --detach --name {name} {labels} {IMAGE}"))
    };
    let job = run("job", "com.docker.compose.oneoff=True");
    assert_parts(
        fixture.run("sidecar drain job --wait", 0),
        "is a one-off container (docker compose run)",
    );
    // Playbooks call the API, and Go Sidecar's clients its first paths.
    for (path, expected) in [
        ("v2/instances/ID/drain?wait=30s", r#""unconfirmed":[]"#),
        ("services/ID/drain", "Message"),
    ] {
        let path = path.replace("ID", &job[..12]);
        let post = format!("curl -sf -X POST 'http://127.0.0.1:7777/api/{path}'");
        assert_parts(fixture.run(&post, 0), expected);
    }

    run("hidden", "SidecarDiscover=false");
    assert_parts(fixture.run("sidecar drain hidden", 1), "is not announced");
}

/// Returns the shell commands below the keys `run` or `script` of a pipeline, in order.
fn pipeline_steps(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut script = String::new();
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let entry = line.trim_start().trim_start_matches("- ");
        let begins = |key: &str| entry.strip_prefix(key).map(str::trim);
        let block = match begins("run:") {
            Some("|") => true,
            Some(command) => {
                script.push_str(&format!("{command}\n"));
                false
            }
            None => begins("script:") == Some(""),
        };
        let is_inside = |next: &&str| block && (next.is_empty() || indent(next) > indent(line));
        while let Some(next) = lines.next_if(is_inside).map(str::trim_start) {
            // Items of a list: one command each, or a block.
            let command = next.strip_prefix("- ").unwrap_or(next);
            script += &format!("{}\n", command.trim_start_matches('|'));
        }
    }
    script
}

#[test]
fn pipelines_replace_a_container_or_keep_the_old_one() {
    let fixture = SchedulerFixture::start();
    let scripts = ["github-actions.yml", "gitlab-ci.yml"].map(|name| {
        let steps = pipeline_steps(&example(name));
        assert_parts(&steps, "sidecar wait … --wait");
        // Both services stop at the first command that fails.
        format!("set -eu\nIMAGE={IMAGE}\n{steps}")
    });
    for script in &scripts {
        for container in fixture.daemon.containers(true) {
            fixture.daemon.docker(&["rm", "--force", &container]);
        }
        fixture.deploy_twice(1, script);
        fixture.deploy_beside_job_and_restart_loop(script);
    }
    fixture.break_image();
    for script in &scripts {
        fixture.deploy_fails(script);
    }
    fixture.await_instances(1);
}

#[test]
fn playbook_replaces_a_container_or_keeps_the_old_one() {
    require("ansible-playbook");
    let fixture = SchedulerFixture::start();
    fixture.lab.write("hosts", INVENTORY);
    let playbook = example("ansible.yml");
    fixture.lab.write("ansible.yml", &playbook);
    // Ansible requires a UTF-8 locale. The other variables save processor time.
    let script = "LC_ALL=C.UTF-8 ANSIBLE_PIPELINING=true ANSIBLE_MODULE_COMPRESSION=ZIP_STORED \
                  ansible-playbook --inventory hosts ansible.yml || exit 1";
    fixture.deploy_twice(1, script);
    fixture.deploy_beside_job_and_restart_loop(script);
    fixture.break_image();
    fixture.lab.write(
        "ansible.yml",
        &playbook.replace("timeout=60s", "timeout=1s"),
    );
    assert_parts(fixture.deploy_fails(script), "the old containers stay: ");
    fixture.await_instances(1);
}

#[test]
fn compose_replaces_containers_or_keeps_the_old_ones() {
    let compose = stable_compose().display().to_string();
    let fixture = SchedulerFixture::start();
    fixture.lab.write("compose.yaml", &example("compose.yaml"));
    let script = format!("COMPOSE={compose}\n{}", example("compose.sh"));
    fixture.deploy_twice(2, &script);

    // A stopped replica is replaced, a job is none, and the replicas of a cancelled run go.
    fixture.run(
        &format!("{compose} up --detach --no-recreate --scale {SERVICE}=4"),
        0,
    );
    let old = fixture.daemon.containers(false);
    fixture.daemon.docker(&["kill", &old[0]]);
    fixture.run(&format!("{compose} run --detach --name job {SERVICE}"), 0);
    fixture.run(&script, 0);
    fixture.daemon.cli("kill job");
    fixture.daemon.cli("rm job");
    let new = fixture.daemon.containers(true);
    assert!(new.len() == 2 && new.iter().all(|id| !old.contains(id)));
    fixture.await_instances(2);

    // New healthy instances of another host must not count for the new containers.
    let others = [8300, 8301].map(|port| haproxy_target(SERVICE, "http", port, SERVICE_PORT));
    let other = AgentBuilder::new(&fixture.lab, 1).services(&others);
    let _other = other.env("SIDECAR_BIND_PORT", GOSSIP_PORT).start();
    fixture.await_instances(4);
    fixture.break_image();
    assert_parts(fixture.deploy_fails(&script), "the old containers stay");
}

#[test]
fn swarm_replaces_the_containers_of_the_compose_file() {
    let fixture = SchedulerFixture::start();
    fixture.lab.write("compose.yaml", &example("compose.yaml"));
    fixture.daemon.cli("swarm init --advertise-addr 10.88.0.1");
    fixture.run("docker stack deploy --compose-file compose.yaml web", 0);
    // Containers start at once here.
    let update = "docker service update --detach --force --update-delay=1s web_awesome-svc";
    fixture.replace_under_load(2, update);
}

fn yaml(name: &str) -> Value {
    yaml_serde::from_str(&example(name)).expect(name)
}

/// No runner is available here, so this test reads the files.
#[test]
fn pipelines_end_at_the_first_failed_host() {
    for name in ["github-actions.yml", "github-compose.yml"] {
        let strategy = &yaml(name)["jobs"]["deploy"]["strategy"];
        assert_eq!(strategy["max-parallel"], 1);
        assert_eq!(strategy["fail-fast"], true);
    }
    let gitlab = yaml("gitlab-ci.yml");
    let jobs = gitlab.as_object().expect("a mapping").iter();
    let mut needs = Value::Null;
    for (host, job) in jobs.filter(|(name, _)| !name.starts_with('.')) {
        assert_eq!((&job["tags"], &job["needs"]), (&json!([host]), &needs));
        needs = json!([host]);
    }
    assert_eq!(needs, json!(["web-03"]));
}

#[test]
fn nomad_job_has_a_canary_for_each_instance() {
    let job = example("awesome-svc.nomad.hcl");
    let value = |key: &str| {
        let mut pairs = job.lines().filter_map(|line| line.split_once('='));
        let (_, value) = pairs.find(|(name, _)| name.trim() == key).expect(key);
        value.trim()
    };
    assert_eq!(value("canary"), value("count"));
}
