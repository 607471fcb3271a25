//! Test fixtures recorded from released versions (`tests/vectors/released`), shared by all crates.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::files::state_file::{StateDirectory, StateFile};

/// Finds the fixture file or directory `name` in each recorded release. Returns pairs of the
/// release's commit and the fixture's path.
///
/// # Panics
/// If no release has this fixture.
pub fn fixture_paths(name: &str) -> Vec<(String, PathBuf)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/vectors/released");
    let mut paths = Vec::new();
    for release in fs::read_dir(root).expect("the vectors exist").flatten() {
        let path = release.path().join(name);
        if path.exists() {
            paths.push((release.file_name().to_string_lossy().into_owned(), path));
        }
    }
    assert!(!paths.is_empty(), "no release has {name}");
    paths
}

/// Reads the fixture file `name` of each recorded release. Returns pairs of the release's commit
/// and the file's text.
///
/// # Panics
/// If no release has this fixture.
pub fn fixture_files(name: &str) -> Vec<(String, String)> {
    let read = |(commit, path)| (commit, fs::read_to_string(path).expect("a vector is text"));
    fixture_paths(name).into_iter().map(read).collect()
}

/// Returns the distinct lines of the file `list`, across all releases.
pub fn distinct_lines_across_releases(list: &str) -> BTreeSet<String> {
    let files = fixture_files(list);
    let lines = files.iter().flat_map(|(_, text)| text.lines());
    lines.map(str::to_owned).collect()
}

/// Returns the recorded gossip messages of one kind, across all releases.
///
/// # Panics
/// If there are none.
pub fn recorded_gossip_messages(kind: &str) -> Vec<String> {
    let lines = distinct_lines_across_releases("gossip");
    let texts = (lines.iter()).filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let texts = Vec::from_iter(texts.map(str::to_owned));
    assert!(!texts.is_empty(), "no release has a {kind}");
    texts
}

/// Asserts that this version can decode each recorded JSON message as a `T`, and encode it again
/// without losing a value.
///
/// # Panics
/// If a message fails to decode or loses a value.
pub fn assert_messages_round_trip<T: Serialize + DeserializeOwned>(
    messages: impl IntoIterator<Item = String>,
) {
    for text in messages {
        let ours: T = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
        // Round-trip through text, as on the wire: `to_value` would add digits to an `f32`.
        let ours = serde_json::to_string(&ours).expect("a message can be encoded");
        let [recorded, ours] =
            [&text, &ours].map(|json| serde_json::from_str(json).expect("it is JSON"));
        assert_eq!(
            differing_json_paths(&recorded, &ours, Value::eq),
            [""; 0],
            "{text}"
        );
    }
}

/// Returns the JSON paths in `recorded` that are missing from `ours`, or whose values `is_same`
/// rejects. `ours` may have additional keys.
pub fn differing_json_paths(
    recorded: &Value,
    ours: &Value,
    is_same: fn(&Value, &Value) -> bool,
) -> Vec<String> {
    let below = |step: String, recorded: &Value, ours: Option<&Value>| match ours {
        Some(ours) => {
            let places = differing_json_paths(recorded, ours, is_same).into_iter();
            places.map(|place| format!("{step}{place}")).collect()
        }
        None => vec![step],
    };
    match (recorded, ours) {
        (Value::Object(recorded), Value::Object(ours)) => (recorded.iter())
            .flat_map(|(key, value)| below(format!(".{key}"), value, ours.get(key)))
            .collect(),
        (Value::Array(recorded), Value::Array(ours)) => (recorded.iter().enumerate())
            .flat_map(|(index, value)| below(format!("[{index}]"), value, ours.get(index)))
            .collect(),
        _ if is_same(recorded, ours) => Vec::new(),
        _ => vec![format!(": {recorded} became {ours}")],
    }
}

/// Asserts that this version loads the state file of each earlier release without loss, and saves
/// it in a form that the earlier release can read. `rewrite` loads the file, and returns the
/// content that an agent would save.
///
/// # Panics
///
/// If the rewritten content lacks a value of the original, or has a later format version.
pub fn assert_state_round_trips(file: StateFile, rewrite: impl Fn(&StateDirectory) -> Vec<u8>) {
    let values = |content: &[u8]| {
        let values = serde_json::Deserializer::from_slice(content).into_iter::<Value>();
        Value::from_iter(values.map(|value| value.expect("a state file has JSON")))
    };
    for (release, text) in fixture_files(&format!("state/{}", file.name)) {
        let path = tempfile::tempdir().expect("a temporary directory");
        fs::write(path.path().join(file.name), &text).expect("it is writable");
        let ours = values(&rewrite(&StateDirectory::open(path.path(), true)));
        let recorded = values(text.as_bytes());
        let lost = differing_json_paths(&recorded, &ours, Value::eq);
        assert_eq!(lost, [""; 0], "{} of {release}", file.name);
        let version = |values: &Value| values[0]["version"].as_u64().unwrap_or(1);
        assert_eq!(
            version(&ours),
            version(&recorded),
            "{release} cannot read it"
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_and_changed_values_are_lost_unlike_added_ones() {
        let recorded = json!({ "kept": 1, "gone": 2, "list": [{ "port": 80 }, 4] });
        let ours = json!({ "kept": 1, "added": 2, "list": [{ "port": "80" }] });
        let places = [".gone", ".list[0].port: 80 became \"80\"", ".list[1]"];
        assert_eq!(differing_json_paths(&recorded, &ours, Value::eq), places);
    }
}
