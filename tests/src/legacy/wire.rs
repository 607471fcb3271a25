//! Wire format of the Go fork: an encoder with the same bytes, and a strict decoder.
//!
//! Written from the wire format alone. The fork skips unknown input, but this decoder does not: any message of an agent
//! that the fork would drop, misread or crash at is an error here, and so is any message that the fork itself never
//! sends.

use std::net::Ipv4Addr;

use weezl::{BitOrder, decode::Decoder, encode::Encoder};

use super::structure::{Fields, Put, put_map, take};

/// Longest datagram that a member with the default packing budget of 1400 bytes sends: lengths of
/// compound parts and checksums are not budgeted.
const DATAGRAM_BYTES_MAX: usize = 1407;
/// Limit of inflated data. The fork has no limit, and more would fragment its memory.
pub(super) const INFLATED_BYTES_MAX: usize = 16 << 20;

/// Decoding error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Problem {
    /// The input ends too early. On a stream, more may follow.
    Short,
    /// Input that the fork could not process.
    Bad(String),
}

impl Problem {
    pub(super) fn bad<T>(reason: impl Into<String>) -> Result<T, Self> {
        Err(Self::Bad(reason.into()))
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Short => f.write_str("cut off"),
            Self::Bad(reason) => f.write_str(reason),
        }
    }
}

/// Name, address, metadata and protocol versions of a member, as announced by itself or by a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Announcement {
    pub(super) name: String,
    pub(super) ip: Ipv4Addr,
    pub(super) port: u16,
    pub(super) meta: Vec<u8>,
    pub(super) incarnation: u32,
    pub(super) versions: [u8; 6],
}

/// Claim of the member `from` that `node` does not respond.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Accusation {
    pub(super) incarnation: u32,
    pub(super) node: String,
    pub(super) from: String,
}

/// A single message, or a part of a compound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message {
    Ping {
        seq_no: u32,
        node: String,
    },
    IndirectPing {
        seq_no: u32,
        ip: Ipv4Addr,
        port: u16,
        node: String,
        nack: bool,
    },
    Ack {
        seq_no: u32,
    },
    Nack {
        seq_no: u32,
    },
    Suspect(Accusation),
    Alive(Announcement),
    Dead(Accusation),
    User(Vec<u8>),
}

/// One side of a push/pull exchange. States are 0 alive, 1 suspect, 2 dead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Exchange {
    pub(super) join: bool,
    pub(super) entries: Vec<(Announcement, u8)>,
    pub(super) user_state: Vec<u8>,
}

/// Message in one direction of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StreamMessage {
    /// A ping or an ack, encoded as in a datagram.
    Probe(Message),
    Exchange(Exchange),
    User(Vec<u8>),
}

// === Writing ===

/// Encodes a message, type byte first.
pub(super) fn encode(message: &Message, cluster: &str) -> Vec<u8> {
    let cluster = Put::Bytes(cluster.as_bytes());
    let number = |number: u32| Put::Number(number.into());
    let mut out = Vec::new();
    match message {
        Message::Ping { seq_no, node } => {
            out.push(0);
            let node = Put::Bytes(node.as_bytes());
            put_map(&mut out, &[("Node", node), ("SeqNo", number(*seq_no))]);
        }
        Message::IndirectPing {
            seq_no,
            ip,
            port,
            node,
            nack,
        } => {
            out.push(1);
            let fields = [
                ("Nack", Put::Flag(*nack)),
                ("Node", Put::Bytes(node.as_bytes())),
                ("Port", number((*port).into())),
                ("SeqNo", number(*seq_no)),
                ("Target", Put::Bytes(&ip.octets())),
            ];
            put_map(&mut out, &fields);
        }
        Message::Ack { seq_no } => {
            out.push(2);
            put_map(
                &mut out,
                &[("Payload", Put::Nil), ("SeqNo", number(*seq_no))],
            );
        }
        Message::Nack { seq_no } => {
            out.push(11);
            put_map(&mut out, &[("SeqNo", number(*seq_no))]);
        }
        Message::Suspect(accusation) | Message::Dead(accusation) => {
            let suspect = matches!(message, Message::Suspect(_));
            out.push(if suspect { 3 } else { 5 });
            let fields = [
                ("ClusterName", cluster),
                ("From", Put::Bytes(accusation.from.as_bytes())),
                ("Incarnation", number(accusation.incarnation)),
                ("Node", Put::Bytes(accusation.node.as_bytes())),
            ];
            put_map(&mut out, &fields);
        }
        Message::Alive(node) => {
            out.push(4);
            let fields = [
                ("Addr", Put::Bytes(&node.ip.octets())),
                ("ClusterName", cluster),
                ("Incarnation", number(node.incarnation)),
                ("Meta", Put::Bytes(&node.meta)),
                ("Node", Put::Bytes(node.name.as_bytes())),
                ("Port", number(node.port.into())),
                ("Vsn", Put::Bytes(&node.versions)),
            ];
            put_map(&mut out, &fields);
        }
        Message::User(payload) => {
            out.push(8);
            out.extend(payload);
        }
    }
    out
}

fn compressed(message: &[u8]) -> Vec<u8> {
    let buffer = Encoder::new(BitOrder::Lsb, 8)
        .encode(message)
        .expect("encoding into memory cannot fail");
    let mut out = vec![9];
    put_map(
        &mut out,
        &[("Algo", Put::Number(0)), ("Buf", Put::Bytes(&buffer))],
    );
    out
}

/// Encodes a datagram: a single message as it is, several as a compound, compressed if that is shorter.
pub(super) fn datagram(messages: &[Vec<u8>], checksum: bool) -> Vec<u8> {
    let mut packet = match messages {
        [single] => single.clone(),
        many => {
            let count = u8::try_from(many.len()).expect("few parts");
            let mut out = vec![7, count];
            for part in many {
                let length = u16::try_from(part.len()).expect("short parts");
                out.extend(length.to_be_bytes());
            }
            many.iter().for_each(|part| out.extend(part));
            out
        }
    };
    let shorter = compressed(&packet);
    if shorter.len() < packet.len() {
        packet = shorter;
    }
    if checksum {
        let sum = crc32fast::hash(&packet).to_be_bytes();
        packet = [&[12], &sum[..], &packet].concat();
    }
    packet
}

/// Encodes one direction of a stream. It is always compressed.
pub(super) fn stream(message: &StreamMessage, cluster: &str) -> Vec<u8> {
    let number = |number: usize| Put::Number(number as u64);
    let plain = match message {
        StreamMessage::Probe(probe) => encode(probe, cluster),
        StreamMessage::User(payload) => {
            let mut out = vec![8];
            put_map(&mut out, &[("UserMsgLen", number(payload.len()))]);
            out.extend(payload);
            out
        }
        StreamMessage::Exchange(exchange) => {
            let mut out = vec![6];
            let header = [
                ("ClusterName", Put::Bytes(cluster.as_bytes())),
                ("Join", Put::Flag(exchange.join)),
                ("Nodes", number(exchange.entries.len())),
                ("UserStateLen", number(exchange.user_state.len())),
            ];
            put_map(&mut out, &header);
            for (node, state) in &exchange.entries {
                let fields = [
                    ("Addr", Put::Bytes(&node.ip.octets())),
                    ("Incarnation", Put::Number(node.incarnation.into())),
                    ("Meta", Put::Bytes(&node.meta)),
                    ("Name", Put::Bytes(node.name.as_bytes())),
                    ("Port", Put::Number(node.port.into())),
                    ("State", Put::Number((*state).into())),
                    ("Vsn", Put::Bytes(&node.versions)),
                ];
                put_map(&mut out, &fields);
            }
            out.extend(&exchange.user_state);
            out
        }
    };
    compressed(&plain)
}

// === Reading ===

/// Decodes the messages of a datagram.
pub(super) fn read_datagram(datagram: &[u8], cluster: &str) -> Result<Vec<Message>, Problem> {
    if datagram.len() > DATAGRAM_BYTES_MAX {
        return Problem::bad(format!("{} bytes in a datagram", datagram.len()));
    }
    let mut packet = datagram;
    if let [12, rest @ ..] = datagram {
        let (sum, body) = rest.split_at_checked(4).ok_or(Problem::Short)?;
        if body.is_empty() {
            return Problem::bad("checksum of nothing, at which the fork crashes");
        }
        if crc32fast::hash(body).to_be_bytes() != sum {
            return Problem::bad("wrong checksum");
        }
        packet = body;
    }
    let inflated;
    if let [9, rest @ ..] = packet {
        let mut rest = rest;
        inflated = inflate(&mut rest)?;
        end(rest)?;
        packet = &inflated;
    }
    let [7, count, rest @ ..] = packet else {
        return Ok(vec![read_message(packet, cluster)?]);
    };
    // The fork computes this product in eight bits.
    let table_bytes = usize::from(count.wrapping_mul(2));
    if table_bytes != 2 * usize::from(*count) {
        return Problem::bad(format!(
            "compound of {count} parts, which the fork misreads"
        ));
    }
    let (table, mut parts) = rest.split_at_checked(table_bytes).ok_or(Problem::Short)?;
    let mut messages = Vec::new();
    for length in table.as_chunks().0 {
        let length = usize::from(u16::from_be_bytes(*length));
        let part = take(&mut parts, length)?;
        messages.push(read_message(part, cluster)?);
    }
    end(parts)?;
    Ok(messages)
}

fn read_message(message: &[u8], cluster: &str) -> Result<Message, Problem> {
    let Some((kind, mut rest)) = message.split_first() else {
        return Problem::bad("message without a byte, at which the fork crashes");
    };
    if *kind == 8 {
        return Ok(Message::User(rest.to_vec()));
    }
    if !matches!(kind, 0..=5 | 11) {
        return Problem::bad(format!("type {kind}, which has no place in a datagram"));
    }
    let fields = Fields::read(&mut rest)?;
    end(rest)?;
    match kind {
        0 => fields.ping(),
        1 => {
            fields.has("Nack Node Port SeqNo Target")?;
            Ok(Message::IndirectPing {
                seq_no: fields.u32("SeqNo")?,
                ip: fields.ip("Target")?,
                port: fields.port()?,
                node: fields.name("Node")?,
                nack: fields.flag("Nack")?,
            })
        }
        2 => fields.ack(),
        11 => {
            fields.has("SeqNo")?;
            Ok(Message::Nack {
                seq_no: fields.u32("SeqNo")?,
            })
        }
        4 => {
            fields.has("Addr ClusterName Incarnation Meta Node Port Vsn")?;
            fields.cluster(cluster)?;
            let node = fields.announcement("Node")?;
            if node.incarnation == 0 {
                return Problem::bad("alive with incarnation 0, a ghost in the fork's table");
            }
            Ok(Message::Alive(node))
        }
        _ => {
            fields.has("ClusterName From Incarnation Node")?;
            fields.cluster(cluster)?;
            let (node, from) = (fields.name("Node")?, fields.text("From")?);
            let incarnation = fields.u32("Incarnation")?;
            if incarnation == u32::MAX {
                return Problem::bad(format!("accusation of {node} that it cannot refute"));
            }
            let accusation = Accusation {
                incarnation,
                node,
                from,
            };
            Ok(match kind {
                3 => Message::Suspect(accusation),
                _ => Message::Dead(accusation),
            })
        }
    }
}

/// Decodes one direction of a stream. Returns [`Problem::Short`] until it is complete.
pub(super) fn read_stream(bytes: &[u8], cluster: &str) -> Result<StreamMessage, Problem> {
    let (kind, mut rest) = bytes.split_first().ok_or(Problem::Short)?;
    if *kind != 9 {
        return read_plain_stream(bytes, cluster);
    }
    let inflated = inflate(&mut rest)?;
    end(rest)?;
    match read_plain_stream(&inflated, cluster) {
        // The outer message is complete, so the inner one must be, too.
        Err(Problem::Short) => Problem::bad("compressed message that is cut off inside"),
        read => read,
    }
}

fn read_plain_stream(bytes: &[u8], cluster: &str) -> Result<StreamMessage, Problem> {
    let (kind, mut rest) = bytes.split_first().ok_or(Problem::Short)?;
    let message = match kind {
        0 => StreamMessage::Probe(Fields::read(&mut rest)?.ping()?),
        2 => StreamMessage::Probe(Fields::read(&mut rest)?.ack()?),
        8 => {
            let header = Fields::read(&mut rest)?;
            header.has("UserMsgLen")?;
            let length = header.length("UserMsgLen")?;
            StreamMessage::User(take(&mut rest, length)?.to_vec())
        }
        6 => {
            let header = Fields::read(&mut rest)?;
            header.has("ClusterName Join Nodes UserStateLen")?;
            header.cluster(cluster)?;
            let mut entries = Vec::new();
            for _ in 0..header.length("Nodes")? {
                let entry = Fields::read(&mut rest)?;
                entry.has("Addr Incarnation Meta Name Port State Vsn")?;
                let state = entry.number("State")?;
                let Some(state) = u8::try_from(state).ok().filter(|state| *state <= 2) else {
                    return Problem::bad(format!("state {state}, which the fork ignores"));
                };
                entries.push((entry.announcement("Name")?, state));
            }
            let length = header.length("UserStateLen")?;
            StreamMessage::Exchange(Exchange {
                join: header.flag("Join")?,
                entries,
                user_state: take(&mut rest, length)?.to_vec(),
            })
        }
        other => return Problem::bad(format!("type {other}, which has no place on a stream")),
    };
    end(rest)?;
    Ok(message)
}

fn inflate(rest: &mut &[u8]) -> Result<Vec<u8>, Problem> {
    let fields = Fields::read(rest)?;
    fields.has("Algo Buf")?;
    if fields.number("Algo")? != 0 {
        return Problem::bad("unknown compression");
    }
    let inflated = Decoder::new(BitOrder::Lsb, 8)
        .decode(fields.bytes("Buf")?)
        .map_err(|error| Problem::Bad(format!("LZW: {error}")))?;
    if inflated.is_empty() || inflated.len() > INFLATED_BYTES_MAX {
        return Problem::bad(format!("{} bytes in a compressed message", inflated.len()));
    }
    Ok(inflated)
}

impl Fields<'_> {
    fn ping(&self) -> Result<Message, Problem> {
        self.has("Node SeqNo")?;
        Ok(Message::Ping {
            seq_no: self.u32("SeqNo")?,
            node: self.name("Node")?,
        })
    }

    fn ack(&self) -> Result<Message, Problem> {
        self.has("Payload SeqNo")?;
        self.bytes("Payload")?;
        Ok(Message::Ack {
            seq_no: self.u32("SeqNo")?,
        })
    }

    fn announcement(&self, name: &str) -> Result<Announcement, Problem> {
        let (meta, versions) = (self.bytes("Meta")?, self.bytes("Vsn")?);
        if meta.len() > 512 {
            return Problem::bad(format!("{} bytes of metadata", meta.len()));
        }
        let Ok(versions) = versions.try_into() else {
            return Problem::bad(format!("versions {versions:?}, at which the fork crashes"));
        };
        Ok(Announcement {
            name: self.name(name)?,
            ip: self.ip("Addr")?,
            port: self.port()?,
            meta: meta.to_vec(),
            incarnation: self.u32("Incarnation")?,
            versions,
        })
    }
}

fn end(rest: &[u8]) -> Result<(), Problem> {
    match rest {
        [] => Ok(()),
        rest => Problem::bad(format!("{} bytes after the end", rest.len())),
    }
}
