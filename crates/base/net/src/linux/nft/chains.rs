//! Lists the base chains of all nf_tables tables, including those of other programs. A base chain
//! is one that receives packets from a netfilter hook.

use super::batch::{NFGENMSG_BYTES, NFNL_SUBSYS_NFTABLES, kind};
use crate::linux::netlink::{
    NETLINK_NETFILTER, NLM_F_DUMP, NetlinkError, attributes::AttributeReader, send_request,
};

/// `NF_INET_PRE_ROUTING`: the hook for all packets that arrive.
pub const NF_INET_PRE_ROUTING: u32 = 0;
/// `NF_INET_LOCAL_IN`: the hook for packets to this host.
pub const NF_INET_LOCAL_IN: u32 = 1;

/// Netlink attributes of a chain: its table, name, hook (with the nested hook number) and type.
const NFTA_CHAIN_TABLE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_CHAIN_TYPE: u16 = 7;

/// A base chain (one attached to a netfilter hook), borrowed from the kernel's response.
#[derive(Debug)]
pub struct BaseChain<'a> {
    /// Family of its table, such as [`NFPROTO_INET`](super::batch::NFPROTO_INET).
    pub family: u8,
    /// Name of its table.
    pub table: &'a str,
    /// Name of the chain.
    pub name: &'a str,
    /// The chain's type: `filter`, `nat` or `route`.
    pub chain_type: &'a str,
    /// Number of its hook, such as [`NF_INET_LOCAL_IN`].
    pub hook: u32,
}

/// Passes the base chains of all families to `take`.
///
/// # Errors
/// If the netlink request fails, for example without `CAP_NET_ADMIN`.
pub fn for_each_base_chain(take: &mut dyn FnMut(BaseChain<'_>)) -> Result<(), NetlinkError> {
    let request = (
        NFNL_SUBSYS_NFTABLES << 8 | u16::from(kind::NFT_MSG_GETCHAIN),
        NLM_F_DUMP,
    );
    let all_families = [0; NFGENMSG_BYTES];
    send_request(NETLINK_NETFILTER, request, &all_families, |message| {
        if let Some(chain) = parse(message) {
            take(chain);
        }
    })
}

/// Parses a chain from a netlink message. Returns `None` unless it is a base chain, since other
/// chains have neither hook nor type.
fn parse(message: &[u8]) -> Option<BaseChain<'_>> {
    let (subhead, attributes) = message.split_first_chunk::<NFGENMSG_BYTES>()?;
    let attributes = AttributeReader::new(attributes);
    Some(BaseChain {
        family: subhead[0],
        table: attributes.get_string(NFTA_CHAIN_TABLE)?,
        name: attributes.get_string(NFTA_CHAIN_NAME)?,
        chain_type: attributes.get_string(NFTA_CHAIN_TYPE)?,
        hook: attributes
            .get_nested(NFTA_CHAIN_HOOK)?
            .get_u32(NFTA_HOOK_HOOKNUM)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::netlink::{AF_INET, attributes::AttributeWriter};

    #[test]
    fn only_chains_with_a_hook_are_parsed() {
        let mut message = vec![AF_INET, 0, 0, 0];
        let mut attributes = AttributeWriter::new(&mut message);
        attributes.put_string(NFTA_CHAIN_TABLE, "firewall");
        attributes.put_string(NFTA_CHAIN_NAME, "input");
        assert!(parse(&message).is_none());

        let mut attributes = AttributeWriter::new(&mut message);
        attributes.put_nested(NFTA_CHAIN_HOOK, |hook| {
            hook.put_u32(NFTA_HOOK_HOOKNUM, NF_INET_LOCAL_IN);
        });
        attributes.put_string(NFTA_CHAIN_TYPE, "filter");
        let chain = parse(&message).unwrap();
        assert_eq!((chain.family, chain.hook), (AF_INET, NF_INET_LOCAL_IN));
        let texts = [chain.table, chain.name, chain.chain_type];
        assert_eq!(texts, ["firewall", "input", "filter"]);
        assert!(parse(&[]).is_none());
    }
}
