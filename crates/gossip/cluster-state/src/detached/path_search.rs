//! Searches for a working network path to hosts that are not members. Pure.
//!
//! A host *detaches* (leaves gossip) when peers cannot connect to it. Gossip then never contacts
//! that host, and the host itself contacts only members. Two detached hosts would thus never find
//! each other, even if they can connect. To avoid that, a host that has lost contact with part of
//! its cluster also asks dead and departed members for a reachability test.

use std::time::{Duration, Instant};

use super::observation::{AttachmentContext, ReachabilityTestPeer};

/// Maximum number of hosts asked per search.
const PEERS_PER_SEARCH_MAX: usize = 8;
/// Time between searches while this host is alone, has a stale catalog, or has instances that peers
/// cannot reach. Otherwise [`PATH_SEARCH_INTERVAL`] applies.
const URGENT_SEARCH_INTERVAL: Duration = Duration::from_secs(4);
const PATH_SEARCH_INTERVAL: Duration = Duration::from_secs(20);

/// Schedules the searches for a working network path to dead or departed members.
#[derive(Debug, Default)]
pub(super) struct PathSearchSchedule {
    last: Option<Instant>,
    /// Index of the next host to ask, in the list of hosts that the search cycles through.
    next: usize,
}

impl PathSearchSchedule {
    /// Returns the hosts to ask for a reachability test now, and advances the schedule.
    /// `is_reached` tells whether all members that were asked can connect to this host.
    pub(super) fn take_peers_due_for_test(
        &mut self,
        context: &AttachmentContext,
        is_reached: bool,
        now: Instant,
    ) -> Vec<ReachabilityTestPeer> {
        let Some(interval) = path_search_interval(context, is_reached) else {
            return Vec::new();
        };
        let mut lost = Vec::from_iter(&context.lost);
        lost.sort_by_key(|lost| lost.failed);
        let elapsed = self.last.map_or(Duration::MAX, |last| now - last);
        let latest_loss = lost.iter().find_map(|lost| lost.failed);
        if latest_loss.is_some_and(|age| age < elapsed) {
            self.next = 0;
        } else if elapsed < interval {
            return Vec::new();
        }
        let lost = lost.into_iter().map(|lost| ReachabilityTestPeer {
            name: lost.name.clone(),
            address: lost.addr,
        });
        // While the catalog is stale, also ask the hosts that are still listed as members. They may
        // have left gossip since this host last got the member table.
        let outdated = context.reach_test_peers().filter(|_| !context.is_current);
        let mut peers = Vec::from_iter(lost.chain(outdated));
        peers.retain(|peer| {
            peer.address != context.address && !context.lost_member_was_not_agent(&peer.name)
        });
        let first = self.next.checked_rem(peers.len()).unwrap_or_default();
        peers.rotate_left(first);
        peers.truncate(PEERS_PER_SEARCH_MAX);
        self.next = first + peers.len();
        self.last = Some(now);
        peers
    }
}

/// Returns the time between path searches, or `None` if this host has no reason to search.
fn path_search_interval(context: &AttachmentContext, is_reached: bool) -> Option<Duration> {
    let is_alone = context.members.len() == 1;
    if is_alone || !context.is_current || !is_reached && context.this_host_has_instances() {
        return Some(URGENT_SEARCH_INTERVAL);
    }
    // Search if a member has died, since it may have been the only link between two parts of the
    // cluster. Only the smaller part needs to search.
    let has_dead = context.lost.iter().any(|lost| !lost.has_left);
    let is_minority = context.members.len() <= context.lost.len();
    (!is_reached || has_dead && is_minority).then_some(PATH_SEARCH_INTERVAL)
}
