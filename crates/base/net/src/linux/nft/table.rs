//! Building blocks shared by the agent's nf_tables tables, and functions to read a table back.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use super::{
    batch::{Batch, kind},
    expressions::{
        ExpressionWriter, FIRST_REGISTER, META_FAMILY, NFT_META_L4PROTO, NFT_PAYLOAD_NETWORK_HEADER,
    },
    socket::{NftConnection, NftError},
};
use crate::linux::netlink::{
    AF_INET, AF_INET6, NLM_F_APPEND, NLM_F_CREATE,
    attributes::{AttributeReader, AttributeWriter},
    encode_ip_bytes, parse_ip_bytes,
};

/// Type IDs for the keys and values of nf_tables sets. `nft list` uses them to display the
/// elements.
const NFT_DATA_TYPE_IPV4: u32 = 7;
const NFT_DATA_TYPE_IPV6: u32 = 8;
const NFT_DATA_TYPE_PROTOCOL: u32 = 12;
const NFT_DATA_TYPE_PORT: u32 = 13;
const CONCAT_TYPE_SHIFT_BITS: u32 = 6;
/// Flag that makes a set a map.
const NFT_SET_MAP: u32 = 0x8;

/// The type ID and the length in bytes of an nf_tables set's keys or values.
pub type SetDataType = (u32, u32);
pub const PROTOCOL_AND_PORT_TYPE: SetDataType = (
    NFT_DATA_TYPE_PROTOCOL << CONCAT_TYPE_SHIFT_BITS | NFT_DATA_TYPE_PORT,
    8,
);

/// The elements of an nf_tables map or set: keys and values in register layout. In a set, the
/// values are empty.
pub type SetElements = BTreeMap<Vec<u8>, Vec<u8>>;

/// Chain, handle and comment of each rule, as the kernel encodes them.
pub type RuleListing = Vec<[Option<Vec<u8>>; 3]>;

/// A callback that writes the expressions of an nf_tables rule.
pub type RuleWriter<'a> = dyn Fn(&mut ExpressionWriter<'_, '_>) + 'a;

/// The name of one of the agent's nf_tables tables, and the destination address that its rules
/// match. That address is the one at which the proxy serves the service ports.
#[derive(Debug, Clone)]
pub struct TableSpec {
    pub table: String,
    pub bind: IpAddr,
}

impl TableSpec {
    pub fn address_family(&self) -> u8 {
        if self.bind.is_ipv4() {
            AF_INET
        } else {
            AF_INET6
        }
    }

    /// Returns the first register after an IP address stored at [`FIRST_REGISTER`].
    pub fn first_register_after_ip(&self) -> u32 {
        FIRST_REGISTER + if self.bind.is_ipv4() { 1 } else { 4 }
    }

    /// Returns the offset and length of the destination address in the IP header.
    pub fn destination_field(&self) -> (u32, u32) {
        match self.bind {
            IpAddr::V4(_) => (16, 4),
            IpAddr::V6(_) => (24, 16),
        }
    }

    /// Data type of an address with its port.
    pub fn socket_address_type(&self) -> SetDataType {
        match self.bind {
            IpAddr::V4(_) => (
                NFT_DATA_TYPE_IPV4 << CONCAT_TYPE_SHIFT_BITS | NFT_DATA_TYPE_PORT,
                8,
            ),
            IpAddr::V6(_) => (
                NFT_DATA_TYPE_IPV6 << CONCAT_TYPE_SHIFT_BITS | NFT_DATA_TYPE_PORT,
                20,
            ),
        }
    }

    /// Appends the conditions that match packets of this transport `protocol` that are sent to the
    /// bind address, at which the proxy serves the service ports.
    pub fn match_bind_address(&self, protocol: u8, rule: &mut ExpressionWriter<'_, '_>) {
        let (offset, length) = self.destination_field();
        rule.load_meta(META_FAMILY)
            .match_equal(&[self.address_family()]);
        rule.load_payload(NFT_PAYLOAD_NETWORK_HEADER, offset, length)
            .match_equal(&encode_ip_bytes(self.bind));
        rule.load_meta(NFT_META_L4PROTO).match_equal(&[protocol]);
    }

    /// Adds a base chain of the type `nat` or `filter`.
    pub fn add_chain(
        &self,
        batch: &mut Batch,
        name: &str,
        chain_type: &str,
        hook: u32,
        priority: i32,
    ) {
        batch.add_message(kind::NFT_MSG_NEWCHAIN, NLM_F_CREATE, |attributes| {
            attributes.put_string(1, &self.table);
            attributes.put_string(3, name);
            attributes.put_nested(4, |attributes| {
                attributes.put_u32(1, hook);
                attributes.put_bytes(2, &priority.to_be_bytes());
            });
            attributes.put_string(7, chain_type);
        });
    }

    /// Adds a set to the batch, or a map if a `value` type is given.
    pub fn add_set(
        &self,
        batch: &mut Batch,
        name: &str,
        key: SetDataType,
        value: Option<SetDataType>,
    ) {
        batch.add_message(kind::NFT_MSG_NEWSET, NLM_F_CREATE, |attributes| {
            attributes.put_string(1, &self.table);
            attributes.put_string(2, name);
            attributes.put_u32(4, key.0);
            attributes.put_u32(5, key.1);
            attributes.put_u32(10, 1);
            if let Some(value) = value {
                attributes.put_u32(3, NFT_SET_MAP);
                attributes.put_u32(6, value.0);
                attributes.put_u32(7, value.1);
            }
        });
    }

    pub fn add_rule(&self, batch: &mut Batch, chain: &str, comment: &str, fill: &RuleWriter<'_>) {
        batch.add_message(
            kind::NFT_MSG_NEWRULE,
            NLM_F_CREATE | NLM_F_APPEND,
            |attributes| {
                attributes.put_string(1, &self.table);
                attributes.put_string(2, chain);
                attributes.put_nested(4, |attributes| fill(&mut ExpressionWriter(attributes)));
                let length = u8::try_from(comment.len() + 1).unwrap_or_default();
                let mut userdata = vec![0, length];
                userdata.extend_from_slice(comment.as_bytes());
                userdata.push(0);
                attributes.put_bytes(7, &userdata);
            },
        );
    }

    /// Appends a message that adds or deletes, depending on `kind`, one element of a set or map.
    pub fn write_element_change(
        &self,
        batch: &mut Batch,
        kind: u8,
        set: &str,
        key: &[u8],
        value: &[u8],
    ) {
        let is_new = kind == kind::NFT_MSG_NEWSETELEM;
        let flags = if is_new { NLM_F_CREATE } else { 0 };
        batch.add_message(kind, flags, |attributes| {
            attributes.put_string(1, &self.table);
            attributes.put_string(2, set);
            attributes.put_nested(3, |attributes| {
                attributes.put_nested(1, |attributes| {
                    attributes.put_nested(1, |attributes| attributes.put_bytes(1, key));
                    if is_new && !value.is_empty() {
                        attributes.put_nested(2, |attributes| attributes.put_bytes(1, value));
                    }
                });
            });
        });
    }
}

/// Removes a table. Fails if there is none.
pub fn remove_table(name: &str) -> Result<(), NftError> {
    let mut nft = NftConnection::open()?;
    let mut batch = nft.new_batch();
    batch.add_message(kind::NFT_MSG_DELTABLE, 0, |table| table.put_string(1, name));
    nft.commit(batch)
}

/// Encodes a port as nf_tables stores it in a register: big-endian, padded to four bytes.
fn encode_port(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}

/// Encodes a set key of the type [`PROTOCOL_AND_PORT_TYPE`].
pub fn encode_protocol_and_port(protocol: u8, port: u16) -> Vec<u8> {
    [[protocol, 0, 0, 0], encode_port(port)].concat()
}

/// Encodes an address and port as nf_tables stores them in registers.
pub fn encode_socket_address(address: SocketAddr) -> Vec<u8> {
    let mut bytes = encode_ip_bytes(address.ip());
    bytes.extend(encode_port(address.port()));
    bytes
}

/// The inverse of [`encode_socket_address`].
pub fn decode_socket_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (ip, &[high, low, _, _]) = bytes.split_last_chunk()?;
    let port = u16::from_be_bytes([high, low]);
    Some(SocketAddr::new(parse_ip_bytes(ip)?, port))
}

/// Reads the rules of a table.
pub fn read_rules(nft: &mut NftConnection, table: &str) -> Result<RuleListing, NftError> {
    let write_query = |attributes: &mut AttributeWriter<'_>| attributes.put_string(1, table);
    nft.dump_with_retry(
        kind::NFT_MSG_GETRULE,
        write_query,
        |rules: &mut RuleListing, rule| {
            rules.push([2, 3, 7].map(|number| rule.get_bytes(number).map(<[u8]>::to_vec)));
        },
    )
}

/// Reads the elements of a set or map.
pub fn read_set_elements(
    nft: &mut NftConnection,
    table: &str,
    set: &str,
) -> Result<SetElements, NftError> {
    let write_query = |attributes: &mut AttributeWriter<'_>| {
        attributes.put_string(1, table);
        attributes.put_string(2, set);
    };
    nft.dump_with_retry(
        kind::NFT_MSG_GETSETELEM,
        write_query,
        |all: &mut SetElements, list| {
            for (_, element) in list.get_nested(3).into_iter().flatten() {
                let element = AttributeReader::new(element);
                let part = |number| Some(element.get_nested(number)?.get_bytes(1)?.to_vec());
                all.extend(part(1).map(|key| (key, part(2).unwrap_or_default())));
            }
        },
    )
}
