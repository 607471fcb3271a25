//! A real Docker daemon on one host of the lab, with containers that serve a page.
//!
//! It has its own data, sockets, mounts and process tree. It runs in a PID namespace, so killing its first process ends
//! dockerd, containerd and every container in any state. That first process restarts dockerd when it ends, as a service
//! manager does.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::{
    AgentBuilder, Lab, WAIT_TIMEOUT, control_group, host::Host, image::Image, process::Process,
    tools, wait::eventually,
};

/// The image that [`DockerDaemon::start`] creates: `httpd` on port 80, serving `/www`.
pub const IMAGE: &str = "lab/httpd:1.0";

/// Mounts the control groups where the machine has none, and puts the socket at the usual path for containers that use
/// the daemon. Then restarts the daemon whenever it ends, unless the file of the first argument
/// exists.
///
/// The ports that the daemon allocates for published ports are also ephemeral ports for outgoing
/// connections. A running daemon holds its ports. While it is down, a connection may use one of
/// them, and the returning daemon could not publish it again. Therefore they are reserved.
const SUPERVISE: &str = r#"
echo 32768-33767 > /proc/sys/net/ipv4/ip_local_reserved_ports || exit 1
mountpoint -q /sys/fs/cgroup || cgroupfs-mount
mount -t tmpfs none /run && ln -s "$2" /run/docker.sock || exit 1
mount --bind "$3" /etc/opt || exit 1
down="$1"
shift 3
while :; do
    "$@"
    sleep 0.1
    while [ -e "$down" ]; do sleep 0.1; done
done
"#;

/// The option of dockerd for the containerd image store, which is the default from Docker 29 on.
pub(crate) const CONTAINERD_STORE: &str = "--feature=containerd-snapshotter=true";

/// A running Docker daemon.
#[derive(Debug)]
pub struct DockerDaemon {
    socket: PathBuf,
    /// File that prevents a restart.
    down: PathBuf,
    /// The program `docker`.
    client: PathBuf,
    process: Process,
}

impl DockerDaemon {
    /// Starts a daemon on `host` and imports [`IMAGE`]. Its containers return `page` at `/`.
    ///
    /// # Panics
    /// When the daemon does not start, or a program is missing.
    pub fn start(lab: &Lab, host: &Host, page: &str) -> Self {
        Self::start_with(lab, host, page, &[])
    }

    /// Starts a daemon with additional options of dockerd.
    ///
    /// # Panics
    /// As [`DockerDaemon::start`].
    pub fn start_with(lab: &Lab, host: &Host, page: &str, options: &[&str]) -> Self {
        Self::launch(lab, host, options).with_page(lab, page)
    }

    /// Starts the daemon of `tests/scripts/newest-docker`, which is Docker 28 or later. The gate
    /// uses the system's daemon.
    ///
    /// # Panics
    /// As [`DockerDaemon::start`], and when that daemon cannot be fetched.
    pub fn start_newest(lab: &Lab, host: &Host, page: &str) -> Self {
        Self::launch_newest(lab, host, &[]).with_page(lab, page)
    }

    /// Starts that daemon without any image, and does not wait for it.
    pub(crate) fn launch_newest(lab: &Lab, host: &Host, options: &[&str]) -> Self {
        if crate::gate::is_gate() {
            return Self::launch(lab, host, options);
        }
        let programs = newest_programs();
        let path = format!("PATH={}:{}", programs.display(), tools::search_path());
        let mut daemon = Self::launch_program(lab, host, &["env", &path, "dockerd"], options);
        daemon.client = programs.join("docker");
        daemon
    }

    /// Waits for the daemon, and imports [`IMAGE`].
    fn with_page(self, lab: &Lab, page: &str) -> Self {
        self.wait();
        let command = r#"CMD ["/bin/busybox", "httpd", "-f", "-p", "80", "-h", "/www"]"#;
        self.import(&Image::of_page(lab, page), IMAGE, &["EXPOSE 80", command]);
        self
    }

    /// Starts a daemon without any image, and does not wait for it.
    ///
    /// # Panics
    /// When a program is missing.
    pub fn launch(lab: &Lab, host: &Host, options: &[&str]) -> Self {
        Self::launch_program(lab, host, &["dockerd"], options)
    }

    fn launch_program(lab: &Lab, host: &Host, dockerd: &[&str], options: &[&str]) -> Self {
        for program in ["docker", "dockerd", "iptables", "busybox", "tar"] {
            tools::require(program);
        }
        if !Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
            && !Path::new("/sys/fs/cgroup/devices").exists()
        {
            tools::require("cgroupfs-mount");
        }
        let dir = directory(lab, host);
        fs::create_dir_all(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        let socket = Self::socket_on(lab, host);
        let at = |name: &str| dir.join(name).display().to_string();
        let url = format!("unix://{}", socket.display());
        let down = dir.join("down");
        let (data, exec, pid) = (at("data"), at("exec"), at("pid"));
        let group = format!("/{}", lab.tag());
        let etc = lab.own_etc(host).display().to_string();
        let supervisor = [
            "sh",
            "-c",
            SUPERVISE,
            "sh",
            &at("down"),
            &at("docker.sock"),
            &etc,
        ];
        let files = [
            "--data-root",
            &data,
            "--exec-root",
            &exec,
            "--pidfile",
            &pid,
        ];
        let driver = if options.contains(&CONTAINERD_STORE) {
            "overlayfs"
        } else {
            "overlay2"
        };
        let settings = [
            "--host",
            &url,
            "--storage-driver",
            driver,
            "--cgroup-parent",
            &group,
        ];
        let command = [&supervisor[..], dockerd, &files, &settings, options].concat();
        let process = Process::start(
            host,
            lab.dir(),
            &format!("dockerd-{}", host.name),
            &[
                "--mount",
                "--pid",
                "--fork",
                "--kill-child=KILL",
                "--mount-proc",
            ],
            &command,
            &[],
        );
        Self {
            socket,
            down,
            client: tools::require("docker"),
            process,
        }
    }

    /// Creates the control group (version 2) below which the daemons of a lab put their containers.
    ///
    /// # Panics
    /// When no such groups are mounted, or the system refuses.
    pub fn control_group(lab: &Lab) -> PathBuf {
        let root = control_group::mount_point().expect("control groups of version 2 are mounted");
        let group = root.join(lab.tag());
        fs::create_dir_all(&group).unwrap_or_else(|error| panic!("{}: {error}", group.display()));
        group
    }

    /// Waits until its API responds.
    ///
    /// # Panics
    /// When it does not.
    pub fn wait(&self) {
        self.wait_within(WAIT_TIMEOUT);
    }

    /// The same with another timeout, for a daemon that has containers to start.
    pub(crate) fn wait_within(&self, timeout: Duration) {
        eventually("the Docker engine responds", timeout, || {
            self.request("GET /_ping", "")
        });
    }

    fn request(&self, line: &str, body: &str) -> Result<String, String> {
        request(&self.socket, line, body)
    }

    fn document(&self, path: &str) -> Value {
        let body = self.request(&format!("GET {path}"), "");
        serde_json::from_str(&body.expect("the engine responds")).expect("the API returns JSON")
    }

    /// The description of a container, as in `docker inspect`.
    ///
    /// # Panics
    /// When there is no such container.
    pub fn inspect(&self, container: &str) -> Value {
        self.try_inspect(container).expect("the container exists")
    }

    /// The same for a container that may have been removed.
    pub(crate) fn try_inspect(&self, container: &str) -> Result<Value, String> {
        let body = self.request(&format!("GET /containers/{container}/json"), "")?;
        serde_json::from_str(&body).map_err(|error| error.to_string())
    }

    /// IDs of the running containers, or of all.
    ///
    /// # Panics
    /// When the daemon does not respond.
    pub fn containers(&self, all: bool) -> Vec<String> {
        let list = self.document(&format!("/containers/json?all={all}"));
        let containers = list.as_array().into_iter().flatten();
        let ids = containers.filter_map(|container| container["Id"].as_str());
        ids.map(str::to_owned).collect()
    }

    /// An agent on a host that announces the containers of this daemon.
    pub fn agent<'lab>(&self, lab: &'lab Lab, host: usize) -> AgentBuilder<'lab> {
        let agent = AgentBuilder::new(lab, host).env("SIDECAR_DISCOVERY", "docker");
        agent.env("DOCKER_URL", &self.url())
    }

    /// Path of the program `docker` that suits the daemon.
    pub fn client(&self) -> &Path {
        &self.client
    }

    /// Path of the daemon's socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Path of the socket of a host's daemon, whether or not it runs.
    pub(crate) fn socket_on(lab: &Lab, host: &Host) -> PathBuf {
        directory(lab, host).join("docker.sock")
    }

    /// URL of the daemon's socket for the agent's `DOCKER_URL`.
    pub fn url(&self) -> String {
        format!("unix://{}", self.socket.display())
    }

    /// Runs `docker` with these arguments and returns its output without the final line feed.
    ///
    /// # Panics
    /// When it fails, with its error output.
    pub fn docker(&self, arguments: &[&str]) -> String {
        let output = self
            .command(arguments)
            .output()
            .expect("docker can be started");
        assert!(
            output.status.success(),
            "docker {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout)
            .trim_end()
            .to_owned()
    }

    /// Runs `docker` with the words of a line, as [`DockerDaemon::docker`] does. A word in single
    /// quotes may contain blanks.
    pub fn cli(&self, line: &str) -> String {
        let mut words = Vec::new();
        for (index, part) in line.split('\'').enumerate() {
            match index % 2 {
                0 => words.extend(part.split_whitespace()),
                _ => words.push(part),
            }
        }
        self.docker(&words)
    }

    /// Starts a container of [`IMAGE`] with these options of `docker run`, and returns its ID.
    pub fn run(&self, name: &str, options: &str) -> String {
        self.cli(&format!("run -d --name {name} {options} {IMAGE}"))
    }

    /// The same with a shell script in place of the web server. The script has no single quotes.
    pub fn run_script(&self, name: &str, options: &str, script: &str) -> String {
        self.cli(&format!(
            "run -d --name {name} {options} {IMAGE} /bin/sh -c '{script}'"
        ))
    }

    /// The host port that `docker run -P` assigned to a container's port 80.
    ///
    /// # Panics
    /// When the container has none.
    pub fn published_port(&self, container: &str) -> u16 {
        let ports = &self.inspect(container)["NetworkSettings"]["Ports"];
        let port = ports["80/tcp"][0]["HostPort"].as_str();
        port.and_then(|port| port.parse().ok())
            .unwrap_or_else(|| panic!("{container} has no published port: {ports}"))
    }

    /// Creates and starts a container from an API description, for options that the command line lacks.
    ///
    /// # Panics
    /// When the daemon refuses.
    pub fn run_with_config(&self, name: &str, description: &Value) {
        let create = format!("POST /containers/create?name={name}");
        self.request(&create, &description.to_string())
            .and_then(|_| self.request(&format!("POST /containers/{name}/start"), ""))
            .expect("the engine accepts the container");
    }

    /// Imports an image of the lab's web server, `lab-backend`. Its containers serve for one second after SIGTERM.
    ///
    /// # Panics
    /// When the daemon rejects it.
    pub fn import_backend(&self, lab: &Lab, program: &Path, name: &str) {
        let command = r#"CMD ["/lab-backend", "0.0.0.0:80", "backend", "1000"]"#;
        let files = [(program, "lab-backend")];
        self.import_files(lab, name, &files, &["EXPOSE 80", command]);
    }

    /// Imports an image of files of this machine, each with its path in the image; see
    /// [`Image::from_files`] and [`DockerDaemon::import`].
    ///
    /// # Panics
    /// When the daemon rejects it.
    pub fn import_files(&self, lab: &Lab, name: &str, files: &[(&Path, &str)], changes: &[&str]) {
        self.import(&Image::from_files(lab, files), name, changes);
    }

    /// Imports an image under a name. `changes` are instructions of a Dockerfile.
    ///
    /// # Panics
    /// When the daemon rejects it.
    pub fn import(&self, image: &Image, name: &str, changes: &[&str]) {
        let changes = changes.iter().flat_map(|&change| ["--change", change]);
        let mut child = self
            .command(&["import"])
            .args(changes)
            .args(["-", name])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("docker can be started");
        let mut input = child.stdin.take().expect("standard input is piped");
        // If the daemon rejects it, its own message is more useful than this error.
        let _ = input.write_all(&image.archive);
        drop(input);
        let output = child.wait_with_output().expect("docker ends");
        assert!(
            output.status.success(),
            "docker import {name}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Stops dockerd with SIGTERM and prevents its restart. Its containers end too, unless it runs with
    /// `--live-restore`.
    ///
    /// # Panics
    /// When it does not end.
    pub fn stop(&self) {
        self.end(Signal::TERM, WAIT_TIMEOUT);
    }

    /// Kills dockerd and prevents its restart. Its containers lose their network: after a crash, Docker 20.10 may leave
    /// the interface of a container in place and give its address to another one.
    pub(crate) fn crash(&self, host: &Host) {
        self.end(Signal::KILL, WAIT_TIMEOUT);
        host.delete_links("type bridge_slave");
    }

    /// Ends dockerd by a signal and prevents its restart.
    pub(crate) fn end(&self, signal: Signal, timeout: Duration) {
        fs::write(&self.down, "").expect("the lab's directory is writable");
        let daemon = self.pid().expect("dockerd runs");
        self.signal(signal);
        eventually("dockerd ends", timeout, || match self.pid() {
            Some(pid) if pid == daemon => Err("it runs".to_owned()),
            _ => Ok(()),
        });
    }

    /// Allows dockerd to start again and waits for it.
    ///
    /// # Panics
    /// When it does not start.
    pub fn start_again(&self) {
        self.start_again_within(WAIT_TIMEOUT);
    }

    pub(crate) fn start_again_within(&self, timeout: Duration) {
        fs::remove_file(&self.down).expect("it was stopped before");
        self.wait_within(timeout);
    }

    /// Sends a signal to dockerd: `STOP` freezes it, and `CONT` resumes it.
    ///
    /// # Panics
    /// When it does not run.
    pub fn signal(&self, signal: Signal) {
        let pid = self.pid().expect("dockerd runs");
        kill_process(pid, signal).unwrap_or_else(|error| panic!("signal to dockerd: {error}"));
    }

    /// Runs a shell script with the mounts and the network of dockerd, as the operator of its host does.
    ///
    /// # Panics
    /// When it fails.
    pub fn shell(&self, script: &str) {
        let daemon = self.pid().expect("dockerd runs").to_string();
        let enter = ["nsenter", "--target", &daemon, "--mount", "--net"];
        tools::run(&[&enter[..], &["sh", "-ec", script]].concat());
    }

    /// PID of the dockerd among the descendants of the first process.
    fn pid(&self) -> Option<Pid> {
        let mut parents = BTreeMap::new();
        let mut daemons = Vec::new();
        for entry in fs::read_dir("/proc").ok()?.flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>() else {
                continue;
            };
            // "PID (COMMAND) STATE PARENT …"; empty if the process has ended meanwhile.
            let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
            let Some((command, rest)) = stat.rsplit_once(')') else {
                continue;
            };
            let mut fields = rest.split_whitespace();
            let (state, parent) = (fields.next(), fields.next());
            if command.ends_with("(dockerd") && state != Some("Z") {
                daemons.push(pid);
            }
            parents.insert(pid, parent?.parse::<i32>().ok()?);
        }
        let first = i32::try_from(self.process.pid()).expect("a PID fits into 32 bits");
        let is_ours = |&pid: &i32| {
            let line = std::iter::successors(Some(pid), |pid| parents.get(pid).copied());
            line.take(parents.len()).any(|pid| pid == first)
        };
        daemons.into_iter().find(is_ours).and_then(Pid::from_raw)
    }

    /// Kills the daemon and its containers.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Starts the daemon after [`Lab::cut_power`], without its files in `/run`, and does not wait
    /// for it.
    pub(crate) fn reboot(&mut self, lab: &Lab, host: &Host) {
        self.kill();
        let dir = directory(lab, host);
        fs::remove_dir_all(dir.join("exec"))
            .unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        // A killed daemon leaves the first file, and a stopped one the second.
        for file in [&dir.join("pid"), &self.down] {
            if file.exists() {
                fs::remove_file(file).expect("the lab's directory is writable");
            }
        }
        *self = Self::launch(lab, host, &[]);
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.client);
        command.env("DOCKER_HOST", self.url()).args(arguments);
        command
    }
}

/// Sends a request to a daemon's API, and returns the body of a successful response. It needs much
/// less processor time than `docker`.
pub(crate) fn request(socket: &Path, line: &str, body: &str) -> Result<String, String> {
    let exchange = || {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let request = format!(
            "{line} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        io::read_to_string(stream)
    };
    let response = exchange().map_err(|error| format!("{line}: {error}"))?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.0 2") => Ok(body.to_owned()),
        _ => Err(format!("{line}: {response}")),
    }
}

/// Directory of the files of a host's daemon.
fn directory(lab: &Lab, host: &Host) -> PathBuf {
    lab.dir().join(format!("engine-{}", host.name))
}

/// Fetches the programs of `tests/scripts/newest-docker`, and returns their directory.
pub(crate) fn newest_programs() -> PathBuf {
    fetched("newest-docker", "docker")
}

/// Lets a script of `tests/scripts` fill a directory, as `tests/scripts/install` does, and returns its path.
pub(crate) fn fetched(script: &str, directory: &str) -> PathBuf {
    let programs = std::env::temp_dir().join("sidecar-tests").join(directory);
    let script = crate::project_root().join("tests/scripts").join(script);
    tools::run(&[
        "env",
        &script.display().to_string(),
        &programs.display().to_string(),
    ]);
    programs
}
