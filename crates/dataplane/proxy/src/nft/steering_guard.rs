//! nftables table that refuses clients of BPF-steered ports while the steering program is not
//! attached.
//!
//! Steering stops when the proxy's process exits: after a crash, or while its container restarts.
//! Another process may listen on the same port on all addresses, as Docker does for a published
//! port. That process would then get the service's clients. This table outlives the proxy and
//! refuses those clients instead. A leftover table harms no other proxy, since it needs no
//! connection tracking and does not affect sockets bound to the bind address itself.
//!
//! Its two chains see every packet of the host, and one chain costs the proxy 2 %. So the table
//! exists only while such a process listens on a steered port.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use catalog::Protocol;
use tracing::debug;

use super::table_names::{owner_comment, table_name};
use net::linux::nft::{
    batch::Batch,
    chains::{LOCAL_IN, PRE_ROUTING},
    conntrack::TCP,
    expressions::{Expressions, NETWORK_HEADER, SYN, TCP_FLAGS, TRANSPORT_HEADER},
    managed_table::ManagedTable,
    table::{Elements, PROTOCOL_AND_PORT, Ruleset, protocol_and_port},
};
use net::linux::sock_diag::listening_sockets;

const SET: &str = "steered";
const PREROUTING: &str = "prerouting";
const INPUT: &str = "input";
/// Minimum time between two searches for the listeners of other programs.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// The nftables table that guards the steered ports of one proxy.
#[derive(Debug)]
pub(super) struct SteeringGuard {
    /// `None` if the kernel has rejected the table. Steering works without it.
    table: Option<ManagedTable>,
    steered: BTreeSet<u16>,
    /// Steered ports on which another process has listened. They stay guarded, since that process
    /// may just be restarting.
    contested: BTreeSet<u16>,
    next_search: Instant,
}

impl SteeringGuard {
    pub(super) fn new(bind: IpAddr, gossip_port: u16) -> Self {
        let table = guard_table_name(gossip_port);
        Self {
            table: Some(ManagedTable::new(Ruleset { table, bind }, SET, add_rules)),
            steered: BTreeSet::new(),
            contested: BTreeSet::new(),
            next_search: Instant::now(),
        }
    }

    /// Sets the ports that are steered.
    pub(super) fn set(&mut self, steered: BTreeSet<u16>) {
        self.contested.retain(|port| steered.contains(port));
        self.steered = steered;
        self.check();
    }

    /// Adds the steered ports on which another process now listens to the table, and repairs the
    /// table if another process has changed it.
    pub(super) fn check(&mut self) {
        self.find_contested();
        let Some(table) = &mut self.table else {
            return;
        };
        let element = |port: &u16| (protocol_and_port(TCP, *port), Vec::new());
        let elements: Elements = self.contested.iter().map(element).collect();
        if let Err(error) = table.update((!elements.is_empty()).then_some(elements)) {
            debug!(%error, "cannot guard the steered ports");
            self.table = None;
        } else if let Err(error) = table.restore() {
            debug!(%error, "cannot check the guard of the steered ports");
        }
    }

    fn find_contested(&mut self) {
        if self.steered.is_empty() || Instant::now() < self.next_search {
            return;
        }
        self.next_search = Instant::now() + SCAN_INTERVAL;
        let listeners = listening_sockets(Protocol::Tcp).unwrap_or_default();
        for address in listeners.keys() {
            if address.ip().is_unspecified() && self.steered.contains(&address.port()) {
                self.contested.insert(address.port());
            }
        }
    }

    /// Removes the table, unless a successor has replaced it.
    pub(super) fn remove(&mut self) {
        if let Some(mut table) = self.table.take()
            && let Err(error) = table.update_if_owned(None)
        {
            debug!(%error, "cannot remove the guard of the steered ports");
        }
    }
}

pub(super) fn guard_table_name(gossip_port: u16) -> String {
    format!("{}_guard", table_name(gossip_port))
}

fn add_rules(ruleset: &Ruleset, batch: &mut Batch) {
    ruleset.add_set(batch, SET, PROTOCOL_AND_PORT, None);
    let comment = owner_comment();
    let match_new_connection = |rule: &mut Expressions<'_, '_>| {
        ruleset.match_bind_address(TCP, rule);
        rule.payload(TRANSPORT_HEADER, TCP_FLAGS, 1).has_bits(SYN);
        rule.protocol_and_port().is_in_set(SET);
    };
    // A client may reuse the source port of an earlier one. The input rule below would then find
    // that connection's socket in TIME_WAIT and let the SYN pass, and TCP would hand it to the
    // listener. So this rule removes such a socket first.
    ruleset.add_chain(batch, PREROUTING, "filter", PRE_ROUTING, 0);
    ruleset.add_rule(batch, PREROUTING, &comment, &|rule| {
        let (offset, length) = ruleset.destination_field();
        match_new_connection(rule);
        rule.payload(NETWORK_HEADER, offset, length)
            .tproxy(ruleset.family());
    });
    ruleset.add_chain(batch, INPUT, "filter", LOCAL_IN, 0);
    ruleset.add_rule(batch, INPUT, &comment, &|rule| {
        match_new_connection(rule);
        // This socket lookup also consults the steering program, so it finds a wildcard socket only
        // while no proxy steers.
        rule.is_for_wildcard_socket().reject_with_reset();
    });
}
