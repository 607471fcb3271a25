//! Property tests with arbitrary input from the network: nothing panics, no answer is too long, and
//! every answer can be parsed.

use proptest::prelude::*;

use super::*;

/// Names that exist in the zone, almost exist, and do not exist.
fn names() -> impl Strategy<Value = Name> {
    let existing = "(service|instances|_tcp|_udp|web|_WEB|_10080|10-0-0-1|sidecar)";
    let existing = existing.prop_map(String::into_bytes);
    let label = prop_oneof![3 => existing, 1 => prop::collection::vec(any::<u8>(), 1..63)];
    let below = ["service.sidecar", "sidecar.local", "sidecar", ""];
    let below = prop::sample::select(below.to_vec());
    (prop::collection::vec(label, 0..4), below).prop_map(|(mut labels, below)| {
        let below = below.split('.').filter(|label| !label.is_empty());
        labels.extend(below.map(|label| label.as_bytes().to_vec()));
        Name::from_labels(labels.iter().map(Vec::as_slice)).unwrap()
    })
}

/// A valid question with mutations: bytes replaced, and the end cut off or extended.
fn corrupted() -> impl Strategy<Value = Vec<u8>> {
    let kinds = prop::sample::select(vec![1_u16, 2, 6, 12, 28, 33, 41, 250, 251, 252, 255, 999]);
    let payload = prop::option::of(any::<u16>());
    let changes = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4);
    let end = prop::collection::vec(any::<u8>(), 0..40);
    let cut = any::<prop::sample::Index>();
    let parts = (names(), kinds, payload, changes, end, cut);
    parts.prop_map(|(name, kind, payload, changes, end, cut)| {
        let message = question_of(name, RecordType::from(kind));
        let message = match payload {
            Some(payload) => with_edns(message, payload),
            None => message,
        };
        let mut bytes = message.to_vec().unwrap();
        for (place, byte) in changes {
            let place = place.index(bytes.len());
            bytes[place] = byte;
        }
        if end.len() % 4 == 1 {
            bytes.truncate(cut.index(bytes.len()));
        } else if end.len() % 4 == 2 {
            bytes.extend(end);
        }
        bytes
    })
}

fn check(zone: &Zone, bytes: &[u8], rotation: usize) -> Result<(), TestCaseError> {
    for transport in [
        QueryTransport::Datagram,
        QueryTransport::RateLimited,
        QueryTransport::Stream,
    ] {
        let mut out = Vec::new();
        let Some(answered) = answer_query(bytes, transport, zone, rotation, &mut out) else {
            prop_assert!(bytes.len() < 12 || bytes[2] & 0x80 != 0);
            continue;
        };
        let read = Message::from_vec(&out);
        prop_assert!(read.is_ok(), "{transport:?} {read:?}: {out:?}");
        let read = read.unwrap();
        prop_assert_eq!(&out[..2], &bytes[..2]);
        prop_assert_eq!(read.metadata.message_type, MessageType::Response);
        prop_assert_eq!(read.metadata.truncation, answered.truncated);
        let longest = match (transport, &read.edns) {
            (QueryTransport::Stream, _) => usize::from(u16::MAX),
            (_, None) => 512,
            (_, Some(_)) => usize::from(UDP_RESPONSE_BYTES_MAX),
        };
        prop_assert!(out.len() <= longest);
        if transport == QueryTransport::RateLimited {
            prop_assert!(out.len() <= bytes.len().max(23 + 255 + 4) && read.answers.is_empty());
        }
    }
    Ok(())
}

proptest! {
    // Set PROPTEST_CASES=100000 for a longer run.
    #![proptest_config(ProptestConfig::with_cases(4 * ProptestConfig::default().cases))]

    #[test]
    fn corrupted_queries_get_valid_responses(bytes in corrupted(), rotation: usize) {
        thread_local!(static ZONE: Zone = sample_zone());
        ZONE.with(|zone| check(zone, &bytes, rotation))?;
    }

    #[test]
    fn random_bytes_get_a_valid_response_or_none(bytes in prop::collection::vec(any::<u8>(), 0..600), rotation: usize) {
        thread_local!(static ZONE: Zone = sample_zone());
        ZONE.with(|zone| check(zone, &bytes, rotation))?;
    }

    #[test]
    fn arbitrary_service_names_are_served(names in prop::collection::vec("(xn--)?.{0,70}", 1..4)) {
        let ports = [("tcp", 10080, 80), ("udp", 0, 53)];
        let records: Vec<InstanceRecord> = names
            .iter()
            .map(|name| instance(name, name, "10.0.0.1", &ports))
            .collect();
        let zone = zone(&records);
        for name in names.iter().filter_map(|name| crate::names::to_dns_label(name)) {
            let name = format!("_{name}").into_bytes();
            let labels: [&[u8]; 4] = [&name, b"_udp", b"service", b"sidecar"];
            let question = question_of(Name::from_labels(labels).unwrap(), SRV);
            let (answer, _) = ask_by(QueryTransport::Datagram, &zone, &question, 0);
            prop_assert_eq!(answer.answers.len(), 1);
        }
    }
}
