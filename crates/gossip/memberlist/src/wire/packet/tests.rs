//! Tests of datagrams: every rule of the containers, and the messages that the builder rejects. The
//! modules below share the helpers.

mod golden;
mod properties;
mod structures;

use super::*;
use crate::wire::{
    error::{CompressionProblem, MsgpackProblem},
    limits::NAME_BYTES_MAX,
    message::*,
    testing::*,
};
use bytes::Bytes;

fn good(messages: Vec<Message>) -> DecodedPacket {
    let errors = Vec::new();
    DecodedPacket { messages, errors }
}

fn bad(error: impl Into<WireError>) -> DecodedPacket {
    let (messages, errors) = (Vec::new(), vec![error.into()]);
    DecodedPacket { messages, errors }
}

fn decode(datagram: &[u8]) -> DecodedPacket {
    decode_packet(datagram, &cluster_name_filter("default"))
}

fn crc(message: &[u8]) -> Vec<u8> {
    [&[12], &crc32fast::hash(message).to_be_bytes()[..], message].concat()
}

#[test]
fn misplaced_message_types_are_rejected() {
    let unknown = [6, 10, 13, 14, 100, 243, 255].map(|type_id| (type_id, vec![type_id, 0x80]));
    // Only the outermost layer may be a checksum or a label, and a checksum has five bytes.
    let misplaced = [
        (244, compound(&[&[244, 1, 2, 3, 4, 5]])),
        (12, compound(&[&[12, 1, 2, 3, 4, 5]])),
        (12, compound(&[&crc(b"\x08hi")])),
        (12, crc(&crc(b"\x08hi"))),
        (12, vec![12, 1, 2, 3]),
    ];
    for (type_id, datagram) in unknown.into_iter().chain(misplaced) {
        assert_eq!(decode(&datagram), bad(WireError::UnknownType { type_id }));
    }
}

#[test]
fn checksums_are_checked_when_present() {
    let mut datagram = crc(b"\x08hi");
    assert_eq!(decode(&datagram), good(vec![user_message(b"hi")]));
    datagram[6] ^= 1;
    let [declared, computed] = [&b"\x08hi"[..], &datagram[5..]].map(crc32fast::hash);
    let mismatch = FramingProblem::CrcMismatch { declared, computed };
    assert_eq!(decode(&datagram), bad(mismatch));
    assert_eq!(decode(&crc(b"")), bad(FramingProblem::CrcEmpty));
    assert_eq!(decode(b""), bad(FramingProblem::Empty));
}

#[test]
fn compounds_of_any_count_are_read() {
    for count in [0, 1, 2, 127, 128, 255] {
        let parts: Vec<_> = (0..count).map(|index| vec![8, index as u8]).collect();
        let parts: Vec<_> = parts.iter().map(Vec::as_slice).collect();
        let expected: Vec<_> = parts.iter().map(|part| user_message(&part[1..])).collect();
        let mut datagram = compound(&parts);
        assert_eq!(decode(&datagram), good(expected.clone()), "{count} parts");
        datagram.extend_from_slice(b"trailing");
        assert_eq!(decode(&datagram), good(expected), "{count} parts");
    }
}

#[test]
fn truncated_compound_keeps_its_complete_parts() {
    let whole = compound(&[b"\x08one", b"\x08two", b"\x08three"]);
    let packet = decode(&whole[..whole.len() - 7]);
    assert_eq!(packet.messages, [user_message(b"one")]);
    let (lost, missing) = (2, 1);
    assert_eq!(
        packet.errors,
        [WireError::CompoundTruncated { lost, missing }]
    );
    for (datagram, parts, expected, actual) in
        [(&b"\x07"[..], 0, 1, 0), (b"\x07\x02\x00\x01\x00", 2, 5, 4)]
    {
        let error = WireError::CompoundTable {
            parts,
            expected,
            actual,
        };
        assert_eq!(decode(datagram), bad(error));
    }
}

#[test]
fn invalid_part_does_not_affect_the_others() {
    let too_deep = compound(&[&compound(&[&compound(&[b"\x08x"])])]);
    for (part, reason) in [
        (&b""[..], "message without any byte"),
        (b"\x63", "type 99 is unknown"),
        (b"\x07\x02\x00\x01", "its length table needs 5"),
        (b"\x07\x01\x00\x09\x08", "1 parts lost"),
        (b"\x09\x81\xa3Buf\xa0", "without an end code"),
        (&too_deep, "more than 3 containers"),
        (b"\x00\xc1", "ping: marker c1"),
        (b"\x00\x81\xa4Node\xa1\n", "ping.Node is"),
        (&golden_bytes("suspect-without-cluster"), "another cluster"),
    ] {
        let packet = decode(&compound(&[b"\x08one", part, b"\x08two"]));
        assert_eq!(
            packet.messages,
            [user_message(b"one"), user_message(b"two")]
        );
        assert_eq!(packet.errors.len(), 1, "{packet:?}");
        assert!(packet.errors[0].to_string().contains(reason), "{packet:?}");
    }
}

#[test]
fn nesting_allows_three_containers_and_one_compression() {
    let message = b"\x08hi";
    let wrap = |inner: &[u8]| compound(&[inner]);
    let three = wrap_compressed(&wrap(&wrap(message)));
    for allowed in [&three, &crc(&three), &wrap(&wrap(&wrap(message)))] {
        assert_eq!(decode(allowed), good(vec![user_message(b"hi")]));
    }
    let once = wrap_compressed(message);
    for too_deep in [
        wrap(&three),
        wrap_compressed(&once),
        wrap_compressed(&wrap(&once)),
    ] {
        assert_eq!(decode(&too_deep), bad(WireError::Nesting));
    }
    // Containers side by side are not nested.
    let twice = compound(&[&once, &once]);
    assert_eq!(
        decode(&twice),
        good(vec![user_message(b"hi"), user_message(b"hi")])
    );
}

#[test]
fn compression_must_be_lzw_and_whole() {
    use CompressionProblem::{Algorithm, InvalidCode, NoEnd};
    for (algorithm, data, problem) in [
        (&b"\x01"[..], &b"\xa1x"[..], Algorithm(1)),
        (b"\x00", b"\xc0", NoEnd),
        (b"", b"\xa4\x00\x05\x02\x02", InvalidCode),
    ] {
        let datagram = message_with_fields(9, &[("Algo", algorithm), ("Buf", data)]);
        assert_eq!(decode(&datagram), bad(WireError::Compression(problem)));
    }
    let whole = wrap_compressed(b"\x08hello");
    assert_eq!(decode(&whole), good(vec![user_message(b"hello")]));
    let (structure, problem) = ("compress", MsgpackProblem::Truncated);
    let truncated = WireError::Msgpack { structure, problem };
    assert_eq!(decode(&whole[..whole.len() - 1]), bad(truncated));
}

#[test]
fn inflated_bytes_are_capped_for_the_whole_datagram() {
    let content = vec![8; DECOMPRESSED_PACKET_BYTES_MAX];
    assert_eq!(
        decode(&wrap_compressed(&content)),
        good(vec![user_message(&content[1..])])
    );
    let too_large = |max| WireError::Compression(CompressionProblem::TooLarge { max });
    let longer = wrap_compressed(&[&content[..], b"x"].concat());
    assert_eq!(decode(&longer), bad(too_large(content.len())));
    // A bomb after a valid part does not affect that part.
    let half = wrap_compressed(&content[..content.len() / 2]);
    let packet = decode(&compound(&[&half, &half, &half, b"\x08hi"]));
    assert_eq!(packet.messages.len(), 3);
    assert_eq!(packet.messages[2], user_message(b"hi"));
    assert_eq!(packet.errors, [too_large(0)]);
}

#[test]
fn messages_of_one_datagram_are_capped() {
    let many = compound(&[&b"\x08"[..]; 200]);
    let packet = decode(&compound(&[&many, &many, &many]));
    assert_eq!(packet.messages.len(), MESSAGES_PER_PACKET_MAX);
    assert_eq!(packet.errors, [WireError::TooManyMessages]);
    // Invalid messages count as well.
    let empty = compound(&[&b""[..]; 255]);
    let packet = decode(&compound(&[&empty, &empty]));
    assert_eq!(packet.errors.len(), MESSAGES_PER_PACKET_MAX + 1);
    // Nested containers share the limit.
    let full = compound(&[&b"\x08x"[..]; 255]);
    let hollow = compound(&[&[7, 0][..]; 255]);
    let truncated = &full[..full.len() - 1];
    for (inner, expected) in [
        (&full[..], (255, 1)),
        (truncated, (254, 2)),
        (&hollow, (0, 0)),
    ] {
        let packet = decode(&compound(&[inner; 60]));
        assert_eq!((packet.messages.len(), packet.errors.len()), expected);
    }
    // A table of lengths that are all too long, cut off at each byte.
    let table = [&[7, 255][..], &[0xff; 510]].concat();
    for length in 0..=table.len() {
        let cut = decode(&table[..length]);
        assert_eq!((cut.messages.len(), cut.errors.len()), (0, 1), "{length}");
    }
}

#[test]
fn builder_rejects_messages_that_peers_misread() {
    let mut builder = PacketBuilder::new();
    assert!(builder.is_empty() && builder.size_bytes() == 0);
    assert!(!builder.push(b""));
    assert!(!builder.push(&vec![8; COMPOUND_PART_BYTES_MAX + 1]));
    assert!(builder.is_empty());
    for count in 1..=COMPOUND_PARTS_MAX {
        assert!(builder.push(b"\x08hi"));
        assert_eq!(builder.len(), count);
        let bytes = if count == 1 { 3 } else { 2 + 5 * count };
        assert_eq!(builder.size_bytes(), bytes);
        assert_eq!(builder.clone().build_datagram(false, false).len(), bytes);
    }
    assert!(!builder.push(b"\x08hi"));
    assert_eq!(
        decode(&builder.build_datagram(true, true)).messages.len(),
        COMPOUND_PARTS_MAX
    );
    assert_eq!(PacketBuilder::new().build_datagram(true, true), b"");
}

#[test]
fn builder_compresses_only_if_shorter() {
    let packet = |message: &[u8], compress| {
        let mut builder = PacketBuilder::new();
        assert!(builder.push(message));
        builder.build_datagram(compress, false)
    };
    assert_eq!(packet(b"\x08hi", true), b"\x08hi");
    let long = vec![8; 200];
    assert_eq!(packet(&long, false), long);
    let compressed = packet(&long, true);
    assert!(compressed[0] == 9 && compressed.len() < 200);
    assert_eq!(decode(&compressed), good(vec![user_message(&long[1..])]));
    // A message that would keep its length is not compressed.
    let even = (1..200)
        .map(|length| vec![8; length])
        .find(|m| wrap_compressed(m).len() == m.len());
    assert_eq!(packet(&even.clone().unwrap(), true), even.unwrap());
}

#[test]
#[cfg(debug_assertions)]
fn messages_that_harm_go_peers_are_not_written() {
    encode_message(&dead_message("n", u32::MAX, "n"), "");
    for message in [
        dead_message("n", u32::MAX, "f"),
        Message::Alive(alive_for_numbered_node(2, 0)),
    ] {
        assert!(std::panic::catch_unwind(|| encode_message(&message, "")).is_err());
    }
}
