//! A minimal application on top of gossip: keyed records, where the newest version of each key
//! wins. It shows whether one host's record reaches all others. Like a real decoder, it detects and
//! ignores damaged records.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;

use super::application::Application;
use crate::node::{Event, Member, Node, StreamRequest};

/// A minimal gossip application that keeps the newest version number of each key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VersionedRecordApp {
    records: BTreeMap<String, u64>,
}

impl VersionedRecordApp {
    /// Encodes one record, with `padding` extra bytes.
    pub fn encode_record(key: &str, version: u64, padding: usize) -> Bytes {
        let mut record = format!("{key} {version} {}", "x".repeat(padding));
        let sum = crc32fast::hash(record.as_bytes());
        record.push_str(&format!(" {sum:08x}"));
        record.into()
    }

    /// Merges a record. Returns its key if it was new.
    pub fn merge_record(&mut self, bytes: &[u8]) -> Option<String> {
        let record = std::str::from_utf8(bytes).ok()?;
        let (content, sum) = record.rsplit_once(' ')?;
        if sum != format!("{:08x}", crc32fast::hash(content.as_bytes())) {
            return None;
        }
        let mut fields = content.split(' ');
        let (key, version) = (fields.next()?, fields.next()?.parse().ok()?);
        let newest = self.records.entry(key.to_owned()).or_default();
        if *newest >= version {
            return None;
        }
        *newest = version;
        Some(key.to_owned())
    }

    /// All records, for a state exchange.
    pub(super) fn encode_state(&self) -> Bytes {
        let lines: Vec<Bytes> = self
            .records
            .iter()
            .map(|(key, version)| Self::encode_record(key, *version, 0))
            .collect();
        lines.join(&b'\n').into()
    }

    /// Merges a whole state. Returns the new records with their keys.
    pub(super) fn merge_state(&mut self, state: &[u8]) -> Vec<(String, Bytes)> {
        state
            .split(|byte| *byte == b'\n')
            .filter_map(|line| Some((self.merge_record(line)?, Bytes::copy_from_slice(line))))
            .collect()
    }

    /// Returns the version of the newest record with this key.
    pub fn version(&self, key: &str) -> Option<u64> {
        self.records.get(key).copied()
    }
}

impl Application for VersionedRecordApp {
    /// Merges received records, and broadcasts those that were new.
    fn handle_event(&mut self, _now: Instant, event: Event, node: &mut Node) -> Vec<StreamRequest> {
        let new_records: Vec<(String, Bytes)> = match event {
            Event::Message(bytes) => self
                .merge_record(&bytes)
                .map(|key| (key, bytes))
                .into_iter()
                .collect(),
            Event::RemoteState { state, .. } => self.merge_state(&state),
            _ => Vec::new(),
        };
        for (key, record) in new_records {
            node.broadcast(Some(key), record);
        }
        Vec::new()
    }

    fn initial_state(&self, _now: Instant, _peer: Option<&Member>, _join: bool) -> Bytes {
        self.encode_state()
    }

    fn push_pull_reply(&self, _now: Instant, _theirs: &Bytes, _join: bool) -> Bytes {
        self.encode_state()
    }

    fn new_after_restart(&self, _now: Instant) -> Self {
        Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_record_wins_and_corruption_is_detected() {
        let mut catalogue = VersionedRecordApp::default();
        let new = VersionedRecordApp::encode_record("a", 2, 3);
        assert_eq!(catalogue.merge_record(&new).as_deref(), Some("a"));
        assert_eq!(catalogue.merge_record(&new), None);
        assert_eq!(
            catalogue.merge_record(&VersionedRecordApp::encode_record("a", 1, 0)),
            None
        );
        let mut damaged = VersionedRecordApp::encode_record("a", 3, 0).to_vec();
        damaged[2] = b'9';
        assert_eq!(catalogue.merge_record(&damaged), None);
        let mut other = VersionedRecordApp::default();
        assert_eq!(other.merge_state(&catalogue.encode_state()).len(), 1);
        assert_eq!(other, catalogue);
    }
}
