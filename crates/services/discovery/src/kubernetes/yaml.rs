//! Parses the YAML or JSON of kubeconfigs and credential plug-ins. Errors never quote a value, as
//! it may be a secret.

use serde::de::DeserializeOwned;
use yaml_serde::Location;

use sys::files::user_file;

/// Parses YAML, of which JSON is a subset.
///
/// # Errors
/// Returns the position and kind of the error.
pub(super) fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, String> {
    yaml_serde::from_slice(text).map_err(|error| {
        let message = user_file::redact_serde_error(&error.to_string());
        // The parser gives no position for errors at the start of the text, and only a byte offset
        // for a character that YAML forbids.
        let (problem, offset) = match message.rsplit_once(" at position ") {
            Some((problem, offset)) => (problem, offset.parse().unwrap_or_default()),
            None => (&*message, 0),
        };
        let is_at_start = |at: Location| (at.line(), at.column()) == (1, 1);
        if !error.location().is_some_and(is_at_start) {
            return message;
        }
        let before = text.get(..offset).unwrap_or_default();
        let before = String::from_utf8_lossy(before);
        let line = before.split('\n').count();
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        format!("{problem} at line {line} column {column}")
    })
}
