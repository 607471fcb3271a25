//! The facts on which the attachment is decided, and the peers that can test this host.

use std::{net::SocketAddr, sync::Arc};

use catalog::{MemberKind, Snapshot, Upkeep};
use memberlist::{Lost, Member};

use crate::{
    member_meta::{Feature, MemberMeta},
    reachability::{ReachReport, Tester, has_instances},
};

/// Acks without a ping in between that show a one-way path. A member receives about as many pings as acks.
const ACKS_WITHOUT_PING: u64 = 20;

/// State of this host at one time.
#[derive(Debug, Clone)]
pub struct Observation {
    /// The advertised gossip address.
    pub address: SocketAddr,
    /// The catalog.
    pub catalog: Arc<Snapshot>,
    /// The live members, including this host, ordered by name.
    pub members: Arc<Vec<Member>>,
    /// The members that have died or left. Detached hosts are among them.
    pub lost: Vec<Lost>,
    /// Counts of gossip.
    pub counts: ProbeCounts,
    /// Whether the catalog is current.
    pub is_current: bool,
}

/// A host that is asked for a test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its name.
    pub name: String,
    /// Its gossip address.
    pub address: SocketAddr,
}

/// Counts of gossip since the start. They stand in for tests among Go Sidecars, and among older agents, which test only members.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProbeCounts {
    /// Probes of this host that were answered.
    pub acks: u64,
    /// Pings that this host has answered.
    pub pings: u64,
    /// Accusations that it has refuted.
    pub refutations: u64,
    /// State exchanges and questions that it has answered.
    pub exchanges: u64,
}

impl Observation {
    pub(super) fn has_instances(&self) -> bool {
        has_instances(&self.catalog, &self.catalog.hostname)
    }

    /// Whether the sender of a report has instances. Its own word precedes the catalog, where it may be dead.
    pub(super) fn is_from_host_with_instances(&self, peer: &str, report: &ReachReport) -> bool {
        match &report.tester {
            Some(tester) => tester.has_instances,
            None => has_instances(&self.catalog, peer),
        }
    }

    /// Whether a report is about the present address, and from the asked host. The address of a lost member may belong to
    /// another host by now, or the host to another cluster.
    pub(super) fn accepts(&self, peer: &Peer, report: &ReachReport) -> bool {
        let is_same_host = |tester: &Tester| {
            let own = Tester::of(&self.catalog, &self.members);
            tester.name == peer.name && tester.shares_cluster_with(&own)
        };
        report.address == Some(self.address)
            && (self.is_member(&peer.name) || report.tester.as_ref().is_some_and(is_same_host))
    }

    /// Whether a lost member has run another program, which would take a question for damaged records. The catalog may not
    /// know of the loss yet.
    pub(super) fn was_no_agent(&self, name: &str) -> bool {
        let kind = self.catalog.departed.get(name).and_then(|host| host.kind);
        kind.is_some_and(|kind| kind != MemberKind::Ours)
            || self.catalog.members.get(name) == Some(&Upkeep::Refresh)
    }

    pub(super) fn is_member(&self, name: &str) -> bool {
        let by_name = |member: &Member| member.name.as_str().cmp(name);
        self.members.binary_search_by(by_name).is_ok()
    }

    /// Returns the members that can test this host. They begin with the next by name, so that all hosts get equally many requests.
    pub(super) fn testers(&self, is_detached: bool) -> impl Iterator<Item = Peer> {
        let us = &*self.catalog.hostname;
        let first = self.members.partition_point(|member| *member.name < *us);
        let (before, after) = self.members.split_at(first);
        let testers = after.iter().chain(before).filter(move |member| {
            let meta = MemberMeta::parse(&member.meta);
            member.name != us
                && meta.supports(Feature::ReachTests)
                && (!is_detached || meta.supports(Feature::DetachedHosts))
        });
        testers.map(|member| Peer {
            name: member.name.clone(),
            address: member.addr,
        })
    }

    pub(super) fn is_testable_when_detached(&self) -> bool {
        self.testers(true).next().is_some()
    }
}

impl ProbeCounts {
    /// Whether members have answered and accused this host since `earlier`, while none of their pings has arrived.
    pub(super) fn show_one_way_path(&self, earlier: &Self) -> bool {
        self.pings == earlier.pings
            && self.acks >= earlier.acks + ACKS_WITHOUT_PING
            && self.refutations > earlier.refutations
    }
}
