//! Tests of reading structures: as leniently as Go, then validated.

use super::*;

/// Decodes an announcement with one field replaced or, by an empty value, omitted.
fn alive_with(key: &str, value: &[u8]) -> DecodedPacket {
    decode_packet(
        &[vec![4], node_map_overriding_field(key, value)].concat(),
        &cluster_name_filter(""),
    )
}

/// Returns the only error of a packet without messages.
#[track_caller]
fn error_of(packet: DecodedPacket) -> String {
    match (&packet.messages[..], &packet.errors[..]) {
        ([], [error]) => error.to_string(),
        _ => panic!("{packet:?}"),
    }
}

#[test]
fn integers_of_any_width_are_accepted_if_they_fit() {
    let expected = alive_with("Port", b"\x07");
    assert!(matches!(&expected.messages[0], Message::Alive(alive) if alive.port == 7));
    for (signed, unsigned, width) in [
        (0xd0, 0xcc, 1),
        (0xd1, 0xcd, 2),
        (0xd2, 0xce, 4),
        (0xd3, 0xcf, 8),
    ] {
        for marker in [signed, unsigned] {
            let value = [&[marker], &7_u64.to_be_bytes()[8 - width..]].concat();
            assert_eq!(alive_with("Port", &value), expected, "{value:02x?}");
        }
    }
    for (value, description) in [
        (&b"\xff"[..], "-1"),
        (b"\xd1\xff\xff", "-1"),
        (b"\xce\x00\x01\x00\x00", "65536"),
        (b"\xca\x40\xe0\x00\x00", "a float"),
        (b"\xa17", "\"7\""),
        (b"\xc3", "true"),
        (b"\x90", "an array"),
    ] {
        let expected = format!("alive: field Port is {description}, expected u16");
        assert_eq!(error_of(alive_with("Port", value)), expected);
    }
}

/// Lenient rules: input that both generations of Go's library accept.
#[test]
fn structures_are_read_as_leniently_as_in_go() {
    for (rule, bytes) in [
        ("any order", &b"\x82\xa5SeqNo\x07\xa4Node\xa1b"[..]),
        (
            "unknown key",
            b"\x83\xa2Zz\x81\x01\x92\x01\xc0\xa5SeqNo\x07\xa4Node\xa1b",
        ),
        ("last wins", b"\x83\xa5SeqNo\x09\xa5SeqNo\x07\xa4Node\xa1b"),
        ("case", b"\x83\xa5SeqNo\x07\xa5seqno\xa1x\xa4Node\xa1b"),
        ("str8", b"\x82\xa5SeqNo\x07\xa4Node\xd9\x01b"),
        ("bin8", b"\x82\xa5SeqNo\x07\xc4\x04Node\xc4\x01b"),
        ("map16", b"\xde\x00\x02\xa5SeqNo\x07\xa4Node\xa1b"),
        ("trailing bytes", b"\x82\xa5SeqNo\x07\xa4Node\xa1btail"),
    ] {
        let packet = decode(&[&[0], bytes].concat());
        assert_eq!(packet, good(vec![ping(7, "b")]), "{rule}");
    }
    // A missing or nil field is zero.
    for datagram in [
        &b"\x00\x81\xa1X\x01"[..],
        b"\x00\x82\xa4Node\xc0\xa5SeqNo\xc0",
    ] {
        assert_eq!(decode(datagram), good(vec![ping(0, "")]));
    }
    // Booleans are also accepted as numbers.
    let target = msgpack_string(&[1, 2, 3, 4]);
    for (value, nack) in [
        (0xc2, false),
        (0xc3, true),
        (0, false),
        (1, true),
        (0xc0, false),
    ] {
        let fields = [
            ("Nack", &[value][..]),
            ("Node", b"\xa1n"),
            ("Target", &target),
        ];
        let packet = decode(&message_with_fields(1, &fields));
        assert!(matches!(&packet.messages[0], Message::IndirectPing(relay) if relay.nack == nack));
    }
}

/// Strict rules. Those of the format itself are tested in `msgpack`.
#[test]
fn structures_of_another_shape_are_refused() {
    for (bytes, problem) in [
        (&b"\x92\x07\xa6node-b"[..], "marker 92, expected a map"),
        (b"", "input ends inside a value"),
        (b"\x81\xa4Node\xa2\xff\xfe", "field Node is \"\u{fffd}"),
        (b"\x81\xa4Node\x05", "field Node is 5, expected a string"),
        (b"\x81\xa5SeqNo\xa15", "field SeqNo is \"5\", expected u32"),
        (
            b"\x81\xaaSourceAddr\x91\x01",
            "field SourceAddr is an array",
        ),
    ] {
        let error = error_of(decode(&[&[0], bytes].concat()));
        assert!(error.starts_with(&format!("ping: {problem}")), "{error}");
    }
}

#[test]
fn fields_are_checked() {
    let v6 = |addr: &str| msgpack_string(&addr.parse::<std::net::Ipv6Addr>().unwrap().octets());
    for (field, value) in [
        ("Addr", &b""[..]),
        ("Addr", b"\xc0"),
        ("Addr", b"\xa3\x0a\x00\x00"),
        ("Addr", b"\xa4\x00\x00\x00\x00"),
        ("Addr", b"\xa4\xff\xff\xff\xff"),
        ("Addr", b"\xa4\xe0\x00\x00\x01"),
        ("Addr", &v6("::")),
        ("Addr", &v6("::ffff:0.0.0.0")),
        ("Addr", &v6("ff02::1")),
        ("Incarnation", b"\x00"),
        ("Incarnation", b""),
        ("Meta", &msgpack_string(&[0; 513])),
        ("Node", b"\xa0"),
        ("Node", b""),
        ("Node", &msgpack_string(&[b'n'; 256])),
        ("Node", b"\xa3a\nb"),
        ("Node", b"\xa3a\x1bb"),
        ("Vsn", b""),
        ("Vsn", b"\xa5\x01\x05\x02\x00\x00"),
        ("Vsn", b"\xa6\x00\x05\x02\x00\x00\x00"),
        ("Vsn", b"\xa6\x03\x05\x02\x00\x00\x00"),
        ("Vsn", b"\xa6\x01\x02\x03\x00\x00\x00"),
    ] {
        let error = error_of(alive_with(field, value));
        assert!(error.starts_with(&format!("alive.{field} is")), "{error}");
    }
    for (field, value) in [
        ("Port", &b""[..]),
        ("Meta", &msgpack_string(&[0; 512])),
        ("Node", &msgpack_string(&[b'n'; NAME_BYTES_MAX])),
        ("Vsn", b"\xa7\x01\x05\x02\x00\x00\x00\x09"),
        ("Addr", &v6("2001:db8::1")),
    ] {
        let packet = alive_with(field, value);
        assert_eq!(packet.messages.len(), 1, "{field} {value:02x?}: {packet:?}");
    }
}

#[test]
fn names_in_every_message_are_checked() {
    let long = msgpack_string(&[b'n'; 256]);
    for (type_id, field, value) in [
        (0, "Node", &long[..]),
        (0, "SourceNode", &long),
        (1, "Node", b"\xc0"),
        (1, "Target", b"\xc0"),
        (1, "Target", b"\xa2\x01\x02"),
        (2, "Payload", &msgpack_string(&[0; 513])),
        (3, "Node", b"\xc0"),
        (3, "From", &long),
        (5, "Node", b"\xc0"),
        (5, "From", b"\xa1\x07"),
    ] {
        // The last value of a key counts.
        let fields = [
            ("Node", &b"\xa1n"[..]),
            ("Target", b"\xa4abcd"),
            (field, value),
        ];
        let error = error_of(decode_packet(
            &message_with_fields(type_id, &fields),
            &cluster_name_filter(""),
        ));
        assert!(error.contains(&format!(".{field} is")), "{error}");
    }
}

#[test]
fn incomplete_source_is_ignored() {
    for (addr, port, source) in [
        (&b"\xc0"[..], 7, None),
        (b"\xa3\x01\x02\x03", 7, None),
        (b"\xa4\x01\x02\x03\x04", 0, None),
        (
            b"\xa4\x01\x02\x03\x04",
            7,
            reply_address(([1, 2, 3, 4], 7).into(), ""),
        ),
    ] {
        let packet = decode(&message_with_fields(
            0,
            &[("SourceAddr", addr), ("SourcePort", &[port])],
        ));
        assert!(matches!(&packet.messages[0], Message::Ping(ping) if ping.source == source));
    }
}

#[test]
fn cluster_names_are_compared_byte_for_byte() {
    let message = |name: Option<&str>| match name {
        Some(name) => encode_message(&Message::Alive(alive_for_numbered_node(2, 1)), name),
        None => [vec![4], node_map_overriding_field("", b"")].concat(),
    };
    for (name, filter, accepted) in [
        (Some("lab"), cluster_name_filter("lab"), true),
        (Some("lab"), cluster_name_filter("Lab"), false),
        (Some("lab\0"), cluster_name_filter("lab"), false),
        (Some("lab "), cluster_name_filter("lab"), false),
        (Some("la"), cluster_name_filter("lab"), false),
        (Some("lab"), cluster_name_filter(""), false),
        (Some(""), cluster_name_filter("lab"), false),
        (Some(""), cluster_name_filter(""), true),
        (None, cluster_name_filter("lab"), false),
        (None, cluster_name_filter(""), true),
        (None, lenient_cluster_name_filter("lab"), true),
        (Some("lab"), lenient_cluster_name_filter("lab"), true),
        (Some("other"), lenient_cluster_name_filter("lab"), false),
        (Some(""), lenient_cluster_name_filter("lab"), false),
    ] {
        let packet = decode_packet(&message(name), &filter);
        if accepted {
            assert_eq!(packet.messages.len(), 1, "{name:?} {filter:?}");
        } else {
            assert!(error_of(packet).starts_with("alive of another cluster"));
        }
    }
    // Suspect and dead are checked like alive; other messages carry no cluster name.
    let foreign = |message| decode(&encode_message(&message, "other"));
    for message in [suspect_message("n", 3, "f"), dead_message("n", 3, "f")] {
        assert!(error_of(foreign(message)).ends_with("another cluster: \"other\""));
    }
    for message in [ping(1, "n"), user_message(b"x"), nack(1)] {
        assert_eq!(foreign(message.clone()), good(vec![message]));
    }
}
