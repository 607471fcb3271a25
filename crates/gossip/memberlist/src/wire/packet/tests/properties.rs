//! Properties of every message and of arbitrary bytes.

use std::net::{IpAddr, Ipv4Addr};

use proptest::prelude::*;

use super::*;
use crate::{sim::go_sidecar::validate_and_unwrap, wire::limits::RESULTS_PER_PACKET_MAX};

fn any_name() -> impl Strategy<Value = String> {
    "[a-zA-Z0-9äß. -]{1,40}"
}

fn any_addr() -> impl Strategy<Value = RawIp> {
    prop_oneof![
        any::<[u8; 4]>().prop_map(RawIp::V4),
        any::<[u8; 16]>().prop_map(RawIp::V16),
        any::<[u8; 4]>().prop_map(|v4| RawIp::V16(Ipv4Addr::from(v4).to_ipv6_mapped().octets())),
    ]
}

fn unicast() -> impl Strategy<Value = RawIp> {
    any_addr().prop_filter("unicast", |addr| {
        let ip = addr.ip();
        !ip.is_unspecified() && !ip.is_multicast() && ip != IpAddr::from([255; 4])
    })
}

fn any_bytes(max: usize) -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..=max).prop_map(Bytes::from)
}

fn any_source() -> impl Strategy<Value = Option<ReplyAddress>> {
    let source = (
        any_addr(),
        1_u16..,
        prop_oneof![Just(String::new()), any_name()],
    );
    proptest::option::of(source.prop_map(|(addr, port, node)| ReplyAddress { addr, port, node }))
}

fn any_versions() -> impl Strategy<Value = ProtocolVersions> {
    (any::<[u8; 3]>(), any::<[u8; 3]>()).prop_map(|(mut protocol, d)| {
        protocol.sort_unstable();
        let [minimum, current, maximum] = protocol.map(|version| version.max(1));
        ProtocolVersions([minimum, maximum, current, d[0], d[1], d[2]])
    })
}

fn any_message() -> impl Strategy<Value = Message> {
    let accusation = || (any_name(), 1..u32::MAX, any_name());
    prop_oneof![
        any_ping().prop_map(Message::Ping),
        any_indirect_ping().prop_map(Message::IndirectPing),
        (any::<u32>(), any_bytes(512))
            .prop_map(|(seq_no, payload)| Message::Ack(Ack { seq_no, payload })),
        accusation().prop_map(|(node, incarnation, from)| suspect_message(
            &node,
            incarnation,
            &from
        )),
        accusation().prop_map(|(node, incarnation, from)| dead_message(&node, incarnation, &from)),
        any_alive().prop_map(Message::Alive),
        any_bytes(1400).prop_map(Message::User),
        any::<u32>().prop_map(nack),
    ]
}

prop_compose! {
    fn any_ping()(seq_no: u32, node in any_name(), source in any_source()) -> Ping {
        Ping { seq_no, node, source }
    }
}

prop_compose! {
    fn any_indirect_ping()(
        ping in any_ping(), target in any_addr(), port: u16, nack: bool,
    ) -> IndirectPing {
        let Ping { seq_no, node, source } = ping;
        IndirectPing { seq_no, target, port, node, nack, source }
    }
}

prop_compose! {
    fn any_alive()(
        incarnation in 1..u32::MAX, node in any_name(), addr in unicast(), port: u16,
        meta in any_bytes(512), versions in any_versions(),
    ) -> Alive {
        Alive { incarnation, node, addr, port, meta, versions }
    }
}

proptest! {
    /// The strict reader also checks the order of keys and the forms of values.
    #[test]
    fn packets_round_trip(
        messages in proptest::collection::vec(any_message(), 1..8),
        cluster in "[a-z]{0,10}",
        compress: bool,
        crc: bool,
    ) {
        let mut builder = PacketBuilder::new();
        for message in &messages {
            prop_assert!(builder.push(&encode_message(message, &cluster)));
        }
        let datagram = builder.build_datagram(compress, crc);
        prop_assert_eq!(validate_and_unwrap(&datagram, &cluster).err(), None);
        prop_assert_eq!(decode_packet(&datagram, &cluster_name_filter(&cluster)), good(messages));
    }

    #[test]
    fn arbitrary_bytes_never_panic(datagram in proptest::collection::vec(any::<u8>(), 0..300)) {
        decode(&datagram);
    }

    /// Arbitrary bytes after every type, bare and inside each container.
    #[test]
    fn arbitrary_content_never_panics(
        type_id in prop_oneof![0_u8..=14, Just(244)],
        content in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        let message = [&[type_id][..], &content].concat();
        for datagram in [crc(&message), compound(&[&message, &message]), wrap_compressed(&message), message] {
            let packet = decode(&datagram);
            prop_assert!(packet.errors.len() <= RESULTS_PER_PACKET_MAX);
        }
    }

    /// A datagram with more messages than the cap: intact, with one damaged byte, and cut off at
    /// that byte.
    #[test]
    fn corrupted_packets_never_panic_or_exceed_the_cap(
        messages in proptest::collection::vec(any_message(), 1..5),
        // Any three of these exceed the cap, so most damage leaves enough.
        counts in proptest::collection::vec(90..=COMPOUND_PARTS_MAX, 4),
        is_compressed: bool,
        at: prop::sample::Index,
        value: u8,
    ) {
        let mut builder = PacketBuilder::new();
        for message in &messages {
            prop_assert!(builder.push(&encode_message(message, "")));
        }
        for count in counts {
            prop_assert!(builder.push(&nacks(count)));
        }
        let mut datagram = builder.build_datagram(is_compressed, false);
        let intact = decode_packet(&datagram, &cluster_name_filter(""));
        prop_assert_eq!(intact.messages.len(), MESSAGES_PER_PACKET_MAX);
        prop_assert_eq!(intact.errors, [WireError::TooManyMessages]);

        let at = at.index(datagram.len());
        datagram[at] = value;
        for damaged in [&datagram[..], &datagram[..at]] {
            let packet = decode_packet(damaged, &cluster_name_filter(""));
            prop_assert!(packet.messages.len() <= MESSAGES_PER_PACKET_MAX);
            prop_assert!(packet.messages.len() + packet.errors.len() <= RESULTS_PER_PACKET_MAX);
        }
    }
}

/// Returns a compound of this many small messages.
fn nacks(count: usize) -> Vec<u8> {
    let message = encode_message(&nack(1), "");
    compound(&vec![&message[..]; count])
}

#[test]
fn each_open_compound_can_add_an_error_beyond_the_cap() {
    let truncated = |parts: &[&[u8]]| {
        let mut bytes = compound(parts);
        bytes.pop();
        bytes
    };
    let (one, full) = (encode_message(&nack(1), ""), nacks(COMPOUND_PARTS_MAX));
    let inner = truncated(&[&one, &one, &one]);
    let middle = truncated(&[&inner, &one]);
    let packet = decode(&truncated(&[&full, &full, &middle, &one]));
    assert_eq!(packet.messages.len(), MESSAGES_PER_PACKET_MAX);
    assert_eq!(
        packet.messages.len() + packet.errors.len(),
        RESULTS_PER_PACKET_MAX
    );
}
