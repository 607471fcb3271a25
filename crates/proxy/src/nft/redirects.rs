//! Redirection of ServicePorts to other ports of the proxy, so that containers and programs can have their numbers.
//!
//! Docker redirects connections to a port that it publishes, those to the bind address included. The chains here come
//! before Docker's.
//!
//! On a host without Docker, connection tracking may begin with this table. The kernel then takes the next packet of each
//! open connection for its first. So TCP packets with an acknowledgement are not redirected.

use std::net::{IpAddr, SocketAddr};

use catalog::Protocol;
use routes::PortKey;
use tracing::debug;

use super::{
    batch::Batch,
    expressions::{META_FAMILY, META_PROTOCOL, NETWORK_HEADER, REGISTER, TRANSPORT_HEADER},
    kept_table::KeptTable,
    socket::NftError,
    table::{PROTOCOL_AND_PORT, Ruleset, location, port_key, table_name},
};
use net::netlink::ip_bytes;

const MAP: &str = "ports";
const COMMENT: &str = "sidecar: service ports that programs of this host may use";
/// Base chains with their hooks.
const CHAINS: [(&str, u32); 2] = [("prerouting", 0), ("output", 3)];
const PRIORITY: i32 = -105;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// Offset of the flags in a TCP header, and the flag ACK (RFC 9293, 3.1).
const TCP_FLAGS: u32 = 13;
const ACK: u8 = 0x10;

/// The redirected ports of one bind address.
#[derive(Debug)]
pub(crate) struct Redirects {
    bind: IpAddr,
    table: KeptTable,
    /// Whether the table of a predecessor was removed, as far as the privileges allow that.
    is_own: bool,
}

impl Redirects {
    /// Creates a value without ports. The ports of a predecessor stay until the first change.
    pub(crate) fn new(bind: IpAddr, gossip_port: u16) -> Self {
        Self::in_table(bind, format!("{}_ports", table_name(gossip_port)))
    }

    fn in_table(bind: IpAddr, table: String) -> Self {
        Self {
            bind,
            table: KeptTable::new(Ruleset { table, bind }, MAP, fill),
            is_own: false,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.table.elements().is_empty()
    }

    /// Redirects packets for `port` of the bind address to its port `to`.
    pub(crate) fn add(&mut self, port: PortKey, to: u16) -> Result<(), NftError> {
        let mut wanted = self.table.elements().clone();
        wanted.insert(key(port), location(SocketAddr::new(self.bind, to)));
        self.table.update(wanted)
    }

    /// Ends the redirection of a port.
    pub(crate) fn remove(&mut self, port: PortKey) -> Result<(), NftError> {
        let mut wanted = self.table.elements().clone();
        if wanted.remove(&key(port)).is_none() {
            return Ok(());
        }
        self.table.update(wanted)
    }

    /// Repairs the table after changes by other programs, and removes that of a predecessor that was killed.
    pub(crate) fn restore(&mut self) -> Result<(), NftError> {
        if std::mem::replace(&mut self.is_own, true) && self.is_empty() {
            return Ok(());
        }
        self.table.restore()
    }

    /// Ends all redirections, unless a successor has replaced them.
    pub(crate) fn release(&mut self) -> Result<(), NftError> {
        self.table.release()
    }
}

/// Returns whether packets to ports of `bind` can be redirected. That needs a privilege, and an address that programs of
/// this host do not use themselves.
pub fn can_redirect(bind: IpAddr, gossip_port: u16) -> bool {
    if bind.is_unspecified() || bind.is_loopback() {
        return false;
    }
    let table = format!("{}_test", table_name(gossip_port));
    let mut redirects = Redirects::in_table(bind, table);
    // 9 is `discard`.
    let port = (Protocol::Tcp, 9);
    let tried = redirects
        .add(port, port.1)
        .and_then(|()| redirects.remove(port));
    tried
        .inspect_err(|error| debug!(%error, "cannot redirect packets"))
        .is_ok()
}

fn key((protocol, port): PortKey) -> Vec<u8> {
    let protocol = match protocol {
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
    };
    [[protocol, 0, 0, 0], port_key(port)].concat()
}

fn fill(ruleset: &Ruleset, batch: &mut Batch) {
    ruleset.add_set(batch, MAP, PROTOCOL_AND_PORT, Some(ruleset.location_type()));
    let (offset, length) = ruleset.destination_field();
    for (chain, hook) in CHAINS {
        ruleset.add_chain(batch, chain, hook, PRIORITY);
        for protocol in [TCP, UDP] {
            ruleset.add_rule(batch, chain, COMMENT, &|rule| {
                rule.meta(META_FAMILY).equals(&[ruleset.family()]);
                rule.payload(NETWORK_HEADER, offset, length)
                    .equals(&ip_bytes(ruleset.bind));
                rule.meta(META_PROTOCOL).equals(&[protocol]);
                if protocol == TCP {
                    rule.payload(TRANSPORT_HEADER, TCP_FLAGS, 1).lacks(ACK);
                }
                rule.meta(META_PROTOCOL)
                    .payload_into(REGISTER + 1, TRANSPORT_HEADER, 2, 2)
                    .value_of(MAP)
                    .destination(ruleset.family(), ruleset.behind_address());
            });
        }
    }
}
