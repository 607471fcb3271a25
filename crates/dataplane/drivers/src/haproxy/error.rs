//! Errors of both modes, for the status and for failure counters.

use std::{io, net::IpAddr, path::PathBuf};

use net::bind_address;
use problem::Problem;
use sys::text::some_of;
use tokio::time::Instant;

use super::socket::SocketError;

/// Reason why HAProxy does not serve the desired state. The agent retries after each of them.
#[derive(Debug, thiserror::Error)]
pub(super) enum HaproxyError {
    /// Another agent controls this HAProxy, which stays unchanged. This agent takes over when the other
    /// one ends.
    #[error("another agent controls the HAProxy of {0}")]
    Locked(String),
    /// The runtime directory cannot be used.
    #[error("HAProxy's files: {}: {}", .0.display(), .1)]
    Files(PathBuf, io::Error),
    /// HAProxy serves the newest routes, but its start files have older ones.
    #[error(transparent)]
    Unsaved(Box<Self>),
    /// This step of classic mode has failed. The file and HAProxy are unchanged.
    #[error("{0}: {1}")]
    Step(&'static str, String),
    /// HAProxy answers, but no agent made its configuration.
    #[error(
        "the HAProxy at {0} was not started by sidecar (its description is {1:?}): leaving it \
         unchanged"
    )]
    Foreign(String, String),
    /// HAProxy runs, but its socket has no listener. It is replaced if this persists.
    #[error("HAProxy runs, but {0}")]
    Unreachable(SocketError),
    /// HAProxy ended too often, or before its first response.
    #[error("HAProxy has exited again, restarting it after a pause")]
    Pausing,
    /// The address is not assigned to this host. The next check may find it.
    #[error("cannot open a port on {0}: {1}")]
    Address(IpAddr, io::Error),
    /// The program is missing.
    #[error("{0} cannot be started: {1}")]
    Program(String, io::Error),
    /// A verification, start or reload has failed for this reason. A HAProxy that ran before keeps running.
    #[error("an HAProxy command failed: {0}")]
    Command(String),
    /// HAProxy cannot be controlled over its socket.
    #[error("runtime mode needs HAProxy 2.6 or later, and {0} is version {1}")]
    Version(String, String),
    /// The master kept its worker, because the new one failed for this reason.
    #[error("HAProxy refused a reload and keeps its previous configuration: {0}")]
    Reload(String),
    /// The master does not answer.
    #[error("HAProxy's master: {0}")]
    Master(SocketError),
    /// HAProxy was started, but does not answer with the expected configuration.
    #[error("HAProxy was started and does not answer: {0}")]
    Late(String),
    /// There is no response.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// HAProxy rejected a command, or reported a success that had no effect.
    #[error("HAProxy did not apply {0}")]
    Refused(String),
    /// Ports without a listener.
    #[error(
        "ServicePorts {} cannot be opened: another program listens there, or the file descriptors \
         have run out",
        named(.0)
    )]
    Ports(Vec<u16>),
    /// All pools are in use, and the maximum is reached.
    #[error(
        "ServicePorts {} are not served: all pools of their mode are in use, and \
         SIDECAR_HAPROXY_POOLS allows no more",
        named(.0)
    )]
    Pools(Vec<u16>),
    /// The next start or reload is not due before this time. The status stays unchanged.
    #[error("an HAProxy reload is pending")]
    Deferred(Instant),
}

impl HaproxyError {
    pub(super) fn problem(&self) -> Problem {
        let problem = Problem::failed(
            "haproxy",
            "HAProxy does not serve all services as configured",
        );
        let problem = problem.because(self);
        match self {
            Self::Program(name, _) => missing_program(problem, name),
            Self::Version(..) => problem
                .fix("install a newer HAProxy, or use classic mode")
                .run("SIDECAR_HAPROXY_MODE=classic"),
            Self::Address(ip, _) => problem
                .fix("add the address to a network interface")
                .run(bind_address::missing(*ip).command),
            Self::Locked(_) | Self::Foreign(..) | Self::Files(..) | Self::Unsaved(_) => problem
                .fix("set SIDECAR_HAPROXY_DIR to a writable directory that only this agent uses"),
            Self::Ports(_) => problem.fix("stop that program, or use other ServicePorts"),
            Self::Pools(_) => problem.fix("raise SIDECAR_HAPROXY_POOLS"),
            Self::Pausing => problem.fix("read haproxy.log in SIDECAR_HAPROXY_DIR"),
            Self::Step(..) | Self::Command(_) | Self::Reload(_) => problem.fix(
                "correct the template, command or limit named in the error; a new limit of open files applies only after HAProxy restarts",
            ),
            _ => problem
                .fix("wait: the agent retries automatically, and replaces a HAProxy that hangs"),
        }
    }

    /// Failed step, for the failure counters.
    pub(super) fn step(&self) -> &'static str {
        match self {
            Self::Locked(_) => "lock",
            Self::Files(..) | Self::Unsaved(_) => "files",
            Self::Step(step, _) => step,
            Self::Foreign(..) | Self::Unreachable(_) | Self::Socket(_) => "socket",
            Self::Refused(_) => "command",
            Self::Ports(_) => "ports",
            Self::Pools(_) => "pools",
            _ => "start",
        }
    }
}

/// Adds the remedy for a HAProxy that cannot be started under this name.
pub fn missing_program(problem: Problem, name: &str) -> Problem {
    match name {
        "haproxy" => problem
            .fix("set SIDECAR_HAPROXY_BINARY to HAProxy's path, or install HAProxy")
            .run("sudo apt-get install haproxy"),
        _ => problem
            .fix("correct the path, or use the system's HAProxy")
            .run("SIDECAR_HAPROXY_BINARY=haproxy"),
    }
}

fn named(ports: &[u16]) -> String {
    some_of(ports)
}
