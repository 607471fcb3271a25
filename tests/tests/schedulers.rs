//! The files of `examples/schedulers`, used unchanged as in `docs/deploys.md`. The lab's web server replaces the
//! nginx image. For the files for Mesos see `mesos.rs`, for the unit `package.rs`.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Engine, Exit, Lab, PROXY_IP, Process, Status, Traffic, eventually,
    haproxy_target, sidecar,
};
use serde_json::{Value, json};

const SERVICE: &str = "awesome-svc";
const SERVICE_PORT: u16 = 9530;
/// The image in the files.
const IMAGE: &str = "nginx:1.27";
const INVENTORY: &str =
    "web-01 ansible_connection=local ansible_python_interpreter='{{ ansible_playbook_python }}'\n";
/// Timeout from a container's start until it is routed.
const STARTED: Duration = Duration::from_secs(90);
/// Timeout of a tool with all its waits, on a busy machine.
const DONE: Duration = Duration::from_secs(120);
/// Default request rate; `SCHEDULERS_RATE` overrides it. Tests share the machine, and containers get only a small part of a
/// busy one.
const PER_SECOND: u32 = 50;

fn request_rate() -> u32 {
    let rate = std::env::var("SCHEDULERS_RATE").ok();
    rate.map_or(PER_SECOND, |it| {
        it.parse().expect("SCHEDULERS_RATE is a number")
    })
}

fn example(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/schedulers");
    dir.join(name)
        .canonicalize()
        .unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// A host with an engine and an agent.
struct Site<'lab> {
    lab: &'lab Lab,
    engine: Engine,
    agent: Agent,
}

impl<'lab> Site<'lab> {
    fn start(lab: &'lab Lab) -> Self {
        let engine = Engine::start(lab, lab.host(0), "unused\n");
        engine.import_backend(lab, Path::new(env!("CARGO_BIN_EXE_lab-backend")), IMAGE);
        let agent = AgentBuilder::new(lab, 0)
            .env("SIDECAR_DISCOVERY", "docker")
            .env("DOCKER_URL", &engine.url())
            // The default port is used by Docker Swarm.
            .env("SIDECAR_BIND_PORT", "7947");
        Self {
            lab,
            agent: agent.start(),
            engine,
        }
    }

    /// Runs a tool on the host. It must succeed.
    fn run(&self, title: &str, command: &[&str]) {
        ends_well(&mut self.launch(title, command));
    }

    fn launch(&self, title: &str, command: &[&str]) -> Process {
        let engine = format!("DOCKER_HOST={}", self.engine.url());
        launch(self.lab, title, &[&[engine.as_str()], command].concat())
    }

    /// Replaces the image by one whose containers do not serve port 80.
    fn break_image(&self) {
        let program = Path::new(env!("CARGO_BIN_EXE_lab-backend"));
        let command = r#"CMD ["/lab-backend", "0.0.0.0:81", "backend"]"#;
        let files = [(program, "lab-backend")];
        self.engine
            .import_files(self.lab, IMAGE, &files, &["EXPOSE 80", command]);
    }

    /// Running containers, by the 12 characters that `docker ps` shows.
    fn running(&self) -> Vec<String> {
        let shown = self.engine.docker(&["ps", "--quiet"]);
        shown.lines().map(str::to_owned).collect()
    }

    /// Checks that exactly this many instances are alive.
    fn has(&self, instances: usize) -> Result<(), String> {
        let mut found = self.agent.instances(SERVICE)?;
        found.retain(|it| it.status != Status::Tombstone);
        let alive = found.iter().all(|it| it.status == Status::Alive);
        let right = alive && found.len() == instances;
        right.then_some(()).ok_or_else(|| format!("{found:?}"))
    }

    /// Replaces instances while clients send requests. None may fail.
    fn is_replaced_unnoticed(&self, replace: impl FnOnce()) {
        eventually("the service is reached", STARTED, || {
            let answers = self.agent.host.answers(SERVICE_PORT, 10)?;
            answers
                .contains_key("backend")
                .then_some(())
                .ok_or_else(|| format!("{answers:?}"))
        });
        let before = self.running();
        let traffic = Traffic::start(
            &self.agent.host,
            (PROXY_IP, SERVICE_PORT).into(),
            request_rate(),
        );
        replace();
        eventually("all are replaced", DONE, || {
            let now = self.running();
            let left = now.iter().any(|it| before.contains(it));
            (!left && now.len() == before.len())
                .then_some(())
                .ok_or_else(|| format!("{now:?}"))
        });
        let report = traffic.stop();
        assert!(report.requests > 100, "only {}", report.requests);
        assert!(report.failures.is_empty(), "{:#?}", report.failures);
    }
}

/// Starts a tool on the first host. `sidecar` is on its search path, as on a host of a cluster.
fn launch(lab: &Lab, title: &str, command: &[&str]) -> Process {
    let program = sidecar();
    let dir = program.parent().expect("it lies in a directory");
    let path = format!(
        "PATH={}:{}",
        dir.display(),
        std::env::var("PATH").unwrap_or_default()
    );
    // Ansible requires a UTF-8 locale.
    lab.program(
        0,
        title,
        &[&["env", &path, "LC_ALL=C.UTF-8"], command].concat(),
    )
}

fn ends_well(tool: &mut Process) {
    let (exit, _) = tool.ends(DONE);
    assert_eq!(exit, Exit::Code(0), "{}", tool.log());
}

#[test]
fn the_script_starts_three_containers_and_replaces_them() {
    let lab = Lab::new(&["web-01"]);
    let site = Site::start(&lab);
    let script = example("deploy.sh").display().to_string();
    site.run("deploy", &[&script, IMAGE, "3"]);
    site.is_replaced_unnoticed(|| site.run("deploy", &[&script, IMAGE, "3"]));
    eventually("only the new ones are left", STARTED, || site.has(3));
}

/// Returns the shell commands below the keys `run` or `script` of a pipeline, in order.
fn pipeline_steps(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut script = String::new();
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        let word = line.trim_start().trim_start_matches("- ");
        let begins = |key: &str| word.strip_prefix(key).map(str::trim);
        let block = match begins("run:") {
            Some("|") => true,
            Some(command) => {
                script.push_str(&format!("{command}\n"));
                false
            }
            None => begins("script:") == Some(""),
        };
        while block
            && lines
                .peek()
                .is_some_and(|next| next.is_empty() || indent(next) > indent(line))
        {
            let next = lines.next().unwrap_or_default().trim_start();
            // Items of a list: one command each, or a block.
            let command = next.strip_prefix("- ").unwrap_or(next);
            script.push_str(&format!(
                "{}\n",
                command.strip_prefix('|').unwrap_or(command)
            ));
        }
    }
    script
}

/// Returns the steps of a pipeline as a shell script.
fn pipeline(lab: &Lab, name: &str) -> String {
    let steps = fs::read_to_string(example(name)).expect("it is readable");
    let steps = pipeline_steps(&steps);
    assert!(
        steps.contains("sidecar wait") && steps.contains("--wait"),
        "{steps}"
    );
    // Both services stop at the first command that fails.
    format!(
        "set -eu\ncd {}\nIMAGE={IMAGE}\n{steps}",
        lab.dir().display()
    )
}

#[test]
fn failed_deploy_removes_its_container_and_keeps_the_old_one() {
    blackbox::require("ansible-playbook");
    let lab = Lab::new(&["web-01"]);
    let site = Site::start(&lab);
    let read = |name| fs::read_to_string(example(name)).expect("it is readable");
    site.run(
        "first",
        &[&example("deploy.sh").display().to_string(), IMAGE],
    );
    let before = site.running();
    // The new containers do not serve port 80, so a short wait has the same result as a long one.
    site.break_image();
    let playbook = read("ansible.yml").replace("timeout=60s", "timeout=1s");
    let playbook = lab.write("playbook.yml", &playbook);
    let hosts = lab.write("hosts", INVENTORY);
    let ansible = format!(
        "ansible-playbook --inventory {} {} || exit 1",
        hosts.display(),
        playbook.display()
    );
    for script in [
        read("deploy.sh"),
        pipeline(&lab, "github-actions.yml"),
        pipeline(&lab, "gitlab-ci.yml"),
        ansible,
    ] {
        let script = script.replace("--timeout 60s", "--timeout 1s");
        let mut deploy = site.launch("failing", &["sh", "-c", &script, "sh", IMAGE]);
        assert_eq!(deploy.ends(DONE).0, Exit::Code(1), "{script}");
        let all = site.engine.docker(&["ps", "--all", "--quiet"]);
        assert_eq!(Vec::from_iter(all.lines()), before, "{script}");
    }
    let log = lab.logs();
    assert!(log.contains("the old containers stay: "), "{log}");
    eventually("the old one is healthy", STARTED, || site.has(1));
}

#[test]
fn the_steps_of_pipelines_start_a_container_and_replace_it() {
    for name in ["github-actions.yml", "gitlab-ci.yml"] {
        let lab = Lab::new(&["web-01"]);
        let site = Site::start(&lab);
        let script = pipeline(&lab, name);
        site.run(name, &["sh", "-c", &script]);
        site.is_replaced_unnoticed(|| site.run(name, &["sh", "-c", &script]));
        eventually("only the new one is left", STARTED, || site.has(1));
    }
}

#[test]
fn the_playbook_starts_a_container_and_replaces_it() {
    blackbox::require("ansible-playbook");
    let lab = Lab::new(&["web-01"]);
    let site = Site::start(&lab);
    let hosts = lab.write("hosts", INVENTORY).display().to_string();
    let playbook = example("ansible.yml").display().to_string();
    let command = ["ansible-playbook", "--inventory", &hosts, &playbook];
    site.run("ansible", &command);
    site.is_replaced_unnoticed(|| site.run("ansible", &command));
    eventually("only the new one is left", STARTED, || site.has(1));
}

#[test]
fn the_compose_file_serves_one_host_and_a_swarm_that_replaces_its_containers() {
    blackbox::require("docker-compose");
    let lab = Lab::new(&["web-01"]);
    let site = Site::start(&lab);
    let file = example("compose.yaml").display().to_string();
    let up = ["docker-compose", "--file", &file, "up", "--detach"];
    site.run("compose", &up);
    eventually("Compose's are there", STARTED, || site.has(2));
    let script = example("compose.sh").display().to_string();
    let dir = file.trim_end_matches("/compose.yaml");
    let replace = format!("cd {dir} && COMPOSE=docker-compose {script}");
    site.is_replaced_unnoticed(|| site.run("compose", &["sh", "-c", &replace]));
    eventually("only the new ones are left", STARTED, || site.has(2));
    let composed = site.running();
    let remove = ["rm", "--force"].into_iter();
    let remove: Vec<&str> = remove.chain(composed.iter().map(String::as_str)).collect();
    site.engine.docker(&remove);

    let ip = site.agent.host.ip.to_string();
    site.engine
        .docker(&["swarm", "init", "--advertise-addr", &ip]);
    site.engine
        .docker(&["stack", "deploy", "--compose-file", &file, "web"]);
    eventually("the swarm's are there", STARTED, || site.has(2));
    let update = [
        "service",
        "update",
        "--detach",
        "--force",
        // Containers start at once here.
        "--update-delay=1s",
        "web_awesome-svc",
    ];
    site.is_replaced_unnoticed(|| drop(site.engine.docker(&update)));
}

#[test]
fn compose_keeps_the_old_containers_if_only_another_host_has_new_healthy_ones() {
    blackbox::require("docker-compose");
    let lab = Lab::new(&["web-01", "web-02"]);
    let site = Site::start(&lab);
    let others = [8300, 8301].map(|port| haproxy_target(SERVICE, "http", port, SERVICE_PORT));
    let _other = AgentBuilder::new(&lab, 1)
        .env("SIDECAR_BIND_PORT", "7947")
        .services(&others)
        .start();
    let dir = example("compose.yaml").with_file_name("");
    let replace = format!(
        "cd {} && COMPOSE=docker-compose ./compose.sh",
        dir.display()
    );
    site.run("first", &["sh", "-c", &replace]);
    eventually("all are healthy", STARTED, || site.has(4));
    let before = site.running();
    site.break_image();
    let mut script = site.launch("second", &["sh", "-c", &replace]);
    let (exit, _) = script.ends(2 * DONE);
    let log = script.log();
    assert_eq!(exit, Exit::Code(1), "{log}");
    assert!(log.contains("the old containers stay"), "{log}");
    assert_eq!(site.running(), before, "{log}");
}

fn yaml(name: &str) -> Value {
    let text = fs::read_to_string(example(name)).expect("it is readable");
    yaml_serde::from_str(&text).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// No runner is available here, so this test reads the files.
#[test]
fn pipelines_end_at_the_first_failed_host() {
    let strategy = &yaml("github-actions.yml")["jobs"]["deploy"]["strategy"];
    assert_eq!(strategy["max-parallel"], 1);
    assert_eq!(strategy["fail-fast"], true);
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
    let job = fs::read_to_string(example("awesome-svc.nomad.hcl")).expect("it is readable");
    let value = |key: &str| {
        let mut pairs = job.lines().filter_map(|line| line.split_once('='));
        let (_, value) = pairs.find(|(name, _)| name.trim() == key).expect(key);
        value.trim()
    };
    assert_eq!(value("canary"), value("count"));
}
