//! Checks that the folders of crates form layers.
//!
//! The lab and the scripts also build this test, to make Cargo build the binary. So it has to stay
//! small, and to compile without the default features.

use std::{path::Path, process::Command};

use serde_json::Value;

/// The folders below `crates/`. A crate may depend only on its own folder and on earlier ones.
const LAYERS: [&str; 7] = [
    "base",
    "services",
    "dataplane",
    "gossip",
    "deploy",
    "app",
    "sidecar",
];

#[test]
fn crates_depend_only_on_their_own_layer_and_earlier_ones() {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let crates = Path::new(metadata["workspace_root"].as_str().unwrap()).join("crates");
    // `None` for a path outside `crates/`, and for a dependency from a registry, which has no path.
    let layer = |path: &Value| {
        let path = Path::new(path.as_str()?).strip_prefix(&crates).ok()?;
        let position = LAYERS.iter().position(|folder| path.starts_with(folder));
        assert!(position.is_some(), "{} is in no layer", path.display());
        position
    };
    let mut checked = 0;
    for package in metadata["packages"].as_array().unwrap() {
        let Some(own) = layer(&package["manifest_path"]) else {
            continue;
        };
        for dependency in package["dependencies"].as_array().unwrap() {
            if let Some(used) = layer(&dependency["path"]) {
                let names = (&package["name"], &dependency["name"]);
                assert!(used <= own, "{} depends on {}", names.0, names.1);
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "only {checked} dependencies are found");
}
