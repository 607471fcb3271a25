//! JSON of this program's own messages and documents.
//!
//! Encoding fails only for a map whose keys JSON cannot hold, a path that is not UTF-8, or a `Serialize` that refuses a
//! value. The types that are passed here have none of these, so callers have no error to handle.

use serde::{Deserialize, Serialize};

const INVARIANT: &str = "invariant: documents have only plain keys and values";

/// Encodes a value as compact JSON.
pub fn encode(value: &(impl Serialize + ?Sized)) -> Vec<u8> {
    serde_json::to_vec(value).expect(INVARIANT)
}

/// The same as text.
pub fn encode_text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect(INVARIANT)
}

/// Like [`serde_json::from_str`], which would compile a second decoder for each type that is also read from bytes.
///
/// # Errors
/// If the text is no JSON of this type.
pub fn decode<'a, T: Deserialize<'a>>(text: &'a str) -> serde_json::Result<T> {
    serde_json::from_slice(text.as_bytes())
}
