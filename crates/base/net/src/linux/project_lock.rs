//! The lock by which commands for one project run one at a time on this host. A lock is a socket that carries no data, and so ends with its process.

use std::{
    io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

/// Pause between two attempts.
pub const INTERVAL: Duration = Duration::from_millis(500);
/// Characters of a project's name that fit into the name of a socket.
const NAME_CHARS: usize = 80;

/// Another process has the lock.
#[derive(Debug)]
pub struct Taken;

pub fn name(command: &str, project: &str) -> String {
    format!("sidecar-{command}-{project:.NAME_CHARS$}")
}

/// Returns `None` where such sockets are forbidden, which must not prevent a release.
pub fn try_take(name: &str) -> Result<Option<UnixDatagram>, Taken> {
    match SocketAddr::from_abstract_name(name).and_then(|address| UnixDatagram::bind_addr(&address))
    {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(Taken),
        outcome => Ok(outcome.ok()),
    }
}

/// Shows the agent that a deploy is changing the project's containers, until the result is dropped.
pub fn mark_rollout(project: &str) -> Option<UnixDatagram> {
    try_take(&name("rollout", project)).ok()?
}

/// See [`mark_rollout`].
pub fn has_rollout(project: &str) -> bool {
    let address = SocketAddr::from_abstract_name(name("rollout", project));
    address
        .and_then(|address| UnixDatagram::unbound()?.connect_addr(&address))
        .is_ok()
}
