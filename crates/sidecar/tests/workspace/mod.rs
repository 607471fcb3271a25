//! Finds the crates of the workspace, for the tests that read their sources.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The folders below `crates/`. A crate may depend only on its own folder and on earlier ones.
pub(crate) const AREAS: [&str; 6] = ["base", "services", "dataplane", "gossip", "deploy", "app"];

/// Returns the directories of all crates, in the order of [`AREAS`]. The binary comes last.
pub(crate) fn crates() -> Vec<PathBuf> {
    let binary = Path::new(env!("CARGO_MANIFEST_DIR"));
    let entries = AREAS
        .iter()
        .flat_map(|area| fs::read_dir(binary.with_file_name(area)).expect("a folder of crates"));
    let libraries = entries.flatten().map(|entry| entry.path());
    libraries.chain([binary.to_owned()]).collect()
}
