//! Recognises a SQLite database that is in use. Its latest writes may exist only in a journal
//! beside it, so an unchanged checksum does not prove that the database is still the one that was
//! sent.

use std::path::Path;

/// Suffixes of SQLite's journal files, which hold writes that may not be in the database file yet.
const JOURNAL_SUFFIXES: [&str; 2] = ["-wal", "-journal"];
/// Suffix of SQLite's index of the write-ahead log. Readers create this file too, so it is no
/// evidence of a write.
const WAL_INDEX_SUFFIX: &str = "-shm";

/// How a SQLite database is in use, judging by its journal files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SqliteJournalActivity {
    None,
    Opened,
    Written,
}

impl SqliteJournalActivity {
    /// Detects how the SQLite database at `path` is in use. `path` may also name one of the
    /// database's journal files. Journals that came from the checkout do not count as use on this
    /// host.
    pub(super) fn detect(root: &Path, path: &str, is_from_checkout: impl Fn(&str) -> bool) -> Self {
        let suffixes = || JOURNAL_SUFFIXES.into_iter().chain([WAL_INDEX_SUFFIX]);
        let database = suffixes()
            .find_map(|suffix| path.strip_suffix(suffix))
            .unwrap_or(path);
        if !root.join(database).is_file() {
            return Self::None;
        }
        let shown_by = |suffix| {
            let name = format!("{database}{suffix}");
            match root.join(&name).symlink_metadata() {
                Ok(file) if file.is_file() && !is_from_checkout(&name) => {
                    if suffix == WAL_INDEX_SUFFIX || file.len() == 0 {
                        Self::Opened
                    } else {
                        Self::Written
                    }
                }
                _ => Self::None,
            }
        };
        suffixes().map(shown_by).max().unwrap_or(Self::None)
    }
}
