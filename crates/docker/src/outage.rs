//! The problem of an engine that this process cannot use, with the remedy for its user, socket and container.

use std::{env, fs, io::ErrorKind, os::unix::fs::MetadataExt, path::Path};

use problem::{Problem, shell_word};

use crate::{endpoint::EngineEndpoint, error::EngineError, old_mount::own_container};

/// Paths of the socket that the service `docker` opens.
const DEFAULT_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// Permission of a file's group to read and write.
const GROUP_ACCESS: u32 = 0o060;

impl EngineError {
    /// The problem of this process with the engine at `endpoint`.
    pub fn problem(&self, endpoint: &EngineEndpoint) -> Problem {
        let summary = format!("Docker is unreachable at {endpoint}");
        let problem = Problem::failed("docker", summary).because(self);
        let remedy = match (self, endpoint) {
            (Self::Connect(error), EngineEndpoint::Unix(socket)) => {
                return match error.kind() {
                    ErrorKind::PermissionDenied => denied(problem, socket),
                    kind => absent(problem, socket, kind),
                };
            }
            (Self::OldMount, _) => {
                let remedy = "to prevent this, mount the socket's directory instead (-v /run:/host/run:ro,rslave -e \
                              DOCKER_URL=unix:///host/run/docker.sock); once Docker is running, restart the agent's container";
                let command = own_container().map(|id| format!("docker restart {id}"));
                return problem.fix(remedy).run(command.unwrap_or_default());
            }
            (Self::Connect(_) | Self::CommandLine(_), _) => {
                "check that Docker is running and DOCKER_URL is correct"
            }
            (Self::Resolve(_), _) => "check the host in DOCKER_URL",
            (Self::Tls(_), _) => {
                "check that ca.pem, cert.pem and key.pem in DOCKER_CERT_PATH belong to this Docker \
                 daemon, and that its certificate names the host in DOCKER_URL"
            }
            (Self::Timeout(_) | Self::Closed, _) => {
                "the Docker daemon is hanging or restarting; check its log"
            }
            (Self::Status { message, .. }, _) if message.contains("HTTPS server") => {
                "the Docker daemon requires TLS: set DOCKER_TLS_VERIFY and DOCKER_CERT_PATH"
            }
            (Self::Status { .. } | Self::NotFound { .. } | Self::Import(_), _) => {
                "check the log of the Docker daemon, or of the socket proxy"
            }
            (Self::Connection(_) | Self::Decode(_) | Self::TooLong(_), _) => {
                "check that DOCKER_URL points to a Docker daemon, and set DOCKER_TLS_VERIFY if it requires TLS"
            }
        };
        problem.fix(remedy)
    }
}

/// Adds the remedy for a socket that is missing, or at which no engine listens.
fn absent(problem: Problem, socket: &Path, kind: ErrorKind) -> Problem {
    let is_default = DEFAULT_SOCKETS.map(Path::new).contains(&socket);
    let [default, _] = DEFAULT_SOCKETS;
    let check = "check that Docker is running and DOCKER_URL is correct";
    if kind == ErrorKind::NotFound && own_container().is_some() {
        let mount = format!("-v {default}:{}", socket.display());
        problem.fix(format!(
            "{check}, and start the agent's container with {mount}"
        ))
    } else if is_default {
        let remedy = "start Docker (on a host without Docker, set SIDECAR_DISCOVERY=static for a \
                      static file, or SIDECAR_DISCOVERY= for no services)";
        problem.fix(remedy).run("sudo systemctl start docker")
    } else if Path::new(default).exists() {
        let problem = problem.fix(format!("{check}; there is a socket at the default path"));
        problem.run(format!("DOCKER_URL=unix://{default}"))
    } else {
        problem.fix(check)
    }
}

/// Adds the remedy for a socket that the user of this process may not use.
fn denied(problem: Problem, socket: &Path) -> Problem {
    let uid = rustix::process::geteuid().as_raw();
    let metadata = fs::metadata(socket).ok();
    let metadata = metadata.filter(|socket| socket.mode() & GROUP_ACCESS == GROUP_ACCESS);
    let Some(gid) = metadata.map(|socket| socket.gid()) else {
        return problem.fix("no group may use the socket: run the agent as its owner, or as root");
    };
    if own_container().is_some() {
        return problem.fix(format!(
            "start the agent's container with --group-add {gid}"
        ));
    }
    // The group of root would grant much more than the socket.
    let group = account("/etc/group", gid).filter(|_| gid != 0);
    let (Some(user), Some(group)) = (account("/etc/passwd", uid), group) else {
        return problem.fix(format!(
            "run the agent as root, or in the socket's group {gid}"
        ));
    };
    let remedy = format!("add the agent's user {user} to the socket's group {group}");
    let command = format!("sudo usermod -aG {group} {user}");
    match own_unit() {
        Some(unit) => problem
            .fix(remedy)
            .run(format!("{command} && sudo systemctl restart {unit}")),
        None => problem
            .fix(format!("{remedy}, then start the agent from a new login"))
            .run(command),
    }
}

/// The name for a number in `/etc/passwd` or `/etc/group`, as a word for a shell.
fn account(file: &str, number: u32) -> Option<String> {
    fs::read_to_string(file).ok()?.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(number)).then(|| shell_word(name))
    })
}

/// The system service of which this is the main process, as a word for a shell.
fn own_unit() -> Option<String> {
    let is_main = env::var("SYSTEMD_EXEC_PID").ok()?.parse() == Ok(std::process::id());
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let group = groups
        .lines()
        .find(|line| is_main && line.contains("/system.slice/"))?;
    group
        .rsplit('/')
        .find(|unit| unit.ends_with(".service"))
        .map(shell_word)
}
