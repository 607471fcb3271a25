//! The gossip and catalog state from which this host decides whether to stay in gossip, and the
//! choice of peers that can test whether it is reachable.

use std::{net::SocketAddr, sync::Arc};

use catalog::{MemberImplementation, RecordExpiryPolicy, Snapshot};
use memberlist::{LostMember, Member};

use crate::{
    member_meta,
    reachability::{ReachabilityReportSender, ReachabilityTestReport, has_instances},
};

/// Number of probes that peers must acknowledge, while none of their pings arrives, before this
/// host assumes that the network works in only one direction. A member normally receives about as
/// many pings as acks.
const ONE_WAY_PATH_ACKS_MIN: u64 = 20;

/// A snapshot of this host's gossip and catalog state.
#[derive(Debug, Clone)]
pub struct AttachmentContext {
    /// The advertised gossip address.
    pub address: SocketAddr,
    /// This host's current catalog snapshot.
    pub catalog: Arc<Snapshot>,
    /// The live members, including this host, ordered by name.
    pub members: Arc<Vec<Member>>,
    /// The members that have died or left. This includes hosts that are still running, but have
    /// left gossip because peers cannot connect to them.
    pub lost: Vec<LostMember>,
    /// Gossip probe counters.
    pub counts: GossipProbeCounts,
    /// Whether this host's catalog is up to date, through gossip or through polling a member.
    pub is_current: bool,
}

/// A host that is asked to test whether it can reach this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReachabilityTestPeer {
    /// The peer's name.
    pub name: String,
    /// The peer's gossip address.
    pub address: SocketAddr,
}

/// Gossip counters since startup. They show whether this host is reachable when no peer can test
/// it, since Go Sidecars run no reachability tests.
#[derive(Debug, Clone, Copy, Default)]
pub struct GossipProbeCounts {
    /// Probes sent by this host that were acknowledged.
    pub acks: u64,
    /// Pings that this host has answered.
    pub pings: u64,
    /// Number of times this host has refuted a gossip message that called it suspect or dead.
    pub refutations: u64,
    /// State exchanges and queries that this host has responded to.
    pub exchanges: u64,
}

impl AttachmentContext {
    pub(super) fn this_host_has_instances(&self) -> bool {
        has_instances(&self.catalog, &self.catalog.hostname)
    }

    /// Whether the sender of a report has instances. The report takes precedence over the catalog,
    /// which may list the sender as dead.
    pub(super) fn sender_has_instances(&self, peer: &str, report: &ReachabilityTestReport) -> bool {
        match &report.tester {
            Some(tester) => tester.has_instances,
            None => has_instances(&self.catalog, peer),
        }
    }

    /// Whether a report is about this host's current address, and comes from the peer that was
    /// asked.
    ///
    /// The sender is checked only if the peer is not a member. The address of a dead or departed
    /// member may have been reassigned, or that member may have moved to another cluster.
    pub(super) fn is_expected_report(
        &self,
        peer: &ReachabilityTestPeer,
        report: &ReachabilityTestReport,
    ) -> bool {
        let is_same_host = |tester: &ReachabilityReportSender| {
            let own = ReachabilityReportSender::describe_this_host(&self.catalog, &self.members);
            tester.name == peer.name && tester.shares_cluster_with(&own)
        };
        report.address == Some(self.address)
            && (self.is_member(&peer.name) || report.tester.as_ref().is_some_and(is_same_host))
    }

    /// Whether the lost member `name` ran software other than this agent. Such software would
    /// mistake a query for corrupt records. The catalog's member list is checked too, because the
    /// catalog may not list the member as departed yet.
    pub(super) fn lost_member_was_not_agent(&self, name: &str) -> bool {
        let kind = self.catalog.departed.get(name).and_then(|host| host.kind);
        kind.is_some_and(|kind| kind != MemberImplementation::Ours)
            || self.catalog.members.get(name) == Some(&RecordExpiryPolicy::Refresh)
    }

    pub(super) fn is_member(&self, name: &str) -> bool {
        let by_name = |member: &Member| member.name.as_str().cmp(name);
        self.members.binary_search_by(by_name).is_ok()
    }

    /// Returns the members that can test whether this host is reachable. The list starts with the
    /// member that follows this host in name order, so that test requests are spread evenly over
    /// the cluster.
    pub(super) fn reach_test_peers(&self) -> impl Iterator<Item = ReachabilityTestPeer> {
        let us = &*self.catalog.hostname;
        let first = self.members.partition_point(|member| *member.name < *us);
        let (before, after) = self.members.split_at(first);
        let testers = after
            .iter()
            .chain(before)
            .filter(move |member| member.name != us && member_meta::is_agent(&member.meta));
        testers.map(|member| ReachabilityTestPeer {
            name: member.name.clone(),
            address: member.addr,
        })
    }

    pub(super) fn can_be_tested_while_detached(&self) -> bool {
        self.reach_test_peers().next().is_some()
    }
}

impl GossipProbeCounts {
    /// Whether the counters show that the network works in only one direction. That is the case if,
    /// since `earlier`, members have acked this host's probes and have suspected this host of being
    /// down, but none of their pings has arrived.
    pub(super) fn indicate_one_way_path(&self, earlier: &Self) -> bool {
        self.pings == earlier.pings
            && self.acks >= earlier.acks + ONE_WAY_PATH_ACKS_MIN
            && self.refutations > earlier.refutations
    }
}
