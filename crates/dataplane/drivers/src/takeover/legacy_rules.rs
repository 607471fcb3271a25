//! Removes the nf_tables NAT table with which earlier versions redirected connections.
//!
//! The kernel translates open connections only while some table has NAT chains. So the table first
//! loses its rules for new connections, and is removed after its last connection. The next agent
//! can resume at any point.
//!
//! Versions 0.1.0 and 0.2.0 created the table. An agent with any data plane resets its connections
//! to dead endpoints, and removes it within 30 s after the last connection.

use std::{
    collections::BTreeSet,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::Protocol;

use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use net::linux::nft::{
    batch::kind,
    conntrack::{ConntrackEntry, IPPROTO_TCP},
    socket::{NftConnection, NftError},
    table::{decode_socket_address, read_set_elements, remove_table},
};
use proxy::nft::table_names::table_name;
use routes::RoutingView;

use crate::kernel::{
    host_probe::unreachable_hosts,
    removed_endpoints::{RemovedEndpoints, ServiceEndpoint},
};

/// Chain with the rules for new connections.
const NEW_CONNECTIONS_CHAIN: &str = "route";
/// Name of the set of endpoints that may have connections. Each key is a service port followed by
/// the endpoint's address.
const LIVE_ENDPOINTS_SET: &str = "live";
/// Bounds of the delay between conntrack scans. The delay grows over time: a scan reads all
/// connections of the host, and pooled connections last for days.
const CONNTRACK_SCAN_DELAY_MIN: Duration = Duration::from_secs(1);
const CONNTRACK_SCAN_DELAY_MAX: Duration = Duration::from_secs(15);

/// The nf_tables NAT table left by an agent of an early version.
#[derive(Debug)]
pub struct LegacyNatTable {
    gossip_port: u16,
    endpoints: BTreeSet<ServiceEndpoint>,
}

impl LegacyNatTable {
    /// Looks for the legacy NAT table. Returns `None` if it does not exist, or this process may not
    /// read it.
    pub fn find(gossip_port: u16) -> Option<Self> {
        let live = read_set_elements(
            &mut NftConnection::open().ok()?,
            &table_name(gossip_port),
            LIVE_ENDPOINTS_SET,
        )
        .ok()?;
        let endpoints = live.keys().filter_map(|key| {
            let (&[high, low, _, _], location) = key.split_first_chunk()?;
            let port = (Protocol::Tcp, u16::from_be_bytes([high, low]));
            Some((port, decode_socket_address(location)?))
        });
        Some(Self {
            gossip_port,
            endpoints: endpoints.collect(),
        })
    }

    /// Keeps the NAT rules active until the new data plane is `ready`. Then removes the table after
    /// its last connection has closed, or at once when the host is `leaving` the cluster.
    pub async fn drain_and_remove(
        self,
        views_rx: watch::Receiver<Arc<RoutingView>>,
        ready: CancellationToken,
        leaving: CancellationToken,
    ) {
        let table = table_name(self.gossip_port);
        let drained = leaving.run_until_cancelled(async {
            ready.cancelled().await;
            disable_nat_in_table(&table).map_err(io::Error::other)?;
            self.wait_until_unused(&views_rx).await
        });
        let drained = drained.await.unwrap_or(Ok(()));
        match drained.and_then(|()| remove_table(&table).map_err(io::Error::other)) {
            Ok(()) => info!(table, "removed the rules of an earlier version"),
            // A reload of the firewall may have removed the table.
            Err(_) if Self::find(self.gossip_port).is_none() => {}
            Err(error) => {
                let remedy = format!("nft delete table inet {table}");
                warn!(%error, remedy, "cannot remove the rules of an earlier version");
            }
        }
    }

    /// Waits until no connection needs the table. Ends the connections to dead endpoints meanwhile.
    async fn wait_until_unused(
        &self,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
    ) -> io::Result<()> {
        let began = Instant::now();
        loop {
            sleep((began.elapsed() / 10).clamp(CONNTRACK_SCAN_DELAY_MIN, CONNTRACK_SCAN_DELAY_MAX))
                .await;
            let snapshot = views_rx.borrow().catalog.clone();
            let mut removed_endpoints = RemovedEndpoints::default();
            removed_endpoints.track_inherited(self.endpoints.clone(), &snapshot, Instant::now());
            let hosts = removed_endpoints.hosts_without_agent(&snapshot);
            let lost = unreachable_hosts(hosts, self.gossip_port).await;
            removed_endpoints.mark_dead_endpoints(&snapshot, &lost, Instant::now());
            let (all, dead) = (
                self.endpoints.clone(),
                removed_endpoints.take_endpoints_to_close(),
            );
            if !sys::task::spawn_blocking(move || prune_conntrack_entries(&all, &dead)).await?? {
                return Ok(());
            }
        }
    }
}

fn disable_nat_in_table(table: &str) -> Result<(), NftError> {
    let mut nft = NftConnection::open()?;
    let mut batch = nft.new_batch();
    batch.add_message(kind::NFT_MSG_DELRULE, 0, |rules| {
        rules.put_string(1, table);
        rules.put_string(2, NEW_CONNECTIONS_CHAIN);
    });
    nft.commit(batch)
}

/// Deletes the conntrack entries that depend on the legacy NAT table and are closed or lead to
/// `dead` endpoints. Returns whether any entry depended on the table.
///
/// Even a direct connection to an endpoint can depend on the table. The kernel rewrites its source
/// port if it collides with a translated connection, even a closed one.
fn prune_conntrack_entries(
    all: &BTreeSet<ServiceEndpoint>,
    dead: &BTreeSet<ServiceEndpoint>,
) -> io::Result<bool> {
    let addresses: BTreeSet<_> = all.iter().map(|(_, address)| *address).collect();
    let mut is_needed = false;
    let is_translated = |connection: &ConntrackEntry| {
        connection.protocol == IPPROTO_TCP && connection.original != connection.translated
    };
    for connection in ConntrackEntry::list(is_translated).map_err(io::Error::other)? {
        let ((client, service), (source, server)) = (connection.original, connection.translated);
        let endpoint = ((Protocol::Tcp, service.port()), server);
        let is_direct = service == server;
        let needs_table = if is_direct {
            client.ip() == source.ip() && addresses.contains(&server)
        } else {
            all.contains(&endpoint)
        };
        if needs_table && (connection.is_closed || (!is_direct && dead.contains(&endpoint))) {
            connection.delete();
        }
        is_needed |= needs_table;
    }
    Ok(is_needed)
}
