//! nf_tables messages, and batches of them. nf_tables applies a batch atomically.

use crate::linux::netlink::{NLM_F_ACK, attributes::AttributeWriter, write_message};

/// Message types for tables, chains, rules, sets and their elements.
pub mod kind {
    pub const NFT_MSG_NEWTABLE: u8 = 0;
    pub const NFT_MSG_DELTABLE: u8 = 2;
    pub const NFT_MSG_NEWCHAIN: u8 = 3;
    pub const NFT_MSG_GETCHAIN: u8 = 4;
    pub const NFT_MSG_NEWRULE: u8 = 6;
    pub const NFT_MSG_GETRULE: u8 = 7;
    pub const NFT_MSG_NEWSET: u8 = 9;
    pub const NFT_MSG_NEWSETELEM: u8 = 12;
    pub const NFT_MSG_GETSETELEM: u8 = 13;
    pub const NFT_MSG_DELSETELEM: u8 = 14;
    pub const NFT_MSG_GETGEN: u8 = 16;
}

/// The nf_tables family of the agent's tables, `inet`, which covers both IPv4 and IPv6.
pub const NFPROTO_INET: u8 = 1;
const NFPROTO_UNSPEC: u8 = 0;

/// Length of the nfnetlink header that follows the netlink header: family, version, and a resource
/// ID that only batch delimiters use.
pub const NFGENMSG_BYTES: usize = 4;
/// Subsystem number of nf_tables in nfnetlink.
pub const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;

/// Appends an nf_tables message to `bytes`.
pub fn write_nft_message(
    bytes: &mut Vec<u8>,
    kind: u8,
    flags: u16,
    sequence: u32,
    fill: impl FnOnce(&mut AttributeWriter<'_>),
) {
    let kind = NFNL_SUBSYS_NFTABLES << 8 | u16::from(kind);
    write_nfnetlink_message(bytes, kind, flags, sequence, [NFPROTO_INET, 0, 0, 0], fill);
}

fn write_nfnetlink_message(
    bytes: &mut Vec<u8>,
    kind: u16,
    flags: u16,
    sequence: u32,
    subhead: [u8; NFGENMSG_BYTES],
    fill: impl FnOnce(&mut AttributeWriter<'_>),
) {
    write_message(bytes, (kind, flags), sequence, |bytes| {
        bytes.extend_from_slice(&subhead);
        fill(&mut AttributeWriter::new(bytes));
    });
}

/// A sequence of nf_tables messages that the kernel applies atomically.
#[derive(Debug)]
pub struct Batch {
    bytes: Vec<u8>,
    /// Sequence number of the begin delimiter. The messages count up from there.
    begin_sequence: u32,
    next: u32,
    /// Offset of the last message.
    last_message_offset: Option<usize>,
}

impl Batch {
    /// Creates an empty batch. `first` is the sequence number of its begin delimiter.
    pub fn new(first: u32) -> Self {
        let mut bytes = Vec::with_capacity(4096);
        write_batch_delimiter(&mut bytes, NFNL_MSG_BATCH_BEGIN, first);
        Self {
            bytes,
            begin_sequence: first,
            next: first.wrapping_add(1),
            last_message_offset: None,
        }
    }

    pub fn add_message(
        &mut self,
        kind: u8,
        flags: u16,
        fill: impl FnOnce(&mut AttributeWriter<'_>),
    ) {
        self.last_message_offset = Some(self.bytes.len());
        write_nft_message(&mut self.bytes, kind, flags, self.next, fill);
        self.next = self.next.wrapping_add(1);
    }

    pub fn is_empty(&self) -> bool {
        self.last_message_offset.is_none()
    }

    /// Length in bytes so far.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Finishes the batch, and returns its bytes and two sequence numbers. The first belongs to the
    /// begin marker; the kernel refers to it when it rejects the whole batch. The second belongs to
    /// the last message, which the kernel acknowledges.
    pub fn finish(mut self) -> (Vec<u8>, u32, u32) {
        if let Some(last) = self.last_message_offset {
            let flags = last + 6;
            self.bytes[flags] |= NLM_F_ACK.to_ne_bytes()[0];
            self.bytes[flags + 1] |= NLM_F_ACK.to_ne_bytes()[1];
        }
        write_batch_delimiter(&mut self.bytes, NFNL_MSG_BATCH_END, self.next);
        (self.bytes, self.begin_sequence, self.next.wrapping_sub(1))
    }
}

fn write_batch_delimiter(bytes: &mut Vec<u8>, kind: u16, sequence: u32) {
    let [high, low] = NFNL_SUBSYS_NFTABLES.to_be_bytes();
    write_nfnetlink_message(
        bytes,
        kind,
        0,
        sequence,
        [NFPROTO_UNSPEC, 0, high, low],
        |_| {},
    );
}

#[cfg(test)]
mod tests {
    use crate::linux::netlink::{Messages, NLM_F_CREATE, NLM_F_REQUEST};

    use super::*;

    #[test]
    fn batch_has_delimiters_and_requests_one_acknowledgement() {
        let mut batch = Batch::new(7);
        assert!(batch.is_empty());
        batch.add_message(kind::NFT_MSG_NEWTABLE, NLM_F_CREATE, |table| {
            table.put_string(1, "t");
        });
        batch.add_message(kind::NFT_MSG_DELTABLE, 0, |table| table.put_string(1, "t"));
        let (bytes, first, last) = batch.finish();
        assert_eq!((first, last), (7, 9));
        let seen: Vec<_> = Messages(&bytes)
            .map(|message| (message.kind, message.flags, message.sequence))
            .collect();
        let new = NFNL_SUBSYS_NFTABLES << 8 | u16::from(kind::NFT_MSG_NEWTABLE);
        let delete = NFNL_SUBSYS_NFTABLES << 8 | u16::from(kind::NFT_MSG_DELTABLE);
        let expected = [
            (NFNL_MSG_BATCH_BEGIN, NLM_F_REQUEST, 7),
            (new, NLM_F_REQUEST | NLM_F_CREATE, 8),
            (delete, NLM_F_REQUEST | NLM_F_ACK, 9),
            (NFNL_MSG_BATCH_END, NLM_F_REQUEST, 10),
        ];
        assert_eq!(seen, expected);
        assert_eq!(bytes[16..20], [0, 0, 0, 10]);
    }
}
