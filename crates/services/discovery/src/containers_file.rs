//! Persists container state, for an agent that restarts while the Docker daemon is unreachable.
//!
//! The restarted agent gets the records of its own instances from the cluster, but that is not
//! enough: the proxy only connects to a container's IP address if it can verify that the container
//! still has that address. At boot, the proxy also starts before Docker, and must not bind the
//! ports that containers publish.
//!
//! The file also caches the resolved addresses of the DNS names in the static file, in case DNS is
//! down when the agent restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
};

use catalog::{ContainerWithPrivatePorts, LocalHost, Protocol};
use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{RecoveryPolicy, StateDirectory, StateFile},
    task::changed_or_shutdown,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const CONTAINERS_STATE_FILE: StateFile = StateFile {
    name: "containers.json",
    version: 1,
    // The file takes about 200 bytes per container.
    bytes_max: 16 << 20,
    recovery: RecoveryPolicy::Plain,
    consequence_if_lost: "unpublished ports are refused until Docker responds",
};

/// The parts of [`LocalHost`] that can only be learned from the Docker daemon or from DNS.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredContainers {
    /// The kernel's boot ID. PIDs and interface indexes are only valid within one boot.
    boot: String,
    containers: BTreeMap<String, ContainerWithPrivatePorts>,
    #[serde(default)]
    published: BTreeSet<(Protocol, u16)>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    static_addresses: BTreeMap<String, IpAddr>,
}

impl StoredContainers {
    /// Copies the stored state into `host`.
    pub fn restore_into_local_host(&self, host: &mut LocalHost) {
        host.containers.clone_from(&self.containers);
        host.published_ports.clone_from(&self.published);
        host.static_addresses.clone_from(&self.static_addresses);
    }

    /// Copies the state from `host`, and returns whether it changed.
    fn update_from_local_host(&mut self, host: &LocalHost) -> bool {
        let differs = self.containers != host.containers
            || self.published != host.published_ports
            || self.static_addresses != host.static_addresses;
        if differs {
            self.containers.clone_from(&host.containers);
            self.published.clone_from(&host.published_ports);
            self.static_addresses.clone_from(&host.static_addresses);
        }
        differs
    }
}

/// Loads the state saved by the previous agent. Containers from an earlier boot are dropped.
/// Blocks.
pub fn load_stored_containers(directory: &StateDirectory) -> StoredContainers {
    let mut stored: StoredContainers = directory
        .load_json(CONTAINERS_STATE_FILE)
        .unwrap_or_default();
    let boot = boot_id();
    if stored.boot != boot {
        stored.containers.clear();
    }
    StoredContainers { boot, ..stored }
}

/// Saves the state to disk whenever it changes, until `shutdown`.
pub async fn save_on_change(
    directory: StateDirectory,
    mut stored: StoredContainers,
    mut host_rx: watch::Receiver<LocalHost>,
    shutdown: CancellationToken,
) {
    while changed_or_shutdown(&mut host_rx, &shutdown).await {
        let differs = stored.update_from_local_host(&host_rx.borrow_and_update());
        if differs {
            directory.save_json(CONTAINERS_STATE_FILE, &stored).await;
        }
    }
}

fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_stable_and_only_published_ports_outlast_a_boot() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let containers = concat!(
            r#"{"aaaaaaaaaaaa":{"ip":"172.17.0.2","residence":{"known":{"port":{"index":7,"name_hash":1,"bridge":3},"process":9}},"#,
            r#""namespace":null}}"#
        );
        let content = |boot: &str| {
            format!(r#"{{"boot":"{boot}","containers":{containers},"published":[["tcp",80]]}}"#)
        };
        fs::write(
            path.path().join(CONTAINERS_STATE_FILE.name),
            content(&boot_id()),
        )
        .unwrap();
        let loaded = load_stored_containers(&directory);
        assert_eq!(serde_json::to_string(&loaded).unwrap(), content(&boot_id()));
        fs::write(
            path.path().join(CONTAINERS_STATE_FILE.name),
            content("earlier"),
        )
        .unwrap();
        let mut host = LocalHost::default();
        load_stored_containers(&directory).restore_into_local_host(&mut host);
        assert!(host.containers.is_empty());
        assert_eq!(host.published_ports, [(Protocol::Tcp, 80)].into());
    }

    #[test]
    fn files_of_released_versions_survive() {
        sys::release_fixtures::assert_state_round_trips(CONTAINERS_STATE_FILE, |directory| {
            CONTAINERS_STATE_FILE.encode(
                &directory
                    .load_json::<StoredContainers>(CONTAINERS_STATE_FILE)
                    .unwrap(),
            )
        });
    }
}
