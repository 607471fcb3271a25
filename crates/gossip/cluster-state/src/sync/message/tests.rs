use proptest::prelude::*;

use super::{
    MemberTableComparison::{Differ, Same},
    *,
};
use crate::sync::{anti_entropy::build_route_ack_request, short_status_message::StatusUpdate};

fn head() -> MessageHeader {
    MessageHeader {
        from: "h0".to_owned(),
        clock: Timestamp::EPOCH,
    }
}

#[test]
fn messages_of_other_programs_are_not_decoded() {
    for kind in 0..=16_u8 {
        assert!(
            !Message::starts_with_magic_byte(&[kind, b'R']),
            "a message of Serf"
        );
    }
    assert!(!Message::starts_with_magic_byte(b"{\"Servers\":{}}"));
    let same = Message::Same { members: Same };
    assert!(Message::starts_with_magic_byte(&same.encode(&head())));
}

#[test]
fn malformed_messages_are_rejected() {
    let digest = Box::new(Digest::default());
    let good = Message::Digest {
        members: Same,
        digest,
    };
    let good = good.encode(&head());
    assert!(Message::decode(&good).is_ok());
    let same = Message::Same { members: Differ };
    let same = same.encode(&head());
    for end in 0..same.len() {
        assert!(Message::decode(&same.slice(..end)).is_err(), "{end}");
    }
    let head = &same[2..same.len() - 1];
    let body = &good[same.len() - 1..];
    for (kind, body) in [
        (b'X', &b""[..]),
        (b'R', b"1234567"),
        (b'R', b"123456789"),
        (b'R', b"12345678abcdefghi"),
        (b'S', b""),
        (b'S', b"\x03"),
        (b'S', b"\x00."),
        (b'O', b"short"),
        (b'D', &body[..body.len() - 1]),
        (b'D', &[body, b"."].concat()),
        (b'D', &[b"\x03", &body[1..]].concat()),
        (b'H', b"123456789012345"),
        (b'W', b"1234567"),
    ] {
        let bad = Bytes::from([&[MAGIC_BYTE, kind], head, body].concat());
        assert!(Message::decode(&bad).is_err(), "{bad:?}");
    }
    for bad in [&b"{}"[..], b"\xd1A\x02\xff\xff12345678[]", b"\xd1A\xffh0"] {
        assert!(Message::decode(&Bytes::from_static(bad)).is_err());
    }
}

#[test]
fn clocks_are_encoded_to_the_microsecond() {
    for text in [
        "-009999-01-02T03:04:05Z",
        "1969-12-31T23:59:59.999999Z",
        "2026-02-03T09:15:27.000001Z",
        "9999-12-30T00:00:00Z",
    ] {
        let clock = text.parse().expect("a time");
        let from = "h0".to_owned();
        let head = MessageHeader { from, clock };
        let root = Message::Root {
            records: 7,
            members: None,
        };
        let read = Message::decode(&root.encode(&head));
        assert_eq!(read.ok(), Some((head, root)));
    }
}

#[test]
fn clocks_beyond_the_calendar_round_trip() {
    for micros in [i64::MIN, i64::MAX] {
        let bytes = [&[MAGIC_BYTE, b'S', 0][..], &micros.to_le_bytes(), &[0]].concat();
        let (head, message) = Message::decode(&bytes.into()).expect("well formed");
        let again = Message::decode(&message.encode(&head));
        assert_eq!(again, Ok((head, message)));
    }
}

proptest! {
    /// Each input is decoded or rejected, and a decoded message survives a round trip.
    #[test]
    fn arbitrary_bytes_never_panic(
        kind in prop::sample::select(b"RSDOAHWCKUXGP".to_vec()),
        body in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let bytes = Bytes::from([&[MAGIC_BYTE, kind], &body[..]].concat());
        if let Ok((head, message)) = Message::decode(&bytes) {
            let again = message.encode(&head);
            prop_assert_eq!(Message::decode(&again).ok(), Some((head, message)));
        }
        if let Some(update) = StatusUpdate::decode(&bytes) {
            prop_assert!(StatusUpdate::is_status_update(&bytes));
            prop_assert!(!update.hostname.is_empty() && !update.id.is_empty());
        }
    }
}

#[test]
fn confirmation_request_encoding_is_stable() {
    let head = MessageHeader {
        from: "a".into(),
        clock: Timestamp::EPOCH,
    };
    for (is_routed, kind, flag) in [
        (None, b'C', &[][..]),
        (Some(false), b'V', &[0]),
        (Some(true), b'V', &[1]),
    ] {
        let message = build_route_ack_request(7, is_routed, &[]);
        let expected = [
            &[MAGIC_BYTE, kind, 1, b'a'][..],
            &[0; 8],
            &7_u64.to_le_bytes(),
            flag,
            b"[]",
        ];
        let bytes = message.encode(&head);
        assert_eq!(bytes, expected.concat());
        assert_eq!(Message::decode(&bytes), Ok((head.clone(), message)));
    }
}

#[test]
fn messages_of_detached_hosts_survive_encoding_and_reject_truncation() {
    let head = MessageHeader {
        from: "laptop".to_owned(),
        clock: Timestamp::EPOCH,
    };
    let position = ChangeFeedPosition {
        root: 1,
        version: 2,
        members: 3,
        keys: 4,
    };
    let follow = Message::Follow {
        position,
        host_key: Bytes::new(),
    };
    let news = Message::FeedUpdate {
        position,
        is_full_catalog: true,
        records: Bytes::new(),
    };
    for message in [follow, news] {
        let bytes = message.encode(&head);
        assert!(Message::decode(&bytes.slice(..bytes.len() - 1)).is_err());
        assert_eq!(Message::decode(&bytes), Ok((head.clone(), message)));
    }
}

#[test]
fn pages_survive_encoding_and_reject_truncation() {
    let start = PageStart {
        host: "h1".to_owned(),
        id: "é".repeat(512),
    };
    let page = |is_first, next| Message::Page {
        is_first,
        instances: 7,
        next,
        records: Bytes::new(),
    };
    for message in [
        Message::WantPage(PageRequest {
            start: start.clone(),
            bytes: 5,
            instances_min: 6,
        }),
        page(true, Some(start)),
        page(false, None),
    ] {
        let bytes = message.encode(&head());
        assert!(Message::decode(&bytes.slice(..bytes.len() - 1)).is_err());
        assert_eq!(Message::decode(&bytes), Ok((head(), message)));
    }
}
