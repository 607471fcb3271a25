//! A snapshot of the host and cluster state that the homes state machines need. Pure.

use std::{net::IpAddr, sync::Arc};

use catalog::Moment;
use memberlist::Member;
use routes::RoutingView;

use crate::member_meta;

/// The host and cluster state passed with each input to the homes state machines.
#[derive(Debug)]
pub struct DataHomesClusterSnapshot {
    /// The catalog and the routes, which may still be based on an older homes table.
    pub view: Arc<RoutingView>,
    /// The members that are alive or suspect.
    pub members: Arc<Vec<Member>>,
    /// The advertised address of this host.
    pub address: Option<IpAddr>,
    /// Whether this host has left gossip because peers cannot connect to it.
    pub is_detached: bool,
    /// The current time.
    pub now: Moment,
}

impl DataHomesClusterSnapshot {
    pub(super) fn hostname(&self) -> &str {
        &self.view.catalog.hostname
    }

    pub(super) fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns the other members that are agents, and so sync the homes table.
    pub(super) fn peer_agents(&self) -> Vec<Member> {
        let is_partner = |member: &&Member| {
            member.name != self.hostname() && member_meta::is_agent(&member.meta)
        };
        self.members.iter().filter(is_partner).cloned().collect()
    }

    pub(super) fn cluster_id(&self) -> Option<String> {
        member_meta::cluster_id_of(self.hostname(), &self.members)
            .map(|cluster| cluster.to_string())
    }
}
