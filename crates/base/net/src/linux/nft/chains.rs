//! Base chains of all tables, also those of other programs. A base chain gets packets from a hook
//! of netfilter.

use super::batch::{NFGENMSG_BYTES, SUBSYSTEM, kind};
use crate::linux::netlink::{
    DUMP, NetlinkError, attributes::AttributeReader, exchange, protocols::NETLINK_NETFILTER,
};

/// `NF_INET_PRE_ROUTING`: the hook for all packets that arrive.
pub const PRE_ROUTING: u32 = 0;
/// `NF_INET_LOCAL_IN`: the hook for packets to this host.
pub const LOCAL_IN: u32 = 1;

/// `NFTA_CHAIN_TABLE`, `_NAME`, `_HOOK` with `NFTA_HOOK_HOOKNUM`, and `_TYPE`.
const TABLE: u16 = 1;
const NAME: u16 = 3;
const HOOK: u16 = 4;
const HOOK_NUMBER: u16 = 1;
const TYPE: u16 = 7;

/// A base chain, in a message of the kernel.
#[derive(Debug)]
pub struct BaseChain<'a> {
    /// Family of its table, such as [`INET`](super::batch::INET).
    pub family: u8,
    /// Name of its table.
    pub table: &'a str,
    /// Name of the chain.
    pub name: &'a str,
    /// `filter`, `nat` or `route`.
    pub chain_type: &'a str,
    /// Number of its hook, such as [`LOCAL_IN`].
    pub hook: u32,
}

/// Passes the base chains of all families to `take`.
///
/// # Errors
/// If the netlink request fails, for example without `CAP_NET_ADMIN`.
pub fn list(take: &mut dyn FnMut(BaseChain<'_>)) -> Result<(), NetlinkError> {
    let request = (SUBSYSTEM << 8 | u16::from(kind::GET_CHAIN), DUMP);
    let all_families = [0; NFGENMSG_BYTES];
    exchange(NETLINK_NETFILTER, request, &all_families, |message| {
        if let Some(chain) = parse(message) {
            take(chain);
        }
    })
}

/// Returns `None` for a regular chain, which has neither hook nor type.
fn parse(message: &[u8]) -> Option<BaseChain<'_>> {
    let (subhead, attributes) = message.split_first_chunk::<NFGENMSG_BYTES>()?;
    let attributes = AttributeReader::new(attributes);
    Some(BaseChain {
        family: subhead[0],
        table: attributes.text(TABLE)?,
        name: attributes.text(NAME)?,
        chain_type: attributes.text(TYPE)?,
        hook: attributes.nested(HOOK)?.number(HOOK_NUMBER)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::netlink::{IPV4, attributes::AttributeWriter};

    #[test]
    fn only_chains_with_a_hook_are_parsed() {
        let mut message = vec![IPV4, 0, 0, 0];
        let mut attributes = AttributeWriter::new(&mut message);
        attributes.text(TABLE, "firewall");
        attributes.text(NAME, "input");
        assert!(parse(&message).is_none());

        let mut attributes = AttributeWriter::new(&mut message);
        attributes.nested(HOOK, |hook| hook.number(HOOK_NUMBER, LOCAL_IN));
        attributes.text(TYPE, "filter");
        let chain = parse(&message).unwrap();
        assert_eq!((chain.family, chain.hook), (IPV4, LOCAL_IN));
        let texts = [chain.table, chain.name, chain.chain_type];
        assert_eq!(texts, ["firewall", "input", "filter"]);
        assert!(parse(&[]).is_none());
    }
}
