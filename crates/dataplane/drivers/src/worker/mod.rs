//! Worker process of the built-in proxy. It outlives the agent: if the agent is killed, restarted
//! or upgraded, no connection is closed or refused.
//!
//! The agent starts a worker from its own binary ([`driver`]) and sends it the routes over a Unix
//! socket; the worker ([`serve`]) reports its counters. After the agent has exited, the worker
//! keeps serving the last routes, and the next agent finds it by the name of its socket. The socket
//! is abstract, so it belongs to the network namespace, as listeners do. Only one agent drives a
//! worker at a time, the newest.
//!
//! If the binary or the settings have changed, the agent starts a new worker, which inherits the
//! listening sockets, so that the ports stay open. The old worker exits after its last connection
//! closes ([`handover`]). Until then, the current worker tells it which tunnel peers have lost
//! their access ([`exclusions`]).
//!
//! Tunnels of other hosts arrive at the [`gossip_port`], which agent and worker share.
//!
//! Only Linux has abstract sockets. On other systems the built-in proxy runs in the agent.
//!
//! A separate process is needed to keep connections open. An agent that execs its successor, or
//! passes its listeners to it, would keep the ports open, but would close established connections
//! and lose requests on persistent ones.
//!
//! If the process cannot be started, the agent carries the connections itself, so a restart closes
//! them.

mod driver;
mod exclusions;
mod gossip_port;
mod handover;
mod logs;
mod messages;
#[cfg(test)]
mod release_fixtures;
mod serve;
mod socket;

use std::{net::IpAddr, num::NonZeroUsize, os::unix::fs::MetadataExt as _};

use serde::{Deserialize, Serialize};

pub use self::{
    driver::{WorkerPlane, find_or_stop_previous},
    gossip_port::{WorkerGossipPortSharing, is_bound_by_worker},
    logs::LogQueue,
    serve::run,
};
use proxy::builtin::BuiltinProxyOptions;
use sys::log::log_format::LogFormat;

/// Binary of this process, even if its file has been replaced meanwhile.
const OWN_EXECUTABLE: &str = "/proc/self/exe";
/// Tokio's environment variable for its number of worker threads. `SIDECAR_PROXY_THREADS` overrides
/// it.
const TOKIO_THREADS_ENV_VAR: &str = "TOKIO_WORKER_THREADS";

/// Settings of a worker, fixed at its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerSettings {
    /// Bind address of all listeners.
    pub bind: IpAddr,
    /// Gossip port of the agent, which identifies the agent in its network namespace.
    pub gossip_port: u16,
    /// The worker's log level, as the name of a `tracing` level.
    pub log_level: String,
    /// Format of log lines.
    pub log_format: LogFormat,
    /// Number of proxy threads; by default one per processor.
    #[serde(default)]
    pub threads: Option<NonZeroUsize>,
    /// The agent's limit of open files, which a worker inherits when it starts.
    #[serde(default)]
    pub open_files: usize,
    /// Whether the agent has the privileges to steer connections, that is, to divert a port's
    /// traffic to the proxy without binding the port. A worker keeps the privileges of the agent
    /// that started it.
    #[serde(default)]
    pub can_steer: bool,
    /// Whether the agent may detach BPF programs. Its worker needs that privilege too, in case the
    /// next agent lacks it.
    #[serde(default)]
    pub can_detach: bool,
    /// Whether the worker, after it has been replaced, still closes the tunnels of expelled hosts
    /// and expired guests: see [`exclusions`]. Later workers read this from its command line.
    #[serde(default)]
    pub follows_exclusions: bool,
    /// Options of the built-in proxy.
    #[serde(default)]
    pub options: BuiltinProxyOptions,
}

impl WorkerSettings {
    fn parsed_log_level(&self) -> tracing::Level {
        self.log_level.parse().unwrap_or(tracing::Level::INFO)
    }
}

/// Identifies the binary of this process by version, file length and modification time.
fn build_id() -> String {
    let version = env!("CARGO_PKG_VERSION");
    match std::fs::metadata(OWN_EXECUTABLE) {
        Ok(exe) => format!(
            "{version}/{}/{}.{}",
            exe.len(),
            exe.mtime(),
            exe.mtime_nsec()
        ),
        // Without `/proc`, all binaries of one version count as the same.
        Err(_) => version.to_owned(),
    }
}
