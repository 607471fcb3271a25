//! Loosely typed YAML, and the paths in it.

use sys::files::user_file;
pub(super) use yaml_serde::Value;

pub(super) const YAML_FILE_BYTES_MAX: u64 = 16 << 20;

/// Number of passes over merge keys. Each pass resolves only one level of nesting.
const MERGE_DEPTH_MAX: usize = 8;

/// Substrings of the YAML parser's errors, each with an explanation of the usual cause.
const YAML_ERROR_HINTS: [(&str, &str); 9] = [
    (
        "while parsing a flow sequence",
        "a list is not closed; write it as [web, db]",
    ),
    (
        "while parsing a flow mapping",
        "a mapping is not closed; write it as {http: true}",
    ),
    (
        "while scanning a quoted scalar",
        "invalid quoted string; check the closing quote and any backslashes",
    ),
    (
        "could not find expected ':'",
        "expected a colon and a space after the key, as in `web-01: [web]`",
    ),
    (
        "mapping values are not allowed",
        "unexpected colon; check the indentation, and that the key on the previous line is \
         followed by a colon and a space",
    ),
    (
        "while parsing a block",
        "unexpected text or indentation; indent entries of the same level by the same number of \
         spaces",
    ),
    (
        "cannot start any token",
        "a value starts with a special character; put it in quotes",
    ),
    (
        "while scanning an alias",
        "a value starts with *, but wildcards are not supported; list each name",
    ),
    (
        "unknown anchor",
        "a *name refers to an anchor that is not defined; define it with &name further up",
    ),
];

#[derive(Debug)]
pub(super) struct SyntaxError {
    pub(super) line: Option<usize>,
    pub(super) text: String,
}

pub(super) fn parse(text: &str) -> Result<Value, SyntaxError> {
    let parsed = yaml_serde::from_str(text).and_then(|mut document: Value| {
        (0..MERGE_DEPTH_MAX).try_for_each(|_| document.apply_merge())?;
        Ok(document)
    });
    parsed.map_err(|error| to_syntax_error(&error, text))
}

fn to_syntax_error(error: &yaml_serde::Error, source: &str) -> SyntaxError {
    let message = user_file::redact_serde_error(&error.to_string());
    let mut line = error.location().map(|location| location.line());
    let content = line
        .and_then(|line| source.lines().nth(line.checked_sub(1)?))
        .unwrap_or_default();
    let text = if content.trim_start_matches([' ', '-']).starts_with('\t') {
        "YAML does not allow tabs for indentation; indent with spaces".to_owned()
    } else if let Some((_, rest)) = message.split_once("duplicate entry with key ") {
        // Omit the line number: the parser reports the start of the mapping, not the duplicate key.
        line = None;
        let key = rest.split(" at line ").next().unwrap_or(rest);
        format!("the key {key} appears twice; merge the two entries")
    } else if let Some((_, hint)) = YAML_ERROR_HINTS
        .iter()
        .find(|(part, _)| message.contains(part))
    {
        // The parser notices an unclosed quote or bracket only on a later line. The last line
        // number in its message is where the item starts.
        if !message.contains("while parsing a block") {
            line = last_line_number(&message).or(line);
        }
        (*hint).to_owned()
    } else {
        format!("invalid YAML: {message}")
    };
    SyntaxError { line, text }
}

fn last_line_number(message: &str) -> Option<usize> {
    let (_, rest) = message.rsplit_once(" at line ")?;
    rest.split(' ').next()?.parse().ok()
}

/// Returns a string or an integer as a string, since a name may be a number.
pub(super) fn scalar_to_string(value: &Value) -> Option<String> {
    value
        .as_str()
        .map(str::to_owned)
        .or_else(|| Some(value.as_u64()?.to_string()))
}

/// Returns the items of a list. A single value counts as a list of one.
pub(super) fn list_items(value: &Value) -> &[Value] {
    match value.as_sequence() {
        Some(items) => items,
        None if value.is_null() => &[],
        None => std::slice::from_ref(value),
    }
}

pub(super) fn mapping_entries(value: &Value) -> impl Iterator<Item = (String, &Value)> {
    value
        .as_mapping()
        .into_iter()
        .flatten()
        .map(|(key, value)| (scalar_to_string(key).unwrap_or_default(), value))
}

/// Resolves a relative path from a directory of the project. The result may begin with `..` or `~`.
pub(super) fn resolve_relative(directory: &str, path: &str) -> String {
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

/// Like [`resolve_relative`], but returns `None` if the path leads outside the project.
pub(super) fn resolve_in_project(directory: &str, path: &str) -> Option<String> {
    let resolved = resolve_relative(directory, path);
    let is_outside =
        path.starts_with('/') || matches!(resolved.split('/').next(), Some(".." | "~"));
    (!is_outside).then_some(resolved)
}
