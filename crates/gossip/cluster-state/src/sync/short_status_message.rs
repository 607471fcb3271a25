//! Status update: short form of a record for agents that hold it already, if only its status and
//! timestamp have changed. Most changes are of this kind, and the update has a tenth of the size of
//! a whole record.
//!
//! | bytes | content |
//! | --- | --- |
//! | 2 | `d1 55` |
//! | 8 | timestamp, nanoseconds since 1970, little-endian |
//! | 1 | status, as in JSON |
//! | 4 | low half of the hash of all other fields ([`catalog::content_hash`]), little-endian |
//! | 1 + n | length and name of the host |
//! | rest | ID of the instance |
//!
//! A receiver without a record of this hash cannot apply the update, and knows that it has missed a
//! message, or that the message is late: a record that is too large for a datagram travels in a
//! stream.

use std::collections::VecDeque;

use bytes::Bytes;
use catalog::{InstanceRecord, Status, Timestamp, content_hash};

use super::message::MAGIC_BYTE;

const KIND_STATUS_UPDATE: u8 = b'U';
const FIXED_HEADER_BYTES: usize = 16;
/// Maximum number of updates buffered until their records arrive. Beyond that, the oldest is
/// dropped.
const BUFFERED_UPDATES_MAX: usize = 64;

/// Compact message that changes only the status and timestamp of a record that the receiver already
/// has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusUpdate {
    /// Host of the instance.
    pub hostname: String,
    /// ID of the instance.
    pub id: String,
    /// New status.
    pub status: Status,
    /// New timestamp.
    pub updated: Timestamp,
    content: u32,
}

/// Updates that have arrived before their records, the oldest first.
#[derive(Debug, Default)]
pub struct BufferedStatusUpdates(VecDeque<StatusUpdate>);

impl BufferedStatusUpdates {
    /// Keeps an update until its record arrives.
    pub fn buffer_update(&mut self, update: StatusUpdate) {
        if self.0.len() == BUFFERED_UPDATES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(update);
    }

    /// Applies the newest buffered update for this record, if there is one, and returns the result.
    pub fn apply_newest_to(&self, record: &InstanceRecord) -> Option<InstanceRecord> {
        let is_newer = |update: &&StatusUpdate| {
            update.hostname == record.hostname
                && update.id == record.id
                && update.updated > record.updated
        };
        let newest = self
            .0
            .iter()
            .filter(is_newer)
            .max_by_key(|update| update.updated)?;
        newest.applied_to(record)
    }
}

impl StatusUpdate {
    /// Whether `bytes` begin like a status update.
    pub fn is_status_update(bytes: &[u8]) -> bool {
        bytes.starts_with(&[MAGIC_BYTE, KIND_STATUS_UPDATE])
    }

    /// Encodes the status and the timestamp of this record. Returns `None` if the timestamp or the
    /// name of the host does not fit.
    pub fn encode(record: &InstanceRecord) -> Option<Bytes> {
        let updated = i64::try_from(record.updated.as_unix_nanos()).ok()?;
        let host = record.hostname.as_bytes();
        let mut out = Vec::with_capacity(FIXED_HEADER_BYTES + host.len() + record.id.len());
        out.extend([MAGIC_BYTE, KIND_STATUS_UPDATE]);
        out.extend(updated.to_le_bytes());
        out.push(record.status.to_wire_number());
        out.extend(short_content_hash(record).to_le_bytes());
        out.push(u8::try_from(host.len()).ok()?);
        out.extend(host);
        out.extend(record.id.as_bytes());
        Some(out.into())
    }

    /// Decodes an update. Returns `None` if it is truncated, or if a name is empty or not UTF-8.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = bytes.strip_prefix(&[MAGIC_BYTE, KIND_STATUS_UPDATE])?;
        let (updated, rest) = rest.split_first_chunk()?;
        let (&status, rest) = rest.split_first()?;
        let (content, rest) = rest.split_first_chunk()?;
        let (&length, rest) = rest.split_first()?;
        let (host, id) = rest.split_at_checked(length.into())?;
        let text = |bytes: &[u8]| {
            let text = std::str::from_utf8(bytes).ok()?;
            (!text.is_empty()).then(|| text.to_owned())
        };
        Some(Self {
            hostname: text(host)?,
            id: text(id)?,
            status: Status::from_wire(status.into()),
            updated: Timestamp::from_unix_nanos(i64::from_le_bytes(*updated).into()),
            content: u32::from_le_bytes(*content),
        })
    }

    /// Returns `stored` with this update's status and timestamp. Returns `None` if the other fields
    /// of `stored` do not match the hash in the update.
    pub fn applied_to(&self, stored: &InstanceRecord) -> Option<InstanceRecord> {
        (short_content_hash(stored) == self.content).then(|| InstanceRecord {
            status: self.status,
            updated: self.updated,
            ..stored.clone()
        })
    }
}

fn short_content_hash(record: &InstanceRecord) -> u32 {
    // Keep the low 32 bits.
    content_hash(record) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_cluster::service;

    #[test]
    fn update_applies_only_to_the_same_content() {
        let stored = service("a", "1", 1, Status::Alive);
        let news = service("a", "1", 2, Status::Unhealthy);
        let bytes = StatusUpdate::encode(&news).expect("stamp in range");
        assert_eq!(bytes.len(), FIXED_HEADER_BYTES + 2);
        assert!(StatusUpdate::is_status_update(&bytes));
        let update = StatusUpdate::decode(&bytes).expect("valid update");
        assert_eq!(update.applied_to(&stored), Some(news));
        let other = InstanceRecord {
            image: "web:2".into(),
            ..stored
        };
        assert_eq!(update.applied_to(&other), None);
    }

    #[test]
    fn truncated_update_is_rejected() {
        let news = service("host", "1", 2, Status::Draining);
        let bytes = StatusUpdate::encode(&news).expect("stamp in range");
        for length in 0..bytes.len() {
            assert_eq!(StatusUpdate::decode(&bytes[..length]), None, "{length}");
        }
        let no_text = [&bytes[..bytes.len() - 1], &[0xff]].concat();
        assert_eq!(StatusUpdate::decode(&no_text), None);
    }

    #[test]
    fn stamp_out_of_range_has_no_short_form() {
        let mut news = service("host", "1", 2, Status::Alive);
        news.updated = Timestamp::from_unix_nanos(i128::from(i64::MAX) + 1);
        assert_eq!(StatusUpdate::encode(&news), None);
    }
}
