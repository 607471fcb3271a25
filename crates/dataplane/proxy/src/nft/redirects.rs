//! nftables table that redirects (DNAT) each port of the bind address to the port number of the
//! built-in proxy's socket.
//!
//! Docker and Podman apply DNAT to all connections to a port that they publish, even on the bind
//! address. This table's chains run before theirs, and the first matching NAT rule wins. To keep
//! Docker from taking a port that uses BPF steering, that port is redirected to itself. This
//! changes no packet, so its connections survive if the table is deleted.
//!
//! The table turns on connection tracking. It is therefore created only when a port needs it, or
//! when other programs use NAT anyway. It then stays until the proxy exits, because the kernel
//! translates open connections only while some table has NAT chains.
//!
//! When connection tracking starts or is flushed, the kernel treats the next packet of each open
//! connection as the start of a new one, and would redirect it. To prevent that, a rule leaves the
//! destination of TCP packets with the ACK flag unchanged.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use catalog::Protocol;
use routes::PortKey;
use tokio::sync::watch;
use tracing::debug;

use super::{
    steering_guard::{self, SteeredPortFirewall},
    table_names::{rule_comment_with_pid, table_name},
};
use net::linux::nft::{
    batch::Batch,
    chains,
    changes::RulesetSubscription,
    conntrack::{self, IPPROTO_TCP, IPPROTO_UDP},
    expressions::{
        NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAG_ACK, TCP_FLAGS_OFFSET,
    },
    managed_table::ReconciledNftTable,
    socket::{NftConnection, NftError},
    table::{
        self, PROTOCOL_AND_PORT_TYPE, SetElements, TableSpec, decode_socket_address,
        encode_protocol_and_port, encode_socket_address,
    },
};

const PORT_MAP_NAME: &str = "ports";
/// Names of the table's base chains, with their netfilter hook numbers.
const BASE_CHAINS: [(&str, u32); 2] = [("prerouting", chains::NF_INET_PRE_ROUTING), ("output", 3)];
const NAT_CHAIN_PRIORITY: i32 = -105;
/// Files that list the loaded tables of legacy iptables.
const IPTABLES_LIST_PATHS: [&str; 2] = ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"];
const NO_CONNTRACK_MESSAGE: &str =
    "connection tracking ignores the loopback interface, or its table is full";

/// For each service port, the port number of its socket.
type RedirectTargets = BTreeMap<PortKey, u16>;

/// Manages the nftables redirect table of one proxy, and its [`SteeredPortFirewall`] table.
#[derive(Debug)]
pub(crate) struct Redirects {
    bind: IpAddr,
    name: String,
    table: ReconciledNftTable,
    firewall: SteeredPortFirewall,
    targets: Arc<RedirectTargets>,
    /// Whether the nftables table has to exist.
    is_wanted: bool,
    /// The port number to which each UDP port was last redirected. Initially read from the previous
    /// proxy's table.
    last_udp: RedirectTargets,
    last_error: Option<String>,
    /// Subscription to nftables changes. Created when the first port is added, if the process has
    /// the privilege.
    changes: Option<RulesetSubscription>,
    /// Sends the current targets to the task [`run_conntrack_cleanup`]; `None` until there is a UDP
    /// port.
    cleanup_tx: Option<watch::Sender<Arc<RedirectTargets>>>,
}

impl Redirects {
    /// Creates the redirects without any ports. A previous proxy's table stays unchanged until the
    /// first ports are set.
    pub(crate) fn new(bind: IpAddr, gossip_port: u16) -> Self {
        let name = redirect_table_name(gossip_port);
        let inherited = read_targets(&name).unwrap_or_default();
        let table = name.clone();
        Self {
            bind,
            name,
            table: ReconciledNftTable::new(
                TableSpec { table, bind },
                PORT_MAP_NAME,
                add_redirect_rules,
            ),
            firewall: SteeredPortFirewall::new(bind, gossip_port),
            targets: Arc::default(),
            is_wanted: false,
            last_udp: redirected_udp_targets(&inherited).collect(),
            last_error: None,
            changes: None,
            cleanup_tx: None,
        }
    }

    /// Returns the port number to which a UDP port was last redirected.
    pub(crate) fn last_target(&self, port: PortKey) -> Option<u16> {
        self.last_udp.get(&port).copied()
    }

    /// Replaces the redirected ports with those in `targets`. If `is_required` is false, the
    /// nftables table is created only if other programs use NAT too. The `steered` ports are passed
    /// to the [`SteeredPortFirewall`].
    pub(crate) fn set_targets(
        &mut self,
        targets: RedirectTargets,
        steered: BTreeSet<u16>,
        is_required: bool,
    ) {
        let has_udp_changed = !udp_targets(&targets).eq(udp_targets(&self.targets));
        self.last_udp.extend(redirected_udp_targets(&targets));
        self.targets = Arc::new(targets);
        if self.changes.is_none() && self.table_targets().next().is_some() {
            self.changes = RulesetSubscription::subscribe().ok();
        }
        if self.is_wanted || is_required || self.has_nat_chains() {
            self.write_table();
        }
        self.firewall.set_steered_ports(steered);
        if has_udp_changed {
            self.request_conntrack_cleanup();
        }
    }

    /// Creates the table when it becomes necessary, and repairs it after changes by other programs.
    pub(crate) fn create_or_repair_table(&mut self) {
        self.firewall.update_and_repair_table();
        if self.is_wanted {
            self.restore_table_if_changed();
        } else if self.has_nat_chains() {
            self.write_table();
        }
    }

    /// Waits until any process has changed the nftables rules. The caller should then check the
    /// redirect table and repair it if needed. While the table is damaged, Docker's DNAT rules may
    /// take the clients. Cancel safe.
    pub(crate) async fn wait_for_firewall_change(&mut self) {
        match &mut self.changes {
            Some(changes) => changes.wait_for_change().await,
            None => std::future::pending().await,
        }
    }

    /// Writes the current targets to the table, which is maintained from then on.
    fn write_table(&mut self) {
        self.is_wanted = true;
        // Errors are ignored here: `restore_table_if_changed` tries again and reports them.
        let _ = self.table.set_elements(Some(self.port_map_elements()));
        self.restore_table_if_changed();
    }

    fn restore_table_if_changed(&mut self) {
        let rebuilt = self.table.rebuild_if_changed();
        if matches!(rebuilt, Ok(true)) {
            // Clean up conntrack: UDP flows that began while the table was missing have no NAT
            // entry, or a wrong one.
            self.request_conntrack_cleanup();
        }
        let mut targets = self.targets.iter();
        let is_translating = targets.any(|((_, port), target)| port != target);
        self.last_error = match rebuilt {
            Err(error) => Some(error.to_string()),
            Ok(_) if is_translating && conntrack::bypasses_conntrack(self.bind) => {
                Some(NO_CONNTRACK_MESSAGE.to_owned())
            }
            Ok(_) => None,
        };
    }

    /// Returns the reason why packets are not redirected, as of the last check.
    pub(crate) fn failure_reason(&self) -> Option<String> {
        self.last_error.clone()
    }

    /// Removes all redirects, unless the next proxy has already replaced the table. Also deletes
    /// stale UDP conntrack entries, so that the next datagrams of existing senders follow whichever
    /// NAT rules remain.
    pub(crate) async fn clear_redirects(&mut self) {
        self.cleanup_tx = None;
        self.changes = None;
        self.firewall.remove_table();
        if let Err(error) = self.table.set_elements_if_owned(Some(SetElements::new())) {
            debug!(%error, "cannot end the redirections of ports");
        }
        let targets = std::mem::take(&mut self.targets);
        if redirected_udp_targets(&targets).next().is_some() {
            let (bind, current) = (self.bind, read_targets(&self.name).unwrap_or_default());
            drop(sys::task::spawn_blocking(move || delete_stale_conntrack(bind, &current)).await);
        }
    }

    /// Removes the table, unless a successor has replaced it.
    pub(crate) async fn remove_table(&mut self) {
        self.clear_redirects().await;
        if let Err(error) = self.table.set_elements_if_owned(None) {
            debug!(%error, "cannot remove the table of redirections");
        }
    }

    /// Returns whether the redirect table is needed because NAT is already in use. That is the case
    /// if the table itself exists, or if there are ports to protect and another program has NAT
    /// rules that could take their connections.
    fn has_nat_chains(&self) -> bool {
        let tables = tables_with_chain_type("nat");
        // Keep the redirect table if it already exists. Either a previous proxy left it, and that
        // proxy's connections may still need it, or a firewall has restored it from a file.
        if tables.contains(&self.name) {
            return true;
        }
        let has_legacy_table = |path| {
            fs::read_to_string(path).is_ok_and(|names| names.lines().any(|name| name == "nat"))
        };
        let is_foreign = |table: &String| !table.starts_with("sidecar_");
        self.table_targets().next().is_some()
            && (tables.iter().any(is_foreign)
                || IPTABLES_LIST_PATHS.into_iter().any(has_legacy_table))
    }

    /// Returns the targets that belong in the nftables table. A UDP socket that is bound directly
    /// to its service port is omitted: Docker cannot publish a bound port, so its DNAT rules cannot
    /// take that traffic.
    fn table_targets(&self) -> impl Iterator<Item = (&PortKey, &u16)> {
        self.targets
            .iter()
            .filter(|(port, target)| **port != (Protocol::Udp, **target))
    }

    fn port_map_elements(&self) -> SetElements {
        let mut elements = SetElements::new();
        for (&(protocol, port), &target) in self.table_targets() {
            let protocol = match protocol {
                Protocol::Tcp => IPPROTO_TCP,
                Protocol::Udp => IPPROTO_UDP,
            };
            let key = encode_protocol_and_port(protocol, port);
            elements.insert(
                key,
                encode_socket_address(SocketAddr::new(self.bind, target)),
            );
        }
        elements
    }

    /// Asks the cleanup task to delete the UDP conntrack entries that do not point to the current
    /// targets.
    fn request_conntrack_cleanup(&mut self) {
        if self.cleanup_tx.is_none() && udp_targets(&self.targets).next().is_some() {
            let (sweeps_tx, sweeps_rx) = watch::channel(Arc::default());
            sys::task::spawn(run_conntrack_cleanup(self.bind, sweeps_rx));
            self.cleanup_tx = Some(sweeps_tx);
        }
        if let Some(sweeps_tx) = &self.cleanup_tx {
            sweeps_tx.send_replace(self.targets.clone());
        }
    }
}

/// Returns whether nftables can redirect the ports of `bind`. That requires the privilege to change
/// nftables, and `bind` must not be a loopback or wildcard address, which other programs on this
/// host use.
pub fn can_redirect(bind: IpAddr, gossip_port: u16) -> bool {
    if bind.is_unspecified() || bind.is_loopback() {
        return false;
    }
    let table = format!("{}_test", table_name(gossip_port));
    let mut table =
        ReconciledNftTable::new(TableSpec { table, bind }, PORT_MAP_NAME, add_redirect_rules);
    let tried = table
        .set_elements(Some(SetElements::new()))
        .and_then(|()| table.set_elements(None));
    tried
        .inspect_err(|error| debug!(%error, "cannot redirect packets"))
        .is_ok()
}

/// Removes the tables that no proxy maintains: those of a killed proxy, or those that a firewall
/// has restored from a file.
pub fn remove_abandoned_tables(gossip_port: u16) {
    for (name, chain_type) in [
        (redirect_table_name(gossip_port), "nat"),
        (steering_guard::guard_table_name(gossip_port), "filter"),
    ] {
        if tables_with_chain_type(chain_type).contains(&name)
            && let Err(error) = table::remove_table(&name)
        {
            debug!(%error, table = name, "cannot remove the table of an earlier proxy");
        }
    }
}

fn redirect_table_name(gossip_port: u16) -> String {
    format!("{}_ports", table_name(gossip_port))
}

fn udp_targets(targets: &RedirectTargets) -> impl Iterator<Item = (PortKey, u16)> {
    let targets = targets.iter().map(|(port, target)| (*port, *target));
    targets.filter(|((protocol, _), _)| *protocol == Protocol::Udp)
}

/// Returns the UDP ports whose socket is bound to a different port number.
fn redirected_udp_targets(targets: &RedirectTargets) -> impl Iterator<Item = (PortKey, u16)> {
    udp_targets(targets).filter(|((_, port), target)| ![0, *port].contains(target))
}

/// Deletes stale conntrack entries whenever the targets change. Runs one sweep at a time, for the
/// newest targets, since a sweep reads all connections of the host.
async fn run_conntrack_cleanup(
    bind: IpAddr,
    mut targets_rx: watch::Receiver<Arc<RedirectTargets>>,
) {
    while targets_rx.changed().await.is_ok() {
        let targets = targets_rx.borrow_and_update().clone();
        drop(sys::task::spawn_blocking(move || delete_stale_conntrack(bind, &targets)).await);
    }
}

/// Deletes the conntrack entries that send UDP datagrams anywhere but to their port's current
/// target. The kernel applies NAT rules only to a flow's first datagram, so a steady sender would
/// otherwise keep its stale entry forever.
fn delete_stale_conntrack(bind: IpAddr, targets: &RedirectTargets) {
    let is_stale = |flow: &conntrack::ConntrackEntry| {
        let (requested, reached) = (flow.original.1, flow.translated.1);
        if flow.protocol != IPPROTO_UDP || requested.ip() != bind {
            return false;
        }
        match targets.get(&(Protocol::Udp, requested.port())) {
            Some(target) => reached != SocketAddr::new(bind, *target),
            // The port is no longer redirected, so an entry is stale only if it comes from this
            // proxy's former redirect. Keep the other NAT entries, which belong to ports that
            // Docker publishes.
            None => reached.ip() == bind && reached != requested,
        }
    };
    match conntrack::ConntrackEntry::list(is_stale) {
        Ok(flows) => flows.iter().for_each(conntrack::ConntrackEntry::delete),
        Err(error) => debug!(%error, "cannot read the connection tracking table"),
    }
}

/// Returns the names of the tables, of any family, with a base chain of this type. The list is
/// empty if the process may not read nftables.
fn tables_with_chain_type(chain_type: &str) -> Vec<String> {
    let mut tables = Vec::new();
    let _ = chains::for_each_base_chain(&mut |chain| {
        if chain.chain_type == chain_type {
            tables.push(chain.table.to_owned());
        }
    });
    tables
}

/// Reads the redirect targets from the port map of an nftables table. Fails if it does not exist.
fn read_targets(table: &str) -> Result<RedirectTargets, NftError> {
    let elements = table::read_set_elements(&mut NftConnection::open()?, table, PORT_MAP_NAME)?;
    let targets = elements.iter().filter_map(|(key, value)| {
        let &[protocol, _, _, _, high, low, ..] = key.as_slice() else {
            return None;
        };
        let protocol = if protocol == IPPROTO_UDP {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };
        Some((
            (protocol, u16::from_be_bytes([high, low])),
            decode_socket_address(value)?.port(),
        ))
    });
    Ok(targets.collect())
}

fn add_redirect_rules(ruleset: &TableSpec, batch: &mut Batch) {
    let comment = rule_comment_with_pid();
    ruleset.add_set(
        batch,
        PORT_MAP_NAME,
        PROTOCOL_AND_PORT_TYPE,
        Some(ruleset.socket_address_type()),
    );
    let (offset, length) = ruleset.destination_field();
    for (chain, hook) in BASE_CHAINS {
        ruleset.add_chain(batch, chain, "nat", hook, NAT_CHAIN_PRIORITY);
        ruleset.add_rule(batch, chain, &comment, &|rule| {
            ruleset.match_bind_address(IPPROTO_TCP, rule);
            rule.load_payload(NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS_OFFSET, 1)
                .match_all_bits_set(TCP_FLAG_ACK);
            rule.load_payload(NFT_PAYLOAD_NETWORK_HEADER, offset, length)
                .dnat(ruleset.address_family(), None);
        });
        for protocol in [IPPROTO_TCP, IPPROTO_UDP] {
            ruleset.add_rule(batch, chain, &comment, &|rule| {
                ruleset.match_bind_address(protocol, rule);
                rule.load_protocol_and_port()
                    .map_lookup(PORT_MAP_NAME)
                    .dnat(
                        ruleset.address_family(),
                        Some(ruleset.first_register_after_ip()),
                    );
            });
        }
    }
}
