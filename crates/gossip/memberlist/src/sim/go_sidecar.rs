//! A strict decoder that models the oldest Go peers. It rejects any input that such a peer would
//! misread, crash on, or store as a wrong member. The simulator, the fuzz targets and the
//! conformance tests check this crate's output with it.
//!
//! Its rules:
//!
//! - compound parts, checksummed messages and compressed messages are not empty;
//! - a compound has at most 127 parts, because the fork computes the size of the length table in
//!   eight bits;
//! - the protocol versions are exactly six bytes;
//! - map keys are sorted, and strings use the old msgpack format;
//! - there is no label;
//! - no node is alive at incarnation 0;
//! - every suspect or dead message can be refuted by the accused node.
//!
//! The checks are written from the wire format alone. They share no code with the `wire` module,
//! which is far more tolerant.

use FieldType::{Address, Bool, Bytes, Name, Number, Text, Versions};

use crate::node::Config;
use crate::wire::{Message, decode_packet};

/// Result of a check. The error describes the violated rule.
pub type Result<T> = std::result::Result<T, String>;

/// Type and range of a field.
#[derive(Debug, Clone, Copy)]
pub enum FieldType {
    /// UTF-8 of at most this many bytes.
    Text(usize),
    /// UTF-8 of 1 to 255 bytes.
    Name,
    /// A byte string of at most this many bytes, or nil.
    Bytes(usize),
    /// An IP address of 4 or 16 bytes.
    Address,
    /// Six protocol version bytes, of which the first three (minimum, maximum, current) must be
    /// consistent.
    Versions,
    /// An unsigned number up to this value.
    Number(u32),
    /// True or false.
    Bool,
}

/// Names and types of the fields of a structure, in order.
pub type FieldSchema = &'static [(&'static str, FieldType)];

const SEQ_NO_FIELD: (&str, FieldType) = ("SeqNo", Number(u32::MAX));
const INCARNATION_FIELD: (&str, FieldType) = ("Incarnation", Number(u32::MAX));
const CLUSTER_NAME_FIELD: (&str, FieldType) = ("ClusterName", Text(255));
const INDIRECT_PING_FIELDS: FieldSchema = &[
    ("Nack", Bool),
    ("Node", Name),
    ("Port", Number(65_535)),
    SEQ_NO_FIELD,
    ("Target", Address),
];
/// The optional reply address fields of a ping. They are omitted when empty, and older peers skip
/// them.
const REPLY_ADDRESS_FIELDS: FieldSchema = &[
    ("SourceAddr", Address),
    ("SourceNode", Name),
    ("SourcePort", Number(65_535)),
];
const FAILURE_REPORT_FIELDS: FieldSchema = &[
    CLUSTER_NAME_FIELD,
    ("From", Text(255)),
    INCARNATION_FIELD,
    ("Node", Name),
];
const ALIVE_FIELDS: FieldSchema = &[
    ("Addr", Address),
    CLUSTER_NAME_FIELD,
    INCARNATION_FIELD,
    ("Meta", Bytes(512)),
    ("Node", Name),
    ("Port", Number(65_535)),
    ("Vsn", Versions),
];
const COMPRESS_FIELDS: FieldSchema = &[("Algo", Number(0)), ("Buf", Bytes(usize::MAX))];

/// Checks a datagram of a simulated node, and returns its messages.
pub fn decode_datagram(datagram: &[u8], config: &Config) -> Result<Vec<Message>> {
    let content = validate_and_unwrap(datagram, &config.cluster_name)?;
    let packet = decode_packet(&content, &config.cluster_name_filter());
    // The format permits these messages, but no node has a reason to send them.
    let unexpected = packet.messages.iter().find(|message| match message {
        Message::Ping(ping) => ping.node.is_empty() || ping.source.is_some(),
        Message::IndirectPing(request) => request.port == 0 || request.source.is_some(),
        Message::Alive(alive) => alive.port == 0,
        Message::Suspect(accused) | Message::Dead(accused) => accused.incarnation == u32::MAX,
        _ => false,
    });
    let errors = &packet.errors;
    ensure(unexpected.is_none() && errors.is_empty(), || {
        format!("{unexpected:?} {errors:?}")
    })?;
    Ok(packet.messages)
}

/// Checks that a datagram may be sent to members of `cluster`. Returns it without checksum and
/// compression.
pub fn validate_and_unwrap(mut datagram: &[u8], cluster: &str) -> Result<Vec<u8>> {
    if let [12, rest @ ..] = datagram {
        datagram = rest;
        if read_uint(&mut datagram, 4)? != crc32fast::hash(datagram) {
            return Err("wrong checksum".to_owned());
        }
    }
    let content = decompress(datagram)?;
    if let [7, count, rest @ ..] = &content[..] {
        ensure((2..=127).contains(count), || {
            format!("compound of {count} parts")
        })?;
        let mut parts = rest;
        let mut lengths = take_bytes(&mut parts, 2 * u32::from(*count))?;
        while !lengths.is_empty() {
            validate_message(
                take_bytes(&mut parts, read_uint(&mut lengths, 2)?)?,
                cluster,
            )?;
        }
        check_no_trailing_bytes(parts)?;
    } else {
        validate_message(&content, cluster)?;
    }
    Ok(content)
}

/// Removes the compression of a message, if it has one.
pub fn decompress(message: &[u8]) -> Result<Vec<u8>> {
    let Some(mut rest) = message.strip_prefix(&[9]) else {
        return Ok(message.to_vec());
    };
    let compressed = DecodedMap::read(&mut rest, COMPRESS_FIELDS, "")?;
    check_no_trailing_bytes(rest)?;
    weezl::decode::Decoder::new(weezl::BitOrder::Lsb, 8)
        .decode(compressed.string_field("Buf").unwrap_or_default())
        .map_err(|error| format!("LZW: {error}"))
}

/// Checks one message of a datagram.
pub fn validate_message(message: &[u8], cluster: &str) -> Result<()> {
    let (type_id, mut rest) = message.split_first().ok_or("empty message")?;
    let fields: FieldSchema = match type_id {
        0 => &[("Node", Text(255)), SEQ_NO_FIELD],
        1 => INDIRECT_PING_FIELDS,
        2 => &[("Payload", Bytes(512)), SEQ_NO_FIELD],
        3 | 5 => FAILURE_REPORT_FIELDS,
        4 => ALIVE_FIELDS,
        8 => return Ok(()),
        11 => &[SEQ_NO_FIELD],
        other => return Err(format!("message of type {other}")),
    };
    let structure = DecodedMap::read(&mut rest, fields, cluster)?;
    match (type_id, structure.number_field("Incarnation")) {
        (4, Some(0)) => Err("alive at incarnation 0".to_owned()),
        (3 | 5, Some(u32::MAX))
            if structure.string_field("From") != structure.string_field("Node") =>
        {
            Err("irrefutable accusation".to_owned())
        }
        _ => check_no_trailing_bytes(rest),
    }
}

/// The numeric and string fields of a decoded msgpack map, by field name.
#[derive(Debug, Default)]
pub struct DecodedMap<'a> {
    numbers: Vec<(&'static str, u32)>,
    raws: Vec<(&'static str, &'a [u8])>,
}

impl<'a> DecodedMap<'a> {
    /// Reads a msgpack map from the start of `rest`. It must have exactly `fields`, plus optionally
    /// a ping's source fields. If it has a cluster name, that must equal `cluster`.
    pub fn read(rest: &mut &'a [u8], fields: FieldSchema, cluster: &str) -> Result<Self> {
        let marker = read_uint(rest, 1)?;
        ensure(marker & 0xf0 == 0x80, || {
            format!("map with marker {marker:02x}")
        })?;
        let (mut structure, mut expected, mut last) = (Self::default(), fields.iter(), "");
        for _ in 0..marker & 0x0f {
            let key = String::from_utf8_lossy(read_raw_string(rest)?);
            let is_next = |(name, _): &&(&str, FieldType)| *name == key && *name > last;
            let optional = REPLY_ADDRESS_FIELDS.iter().find(is_next);
            let field = optional.or_else(|| expected.next().filter(is_next));
            let &(name, kind) = field.ok_or_else(|| format!("field {key} after {last}"))?;
            let fits = structure.read_field(rest, name, kind)?;
            ensure(fits, || format!("field {name} is not {kind:?}"))?;
            last = name;
        }
        ensure(expected.len() == 0, || format!("missing {expected:?}"))?;
        match structure.string_field("ClusterName") {
            Some(name) if name != cluster.as_bytes() => Err("another cluster".to_owned()),
            _ => Ok(structure),
        }
    }

    /// Returns the value of a numeric field.
    pub fn number_field(&self, name: &str) -> Option<u32> {
        Some(self.numbers.iter().find(|(key, _)| *key == name)?.1)
    }

    fn string_field(&self, name: &str) -> Option<&'a [u8]> {
        Some(self.raws.iter().find(|(key, _)| *key == name)?.1)
    }

    /// Reads one field's value from `rest`, and returns whether it is valid for the type `kind`.
    fn read_field(
        &mut self,
        rest: &mut &'a [u8],
        name: &'static str,
        kind: FieldType,
    ) -> Result<bool> {
        let value = match kind {
            Bool => return Ok(matches!(read_uint(rest, 1)?, 0xc2 | 0xc3)),
            Bytes(_) if rest.first() == Some(&0xc0) => return take_bytes(rest, 1).map(|_| true),
            Number(max) => {
                let value = match read_uint(rest, 1)? {
                    value @ 0..=0x7f => value,
                    marker @ 0xcc..=0xce => read_uint(rest, 1 << (marker - 0xcc))?,
                    _ => return Ok(false),
                };
                self.numbers.push((name, value));
                return Ok(value <= max);
            }
            _ => read_raw_string(rest)?,
        };
        self.raws.push((name, value));
        Ok(match (kind, value) {
            (Text(max), _) => value.len() <= max && str::from_utf8(value).is_ok(),
            (Name, [_, ..]) => value.len() <= 255 && str::from_utf8(value).is_ok(),
            (Bytes(max), _) => value.len() <= max,
            (Address, _) => matches!(value.len(), 4 | 16),
            (Versions, [min @ 1..=255, max, current, _, _, _]) => (min..=max).contains(&current),
            _ => false,
        })
    }
}

fn ensure(holds: bool, rule: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(rule()) }
}

fn check_no_trailing_bytes(rest: &[u8]) -> Result<()> {
    ensure(rest.is_empty(), || format!("{} bytes too many", rest.len()))
}

fn take_bytes<'a>(rest: &mut &'a [u8], bytes: u32) -> Result<&'a [u8]> {
    Ok(rest.split_off(..bytes as usize).ok_or("truncated")?)
}

fn read_uint(rest: &mut &[u8], width: u32) -> Result<u32> {
    let bytes = take_bytes(rest, width)?.iter();
    Ok(bytes.fold(0, |sum, byte| sum << 8 | u32::from(*byte)))
}

/// Reads a string in one of the encodings of the old msgpack specification.
fn read_raw_string<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8]> {
    let bytes = match read_uint(rest, 1)? {
        marker @ 0xa0..=0xbf => marker & 0x1f,
        marker @ (0xda | 0xdb) => read_uint(rest, 2 << (marker - 0xda))?,
        marker => return Err(format!("string with marker {marker:02x}")),
    };
    take_bytes(rest, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::testing::*;
    use crate::wire::{PacketBuilder, encode_message};

    #[test]
    fn accepts_full_compounds_in_every_wrapping() {
        let config = Config::lan("us", numbered_node_address(1).ip());
        for (compress, crc) in [(false, false), (true, true)] {
            let mut packet = PacketBuilder::new();
            for _ in 0..127 {
                assert!(packet.push(&encode_message(&ping(7, "b"), "default")));
            }
            let messages = decode_datagram(&packet.build_datagram(compress, crc), &config);
            assert_eq!(messages, Ok(vec![ping(7, "b"); 127]));
        }
    }

    #[test]
    fn messages_that_harm_the_fork_are_errors() {
        let valid = golden_bytes("alive");
        validate_and_unwrap(&valid, "default").unwrap();
        for datagram in [
            &b""[..],
            &compound(&[&b"\x08"[..]; 128]),
            &compound(&[b"\x08x"]),
            &compound(&[b"\x08x", b""]),
            &compound(&[b"", b"\x08x"]),
            &[12, 0, 0, 0, 0],
            &golden_bytes("compress-nothing"),
            &golden_bytes("label"),
            b"\x00\x82\xa4Node\xc4\x01b\xa5SeqNo\x07",
            b"\x00\x82\xa5SeqNo\x07\xa4Node\xa1b",
            b"\x04\x81\xa4Addr\xa0",
            &encode_for_default_cluster(&dead_message("n2", u32::MAX, "n3")),
            &encode_message(&dead_message("n2", 1, "n3"), "other"),
            &[&valid[..], b"x"].concat(),
            &[0x63, 0x80],
        ] {
            let outcome = validate_and_unwrap(datagram, "default");
            assert!(outcome.is_err(), "{datagram:02x?}");
        }
    }
}
