//! The Docker daemon's description of itself (`GET /info`).

use std::time::Duration;

use serde::Deserialize;

/// The identity and the settings of a Docker daemon.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DaemonInfo {
    name: Option<String>,
    pub docker_root_dir: Option<String>,
    #[serde(rename = "ID")]
    id: Option<String>,
    live_restore_enabled: Option<bool>,
    security_options: Option<Vec<String>>,
    driver_status: Option<Vec<Vec<String>>>,
    /// Whether the daemon is Docker, according to the response's `Server` header.
    #[serde(skip)]
    pub(crate) is_docker: bool,
    #[serde(skip)]
    pub(crate) is_podman: bool,
}

/// The ways in which a daemon may differ from standard Docker running as root, such as being
/// Podman.
#[derive(Debug, Clone, Copy, Default)]
pub struct DaemonVariant {
    pub is_podman: bool,
    pub is_rootless: bool,
    /// The grace period of containers without their own, if the daemon's configuration sets one.
    pub stop_timeout: Option<Duration>,
}

impl DaemonInfo {
    /// Also reads the configuration of the daemon, which has to be on this host.
    pub fn daemon_variant(&self) -> DaemonVariant {
        DaemonVariant {
            is_podman: self.is_podman,
            is_rootless: self.is_rootless(),
            stop_timeout: crate::default_stop_timeout(self.docker_root_dir.as_deref()),
        }
    }

    /// Returns the values that identify a daemon: `Name`, `DockerRootDir` and `ID`. The ID alone is
    /// not enough, as cloned machines share it.
    pub fn into_identity_fields(self) -> Vec<String> {
        // Use the ID only for Docker, because Podman generates a new one for each response.
        let id = self.id.filter(|_| self.is_docker);
        let values = [self.name, self.docker_root_dir, id];
        values.into_iter().map_while(|value| value).collect()
    }

    /// Whether the daemon uses the containerd image store.
    pub fn has_containerd_store(&self) -> bool {
        let mut words = self.driver_status.iter().flatten().flatten();
        words.any(|word| word.starts_with("io.containerd.snapshotter"))
    }

    /// Whether a daemon restart gives containers new published ports, as Docker does without
    /// `live-restore`. This is never true for Podman. Podman reports `live-restore` as disabled,
    /// but keeps its containers running anyway.
    pub(crate) fn reassigns_ports_on_restart(&self) -> bool {
        self.is_docker && self.live_restore_enabled == Some(false)
    }

    pub(crate) fn is_rootless(&self) -> bool {
        let mut options = self.security_options.iter().flatten();
        options.any(|option| option == "name=rootless")
    }
}
