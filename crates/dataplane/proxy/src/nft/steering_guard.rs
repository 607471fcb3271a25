//! An nftables table that refuses clients of BPF-steered ports while the steering program is not
//! attached.
//!
//! Steering stops when the proxy's process exits: after a crash, or while its container restarts.
//! Another process may listen on the same port on all addresses, as Docker does for a published
//! port. That process would then get the service's clients. This table outlives the proxy and
//! refuses those clients instead. A leftover table harms no other proxy, since it needs no
//! connection tracking and does not affect sockets bound to the bind address itself.
//!
//! The table's two chains inspect every packet on the host, and even one chain slows the proxy by 2
//! %. So the table exists only while another process listens on a steered port.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use tracing::debug;

use super::table_names::{rule_comment_with_pid, table_name};
use net::linux::nft::{
    batch::Batch,
    chains::{NF_INET_LOCAL_IN, NF_INET_PRE_ROUTING},
    conntrack::IPPROTO_TCP,
    expressions::{
        ExpressionWriter, NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAG_SYN,
        TCP_FLAGS_OFFSET,
    },
    managed_table::ReconciledNftTable,
    table::{PROTOCOL_AND_PORT_TYPE, SetElements, TableSpec, encode_protocol_and_port},
};
use net::linux::sock_diag::wildcard_listener_ports;

const PORT_SET_NAME: &str = "steered";
const PREROUTING_CHAIN: &str = "prerouting";
const INPUT_CHAIN: &str = "input";
/// Minimum time between two searches for the listeners of other programs.
const LISTENER_SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// The nftables table that refuses the clients of one proxy's BPF-steered ports while the steering
/// program is not attached.
#[derive(Debug)]
pub(super) struct SteeredPortFirewall {
    /// The guard table; `None` if the kernel has rejected it. Steering works without it.
    table: Option<ReconciledNftTable>,
    steered: BTreeSet<u16>,
    /// Steered ports on which another process has listened. They stay guarded, since that process
    /// may just be restarting.
    contested: BTreeSet<u16>,
    next_search: Instant,
}

impl SteeredPortFirewall {
    pub(super) fn new(bind: IpAddr, gossip_port: u16) -> Self {
        let table = guard_table_name(gossip_port);
        Self {
            table: Some(ReconciledNftTable::new(
                TableSpec { table, bind },
                PORT_SET_NAME,
                add_reject_rules,
            )),
            steered: BTreeSet::new(),
            contested: BTreeSet::new(),
            next_search: Instant::now(),
        }
    }

    /// Sets the ports that are steered.
    pub(super) fn set_steered_ports(&mut self, steered: BTreeSet<u16>) {
        self.contested.retain(|port| steered.contains(port));
        self.steered = steered;
        self.update_and_repair_table();
    }

    /// Finds the steered ports on which another process now listens, and adds them to the guard
    /// table. Also repairs the table if another process has changed it.
    pub(super) fn update_and_repair_table(&mut self) {
        self.detect_contested_ports();
        let Some(table) = &mut self.table else {
            return;
        };
        let element = |port: &u16| (encode_protocol_and_port(IPPROTO_TCP, *port), Vec::new());
        let elements: SetElements = self.contested.iter().map(element).collect();
        if let Err(error) = table.set_elements((!elements.is_empty()).then_some(elements)) {
            debug!(%error, "cannot guard the steered ports");
            self.table = None;
        } else if let Err(error) = table.rebuild_if_changed() {
            debug!(%error, "cannot check the guard of the steered ports");
        }
    }

    fn detect_contested_ports(&mut self) {
        if self.steered.is_empty() || Instant::now() < self.next_search {
            return;
        }
        self.next_search = Instant::now() + LISTENER_SCAN_INTERVAL;
        let ports = wildcard_listener_ports().unwrap_or_default().into_iter();
        self.contested
            .extend(ports.filter(|port| self.steered.contains(port)));
    }

    /// Removes the table, unless a successor has replaced it.
    pub(super) fn remove_table(&mut self) {
        if let Some(mut table) = self.table.take()
            && let Err(error) = table.set_elements_if_owned(None)
        {
            debug!(%error, "cannot remove the guard of the steered ports");
        }
    }
}

pub(super) fn guard_table_name(gossip_port: u16) -> String {
    format!("{}_guard", table_name(gossip_port))
}

fn add_reject_rules(ruleset: &TableSpec, batch: &mut Batch) {
    ruleset.add_set(batch, PORT_SET_NAME, PROTOCOL_AND_PORT_TYPE, None);
    let comment = rule_comment_with_pid();
    let match_new_connection = |rule: &mut ExpressionWriter<'_, '_>| {
        ruleset.match_bind_address(IPPROTO_TCP, rule);
        rule.load_payload(NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS_OFFSET, 1)
            .match_all_bits_set(TCP_FLAG_SYN);
        rule.load_protocol_and_port().match_in_set(PORT_SET_NAME);
    };
    // This rule removes a TIME_WAIT socket that matches a new connection, as happens when a client
    // reuses a source port. Otherwise the input rule below would find that socket instead of the
    // wildcard listener and let the SYN pass, and TCP would then hand the SYN to that listener.
    ruleset.add_chain(batch, PREROUTING_CHAIN, "filter", NF_INET_PRE_ROUTING, 0);
    ruleset.add_rule(batch, PREROUTING_CHAIN, &comment, &|rule| {
        let (offset, length) = ruleset.destination_field();
        match_new_connection(rule);
        rule.load_payload(NFT_PAYLOAD_NETWORK_HEADER, offset, length)
            .tproxy(ruleset.address_family());
    });
    ruleset.add_chain(batch, INPUT_CHAIN, "filter", NF_INET_LOCAL_IN, 0);
    ruleset.add_rule(batch, INPUT_CHAIN, &comment, &|rule| {
        match_new_connection(rule);
        // This socket lookup also consults the steering program, so it finds a wildcard socket only
        // while no proxy steers.
        rule.match_wildcard_socket().reject_with_reset();
    });
}
