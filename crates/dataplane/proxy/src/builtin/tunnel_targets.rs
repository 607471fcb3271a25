//! The endpoints that peers can reach through tunnels to this host: ports of local instances and,
//! for guests (invited non-member machines), of remote instances.
//! [`super::tunnel::Tunnels::may_open_stream`] decides who may use which.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
};

use catalog::Protocol;
use routes::Destination;

use super::upstream::Upstream;
use crate::lock;

/// Tunnel targets, keyed by the tag with which a peer requests each.
#[derive(Debug, Default)]
pub(super) struct TunnelUpstreamsByTag(Mutex<Targets>);

#[derive(Debug, Default)]
struct Targets {
    by_tag: HashMap<u64, (Protocol, Arc<Upstream>)>,
    /// The tags among them that a peer has requested.
    requested: BTreeSet<u64>,
}

impl TunnelUpstreamsByTag {
    /// Returns the target that a peer requests.
    pub(super) fn get(&self, tag: u64) -> Option<(Protocol, Arc<Upstream>)> {
        let mut targets = lock(&self.0);
        let target = targets.by_tag.get(&tag)?.clone();
        targets.requested.insert(tag);
        Some(target)
    }

    /// Returns the addresses of the local TCP targets whose streams have carried data, in a stable
    /// order.
    pub(super) fn used_local_tcp_targets(&self) -> Vec<SocketAddr> {
        let targets = lock(&self.0);
        let requested = targets
            .requested
            .iter()
            .filter_map(|tag| targets.by_tag.get(tag));
        let called = requested.filter(|(protocol, upstream)| {
            let has_data =
                upstream.sent_bytes.load(Relaxed) > 0 || upstream.received_bytes.load(Relaxed) > 0;
            *protocol == Protocol::Tcp && upstream.destination.tunnel.is_none() && has_data
        });
        called
            .map(|(_, upstream)| upstream.destination.address)
            .collect()
    }

    /// Replaces the tunnel targets with those in `settings`. Targets that are gone or have changed
    /// are marked as removed from the routes.
    pub(super) fn replace_targets(&self, settings: &routes::TunnelProxyConfig) {
        let own = settings.targets.iter();
        let own = own.map(|(tag, target)| (*tag, (target.protocol, Destination::from(*target))));
        let onward = settings.guest_targets.iter().filter_map(|(tag, target)| {
            let onward = target.onward?;
            Some((*tag, (onward.protocol, onward.into())))
        });
        let wanted: HashMap<_, _> = own.chain(onward).collect();
        let Targets { by_tag, requested } = &mut *lock(&self.0);
        let is_gone = |tag: &u64, (protocol, upstream): &mut (Protocol, Arc<Upstream>)| {
            wanted.get(tag) != Some(&(*protocol, upstream.destination))
        };
        for (tag, (_, gone)) in by_tag.extract_if(is_gone) {
            requested.remove(&tag);
            gone.mark_removed_from_routes();
        }
        for (tag, (protocol, destination)) in wanted {
            let new = || {
                (
                    protocol,
                    Arc::new(Upstream::new(destination, Arc::default())),
                )
            };
            by_tag.entry(tag).or_insert_with(new);
        }
    }

    /// Marks all targets as removed from the routes. Called when this proxy gets no further route
    /// updates. Their open streams continue.
    pub(super) fn mark_all_removed(&self) {
        for (_, upstream) in lock(&self.0).by_tag.values() {
            upstream.mark_removed_from_routes();
        }
    }
}
