//! Settings of the HAProxy data plane.

use std::{ops::RangeInclusive, path::PathBuf, time::Duration};

/// Method of controlling HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HaproxyMode {
    /// A configuration file rendered from a template, and a reload for every change.
    Classic,
    /// A fixed configuration, and changes over the admin socket.
    Runtime,
}

/// Number of server pools that runtime mode keeps ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HaproxyPools {
    /// Pools for services in mode http or ws.
    pub http: u16,
    /// Pools for services in mode tcp.
    pub tcp: u16,
}

/// Settings of the HAProxy data plane. Each field has the meaning of the environment variable in
/// its comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HaproxyConfig {
    /// `SIDECAR_HAPROXY_MODE`, or derived from the other settings.
    pub mode: HaproxyMode,
    /// `HAPROXY_TEMPLATE_FILE`; `None` means the built-in template.
    pub template_file: Option<PathBuf>,
    /// `HAPROXY_CONFIG_FILE`.
    pub config_file: PathBuf,
    /// `HAPROXY_PID_FILE`.
    pub pid_file: PathBuf,
    /// `HAPROXY_RELOAD_COMMAND`; `None` means the built-in command.
    pub reload_command: Option<String>,
    /// `HAPROXY_VERIFY_COMMAND`; `None` means the built-in command.
    pub verify_command: Option<String>,
    /// `HAPROXY_USER`; may be empty.
    pub user: String,
    /// `HAPROXY_GROUP`; may be empty.
    pub group: String,
    /// `HAPROXY_USE_HOSTNAMES`.
    pub use_hostnames: bool,
    /// `SIDECAR_HAPROXY_BINARY`.
    pub binary: String,
    /// `SIDECAR_HAPROXY_HOLD_DOWN`.
    pub hold_down: Duration,
    /// `SIDECAR_HAPROXY_DIR`.
    pub dir: PathBuf,
    /// `SIDECAR_HAPROXY_PORTS`, in the order given.
    pub ports: Vec<RangeInclusive<u16>>,
    /// `SIDECAR_HAPROXY_POOLS`.
    pub pools: HaproxyPools,
}

impl HaproxyPools {
    /// Maximum number of pools of one kind. Each uses memory from HAProxy's start on.
    pub const MAX: u16 = 8192;
}

impl HaproxyConfig {
    /// Returns the admin socket. That of classic mode is beside the pid file, as in Go Sidecar.
    pub fn admin_socket(&self) -> PathBuf {
        match self.mode {
            HaproxyMode::Classic => self.pid_file.with_file_name("haproxy_stats.sock"),
            HaproxyMode::Runtime => self.dir.join("admin.sock"),
        }
    }
}
