//! A cache of Compose's output. Starting Compose takes a fifth of a second, and the stages of
//! `sidecar up` repeat the same queries.
//!
//! A query's key is a checksum of everything that its output depends on, so the cache needs no
//! invalidation.

use std::{collections::BTreeMap, os::unix::fs::MetadataExt as _, path::Path};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

/// Maximum number of cache entries. When it is reached, the cache keeps only the latest entry of
/// each [`PersistedOutputKind`]. `sidecar up` deploys to a host in several stages, and each adds at
/// most five entries.
const CACHE_ENTRIES_MAX: usize = 64;

/// Cached Compose output. It can contain the project's secrets, so most entries stay in memory
/// only.
#[derive(Clone, Default, Serialize, Deserialize, derive_more::Debug)]
#[debug("{:?}", self.by_question.keys())]
pub struct OutputCache {
    by_question: BTreeMap<String, CachedOutput>,
    /// For each kind of output that is stored on disk, the cache key of the latest query.
    latest: BTreeMap<PersistedOutputKind, String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct CachedOutput {
    pub(super) output: String,
    pub(super) messages: String,
}

/// The kinds of cached output that a host stores on disk for its next deploy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum PersistedOutputKind {
    Version,
    Hashes,
}

pub(super) struct CacheKey {
    checksum: String,
    topic: Option<PersistedOutputKind>,
}

impl From<String> for CachedOutput {
    fn from(output: String) -> Self {
        Self {
            output,
            ..Self::default()
        }
    }
}

impl CacheKey {
    /// Builds a cache key. `inputs` must include everything that the output depends on.
    pub(super) fn new(inputs: &impl Serialize, topic: Option<PersistedOutputKind>) -> Self {
        let checksum = digest(&SHA256, &sys::json::encode(inputs));
        Self {
            checksum: HEXLOWER.encode(checksum.as_ref()),
            topic,
        }
    }
}

impl OutputCache {
    pub(super) fn get(&self, key: &CacheKey) -> Option<CachedOutput> {
        self.by_question.get(&key.checksum).cloned()
    }

    pub(super) fn insert(&mut self, CacheKey { checksum, topic }: CacheKey, cached: CachedOutput) {
        if self.by_question.len() >= CACHE_ENTRIES_MAX {
            let latest = &self.latest;
            self.by_question
                .retain(|known, _| latest.values().any(|kept| kept == known));
        }
        self.latest
            .extend(topic.map(|topic| (topic, checksum.clone())));
        self.by_question.insert(checksum, cached);
    }

    /// Returns the entries to store for the next deploy, by key.
    pub fn entries_to_persist(&self) -> BTreeMap<String, String> {
        let stored = self.latest.values().filter_map(|checksum| {
            Some((
                checksum.clone(),
                self.by_question.get(checksum)?.output.clone(),
            ))
        });
        stored.collect()
    }

    pub(crate) fn load_persisted_entries(&mut self, stored: &BTreeMap<String, String>) {
        let cache_entries = stored
            .iter()
            .map(|(checksum, output)| (checksum.clone(), output.clone().into()));
        self.by_question.extend(cache_entries);
    }
}

/// Returns a fingerprint that changes whenever the file is written or replaced, following symlinks.
/// `None` if the file does not exist.
pub(crate) fn file_fingerprint(path: &Path) -> Option<String> {
    let file = path.metadata().ok()?;
    Some(format!(
        "{} {} {} {}.{}",
        path.display(),
        file.ino(),
        file.len(),
        file.ctime(),
        file.ctime_nsec()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output(cache_entries: &OutputCache, inputs: &str) -> Option<String> {
        cache_entries
            .get(&CacheKey::new(&inputs, None))
            .map(|cached| cached.output)
    }

    #[test]
    fn only_the_latest_answer_on_a_topic_is_stored() {
        let mut cache_entries = OutputCache::default();
        for (inputs, topic) in [
            ("old", Some(PersistedOutputKind::Hashes)),
            ("new", Some(PersistedOutputKind::Hashes)),
            ("secret", None),
        ] {
            cache_entries.insert(CacheKey::new(&inputs, topic), inputs.to_uppercase().into());
        }
        assert_eq!(output(&cache_entries, "secret").as_deref(), Some("SECRET"));

        let mut next = OutputCache::default();
        next.load_persisted_entries(&cache_entries.entries_to_persist());
        let known = ["old", "new", "secret"].map(|inputs| output(&next, inputs));
        assert_eq!(known, [None, Some("NEW".to_owned()), None]);
    }

    #[test]
    fn number_of_answers_is_bounded() {
        let mut cache_entries = OutputCache::default();
        cache_entries.insert(
            CacheKey::new(&"version", Some(PersistedOutputKind::Version)),
            "2.40".to_owned().into(),
        );
        for number in 0..10 * CACHE_ENTRIES_MAX {
            cache_entries.insert(CacheKey::new(&number, None), CachedOutput::default());
        }
        assert!(cache_entries.by_question.len() <= CACHE_ENTRIES_MAX);
        assert_eq!(output(&cache_entries, "version").as_deref(), Some("2.40"));
    }

    #[test]
    fn stamp_follows_a_link_to_another_file() {
        let directory = tempfile::tempdir().unwrap();
        let [old, new, link] = ["old", "new", "link"].map(|name| directory.path().join(name));
        assert_eq!(file_fingerprint(&link), None);
        let stamps = [old, new].map(|file| {
            std::fs::write(&file, "same").unwrap();
            let _ = std::fs::remove_file(&link);
            std::os::unix::fs::symlink(&file, &link).unwrap();
            file_fingerprint(&link).unwrap()
        });
        assert_ne!(stamps[0], stamps[1]);
    }
}
