//! Loosely typed YAML, and the paths in it.

use host::files::user_file;
pub(super) use yaml_serde::Value;

pub(super) const FILE_BYTES_MAX: u64 = 16 << 20;

/// One pass resolves only one level of merge keys that refer to other merge keys.
const MERGE_DEPTH_MAX: usize = 8;

pub(super) fn parse(text: &str) -> Result<Value, String> {
    let parsed = yaml_serde::from_str(text).and_then(|mut document: Value| {
        (0..MERGE_DEPTH_MAX).try_for_each(|_| document.apply_merge())?;
        Ok(document)
    });
    parsed.map_err(|error| user_file::without_value(&error.to_string()))
}

/// A text, or a number that is meant as a name.
pub(super) fn word(value: &Value) -> Option<String> {
    value
        .as_str()
        .map(str::to_owned)
        .or_else(|| Some(value.as_u64()?.to_string()))
}

/// The items of a list. A single value is a list too.
pub(super) fn items(value: &Value) -> &[Value] {
    match value.as_sequence() {
        Some(items) => items,
        None if value.is_null() => &[],
        None => std::slice::from_ref(value),
    }
}

pub(super) fn pairs(value: &Value) -> impl Iterator<Item = (String, &Value)> {
    value
        .as_mapping()
        .into_iter()
        .flatten()
        .map(|(key, value)| (word(key).unwrap_or_default(), value))
}

/// Resolves a relative path from a directory of the project. The result may begin with `..` or `~`.
pub(super) fn relative(directory: &str, path: &str) -> String {
    let start = if path.split('/').next() == Some("~") {
        ""
    } else {
        directory
    };
    let mut resolved = Vec::new();
    for part in start.split('/').chain(path.split('/')) {
        match (part, resolved.last()) {
            ("" | ".", _) => {}
            ("..", Some(last)) if !["..", "~"].contains(last) => drop(resolved.pop()),
            _ => resolved.push(part),
        }
    }
    resolved.join("/")
}

/// Like [`relative`]; `None` if the path leads outside the project.
pub(super) fn inside(directory: &str, path: &str) -> Option<String> {
    let resolved = relative(directory, path);
    let is_outside =
        path.starts_with('/') || matches!(resolved.split('/').next(), Some(".." | "~"));
    (!is_outside).then_some(resolved)
}
