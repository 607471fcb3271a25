//! Expressions of nf_tables rules. Each evaluates the packet or registers, and continues or ends
//! the rule.

use crate::linux::netlink::attributes::AttributeWriter;

/// The first of the 16 registers of four bytes. A longer value also occupies the following ones.
pub const REGISTER: u32 = 8;

/// Keys of `meta`: packet properties.
pub const META_FAMILY: u32 = 15;
pub const META_PROTOCOL: u32 = 16;
pub const META_INPUT_KIND: u32 = 26;

/// Base of a payload offset.
pub const NETWORK_HEADER: u32 = 1;
pub const TRANSPORT_HEADER: u32 = 2;

/// Offset of the flags in a TCP header, and two of them (RFC 9293, 3.1).
pub const TCP_FLAGS: u32 = 13;
pub const SYN: u8 = 0x02;
pub const ACK: u8 = 0x10;

/// `NFT_CMP_EQ`.
const EQUAL: u32 = 0;

const LIST_ELEMENT: u16 = 1;
const NAME: u16 = 1;
const DATA: u16 = 2;
const DATA_VALUE: u16 = 1;

/// Writes a sequence of expressions.
#[derive(Debug)]
pub struct Expressions<'a, 'b>(pub &'a mut AttributeWriter<'b>);

impl Expressions<'_, '_> {
    fn add(&mut self, name: &str, fill: impl FnOnce(&mut AttributeWriter<'_>)) -> &mut Self {
        self.0.nested(LIST_ELEMENT, |expression| {
            expression.text(NAME, name);
            expression.nested(DATA, fill);
        });
        self
    }

    pub fn meta(&mut self, key: u32) -> &mut Self {
        self.add("meta", |attributes| {
            attributes.number(1, REGISTER);
            attributes.number(2, key);
        })
    }

    pub fn payload(&mut self, base: u32, offset: u32, length: u32) -> &mut Self {
        self.payload_into(REGISTER, base, offset, length)
    }

    /// Loads a field of the packet into another register than the first.
    pub fn payload_into(
        &mut self,
        register: u32,
        base: u32,
        offset: u32,
        length: u32,
    ) -> &mut Self {
        self.add("payload", |attributes| {
            attributes.number(1, register);
            attributes.number(2, base);
            attributes.number(3, offset);
            attributes.number(4, length);
        })
    }

    /// Loads the transport protocol and the destination port.
    pub fn protocol_and_port(&mut self) -> &mut Self {
        self.meta(META_PROTOCOL)
            .payload_into(REGISTER + 1, TRANSPORT_HEADER, 2, 2)
    }

    /// Continues if the packet is for a socket that listens at all addresses.
    pub fn is_for_wildcard_socket(&mut self) -> &mut Self {
        self.add("socket", |attributes| {
            // `NFT_SOCKET_WILDCARD`.
            attributes.number(1, 2);
            attributes.number(2, REGISTER);
        })
        .equals(&[1])
    }

    /// Looks up the packet's socket at the address in the registers, and continues only if that is
    /// a transparent socket. As a side effect in either case, a SYN that has a listener removes an
    /// earlier connection's TIME_WAIT socket.
    pub fn tproxy(&mut self, family: u8) -> &mut Self {
        self.add("tproxy", |attributes| {
            attributes.number(1, family.into());
            attributes.number(2, REGISTER);
        })
    }

    /// Drops a TCP packet, and answers it with a reset.
    pub fn reject_with_reset(&mut self) -> &mut Self {
        // `NFT_REJECT_TCP_RST`.
        self.add("reject", |attributes| attributes.number(1, 1))
    }

    /// Continues if the registers have this value.
    pub fn equals(&mut self, value: &[u8]) -> &mut Self {
        self.add("cmp", |attributes| {
            attributes.number(1, REGISTER);
            attributes.number(2, EQUAL);
            attributes.nested(3, |attributes| attributes.bytes(DATA_VALUE, value));
        })
    }

    /// Continues if the byte in the register has these bits.
    pub fn has_bits(&mut self, bits: u8) -> &mut Self {
        self.add("bitwise", |attributes| {
            attributes.number(1, REGISTER);
            attributes.number(2, REGISTER);
            attributes.number(3, 1);
            attributes.nested(4, |mask| mask.bytes(DATA_VALUE, &[bits]));
            attributes.nested(5, |xor| xor.bytes(DATA_VALUE, &[0]));
        })
        .equals(&[bits])
    }

    /// Continues if the set contains the value in the registers.
    pub fn is_in_set(&mut self, set: &str) -> &mut Self {
        self.add("lookup", |attributes| {
            attributes.text(1, set);
            attributes.number(2, REGISTER);
        })
    }

    /// Loads the value that a map has for the key in the registers.
    pub fn map_lookup(&mut self, map: &str) -> &mut Self {
        self.add("lookup", |attributes| {
            attributes.text(1, map);
            attributes.number(2, REGISTER);
            attributes.number(3, REGISTER);
        })
    }

    /// Translates the destination to the address in the registers, and to the port in
    /// `port_register` if there is one.
    pub fn dnat(&mut self, family: u8, port_register: Option<u32>) -> &mut Self {
        self.add("nat", |attributes| {
            attributes.number(1, 1);
            attributes.number(2, family.into());
            attributes.number(3, REGISTER);
            if let Some(port_register) = port_register {
                attributes.number(5, port_register);
            }
        })
    }

    /// Replaces the source with the address of the outgoing interface.
    pub fn masquerade(&mut self) -> &mut Self {
        self.add("masq", |_| {})
    }
}
