//! A lock that lets only one command at a time change a Compose project on this host. The lock is
//! an abstract Unix socket that carries no data, so it is released when its process exits.

use std::{
    io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

/// Delay between attempts to take the lock.
pub const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of characters of the project name that fit into the socket name.
const PROJECT_NAME_CHARS_MAX: usize = 80;

/// Error: another process holds the lock.
#[derive(Debug)]
pub struct LockHeld;

pub fn lock_name(command: &str, project: &str) -> String {
    format!("sidecar-{command}-{project:.PROJECT_NAME_CHARS_MAX$}")
}

/// Takes the lock, which is held until the returned socket is dropped. If the system forbids
/// abstract sockets, returns `Ok(None)`, so that a deploy can go ahead without the lock.
pub fn try_lock(name: &str) -> Result<Option<UnixDatagram>, LockHeld> {
    match SocketAddr::from_abstract_name(name).and_then(|address| UnixDatagram::bind_addr(&address))
    {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(LockHeld),
        outcome => Ok(outcome.ok()),
    }
}

/// Tells the agent that a deploy is changing the project's containers. The mark lasts until the
/// returned socket is dropped.
pub fn mark_rollout_in_progress(project: &str) -> Option<UnixDatagram> {
    try_lock(&lock_name("rollout", project)).ok()?
}

/// Whether a deploy is changing the project's containers; see [`mark_rollout_in_progress`].
pub fn is_rollout_in_progress(project: &str) -> bool {
    let address = SocketAddr::from_abstract_name(lock_name("rollout", project));
    address
        .and_then(|address| UnixDatagram::unbound()?.connect_addr(&address))
        .is_ok()
}
