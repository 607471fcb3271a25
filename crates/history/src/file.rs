//! The journal on disk: one JSON object per line, the version of the format first. New events are appended. When most of
//! the lines are old, the file is written anew.

use std::{
    fs::OpenOptions,
    io::{self, Write as _},
    sync::Arc,
};

use net::state_file::{Kind, StateDirectory, StateFile};
use serde::Deserialize;

use super::{event::Event, journal::EVENTS_MAX};

const FILE: StateFile = StateFile {
    name: "history.jsonl",
    // All lines at their longest.
    bytes_max: 64 << 20,
    kind: Kind::Plain,
    loss: "the history of the agent lacks earlier events",
};
const VERSION: u32 = 1;
/// Maximum number of lines, old ones included.
const LINES_MAX: usize = 2 * EVENTS_MAX;

#[derive(Deserialize)]
struct Header {
    version: u32,
}

/// Reads the events that the previous agent stored. Malformed lines are skipped: the last one may be incomplete. Blocks.
pub(super) fn load(directory: &StateDirectory) -> Vec<Event> {
    let events = directory.load(FILE, |content| {
        let mut lines = content.split(|byte| *byte == b'\n');
        let header: Header = serde_json::from_slice(lines.next().unwrap_or_default())?;
        if header.version != VERSION {
            return Err(io::Error::other("it is of another version"));
        }
        let events = lines.filter_map(|line| serde_json::from_slice(line).ok());
        Ok(events.collect())
    });
    events.unwrap_or_default()
}

/// Appends `new` to a file with so many `lines`, or writes `all` anew. Returns the number of events in the file. It is
/// `None` at the start and after an error: the end of the file may be incomplete, so nothing can be appended. Blocks.
pub(super) fn write(
    directory: &StateDirectory,
    lines: Option<usize>,
    new: &[Arc<Event>],
    all: &[Arc<Event>],
) -> Option<usize> {
    let path = directory.path()?.join(FILE.name);
    let append = |content: Vec<u8>| {
        OpenOptions::new()
            .append(true)
            .open(path)?
            .write_all(&content)
    };
    let lines = lines.map(|lines| lines + new.len());
    if lines.is_some_and(|lines| lines <= LINES_MAX) && append(encode("", new)).is_ok() {
        return lines;
    }
    let content = encode(&format!("{{\"version\":{VERSION}}}\n"), all);
    directory.save(FILE, content).then_some(all.len())
}

fn encode(header: &str, events: &[Arc<Event>]) -> Vec<u8> {
    let mut content = Vec::from(header);
    for event in events {
        // Plain values can always be encoded.
        let _ = serde_json::to_writer(&mut content, event);
        content.push(b'\n');
    }
    content
}

#[cfg(test)]
mod tests {
    use catalog::Status;

    use super::*;
    use crate::event::tests::event;

    fn events(range: std::ops::Range<u64>) -> Vec<Arc<Event>> {
        let events = range.map(|at| Arc::new(event("a", "1", at, Status::Alive)));
        events.collect()
    }

    fn loaded(directory: &StateDirectory) -> Vec<Arc<Event>> {
        load(directory).into_iter().map(Arc::new).collect()
    }

    #[test]
    fn stored_events_are_loaded_and_malformed_lines_skipped() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        assert_eq!(loaded(&directory), []);
        let lines = write(&directory, None, &events(0..2), &events(0..2));
        write(&directory, lines, &events(2..3), &events(0..3));
        assert_eq!(loaded(&directory), events(0..3));
        let path = path.path().join(FILE.name);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("{\"version\":1}\n"), "{text}");
        std::fs::write(&path, &text[..text.len() - 20]).unwrap();
        assert_eq!(loaded(&directory), events(0..2));
        std::fs::write(&path, text.replace("\"version\":1}", "\"version\":2}")).unwrap();
        assert_eq!(loaded(&directory), []);
    }

    #[test]
    fn old_lines_are_removed_after_some_time() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let kept = events(0..3);
        let lines = write(&directory, None, &kept, &kept);
        let many = events(3..LINES_MAX as u64);
        let lines = write(&directory, lines, &many, &many);
        assert_eq!(loaded(&directory).len(), LINES_MAX);
        write(&directory, lines, &events(7..8), &kept);
        assert_eq!(loaded(&directory), kept);
    }
}
