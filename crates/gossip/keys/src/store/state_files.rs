//! The files in the state directory that hold the gossip keys and the roster (known hosts,
//! invitations, expulsions and guests). A file that cannot be read counts as lost, and is kept with
//! the suffix `.unreadable`.

use std::{fs, io, path::Path};

use memberlist::Key;
use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{RecoveryPolicy, StateDirectory, StateFile},
    text::format_list_up_to,
};

use crate::{
    key_document::{self, EncryptionMode, KeyDocument, StoredKeys},
    roster::Roster,
};

/// Name of the file with the keys.
pub const GOSSIP_KEYS_FILE_NAME: &str = "gossip-keys.json";
pub(crate) const KEYS_STATE_FILE: StateFile = StateFile {
    name: GOSSIP_KEYS_FILE_NAME,
    version: key_document::KEY_FORMAT_VERSION,
    // Enough for sixteen valid keys and sixteen retired ones.
    bytes_max: 64 << 10,
    recovery: RecoveryPolicy::Secret,
    consequence_if_lost: "the agent uses the key in its join line",
};
/// The file with the roster: the known hosts, invitations, expulsions and guests. It is separate
/// from the key file, so that a downgraded agent leaves it alone.
const ROSTER_STATE_FILE: StateFile = StateFile {
    name: "roster.json",
    version: 1,
    bytes_max: 32 << 20,
    recovery: RecoveryPolicy::Secret,
    consequence_if_lost: "the agent learns of invitations and expulsions only from other hosts",
};
/// Suffix of the backup that is made when another cluster's keys replace the key file.
pub(crate) const BACKUP_SUFFIX: &str = "replaced";

#[derive(Serialize, Deserialize)]
struct RosterFile {
    roster: Roster,
}

/// Reads the stored keys; `None` if there are none.
///
/// # Errors
/// If the file exists but cannot be read, or is invalid.
pub fn read_stored_keys(directory: &Path) -> io::Result<Option<StoredKeys>> {
    KEYS_STATE_FILE.read(directory, parse_keys)
}

/// Stores the keys of a new cluster. Backs up any previous key file, and deletes the previous
/// cluster's roster (its hosts, invitations, expulsions and guests).
///
/// # Errors
/// If the files cannot be written.
pub fn store_new_cluster_keys(directory: &Path, document: KeyDocument) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let token = None;
    let content = StoredKeys { document, token }.encode();
    KEYS_STATE_FILE.write(directory, content.as_bytes(), Some(BACKUP_SUFFIX))?;
    sys::files::ignore_not_found(fs::remove_file(directory.join(ROSTER_STATE_FILE.name))).map(drop)
}

/// Reason why a host cannot create a cluster.
#[derive(Debug, thiserror::Error)]
pub enum NewClusterKeyError {
    /// The stored keys belong to a cluster with the named hosts, and may be this host's only way to
    /// rejoin it.
    #[error("its state directory has the keys of a cluster with {}", format_list_up_to(.0, 4))]
    InUse(Vec<String>),
    /// A new key cannot be made or stored.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// Returns the initial gossip key for a private cluster that the host `name` is creating. Reuses a
/// key that the `join-token` command has stored, and otherwise generates and stores one. Blocks.
///
/// # Errors
/// If the host has the keys of another cluster, or cannot store a key.
pub fn load_or_create_cluster_key(
    directory: &StateDirectory,
    name: &str,
) -> Result<Key, NewClusterKeyError> {
    if let Some(StoredKeys { document, token }) = load_keys(directory) {
        // Reuse a key that the `join-token` command has created: other hosts may already have a
        // join line with it.
        if token.is_none() && document.encryption_mode == EncryptionMode::Private {
            return Ok(document.primary().clone());
        }
        let roster = load_roster(directory).unwrap_or_default();
        let names = roster.hosts.values().map(|host| host.name.clone());
        let others = Vec::from_iter(names.filter(|other| other != name));
        if !others.is_empty() && !roster.is_expelled_name(name) {
            return Err(NewClusterKeyError::InUse(others));
        }
    }
    let key = crate::random_key()?;
    let path = directory
        .path()
        .ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
    store_new_cluster_keys(path, KeyDocument::new(key.clone(), false))?;
    Ok(key)
}

fn parse_keys(content: &[u8]) -> io::Result<StoredKeys> {
    let keys = str::from_utf8(content).ok().and_then(StoredKeys::decode);
    keys.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is not a key document"))
}

pub(crate) fn load_keys(directory: &StateDirectory) -> Option<StoredKeys> {
    directory.load(KEYS_STATE_FILE, parse_keys)
}

pub(crate) fn load_roster(directory: &StateDirectory) -> Option<Roster> {
    let file: RosterFile = directory.load_json(ROSTER_STATE_FILE)?;
    Some(file.roster)
}

/// Saves the roster, and returns whether that succeeded.
pub(crate) fn save_roster(directory: &StateDirectory, roster: &Roster) -> bool {
    let roster = roster.clone();
    directory.save(
        ROSTER_STATE_FILE,
        ROSTER_STATE_FILE.encode(&RosterFile { roster }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_released_versions_survive() {
        sys::release_fixtures::assert_state_round_trips(KEYS_STATE_FILE, |directory| {
            load_keys(directory).unwrap().encode().as_bytes().into()
        });
        sys::release_fixtures::assert_state_round_trips(ROSTER_STATE_FILE, |directory| {
            let roster = load_roster(directory).unwrap();
            ROSTER_STATE_FILE.encode(&RosterFile { roster })
        });
    }
}
