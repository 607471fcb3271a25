//! Route confirmation queries: asks all agents to confirm that their routes reflect a change, and
//! responds to their queries.

use std::time::Duration;

use catalog::Moment;
use rand::RngExt as _;

use super::{Action, ClusterStateMachine};
use crate::{
    route_ack::{
        AppliedRoutes, RecordExpectedInRoutes, RecordProgress, RouteAckPeers, RouteAckSubject,
        RouteAckTrackerOutput,
    },
    sync::{
        anti_entropy,
        message::{Message, MessageHeader},
    },
};

impl ClusterStateMachine {
    /// Starts asking all agents to confirm a routing change, and returns the query's ID. An
    /// [`Action::AckQueryDone`] with that ID follows after `within` at the latest.
    ///
    /// `is_detached` means that this host has left gossip because peers cannot connect to it. Peers
    /// cannot send it confirmations either, so it normally asks only itself.
    ///
    /// The exception is a query whether peers route to this host's own instances, as after an
    /// undrain. That query is sent to the peers, and times out. The timeout is intended: after a
    /// success, a deploy would go on to stop the instances that the cluster still uses.
    pub fn start_route_ack_query(
        &mut self,
        subject: RouteAckSubject,
        within: Duration,
        is_detached: bool,
        own: Moment,
    ) -> u64 {
        let now = self.advance_cluster_clock(own);
        let query_id = self.rng.random();
        let supports = |name: &str| self.routing_ack_peers.contains(name);
        let snapshot = self.replica.snapshot();
        let peers = if is_detached && !subject.requires_routes_here(snapshot) {
            RouteAckPeers::default()
        } else {
            RouteAckPeers::from_members(snapshot, &subject, supports)
        };
        self.route_acks.start_query(
            query_id,
            subject,
            within,
            &snapshot.hostname,
            peers,
            now.monotonic,
        );
        self.send_due_route_acks(now);
        query_id
    }

    /// Cancels a confirmation query whose result is no longer needed.
    pub fn cancel_route_ack_query(&mut self, query_id: u64) {
        self.route_acks.cancel(query_id);
    }

    /// Records the routes that the data plane has applied.
    pub fn set_applied_routes(&mut self, routed: AppliedRoutes, own: Moment) {
        let now = self.advance_cluster_clock(own);
        self.route_acks.set_applied_routes(routed);
        self.send_due_route_acks(now);
    }

    /// Sends the route confirmation requests that are due, and confirms the peers' requests that
    /// this host's routes now satisfy.
    pub(super) fn send_due_route_acks(&mut self, now: Moment) {
        let replica = &self.replica;
        let settled = |id: &str| {
            Some(RecordExpectedInRoutes::from_record(
                replica.settled_local_record(id)?,
                None,
            ))
        };
        let routed = self.route_acks.applied_routes().clone();
        let lookup = |(host, id): &(String, String)| {
            let record = replica.record(host, id)?;
            Some(RecordProgress {
                timestamp: record.updated,
                is_alive: replica
                    .snapshot()
                    .instance_by_host_and_id(host, id)?
                    .is_alive(),
                is_excluded_from_route: routed.excludes_instance(record),
                are_ports_served: routed.serves_all_ports_of(record),
            })
        };
        let outputs = self
            .route_acks
            .poll(replica.snapshot(), settled, lookup, now.monotonic);
        for output in outputs {
            let head = MessageHeader::from_snapshot(self.replica.snapshot(), self.own_clock);
            let (to, message) = match output {
                RouteAckTrackerOutput::Request {
                    to,
                    query_id,
                    subject,
                } => {
                    let (is_routed, records) = match &subject {
                        RouteAckSubject::Routing(routing) => {
                            (Some(routing.is_routed), &*routing.records)
                        }
                        RouteAckSubject::OwnRecord(id) => {
                            match self.replica.settled_local_record(id) {
                                Some(record) => (None, std::slice::from_ref(record)),
                                None => continue,
                            }
                        }
                    };
                    (
                        to,
                        anti_entropy::build_route_ack_request(query_id, is_routed, records),
                    )
                }
                RouteAckTrackerOutput::Confirm { to, query_id } => {
                    (to, Message::Confirmed { number: query_id })
                }
                RouteAckTrackerOutput::Done {
                    query_id,
                    result: applied,
                } => {
                    self.actions.push(Action::AckQueryDone {
                        query_id,
                        result: applied,
                    });
                    continue;
                }
            };
            self.send(&to, vec![message.encode(&head)]);
        }
    }
}
