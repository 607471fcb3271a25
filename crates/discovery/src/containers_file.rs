//! The containers with private ports on disk, for a next agent that does not reach the engine at first.
//!
//! That agent gets the records of its instances from the cluster. The proxy connects to their addresses only if it can test
//! their residences.

use std::{collections::BTreeMap, fs};

use catalog::{LocalHost, PrivateContainer};
use host::{
    files::state_file::{Kind, StateDirectory, StateFile},
    task::changed,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const FILE: StateFile = StateFile {
    name: "containers.json",
    version: 1,
    // About two hundred bytes for each container.
    bytes_max: 16 << 20,
    kind: Kind::Plain,
    loss: "unpublished ports are refused until the engine answers",
};

type Containers = BTreeMap<String, PrivateContainer>;

#[derive(Serialize, Deserialize)]
struct Document {
    /// The numbers of processes and interfaces begin anew with each start of the kernel.
    boot: String,
    containers: Containers,
}

/// Loads the containers that the previous agent stored since the start of this host. Blocks.
pub fn load(directory: &StateDirectory) -> Containers {
    let document = directory.load_json::<Document>(FILE);
    let document = document.filter(|document| document.boot == boot_id());
    document.map_or_else(Containers::new, |document| document.containers)
}

/// Stores each change of the `stored` containers until `shutdown`.
pub async fn keep(
    directory: StateDirectory,
    mut stored: Containers,
    mut host_rx: watch::Receiver<LocalHost>,
    shutdown: CancellationToken,
) {
    while changed(&mut host_rx, &shutdown).await {
        let containers = host_rx.borrow_and_update().containers.clone();
        if containers != stored {
            stored.clone_from(&containers);
            directory.save_json(FILE, &document(containers)).await;
        }
    }
}

fn document(containers: Containers) -> Document {
    let boot = boot_id();
    Document { boot, containers }
}

fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_stable_and_valid_for_one_boot() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let containers = concat!(
            r#"{"aaaaaaaaaaaa":{"ip":"172.17.0.2","residence":{"known":{"port":{"index":7,"name_hash":1,"bridge":3},"process":9}},"#,
            r#""namespace":null}}"#
        );
        let content = |boot: &str| format!(r#"{{"boot":"{boot}","containers":{containers}}}"#);
        fs::write(path.path().join(FILE.name), content(&boot_id())).unwrap();
        let loaded = document(load(&directory));
        assert_eq!(serde_json::to_string(&loaded).unwrap(), content(&boot_id()));
        fs::write(path.path().join(FILE.name), content("earlier")).unwrap();
        assert!(load(&directory).is_empty());
    }

    #[test]
    fn files_of_released_versions_survive() {
        host::released::assert_state_survives(FILE, |directory| {
            FILE.encode(&directory.load_json::<Document>(FILE).unwrap())
        });
    }
}
