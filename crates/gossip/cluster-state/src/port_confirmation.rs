//! Asks a host's agent whether its ephemeral ports still belong to the services that this host's
//! catalog says. See [`catalog::PortConfirmations`].

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use catalog::{MemberImplementation, Snapshot, Status};
use memberlist::Handle;
use routes::RoutingView;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::timeout};

use crate::{
    member_meta::MemberMeta,
    peer_query::{PeerQuery, QueryTopic, query_address},
};

/// How long a state exchange gets to correct the catalog, before the host is asked again.
const EXCHANGE_WAIT: Duration = Duration::from_secs(1);

/// Query for the ephemeral ports at which a host's instances take traffic.
#[derive(Debug, Serialize, Deserialize)]
pub struct PortsQuery {
    /// Name of the host, since another one may have its address by now.
    ports_of: String,
}

/// A port, and the service that it leads to.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServedPort {
    service: String,
    protocol: String,
    port: u16,
}

impl PeerQuery for PortsQuery {
    const TOPIC: QueryTopic = QueryTopic::Ports;
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = BTreeSet<ServedPort>;
}

impl PortsQuery {
    /// Returns the response. A starting agent has none, since its records may be its predecessor's.
    pub fn respond(&self, view: &RoutingView) -> Option<BTreeSet<ServedPort>> {
        (view.is_routing && *view.catalog.hostname == self.ports_of)
            .then(|| served_ports(&view.catalog, &self.ports_of))
    }
}

fn served_ports(catalog: &Snapshot, host: &str) -> BTreeSet<ServedPort> {
    let mut served = BTreeSet::new();
    let records = catalog.hosts.get(host).into_iter();
    for record in records.flat_map(|host| host.instances()) {
        // A draining instance still gets its sticky sessions.
        if record.may_get_traffic() || record.status == Status::Draining {
            let ports = record.port_list().iter().filter(|port| port.is_ephemeral());
            served.extend(ports.map(|port| ServedPort {
                service: record.name.clone(),
                protocol: port.kind.clone(),
                port: port.port,
            }));
        }
    }
    served
}

/// Returns the dead hosts that have to confirm their ports when they return.
pub fn dead_hosts_to_confirm(catalog: &Snapshot) -> BTreeSet<String> {
    let hosts = catalog.departed.values().filter(|host| {
        host.kind != Some(MemberImplementation::Go)
            && host.instances.iter().any(|one| one.has_ephemeral_port())
    });
    hosts.map(|host| host.name.clone()).collect()
}

/// Returns `true` once the published routes lead only to ports that `host` has confirmed since this
/// call, or at once if it has no means to confirm. Returns `false` if it must be asked again.
pub async fn confirm_ports(
    host: &str,
    gossip: &Handle,
    mut views_rx: watch::Receiver<Arc<RoutingView>>,
) -> bool {
    let own = views_rx.borrow().catalog.hostname.clone();
    let member = gossip
        .member(host)
        .filter(|member| *own != *host && MemberMeta::parse(&member.meta).confirms_ports());
    let Some(member) = member else {
        return true;
    };
    let ports_of = host.to_owned();
    let Ok(theirs) = query_address(gossip, &own, member.addr, &PortsQuery { ports_of }).await
    else {
        return false;
    };
    let agrees = |view: &Arc<RoutingView>| served_ports(&view.catalog, host).is_subset(&theirs);
    if agrees(&views_rx.borrow()) {
        return true;
    }
    // The host's broadcasts were lost in the outage.
    gossip.start_state_exchange(member.addr);
    let corrected = timeout(EXCHANGE_WAIT, views_rx.wait_for(agrees)).await;
    matches!(corrected, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        replica::CatalogReplica,
        test_cluster::{now, service},
    };

    #[test]
    fn only_a_started_agent_confirms_and_only_its_own_ports_with_traffic() {
        let mut replica = CatalogReplica::new("me", "c", [], now(100));
        replica.member_up("peer", MemberImplementation::Ours, now(100));
        for (port, status) in [
            (8080, Status::Alive),
            (40_000, Status::Alive),
            (40_001, Status::Draining),
            (40_002, Status::Unknown),
            (40_003, Status::Tombstone),
        ] {
            let mut record = service("peer", &port.to_string(), 110, status);
            record.ports.as_mut().unwrap()[0].port = port;
            replica.merge_remote(record, now(110));
        }
        let mut catalog = replica.snapshot().clone();
        catalog.hostname = "peer".into();
        let mut view = RoutingView::from_snapshot(catalog);
        let ports = |host: &str, view: &RoutingView| {
            let ports_of = host.to_owned();
            let response = PortsQuery { ports_of }.respond(view)?;
            Some(Vec::from_iter(response.iter().map(|served| served.port)))
        };
        assert_eq!(ports("peer", &view), None);
        view.is_routing = true;
        assert_eq!(ports("peer", &view), Some(vec![40_000, 40_001]));
        assert_eq!(ports("other", &view), None);
    }
}
