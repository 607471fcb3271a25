//! Persists the homes table (which host holds each service's data), so that it survives a restart
//! of all agents and the loss of such a host.

use std::net::IpAddr;

use catalog::Homes;
use serde::{Deserialize, Serialize};
use sys::files::state_file::{RecoveryPolicy, StateDirectory, StateFile};

pub(crate) const HOMES_FILE: StateFile = StateFile {
    name: "homes.json",
    version: 1,
    // Fits a full table with names of maximum length.
    bytes_max: 8 << 20,
    recovery: RecoveryPolicy::Plain,
    consequence_if_lost: "the agent must learn from other agents which hosts have the data of stateful services",
};

/// Contents of `homes.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredHomes {
    /// The homes table.
    pub homes: Homes,
    /// The host and cluster for which the table is valid.
    #[serde(flatten)]
    pub scope: HomesTableScope,
}

/// The host and cluster for which a stored homes table is valid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomesTableScope {
    /// The name that this host has in the table.
    pub(crate) host: String,
    pub(crate) address: Option<IpAddr>,
    /// ID of the cluster in which the table was written. The table's generation numbers are
    /// comparable only within that cluster.
    pub(crate) cluster: Option<String>,
    /// Whether this machine is a [clone](super::cloned_machine) of the host named in `host`.
    #[serde(rename = "is_copy")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_clone: bool,
    /// The previous address of this host, if it holds service data and has started at a new
    /// address. Kept until the host has checked whether it is a clone of the machine at that
    /// address.
    #[serde(skip)]
    pub former_address: Option<IpAddr>,
}

/// Loads the table that the previous agent stored on the host with this name and address. Blocks.
pub fn load(directory: &StateDirectory, name: &str, address: IpAddr) -> StoredHomes {
    // Use the file only if this host wrote it. If both name and address differ, this host was
    // cloned from an image of the host that wrote the file.
    let is_own = |StoredHomes { scope, .. }: &StoredHomes| {
        scope.host == name || (scope.address == Some(address) && !scope.is_clone)
    };
    let mut stored = directory
        .load_json(HOMES_FILE)
        .filter(is_own)
        .unwrap_or_else(|| StoredHomes {
            scope: HomesTableScope {
                host: name.to_owned(),
                ..HomesTableScope::default()
            },
            ..StoredHomes::default()
        });
    let is_home = stored
        .homes
        .service_host_pairs()
        .any(|(_, host)| host == name);
    stored.scope.former_address = stored
        .scope
        .address
        .filter(|former| is_home && *former != address);

    stored
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{"version":1,"homes":{"shop/db":[{"generation":2,"host":"b","reason":"restore","since":"2026-01-01T00:00:00Z","members":2,"is_replaced":false},{"generation":1,"host":"a","reason":"first-start","since":"2025-01-01T00:00:00Z","members":3,"is_replaced":true}]},"host":"a","address":"10.0.0.1","cluster":"00000000000000ff"}"#;

    #[test]
    fn file_is_valid_for_its_writer_after_a_change_of_name_or_address() {
        let path = tempfile::tempdir().unwrap();
        std::fs::write(path.path().join(HOMES_FILE.name), VERSION_1).unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let load = |name, last: u8| load(&directory, name, [10, 0, 0, last].into());
        assert_eq!(HOMES_FILE.encode(&load("a", 1)), VERSION_1.as_bytes());
        assert_eq!(load("renamed", 1), load("a", 1));
        assert_eq!(load("a", 2), load("a", 1));
        assert!(load("clone", 2).homes.is_empty());
    }
}
