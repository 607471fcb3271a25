//! Lets a host wait until the proxies of all agents reflect a change to a record. Each agent
//! confirms once its proxy (the data plane) has applied routes that include the record. Pure.
//!
//! ```text
//! A → B  confirm          a request ID and a record of A   (by stream; repeated until B responds)
//! A → B  confirm routing  a request ID, any records, and whether B has to route to them or not
//! B → A  confirmed        the request ID
//! ```
//!
//! Drains use `confirm`, which asks for this version of the record or a newer one. Commands that
//! wait for routing use `confirm routing`, which asks whether the instances are routed. That also
//! covers instances that B considers gone because their host is dead.
//!
//! The requests carry the records, so that they also work if gossip has not delivered them yet.
//! Only agents are asked: Go Sidecars would mistake every such message for a record, and older
//! agents drop unknown messages. Members that leave or die meanwhile are not waited for.
//!
//! Confirmations travel by gossip and not by the API, since the API of a host may listen on
//! loopback alone.

mod ack_queries;
mod expected_record;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use catalog::{InstanceRecord, Snapshot, Status};
use routes::PortKey;

pub(crate) use self::{
    ack_queries::{RouteAckPeers, RouteAckTracker, RouteAckTrackerOutput},
    expected_record::{RecordExpectedInRoutes, RecordProgress},
};
use crate::drains::InstanceKey;

/// Result of a route confirmation query: which hosts have applied the change, sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteAckResult {
    /// Hosts that have confirmed.
    pub confirmed: Vec<HostRouteAck>,
    /// Hosts that did not respond in time.
    pub unconfirmed: Vec<String>,
    /// Members that were not asked, because they are not agents or their version does not support
    /// the request.
    pub not_asked: Vec<String>,
}

impl RouteAckResult {
    /// Names of the hosts that have confirmed.
    pub fn confirmed_hosts(&self) -> impl Iterator<Item = &String> {
        self.confirmed.iter().map(|confirmation| &confirmation.host)
    }
}

/// One host's confirmation that its proxy has applied a change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostRouteAck {
    /// Name of the host.
    pub host: String,
    /// Time from the start of the query to the host's response.
    pub after: Duration,
}

/// What a confirmation query asks hosts to confirm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteAckSubject {
    /// Confirm the newest record of the local instance with this ID. No requests are sent while
    /// that record has only a temporary status, such as `Unknown` during an undrain.
    OwnRecord(String),
    /// Whether the hosts route to these instances.
    Routing(RoutingStateToConfirm),
}

impl RouteAckSubject {
    /// Whether the query asks hosts to confirm that they route to an instance on this host.
    pub(super) fn requires_routes_here(&self, snapshot: &Snapshot) -> bool {
        let host = &*snapshot.hostname;
        match self {
            Self::OwnRecord(id) => snapshot
                .instance_by_host_and_id(host, id)
                .is_some_and(|record| record.status != Status::Draining),
            Self::Routing(routing) => {
                routing.is_routed && routing.records.iter().any(|record| record.hostname == host)
            }
        }
    }
}

/// The routing state that hosts are asked to confirm: that they route to all of these instances, or
/// to none of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutingStateToConfirm {
    /// The instances' records, as their own hosts announced them.
    pub records: Arc<[Arc<InstanceRecord>]>,
    /// `true` if the hosts must route to all of the instances; `false` if they must route to none
    /// of them.
    pub is_routed: bool,
}

impl RoutingStateToConfirm {
    fn expected_records(&self) -> Vec<RecordExpectedInRoutes> {
        let records = self.records.iter();
        let expected =
            records.map(|record| RecordExpectedInRoutes::from_record(record, Some(self.is_routed)));
        expected.collect()
    }
}

/// Routes that the data plane of this host has applied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppliedRoutes {
    /// Newest version of the catalog that the routes include.
    pub version: u64,
    /// service ports that the data plane cannot serve, such as those used by other processes.
    pub unserved_ports: Arc<BTreeSet<PortKey>>,
    /// Instances that get no traffic on some route, because route derivation or the proxy excluded
    /// them.
    pub excluded_instances: Arc<BTreeSet<InstanceKey>>,
}

impl AppliedRoutes {
    /// Whether the instance is left out of a route.
    pub(super) fn excludes_instance(&self, record: &InstanceRecord) -> bool {
        let key = (record.hostname.clone(), record.id.clone());
        self.excluded_instances.contains(&key)
    }

    /// Whether this host's proxy listens on all service ports of an instance. Only then does the
    /// proxy control which instances get requests.
    pub(super) fn serves_all_ports_of(&self, record: &InstanceRecord) -> bool {
        let mut ports = record.port_list().iter();
        ports.all(|port| {
            let key = port
                .protocol()
                .map(|protocol| (protocol, port.service_port));
            key.is_none_or(|key| !self.unserved_ports.contains(&key))
        })
    }
}
