//! The keys and the roster in the state directory. A file that cannot be read counts as lost, and is kept with the suffix
//! `.unreadable`.

use std::{fs, io, path::Path};

use host::state_file::{Kind, StateDirectory, StateFile};
use serde::{Deserialize, Serialize};

use crate::{
    document::{KeyDocument, StoredKeys},
    roster::Roster,
};

/// Name of the file with the keys.
pub const KEYS_FILE: &str = "gossip-keys.json";
pub(crate) const KEYS: StateFile = StateFile {
    name: KEYS_FILE,
    // Sixteen valid keys and as many retired ones.
    bytes_max: 64 << 10,
    kind: Kind::Secret,
    loss: "the agent uses the key in SIDECAR_JOIN",
};
/// A file of its own, which a downgraded agent leaves alone.
const ROSTER: StateFile = StateFile {
    name: "roster.json",
    bytes_max: 32 << 20,
    kind: Kind::Secret,
    loss: "the agent learns of invitations and expulsions only from other hosts",
};
const ROSTER_VERSION: u32 = 1;
/// Suffix that the file of the keys gets when those of another cluster replace it.
pub(crate) const REPLACED: &str = "replaced";

#[derive(Serialize, Deserialize)]
struct RosterFile {
    version: u32,
    roster: Roster,
}

/// Reads the stored keys; `None` if there are none.
///
/// # Errors
/// If the file exists but cannot be read, or is invalid.
pub fn read(directory: &Path) -> io::Result<Option<StoredKeys>> {
    KEYS.read(directory, parse_keys)
}

/// Stores the keys of a new cluster. Keeps a copy of those of an earlier one.
///
/// # Errors
/// If the files cannot be written.
pub fn begin(directory: &Path, document: KeyDocument) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let token = None;
    let content = StoredKeys { document, token }.encode();
    KEYS.write(directory, content.as_bytes(), Some(REPLACED))?;
    match fs::remove_file(directory.join(ROSTER.name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn parse_keys(content: &[u8]) -> io::Result<StoredKeys> {
    let keys = str::from_utf8(content).ok().and_then(StoredKeys::decode);
    keys.ok_or_else(|| invalid("it is not a key document"))
}

pub(crate) fn load_keys(directory: &StateDirectory) -> Option<StoredKeys> {
    directory.load(KEYS, parse_keys)
}

pub(crate) fn load_roster(directory: &StateDirectory) -> Option<Roster> {
    directory.load(ROSTER, |content| {
        // The parser's message is dropped: it may quote a secret.
        let file = serde_json::from_slice::<RosterFile>(content).ok();
        let file = file.filter(|file| file.version == ROSTER_VERSION);
        Ok(file.ok_or_else(|| invalid("it is not a roster"))?.roster)
    })
}

/// Returns whether the roster is on disk now.
pub(crate) fn save_roster(directory: &StateDirectory, roster: &Roster) -> bool {
    let (version, roster) = (ROSTER_VERSION, roster.clone());
    let content = serde_json::to_vec(&RosterFile { version, roster });
    content.is_ok_and(|content| directory.save(ROSTER, content))
}
