//! Unknown keys of the static file that resemble a known one. Pure.
//!
//! Unknown keys are accepted, and users keep notes in them. So a key counts as misspelt only if
//! its object lacks the key that it resembles.

use std::collections::BTreeMap;

use sys::text::suggest::closest_key;

/// Other tools use this key too, so a similar one is probably theirs.
const SHARED_KEY: &str = "Backup";

/// The keys that one JSON object has, by the known key that each equals or resembles. The value is
/// the misspelling, or `None` if the known key itself is present.
#[derive(Debug, Default)]
pub(super) struct WrittenKeys(BTreeMap<&'static str, Option<String>>);

impl WrittenKeys {
    pub(super) fn add_known(&mut self, key: &'static str) {
        self.0.insert(key, None);
    }

    pub(super) fn add_unknown(&mut self, key: &str, known: &[&'static str]) {
        // A prefix such as `_`, `#` or `//` is how JSON keys are commented out.
        if key.starts_with(char::is_alphabetic)
            && let Some(meant) = closest_key(key, known).filter(|meant| *meant != SHARED_KEY)
        {
            self.0.entry(meant).or_insert_with(|| Some(key.to_owned()));
        }
    }

    /// Returns each misspelt key, and the key that was probably meant.
    pub(super) fn misspelt(&self) -> impl Iterator<Item = (&str, &'static str)> {
        let keys = self.0.iter();
        keys.filter_map(|(meant, written)| Some((written.as_deref()?, *meant)))
    }

    /// Returns an error if the `required` key is misspelt.
    pub(super) fn reject_misspelt(&self, required: &str) -> Result<(), String> {
        match self.0.get(required) {
            Some(Some(written)) => Err(format!(
                "unknown key {written:?}; did you mean {required:?}?"
            )),
            _ => Ok(()),
        }
    }
}
