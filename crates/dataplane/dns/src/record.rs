//! DNS records in wire format. They are encoded in advance, so answering a query only has to copy
//! them.

use std::net::IpAddr;

use hickory_proto::{
    rr::{Name, RData, Record},
    serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding},
};

/// A record without its owner's name: type, class, TTL, length and data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EncodedRecord(Box<[u8]>);

impl EncodedRecord {
    /// Byte offset of the record data (RDATA), after type, class, TTL and length.
    pub(super) const DATA_OFFSET: usize = 10;

    pub(super) fn new(ttl: u32, data: RData) -> Self {
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        // The record is copied into many messages, where compression pointers would be wrong.
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        Record::from_rdata(Name::root(), ttl, data)
            .emit(&mut encoder)
            .expect("invariant: a record of a few names fits into a message");
        // Strip the placeholder owner name: the root name, which is one byte.
        Self(bytes[1..].into())
    }

    pub(super) fn from_ip(ttl: u32, ip: IpAddr) -> Self {
        Self::new(ttl, ip.into())
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The encoded A and AAAA records of one name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct AddressRecords {
    pub(super) v4: Vec<EncodedRecord>,
    pub(super) v6: Vec<EncodedRecord>,
}

impl AddressRecords {
    /// Encodes an A or AAAA record for each of `ips`, which should have no duplicates.
    pub(super) fn new(ttl: u32, ips: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut addresses = Self::default();
        for ip in ips {
            let family = match ip {
                IpAddr::V4(_) => &mut addresses.v4,
                IpAddr::V6(_) => &mut addresses.v6,
            };
            family.push(EncodedRecord::from_ip(ttl, ip));
        }
        addresses
    }
}
