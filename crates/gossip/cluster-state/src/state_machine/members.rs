//! Handlers for the events about members: joins, changes of metadata, departures and name conflicts.

use std::{net::SocketAddr, time::Duration};

use catalog::{MemberImplementation, Moment};
use memberlist::Member;
use problem::{Problem, ProblemReporter};
use tracing::{debug, info};

use super::{Action, ClusterStateMachine, MemberChange, add_to_counter};
use crate::member_meta::MemberMeta;

/// After this many joins or changes of metadata, this host starts extra state exchanges until one finds both member tables
/// equal. Gossip alone can miss some joins in a burst, on either side.
pub(super) const JOIN_BURST_THRESHOLD: usize = 8;
/// Delay before the first extra state exchange after a burst of member joins. Most joins of a burst
/// arrive within this time.
const JOIN_BURST_SYNC_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of host names for which a name conflict is reported at one time.
const REPORTED_NAME_CONFLICTS_MAX: usize = 64;
/// How long a name conflict is still reported after it was last seen. A timeout is needed because
/// gossip does not signal the end of a conflict.
const NAME_CONFLICT_REPORT_TTL: Duration = Duration::from_secs(300);

impl ClusterStateMachine {
    pub(super) fn handle_member_joined(&mut self, member: &Member, now: Moment) {
        // Log members individually only after the first join. The log line of that join counts the
        // members that were already there.
        if self.replica.has_attempted_first_join() {
            info!(node = member.name, address = %member.addr, "member is up");
            self.member_changed(member);
        }
        self.count_join(now);
        self.new_member_sync
            .member_joined(member, now.monotonic, &mut self.rng);
        self.sync_scheduler
            .member_joined(&member.name, now.monotonic);
        let meta = MemberMeta::parse(&member.meta);
        if let Some(started) = meta.started {
            self.replica.burst.add_host(&member.name, started, now);
            self.replica
                .set_member_start_time(&member.name, started, now);
        }
        self.replica.member_up(&member.name, meta.kind, now);
        self.apply_member_metadata(member, &meta);
        self.resync_if_ran_primary(&member.name, now);
    }

    pub(super) fn handle_member_updated(&mut self, member: &Member, now: Moment) {
        debug!(node = member.name, "member changed its metadata");
        self.count_join(now);
        let meta = MemberMeta::parse(&member.meta);
        if meta.kind != MemberImplementation::Ours {
            self.clock.remove_peer(&member.name);
        }
        self.replica.member_up(&member.name, meta.kind, now);
        self.apply_member_metadata(member, &meta);
    }

    pub(super) fn handle_member_gone(&mut self, member: &Member, now: Moment) {
        info!(node = member.name, state = ?member.state, "member is gone");
        self.member_changed(member);
        self.new_member_sync.member_left(&member.name);
        self.sync_scheduler.member_left(&member.name);
        self.clock.remove_peer(&member.name);
        self.routing_ack_peers.remove(&member.name);
        self.page_sources.remove(&member.name);
        self.replica.member_departed(member, now);
    }

    fn count_join(&mut self, now: Moment) {
        self.joins_since_sync += 1;
        if self.joins_since_sync == JOIN_BURST_THRESHOLD {
            self.sync_scheduler
                .request_random(now.monotonic + JOIN_BURST_SYNC_DELAY);
        }
    }

    fn member_changed(&mut self, member: &Member) {
        let name = member.name.clone();
        let state = member.state;
        self.actions
            .push(Action::MemberChanged(MemberChange { name, state }));
    }

    /// Applies a member's gossip metadata, such as its locality, to the replica.
    fn apply_member_metadata(&mut self, member: &Member, meta: &MemberMeta<'_>) {
        self.replica.set_locality(&member.name, meta.locality());
        self.replica
            .set_tunnel_host(&member.name, meta.tunnel_host(member.addr));
        let is_agent = meta.kind == MemberImplementation::Ours;
        self.replica.set_member_never_waits(&member.name, !is_agent);
        let is_source = !meta.is_outdated() && self.is_peer_agent(&member.name);
        for (peers, is_listed) in [
            (&mut self.routing_ack_peers, is_agent),
            (&mut self.page_sources, is_source),
        ] {
            match is_listed {
                true => peers.insert(member.name.clone()),
                false => peers.remove(&member.name),
            };
        }
    }

    /// Handles two live hosts that use the same name. Gossip keeps the one at `existing` as the
    /// member, and ignores the one at `claimed`.
    pub(super) fn handle_name_conflict(
        &mut self,
        name: &str,
        existing: SocketAddr,
        claimed: SocketAddr,
        now: Moment,
    ) {
        let ours = name == self.replica.hostname();
        if ours {
            add_to_counter(&self.counters.name_conflicts, 1);
            self.replica.name_conflict_confirmed(now);
        }
        if self.name_conflicts.len() >= REPORTED_NAME_CONFLICTS_MAX
            && !self.name_conflicts.contains_key(name)
        {
            return;
        }
        let whose = if ours {
            "this host and another"
        } else {
            "two hosts"
        };
        let problem = Problem::warning("name", format!("{whose} have the same name, {name}"))
            .with_subject(name)
            .with_cause(format!(
                "{existing} and {claimed} both used it recently; the services of one are lost when the other stops"
            ))
            .with_remedy("set a different SIDECAR_NODE_NAME on each host and restart its agent");
        let conflict = self.name_conflicts.entry(name.to_owned());
        let (until, reporter) =
            conflict.or_insert_with(|| (now.monotonic, ProblemReporter::default()));
        *until = now.monotonic + NAME_CONFLICT_REPORT_TTL;
        reporter.replace_problems([problem]);
    }
}
