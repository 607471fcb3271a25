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

/// Numbers of pools (empty backends) that HAProxy pre-allocates in runtime mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HaproxyPoolCounts {
    /// Number of pools for services in `http` or `ws` mode.
    pub http: u16,
    /// Number of pools for services in `tcp` mode.
    pub tcp: u16,
}

/// Settings of the HAProxy data plane, from environment variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HaproxyConfig {
    /// How HAProxy is controlled (`SIDECAR_HAPROXY_MODE`). If unset, it is derived from the other
    /// settings.
    pub mode: HaproxyMode,
    /// Template for the configuration in classic mode (`HAPROXY_TEMPLATE_FILE`); `None` for the
    /// built-in one.
    pub template_file: Option<PathBuf>,
    /// Where classic mode writes HAProxy's configuration (`HAPROXY_CONFIG_FILE`).
    pub config_file: PathBuf,
    /// HAProxy's pid file in classic mode (`HAPROXY_PID_FILE`).
    pub pid_file: PathBuf,
    /// Shell command that starts or reloads HAProxy (`HAPROXY_RELOAD_COMMAND`); `None` to run the
    /// binary directly.
    pub reload_command: Option<String>,
    /// Shell command that checks a new configuration (`HAPROXY_VERIFY_COMMAND`); `None` to run the
    /// binary directly.
    pub verify_command: Option<String>,
    /// User that HAProxy switches to (`HAPROXY_USER`); may be empty.
    pub user: String,
    /// Group that HAProxy switches to (`HAPROXY_GROUP`); may be empty.
    pub group: String,
    /// Whether templates get the instances' host names instead of their IP addresses
    /// (`HAPROXY_USE_HOSTNAMES`).
    pub use_hostnames: bool,
    /// Name or path of the HAProxy executable (`SIDECAR_HAPROXY_BINARY`).
    pub binary: String,
    /// Minimum time between reloads in classic mode (`SIDECAR_HAPROXY_HOLD_DOWN`).
    pub hold_down: Duration,
    /// Directory for HAProxy's files and sockets in runtime mode (`SIDECAR_HAPROXY_DIR`).
    pub dir: PathBuf,
    /// Port ranges that HAProxy binds in advance in runtime mode (`SIDECAR_HAPROXY_PORTS`), in the
    /// order given.
    pub ports: Vec<RangeInclusive<u16>>,
    /// Initial numbers of pre-allocated backends in runtime mode (`SIDECAR_HAPROXY_POOLS`).
    pub pools: HaproxyPoolCounts,
    /// Whether only this host, its containers and the members may read the statistics page. It has
    /// no effect on a user's template.
    pub restricts_statistics: bool,
}

impl HaproxyPoolCounts {
    /// Maximum number of pre-allocated backends of one kind (HTTP or TCP). Each uses memory as soon
    /// as HAProxy starts, even while it is empty.
    pub const MAX: u16 = 8192;
}

impl HaproxyConfig {
    /// Returns the path of HAProxy's admin socket. In classic mode it is next to the pid file, as
    /// in Go Sidecar.
    pub fn admin_socket(&self) -> PathBuf {
        match self.mode {
            HaproxyMode::Classic => self.pid_file.with_file_name("haproxy_stats.sock"),
            HaproxyMode::Runtime => self.dir.join("admin.sock"),
        }
    }
}
