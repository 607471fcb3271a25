//! Facts about containers on disk, for a next agent that does not reach the engine at first.
//!
//! That agent gets the records of its instances from the cluster. The proxy connects to their addresses only if it can test
//! their residences. At a boot it routes before the engine starts, and has to leave the published ports to their containers.
//!
//! The file also has the addresses of the DNS names in the static file, for a next agent that starts while DNS is down.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
};

use catalog::{LocalHost, PrivateContainer, Protocol};
use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{Kind, StateDirectory, StateFile},
    task::changed,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const FILE: StateFile = StateFile {
    name: "containers.json",
    version: 1,
    // About two hundred bytes for each container.
    bytes_max: 16 << 20,
    kind: Kind::Plain,
    loss: "unpublished ports are refused until Docker responds",
};

/// Facts of [`LocalHost`] that only the engine or DNS can tell.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredContainers {
    /// The numbers of processes and interfaces begin anew with each start of the kernel.
    boot: String,
    containers: BTreeMap<String, PrivateContainer>,
    #[serde(default)]
    published: BTreeSet<(Protocol, u16)>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    static_addresses: BTreeMap<String, IpAddr>,
}

impl StoredContainers {
    /// Copies the facts to `host`.
    pub fn restore(&self, host: &mut LocalHost) {
        host.containers.clone_from(&self.containers);
        host.published.clone_from(&self.published);
        host.static_addresses.clone_from(&self.static_addresses);
    }

    /// Takes the facts of `host`, and returns whether they differ.
    fn update(&mut self, host: &LocalHost) -> bool {
        let differs = self.containers != host.containers
            || self.published != host.published
            || self.static_addresses != host.static_addresses;
        if differs {
            self.containers.clone_from(&host.containers);
            self.published.clone_from(&host.published);
            self.static_addresses.clone_from(&host.static_addresses);
        }
        differs
    }
}

/// Loads the facts that the previous agent stored and that still hold. Blocks.
pub fn load(directory: &StateDirectory) -> StoredContainers {
    let mut stored: StoredContainers = directory.load_json(FILE).unwrap_or_default();
    let boot = boot_id();
    if stored.boot != boot {
        stored.containers.clear();
    }
    StoredContainers { boot, ..stored }
}

/// Stores each change of the `stored` facts until `shutdown`.
pub async fn keep(
    directory: StateDirectory,
    mut stored: StoredContainers,
    mut host_rx: watch::Receiver<LocalHost>,
    shutdown: CancellationToken,
) {
    while changed(&mut host_rx, &shutdown).await {
        let differs = stored.update(&host_rx.borrow_and_update());
        if differs {
            directory.save_json(FILE, &stored).await;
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
        fs::write(path.path().join(FILE.name), content(&boot_id())).unwrap();
        let loaded = load(&directory);
        assert_eq!(serde_json::to_string(&loaded).unwrap(), content(&boot_id()));
        fs::write(path.path().join(FILE.name), content("earlier")).unwrap();
        let mut host = LocalHost::default();
        load(&directory).restore(&mut host);
        assert!(host.containers.is_empty());
        assert_eq!(host.published, [(Protocol::Tcp, 80)].into());
    }

    #[test]
    fn files_of_released_versions_survive() {
        sys::released::assert_state_survives(FILE, |directory| {
            FILE.encode(&directory.load_json::<StoredContainers>(FILE).unwrap())
        });
    }
}
