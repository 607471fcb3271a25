//! Source NAT for redirected connections from containers and other networks behind this host.
//!
//! This host forwards the packets of such connections, but other hosts may have no route back to
//! their source network. Docker masquerades only packets from its own networks. This module adds a
//! small nf_tables table that masquerades packets from any local container interface to service
//! endpoints on other hosts. It does not affect the host's own connections, or those that it
//! forwards for other hosts, and is not created if IP forwarding is off.
//!
//! The table exists for as long as the BPF programs do, even without endpoints. An agent that
//! cannot see the BPF file system uses the table as a sign that an earlier agent has left programs
//! attached.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
};

use tracing::debug;

use net::linux::nft::{
    batch::Batch,
    expressions::{
        META_FAMILY, META_INPUT_INTERFACE_KIND, NFT_PAYLOAD_NETWORK_HEADER,
        NFT_PAYLOAD_TRANSPORT_HEADER,
    },
    managed_table::ReconciledNftTable,
    socket::NftConnection,
    table::{TableSpec, encode_socket_address, read_rules, remove_table},
};
use proxy::nft::table_names::table_name;

const CHAIN_NAME: &str = "postrouting";
const ENDPOINT_SET_NAME: &str = "endpoints";
const RULE_COMMENT: &str = "sidecar: connections from networks behind this host";
/// Kinds of the interfaces that lead to other network namespaces of this machine, as the kernel
/// names them in 16 bytes.
const CONTAINER_INTERFACE_KINDS: [&[u8; 16]; 2] = [
    b"bridge\0\0\0\0\0\0\0\0\0\0",
    b"veth\0\0\0\0\0\0\0\0\0\0\0\0",
];

/// The nf_tables table that masquerades connections to remote endpoints.
#[derive(Debug)]
pub(super) struct MasqueradeTable {
    table: ReconciledNftTable,
    bind: IpAddr,
}

impl MasqueradeTable {
    pub(super) fn new(bind: IpAddr, gossip_port: u16) -> Self {
        let table = masquerade_table_name(gossip_port);
        Self {
            table: ReconciledNftTable::new(
                TableSpec { table, bind },
                ENDPOINT_SET_NAME,
                write_rules,
            ),
            bind,
        }
    }

    /// Sets the table's remote endpoints, and repairs changes by other programs. Errors are only
    /// logged, as most networks do not need masquerading.
    pub(super) fn update(&mut self, endpoints: impl Iterator<Item = SocketAddr>) {
        if !is_forwarding_enabled(self.bind) {
            return;
        }
        let elements = endpoints.map(|endpoint| (encode_socket_address(endpoint), Vec::new()));
        let updated = self.table.set_elements(Some(elements.collect()));
        if let Err(error) = updated.and_then(|()| self.table.rebuild_if_changed()) {
            debug!(%error, "cannot translate the source of connections from other networks");
        }
    }
}

/// Writes the rules of the table.
fn write_rules(ruleset: &TableSpec, batch: &mut Batch) {
    ruleset.add_chain(batch, CHAIN_NAME, "nat", 4, 90);
    ruleset.add_set(
        batch,
        ENDPOINT_SET_NAME,
        ruleset.socket_address_type(),
        None,
    );
    let (offset, length) = ruleset.destination_field();
    for kind in CONTAINER_INTERFACE_KINDS {
        ruleset.add_rule(batch, CHAIN_NAME, RULE_COMMENT, &|rule| {
            // Match on the kind of the input interface. Packets that this host sends itself have no
            // input interface, so they never match.
            rule.load_meta(META_INPUT_INTERFACE_KIND).match_equal(kind);
            rule.load_meta(META_FAMILY)
                .match_equal(&[ruleset.address_family()]);
            rule.load_payload(NFT_PAYLOAD_NETWORK_HEADER, offset, length)
                .load_payload_into(
                    ruleset.first_register_after_ip(),
                    NFT_PAYLOAD_TRANSPORT_HEADER,
                    2,
                    2,
                )
                .match_in_set(ENDPOINT_SET_NAME)
                .masquerade();
        });
    }
}

pub(super) fn masquerade_table_name(gossip_port: u16) -> String {
    format!("{}_sources", table_name(gossip_port))
}

/// Whether the table exists. Returns `false` without the privilege to read it.
pub(super) fn table_exists(gossip_port: u16) -> bool {
    let rules = NftConnection::open()
        .and_then(|mut nft| read_rules(&mut nft, &masquerade_table_name(gossip_port)));
    rules.is_ok_and(|rules| !rules.is_empty())
}

/// Removes the table.
pub(super) fn remove(gossip_port: u16) {
    if let Err(error) = remove_table(&masquerade_table_name(gossip_port)) {
        // Usually the table just does not exist.
        debug!(%error, "no source translation removed");
    }
}

/// Whether this host forwards packets.
fn is_forwarding_enabled(bind: IpAddr) -> bool {
    let setting = match bind {
        IpAddr::V4(_) => "/proc/sys/net/ipv4/ip_forward",
        IpAddr::V6(_) => "/proc/sys/net/ipv6/conf/all/forwarding",
    };
    fs::read_to_string(setting).is_ok_and(|value| value.trim() != "0")
}
