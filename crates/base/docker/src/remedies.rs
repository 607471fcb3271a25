//! Explains why the Docker daemon is unreachable, with a remedy that suits this process's user,
//! socket and container.

use std::{
    env, fs,
    io::ErrorKind,
    os::unix::fs::{FileTypeExt as _, MetadataExt},
    path::Path,
};

use problem::{Problem, shell_quote};
use sys::process::container;

use crate::{endpoint::DaemonEndpoint, error::DaemonError, types::short_id};

/// The socket paths of the standard `docker` service.
const DEFAULT_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// The places where packages install the Docker daemon.
const DAEMON_PATHS: [&str; 4] = [
    "/usr/bin/dockerd",
    "/usr/sbin/dockerd",
    "/usr/local/bin/dockerd",
    "/snap/docker",
];
const CHECK_DAEMON_REMEDY: &str = "check that Docker is running and DOCKER_URL is correct";
/// The read and write permission bits of a file's group.
const GROUP_READ_WRITE_BITS: u32 = 0o060;

impl DaemonError {
    /// Converts the error to a problem with a remedy, for the daemon at `endpoint`.
    pub fn to_problem(&self, endpoint: &DaemonEndpoint) -> Problem {
        let summary = format!("Docker is unreachable at {endpoint}");
        let problem = Problem::failed("docker", summary).with_cause(self);
        let remedy = match (self, endpoint) {
            (Self::Connect(error), DaemonEndpoint::Unix(socket)) => {
                return match error.kind() {
                    ErrorKind::PermissionDenied => with_permission_remedy(problem, socket),
                    _ => with_missing_socket_remedy(
                        problem,
                        socket,
                        SocketPathState::classify(socket),
                        container::own_container_id().is_some(),
                    ),
                };
            }
            (Self::StaleMount, _) => {
                let remedy = "to prevent this, mount the socket's directory instead (-v /run:/host/run:ro,rslave -e \
                              DOCKER_URL=unix:///host/run/docker.sock); once Docker is running, restart the agent's container";
                let command = container::own_container_id()
                    .map(|id| format!("docker restart {}", short_id(&id)));
                return problem
                    .with_remedy(remedy)
                    .with_command(command.unwrap_or_default());
            }
            (Self::Connect(_), _) => return problem.with_remedy(no_listener_remedy(endpoint)),
            (Self::CommandLine(_), _) => CHECK_DAEMON_REMEDY,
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
        problem.with_remedy(remedy)
    }
}

impl DaemonEndpoint {
    /// Whether this is the standard Docker socket. Any other endpoint may belong to a socket proxy.
    pub fn is_default(&self) -> bool {
        matches!(self, Self::Unix(socket) if DEFAULT_SOCKETS.map(Path::new).contains(&&**socket))
    }
}

/// What was found at the path of a Docker socket that accepts no connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SocketPathState {
    /// A socket without a listener.
    NoListener,
    /// The path is not a socket. It may be a mount of `/dev/null`, or the directory that Docker
    /// creates when the source of a bind mount is missing.
    OtherFile,
    Missing,
    MissingDirectory,
}

impl SocketPathState {
    fn classify(socket: &Path) -> Self {
        match fs::metadata(socket) {
            Ok(file) if file.file_type().is_socket() => Self::NoListener,
            Ok(_) => Self::OtherFile,
            Err(_) if socket.parent().is_some_and(Path::exists) => Self::Missing,
            Err(_) => Self::MissingDirectory,
        }
    }
}

/// Adds the remedy for a socket path at which no Docker daemon listens.
///
/// If the user configured another socket, the remedy never suggests switching to the default one.
/// That could bypass a Docker socket proxy, and give the agent full control of the host.
fn with_missing_socket_remedy(
    problem: Problem,
    socket: &Path,
    found: SocketPathState,
    is_in_container: bool,
) -> Problem {
    let (endpoint, path) = (DaemonEndpoint::Unix(socket.to_owned()), socket.display());
    let [default, _] = DEFAULT_SOCKETS;
    match (found, endpoint.is_default()) {
        (SocketPathState::OtherFile, _) => problem
            .with_cause(format!("{path} is not a socket"))
            .with_remedy("set DOCKER_URL to the socket of the Docker daemon or of its socket proxy"),
        (SocketPathState::Missing | SocketPathState::MissingDirectory, true) if is_in_container => {
            problem.with_remedy(format!("start the agent's container with -v {default}:{path}"))
        }
        (SocketPathState::Missing, true) if !DAEMON_PATHS.map(Path::new).into_iter().any(Path::exists) => problem
            .with_cause("Docker is not installed")
            .with_remedy("set SIDECAR_DISCOVERY=static to announce a static file; leave it empty if this host only uses services"),
        (_, true) => problem
            .with_remedy("start Docker")
            .with_command("sudo systemctl start docker"),
        (SocketPathState::MissingDirectory, false) if is_in_container => problem.with_remedy(format!(
            "mount the directory of {path} into the agent's container"
        )),
        (SocketPathState::NoListener, false) => problem.with_remedy(no_listener_remedy(&endpoint)),
        (_, false) => problem.with_remedy(format!(
            "correct DOCKER_URL, unless {endpoint} belongs to a Docker daemon or socket proxy that is not running"
        )),
    }
}

/// Returns the remedy for a non-default endpoint on which nothing listens.
fn no_listener_remedy(endpoint: &DaemonEndpoint) -> String {
    format!("start the Docker daemon or socket proxy that serves {endpoint}")
}

/// Adds the remedy for the case that this process's user has no permission to use the Docker
/// socket.
fn with_permission_remedy(problem: Problem, socket: &Path) -> Problem {
    let uid = rustix::process::geteuid().as_raw();
    let metadata = fs::metadata(socket).ok();
    let metadata =
        metadata.filter(|socket| socket.mode() & GROUP_READ_WRITE_BITS == GROUP_READ_WRITE_BITS);
    let Some(gid) = metadata.map(|socket| socket.gid()) else {
        return problem
            .with_remedy("no group may use the socket: run the agent as its owner, or as root");
    };
    if container::own_container_id().is_some() {
        return problem.with_remedy(format!(
            "start the agent's container with --group-add {gid}"
        ));
    }
    // Never suggest joining root's group, which would grant much more than socket access.
    let group = quoted_user_or_group_name("/etc/group", gid).filter(|_| gid != 0);
    let (Some(user), Some(group)) = (quoted_user_or_group_name("/etc/passwd", uid), group) else {
        return problem.with_remedy(format!(
            "run the agent as root, or in the socket's group {gid}"
        ));
    };
    let remedy = format!("add the agent's user {user} to the socket's group {group}");
    let command = format!("sudo usermod -aG {group} {user}");
    match own_systemd_unit() {
        Some(unit) => problem
            .with_remedy(remedy)
            .with_command(format!("{command} && sudo systemctl restart {unit}")),
        None => problem
            .with_remedy(format!("{remedy}, then start the agent from a new login"))
            .with_command(command),
    }
}

/// Looks up a UID in `/etc/passwd` or a GID in `/etc/group`, and returns the shell-quoted name.
fn quoted_user_or_group_name(file: &str, number: u32) -> Option<String> {
    sys::process::accounts::name_of(file, number).map(|name| shell_quote(&name))
}

/// If this process is the main process of a systemd service, returns the shell-quoted name of that
/// service.
fn own_systemd_unit() -> Option<String> {
    let is_main = env::var("SYSTEMD_EXEC_PID").ok()?.parse() == Ok(std::process::id());
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let group = groups
        .lines()
        .find(|line| is_main && line.contains("/system.slice/"))?;
    group
        .rsplit('/')
        .find(|unit| unit.ends_with(".service"))
        .map(shell_quote)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn remedy_names_a_stopped_socket_proxy_and_does_not_bypass_it() {
        let socket = Path::new("/run/engine/docker.sock");
        for is_in_container in [false, true] {
            for found in [
                SocketPathState::NoListener,
                SocketPathState::Missing,
                SocketPathState::MissingDirectory,
            ] {
                let Problem {
                    remedy, command, ..
                } = with_missing_socket_remedy(Problem::default(), socket, found, is_in_container);
                assert!(remedy.contains("/run/engine/docker.sock"), "{remedy}");
                assert!(
                    !remedy.contains("/var/run") && command.is_empty(),
                    "{remedy}: {command}"
                );
            }
        }
    }

    #[test]
    fn default_socket_needs_docker_or_a_mount() {
        let socket = Path::new("/run/docker.sock");
        let problem = |found, is_in_container| {
            with_missing_socket_remedy(Problem::default(), socket, found, is_in_container)
        };
        let stopped = problem(SocketPathState::NoListener, false);
        assert_eq!(stopped.command, "sudo systemctl start docker");
        assert!(
            problem(SocketPathState::Missing, true)
                .remedy
                .ends_with("-v /var/run/docker.sock:/run/docker.sock")
        );
    }

    #[test]
    fn only_a_socket_counts_as_one() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name| directory.path().join(name);
        drop(UnixListener::bind(at("closed")).unwrap());
        for (path, expected) in [
            (at("closed"), SocketPathState::NoListener),
            (at("none"), SocketPathState::Missing),
            (at("none/none"), SocketPathState::MissingDirectory),
            (at(""), SocketPathState::OtherFile),
        ] {
            assert_eq!(
                SocketPathState::classify(&path),
                expected,
                "{}",
                path.display()
            );
        }
        let refused = DaemonError::Connect(ErrorKind::ConnectionRefused.into());
        let problem = refused.to_problem(&DaemonEndpoint::Unix("/dev/null".into()));
        assert_eq!(problem.cause, "/dev/null is not a socket");
    }
}
