//! Performs the I/O for [`AttachmentMachine`]: observes gossip, sends requests to peers, and
//! publishes the results.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use routes::RoutingView;
use tokio::{sync::watch, time::sleep_until};
use tracing::{debug, info};

use super::{
    attachment_machine::{Action, AttachmentMachine, ReachTestPurpose},
    observation::{AttachmentContext, GossipProbeCounts, ReachabilityTestPeer},
};
use crate::{
    attachment_state::GossipAttachmentState,
    member_meta, peer_query,
    reachability::{
        ReachReportsByPeer, ReachabilityTestQuery, ReachabilityTestReport, has_instances,
        problems::adapt_for_detached_host, reachability_from_reports, unreachable_instances,
    },
    status::ClusterStatus,
};

/// Reachability test requests in flight, from the current test round and from path searches.
type PendingTestRequests<'a> = FuturesUnordered<
    BoxFuture<
        'a,
        (
            ReachabilityTestPeer,
            ReachTestPurpose,
            Option<ReachabilityTestReport>,
        ),
    >,
>;

/// Requests reachability tests from peers, and applies the results.
#[derive(Debug)]
pub struct ReachProber {
    /// This host's gossip handle.
    pub gossip: memberlist::Handle,
    /// The published view, which contains the catalog.
    pub view_rx: watch::Receiver<Arc<RoutingView>>,
    /// Address at which peers reach this host.
    pub advertise_rx: watch::Receiver<IpAddr>,
    /// Publishes the reachability results.
    pub status_tx: watch::Sender<ClusterStatus>,
    /// Publishes the attachment state that follows from the reachability tests.
    pub attachment_tx: watch::Sender<GossipAttachmentState>,
    /// Publishes the members that cannot connect to this host.
    pub unreaching_tx: watch::Sender<Vec<SocketAddr>>,
    /// Whether the catalog of this host is current.
    pub is_current_rx: watch::Receiver<bool>,
}

impl ReachProber {
    /// Drives the [`AttachmentMachine`] state machine until the future is dropped.
    pub async fn run(self) {
        let mut machine = AttachmentMachine::new(self.current_context().await, Instant::now());
        let mut requests = PendingTestRequests::new();
        loop {
            tokio::select! {
                () = sleep_until(machine.poll_timeout().into()) => {
                    self.publish_cluster_id();
                    machine.handle_timeout(self.current_context().await, Instant::now());
                }
                Some((peer, purpose, report)) = requests.next() => {
                    machine.handle_reach_report(peer, purpose, report, Instant::now());
                }
            }
            while let Some(action) = machine.poll() {
                match action {
                    Action::Ask(peer, purpose) => {
                        requests.push(Box::pin(self.request_reach_test(peer, purpose)));
                    }
                    Action::Follow(members) => drop(self.unreaching_tx.send_replace(members)),
                    Action::Change(attachment) => self.apply_attachment(attachment).await,
                    Action::Join(address) => self.gossip.join_without_adding_seed(address),
                    Action::Publish(reports) => self.publish_status(&reports),
                }
            }
        }
    }

    async fn current_context(&self) -> AttachmentContext {
        let lost = self.gossip.lost_members().await;
        let stats = self.gossip.stats();
        AttachmentContext {
            address: self.own_address(),
            catalog: self.view_rx.borrow().catalog.clone(),
            members: self.gossip.watch_members().borrow().clone(),
            lost,
            counts: GossipProbeCounts {
                acks: stats.node.probes_succeeded + stats.node.probes_answered_by_tcp_only,
                pings: stats.node.pings_answered + stats.stream_pings_answered,
                refutations: stats.node.refutations,
                exchanges: stats.exchanges_in,
            },
            is_current: *self.is_current_rx.borrow(),
        }
    }

    fn own_address(&self) -> SocketAddr {
        SocketAddr::new(*self.advertise_rx.borrow(), self.gossip.local_addr().port())
    }

    async fn request_reach_test(
        &self,
        peer: ReachabilityTestPeer,
        purpose: ReachTestPurpose,
    ) -> (
        ReachabilityTestPeer,
        ReachTestPurpose,
        Option<ReachabilityTestReport>,
    ) {
        let us = self.view_rx.borrow().catalog.hostname.clone();
        let query = ReachabilityTestQuery {
            address: Some(self.own_address()),
            name: us.to_string(),
        };
        let report = peer_query::query_address(&self.gossip, &us, peer.address, &query).await;
        if let Err(error) = &report {
            debug!(peer = peer.name, %error, "no report of a test");
        }
        (peer, purpose, report.ok())
    }

    async fn apply_attachment(&self, attachment: GossipAttachmentState) {
        let is_detached = attachment == GossipAttachmentState::Detached;
        self.gossip.set_detached(is_detached).await;
        let before = self.attachment_tx.send_replace(attachment);
        if is_detached {
            info!(
                "leaving gossip, since other hosts cannot connect; fetching changes from a member instead"
            );
        } else if before == GossipAttachmentState::Detached {
            info!("joining gossip again");
        }
    }

    fn publish_cluster_id(&self) {
        let us = self.view_rx.borrow().catalog.hostname.clone();
        let identity = member_meta::cluster_id_of(&us, &self.gossip.watch_members().borrow());
        self.status_tx.send_modify(|cluster| {
            cluster.identity = identity.map(|identity| identity.to_string());
        });
    }

    fn publish_status(&self, reports: &ReachReportsByPeer) {
        let catalog = self.view_rx.borrow().catalog.clone();
        let mut reachability =
            reachability_from_reports(reports, &catalog.hostname, self.own_address());
        let mut instances = unreachable_instances(reports);
        if *self.attachment_tx.borrow() == GossipAttachmentState::Detached {
            let has_instances = has_instances(&catalog, &catalog.hostname);
            let problem = reachability.problem.take();
            reachability.problem =
                problem.map(|problem| adapt_for_detached_host(problem, has_instances));
            instances.clear();
        }
        self.status_tx.send_modify(|cluster| {
            cluster.reachability = reachability;
            cluster.unreachable_instances = instances;
        });
    }
}
