//! Tests with the gossip of released versions, from `tests/vectors/released`. Agents of all
//! versions work in one cluster, so this one has to read each message, and to write it as its
//! sender did.

use bytes::Bytes;
use catalog::{InstanceRecord, json};
use data_encoding::HEXLOWER;
use sys::release_fixtures;

use crate::{
    member_meta::MemberMeta,
    sync::{message::Message, short_status_message::StatusUpdate},
};

/// Returns the payloads of one kind. Those that are not JSON were recorded in hexadecimal.
fn recorded(kind: &str) -> Vec<Bytes> {
    let payload = |text: String| match text.starts_with('{') {
        true => Bytes::from(text),
        false => HEXLOWER.decode(text.as_bytes()).unwrap().into(),
    };
    release_fixtures::recorded_gossip_messages(kind)
        .into_iter()
        .map(payload)
        .collect()
}

fn records() -> Vec<InstanceRecord> {
    let decode = |payload: &Bytes| json::decode_record(payload).unwrap();
    recorded("record").iter().map(decode).collect()
}

#[test]
fn records_are_relayed_unchanged() {
    for (payload, record) in recorded("record").iter().zip(records()) {
        assert_eq!(
            json::encode_record(&record),
            str::from_utf8(payload).unwrap()
        );
    }
}

#[test]
fn status_updates_apply_to_their_records() {
    let records = records();
    for payload in recorded("update") {
        let update = StatusUpdate::decode(&payload).unwrap();
        let updated = records.iter().find_map(|record| update.applied_to(record));
        assert_eq!(
            updated.as_ref().and_then(StatusUpdate::encode),
            Some(payload)
        );
    }
}

#[test]
fn messages_of_exchanges_are_read_and_written() {
    for payload in recorded("exchange") {
        let (head, message) = Message::decode(&payload).unwrap();
        assert_eq!(message.encode(&head), payload, "{message:?}");
    }
}

#[test]
fn metadata_is_read_and_written_byte_for_byte() {
    for payload in recorded("metadata") {
        let meta = MemberMeta::parse(&payload);
        assert!(!meta.is_outdated());
        assert!(meta.level <= MemberMeta::new("").level);
        assert_eq!(meta.encode().unwrap(), payload);
    }
}
