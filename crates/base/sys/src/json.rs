//! JSON encoding of sidecar's own messages and API types.
//!
//! Encoding fails only for a map whose keys JSON cannot represent, a path that is not UTF-8, or a
//! `Serialize` that rejects a value. The types passed here have none of these, so callers have no
//! error to handle.

use serde::{Deserialize, Serialize};

const ENCODE_PANIC_MESSAGE: &str = "invariant: documents have only plain keys and values";

/// Encodes a value as compact JSON.
pub fn encode(value: &(impl Serialize + ?Sized)) -> Vec<u8> {
    serde_json::to_vec(value).expect(ENCODE_PANIC_MESSAGE)
}

/// Like [`encode`], but returns a `String`.
pub fn encode_to_string(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect(ENCODE_PANIC_MESSAGE)
}

/// Like [`serde_json::from_str`], but avoids compiling a second decoder for each type that is also
/// read from bytes.
///
/// # Errors
/// If the text is not valid JSON for `T`.
pub fn decode<'a, T: Deserialize<'a>>(text: &'a str) -> serde_json::Result<T> {
    serde_json::from_slice(text.as_bytes())
}
