//! Builds the expressions of nf_tables rules. An expression inspects the packet or the registers,
//! and then either lets the rule continue or ends it.

use crate::linux::netlink::attributes::AttributeWriter;

/// Number of the first of nf_tables' 16 four-byte registers. A longer value spills into the
/// following registers.
pub const FIRST_REGISTER: u32 = 8;

/// Keys of the packet properties that nf_tables' `meta` expression can load.
pub const META_FAMILY: u32 = 15;
pub const NFT_META_L4PROTO: u32 = 16;
pub const META_INPUT_INTERFACE_KIND: u32 = 26;

/// The packet headers to which a `payload` expression's offset can be relative.
pub const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
pub const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;

/// Offset of the flags byte in a TCP header. The next two constants are the SYN and ACK bits of
/// that byte (RFC 9293, 3.1).
pub const TCP_FLAGS_OFFSET: u32 = 13;
pub const TCP_FLAG_SYN: u8 = 0x02;
pub const TCP_FLAG_ACK: u8 = 0x10;

/// The equality operator of the `cmp` expression.
const NFT_CMP_EQ: u32 = 0;

const NFTA_LIST_ELEM: u16 = 1;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;

/// Writes a sequence of expressions.
#[derive(Debug)]
pub struct ExpressionWriter<'a, 'b>(pub &'a mut AttributeWriter<'b>);

impl ExpressionWriter<'_, '_> {
    fn append_expression(
        &mut self,
        name: &str,
        fill: impl FnOnce(&mut AttributeWriter<'_>),
    ) -> &mut Self {
        self.0.put_nested(NFTA_LIST_ELEM, |expression| {
            expression.put_string(NFTA_EXPR_NAME, name);
            expression.put_nested(NFTA_EXPR_DATA, fill);
        });
        self
    }

    pub fn load_meta(&mut self, key: u32) -> &mut Self {
        self.append_expression("meta", |attributes| {
            attributes.put_u32(1, FIRST_REGISTER);
            attributes.put_u32(2, key);
        })
    }

    pub fn load_payload(&mut self, base: u32, offset: u32, length: u32) -> &mut Self {
        self.load_payload_into(FIRST_REGISTER, base, offset, length)
    }

    /// Like [`Self::load_payload`], but loads the packet's field into `register` instead of the
    /// first register.
    pub fn load_payload_into(
        &mut self,
        register: u32,
        base: u32,
        offset: u32,
        length: u32,
    ) -> &mut Self {
        self.append_expression("payload", |attributes| {
            attributes.put_u32(1, register);
            attributes.put_u32(2, base);
            attributes.put_u32(3, offset);
            attributes.put_u32(4, length);
        })
    }

    /// Loads the transport protocol and the destination port.
    pub fn load_protocol_and_port(&mut self) -> &mut Self {
        self.load_meta(NFT_META_L4PROTO).load_payload_into(
            FIRST_REGISTER + 1,
            NFT_PAYLOAD_TRANSPORT_HEADER,
            2,
            2,
        )
    }

    /// Appends a condition: the packet's destination socket is bound to the wildcard address.
    pub fn match_wildcard_socket(&mut self) -> &mut Self {
        self.append_expression("socket", |attributes| {
            // Key 2 is `NFT_SOCKET_WILDCARD`.
            attributes.put_u32(1, 2);
            attributes.put_u32(2, FIRST_REGISTER);
        })
        .match_equal(&[1])
    }

    /// Appends a `tproxy` expression, which looks for a socket at the address in the registers, and
    /// matches only if that socket is transparent.
    ///
    /// The lookup has a side effect, even without a match: if the packet is a SYN and there is a
    /// listener, the kernel removes the TIME_WAIT socket of an earlier connection.
    pub fn tproxy(&mut self, family: u8) -> &mut Self {
        self.append_expression("tproxy", |attributes| {
            attributes.put_u32(1, family.into());
            attributes.put_u32(2, FIRST_REGISTER);
        })
    }

    /// Appends an action that drops a TCP packet and replies with a reset.
    pub fn reject_with_reset(&mut self) -> &mut Self {
        // Type 1 is `NFT_REJECT_TCP_RST`.
        self.append_expression("reject", |attributes| attributes.put_u32(1, 1))
    }

    /// Appends a condition: the value loaded into the registers equals `value`.
    pub fn match_equal(&mut self, value: &[u8]) -> &mut Self {
        self.append_expression("cmp", |attributes| {
            attributes.put_u32(1, FIRST_REGISTER);
            attributes.put_u32(2, NFT_CMP_EQ);
            attributes.put_nested(3, |attributes| attributes.put_bytes(NFTA_DATA_VALUE, value));
        })
    }

    /// Appends a condition: all of `bits` are set in the byte loaded into the first register.
    pub fn match_all_bits_set(&mut self, bits: u8) -> &mut Self {
        self.append_expression("bitwise", |attributes| {
            attributes.put_u32(1, FIRST_REGISTER);
            attributes.put_u32(2, FIRST_REGISTER);
            attributes.put_u32(3, 1);
            attributes.put_nested(4, |mask| mask.put_bytes(NFTA_DATA_VALUE, &[bits]));
            attributes.put_nested(5, |xor| xor.put_bytes(NFTA_DATA_VALUE, &[0]));
        })
        .match_equal(&[bits])
    }

    /// Appends a condition: the named set contains the value loaded into the registers.
    pub fn match_in_set(&mut self, set: &str) -> &mut Self {
        self.append_expression("lookup", |attributes| {
            attributes.put_string(1, set);
            attributes.put_u32(2, FIRST_REGISTER);
        })
    }

    /// Appends a lookup that replaces the key in the registers with its value in the named map.
    pub fn map_lookup(&mut self, map: &str) -> &mut Self {
        self.append_expression("lookup", |attributes| {
            attributes.put_string(1, map);
            attributes.put_u32(2, FIRST_REGISTER);
            attributes.put_u32(3, FIRST_REGISTER);
        })
    }

    /// Translates the destination to the address in the registers, and to the port in
    /// `port_register` if there is one.
    pub fn dnat(&mut self, family: u8, port_register: Option<u32>) -> &mut Self {
        self.append_expression("nat", |attributes| {
            attributes.put_u32(1, 1);
            attributes.put_u32(2, family.into());
            attributes.put_u32(3, FIRST_REGISTER);
            if let Some(port_register) = port_register {
                attributes.put_u32(5, port_register);
            }
        })
    }

    /// Replaces the source with the address of the outgoing interface.
    pub fn masquerade(&mut self) -> &mut Self {
        self.append_expression("masq", |_| {})
    }
}
