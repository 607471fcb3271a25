//! The journal on disk: one JSON object per line, the version of the format first. New events are
//! appended. When most of the lines are old, the file is rewritten.

use std::{fs::OpenOptions, io::Write as _, sync::Arc};

use sys::files::state_file::{RecoveryPolicy, StateDirectory, StateFile};

use crate::{Event, History, store::STORED_EVENTS_MAX};

const HISTORY_FILE: StateFile = StateFile {
    name: "history.jsonl",
    version: 1,
    // Fits the maximum number of lines at their maximum length.
    bytes_max: 64 << 20,
    recovery: RecoveryPolicy::Plain,
    consequence_if_lost: "the history of the agent lacks earlier events",
};
/// Maximum number of lines in the history file, including those of expired events.
const FILE_LINES_MAX: usize = 2 * STORED_EVENTS_MAX;

/// Reads the events that the previous agent stored. Malformed lines are skipped: the last one may
/// be incomplete. Blocks.
pub(super) fn load(directory: &StateDirectory) -> Vec<Event> {
    let events = directory.load(HISTORY_FILE, |content| {
        let lines = content.split(|byte| *byte == b'\n').skip(1);
        let events = lines.filter_map(|line| serde_json::from_slice(line).ok());
        Ok(events.collect())
    });
    events.unwrap_or_default()
}

/// How much of the journal has been written to the file.
#[derive(Debug, Clone, Copy)]
pub(super) struct HistoryFileWritePosition {
    cursor: u64,
    /// Number of events in the file.
    lines: usize,
}

/// Appends the events recorded since `written`, or rewrites the whole file, and returns the new
/// position. `written` is `None` at startup and after an error; the file is then rewritten, since
/// its last line may be incomplete. Blocks.
pub(super) fn append_or_rewrite(
    directory: &StateDirectory,
    history: &History,
    position: Option<HistoryFileWritePosition>,
) -> Option<HistoryFileWritePosition> {
    let path = directory.path()?.join(HISTORY_FILE.name);
    let journal = history.journal();
    let (cursor, all) = (
        journal.last_entry_number(),
        Vec::from_iter(journal.entries().cloned()),
    );
    let new = position.and_then(|position| {
        Some((
            position.lines,
            journal.entries_after(position.cursor)?.len(),
        ))
    });
    drop(journal);
    if let Some((old, new)) = new
        && let lines @ ..=FILE_LINES_MAX = old + new
        && let Ok(mut file) = OpenOptions::new().append(true).open(path)
        && file.write_all(&encode("", &all[all.len() - new..])).is_ok()
    {
        return Some(HistoryFileWritePosition { cursor, lines });
    }
    let (header, lines) = (
        format!("{{\"version\":{}}}\n", HISTORY_FILE.version),
        all.len(),
    );
    let is_saved = directory.save(HISTORY_FILE, encode(&header, &all));
    is_saved.then_some(HistoryFileWritePosition { cursor, lines })
}

fn encode(header: &str, events: &[Arc<Event>]) -> Vec<u8> {
    let mut content = Vec::from(header);
    for event in events {
        content.extend(sys::json::encode(event));
        content.push(b'\n');
    }
    content
}

#[cfg(test)]
mod tests {
    use catalog::Status;

    use super::*;
    use crate::event::tests::{at, event};

    fn events(range: std::ops::Range<u64>) -> Vec<Event> {
        Vec::from_iter(range.map(|seconds| event("a", "1", seconds, Status::Alive)))
    }

    #[test]
    fn stored_events_are_loaded_and_malformed_lines_skipped() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        assert_eq!(load(&directory), []);
        let history = History::from_events(events(0..2), at(2));
        let written = append_or_rewrite(&directory, &history, None);
        history.add(events(2..3).remove(0), at(2));
        append_or_rewrite(&directory, &history, written);
        assert_eq!(load(&directory), events(0..3));
        let path = path.path().join(HISTORY_FILE.name);
        let content = std::fs::read_to_string(&path).unwrap();
        assert!(content.starts_with("{\"version\":1}\n"), "{content}");
        std::fs::write(&path, &content[..content.len() - 20]).unwrap();
        assert_eq!(load(&directory), events(0..2));
        std::fs::write(&path, content.replace("\"version\":1}", "\"version\":2}")).unwrap();
        assert_eq!(load(&directory), []);
    }

    #[test]
    fn expired_lines_are_removed_when_the_file_is_full() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let history = History::from_events(events(0..2), at(2));
        let mut written = append_or_rewrite(&directory, &history, None);
        written.as_mut().unwrap().lines = FILE_LINES_MAX - 1;
        // The first event has expired.
        let now = at(1).plus(crate::EVENT_RETENTION);
        for (seconds, expected) in [(2, 0..3), (3, 1..4)] {
            history.add(event("a", "1", seconds, Status::Alive), now);
            written = append_or_rewrite(&directory, &history, written);
            assert_eq!(load(&directory), events(expected));
        }
    }

    #[test]
    fn files_of_released_versions_survive() {
        sys::release_fixtures::assert_state_round_trips(HISTORY_FILE, |directory| {
            let events = load(directory);
            let began = events[0].at;
            append_or_rewrite(directory, &History::from_events(events, began), None).unwrap();
            directory
                .load(HISTORY_FILE, |content| Ok(content.to_vec()))
                .unwrap()
        });
    }
}
