//! Scheduler for state exchanges with new members. Pure: members and time go in, an address comes
//! out.
//!
//! A host that joins through an agent exchanges records with it as part of the join. A host that
//! joins through other software, such as Serf, learns only the names of the agents, not their
//! records. The same happens to all members when two halves of a cluster reconnect.
//!
//! The records would only arrive with the next periodic exchange, up to twenty seconds later, or
//! when they are refreshed. To get them sooner, this host starts an exchange with one of the new
//! members after about half a second, unless it has received a state by then.
//!
//! The smaller the share of new members, the less likely this host is to start an exchange. A host
//! that joins a large cluster sees all members as new, so it always contacts one of them; only a
//! few of them contact it.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use memberlist::Member;
use rand::{Rng, RngExt};

use crate::member_meta;
use catalog::MemberImplementation;

/// Minimum delay between a member's join and the state exchange with it. The delay batches joins
/// that have a common cause. If a state arrives during the delay, no exchange is needed.
const SYNC_DELAY_MIN: Duration = Duration::from_millis(200);
/// Maximum random addition to [`SYNC_DELAY_MIN`], so that not all members contact a new one at
/// once.
const SYNC_DELAY_JITTER_MAX: Duration = Duration::from_millis(600);
/// Minimum time between exchanges, regardless of the number of joins.
const SYNC_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Approximate number of members that contact a single new member.
const PEERS_PER_NEW_MEMBER: usize = 3;

/// Schedules a state exchange with one of the newly joined members.
#[derive(Debug)]
pub struct NewMemberSyncScheduler {
    us: String,
    new_members: BTreeMap<String, SocketAddr>,
    /// When the next state exchange is due. Ignored while there are no new members.
    due: Option<Instant>,
    last: Option<Instant>,
}

impl NewMemberSyncScheduler {
    /// Creates a scheduler without new members. `us` is the name of this node.
    pub fn new(us: &str) -> Self {
        Self {
            us: us.to_owned(),
            new_members: BTreeMap::new(),
            due: None,
            last: None,
        }
    }

    /// Handles a member that joined or came back after a failure.
    pub fn member_joined(&mut self, member: &Member, now: Instant, rng: &mut impl Rng) {
        if member.name == self.us
            || member_meta::software_kind(&member.meta) == MemberImplementation::Foreign
        {
            return;
        }
        if self.new_members.is_empty() {
            let soon = now + SYNC_DELAY_MIN + SYNC_DELAY_JITTER_MAX.mul_f64(rng.random());
            let allowed = self.last.map_or(now, |last| last + SYNC_INTERVAL_MIN);
            self.due = Some(soon.max(allowed));
        }
        self.new_members.insert(member.name.clone(), member.addr);
    }

    /// Handles a member that died or left.
    pub fn member_left(&mut self, name: &str) {
        self.new_members.remove(name);
    }

    /// Cancels the planned exchange, because this host has just exchanged records with a member.
    pub fn exchange_completed(&mut self) {
        self.new_members.clear();
    }

    /// When [`NewMemberSyncScheduler::take_due_sync_address`] must next be called.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.due.filter(|_| !self.new_members.is_empty())
    }

    /// Returns the address of a new member to exchange states with, if an exchange is due. This
    /// host skips it at random, so that only about [`PEERS_PER_NEW_MEMBER`] of the
    /// cluster's `members` contact each new one.
    pub fn take_due_sync_address(
        &mut self,
        now: Instant,
        members: usize,
        rng: &mut impl Rng,
    ) -> Option<SocketAddr> {
        self.next_deadline().filter(|due| *due <= now)?;
        let new_members: Vec<SocketAddr> = std::mem::take(&mut self.new_members)
            .into_values()
            .collect();
        if rng.random_range(0..members.max(1)) >= PEERS_PER_NEW_MEMBER * new_members.len() {
            return None;
        }
        self.last = Some(now);
        Some(new_members[rng.random_range(0..new_members.len())])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::test_cluster::{gossip_address, member};

    const SECOND: Duration = Duration::from_secs(1);

    fn agent(number: usize) -> Member {
        member(&format!("agent-{number}"), number, r#"{"State":"Running"}"#)
    }

    struct Fixture {
        new_member_sync: NewMemberSyncScheduler,
        members: BTreeSet<String>,
        rng: StdRng,
        now: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                new_member_sync: NewMemberSyncScheduler::new("us"),
                members: BTreeSet::from(["us".to_owned()]),
                rng: StdRng::seed_from_u64(7),
                now: Instant::now(),
            }
        }

        fn joined(&mut self, member: &Member) {
            self.members.insert(member.name.clone());
            self.new_member_sync
                .member_joined(member, self.now, &mut self.rng);
        }

        fn take(&mut self) -> Option<SocketAddr> {
            let members = self.members.len();
            self.new_member_sync
                .take_due_sync_address(self.now, members, &mut self.rng)
        }

        /// Advances to the next deadline. Returns the time until then and the result.
        fn next(&mut self) -> Option<(Duration, Option<SocketAddr>)> {
            let due = self.new_member_sync.next_deadline()?;
            let waited = due.saturating_duration_since(self.now);
            self.now = self.now.max(due);
            Some((waited, self.take()))
        }
    }

    #[test]
    fn new_member_causes_one_exchange_within_a_second() {
        let mut fixture = Fixture::new();
        fixture.joined(&agent(1));
        assert_eq!(fixture.take(), None, "not at once");
        let (waited, with) = fixture.next().expect("an exchange is due");
        assert!(waited >= SYNC_DELAY_MIN && waited < SECOND, "{waited:?}");
        assert_eq!(with, Some(gossip_address(1)));
        assert_eq!(fixture.next(), None);
    }

    #[test]
    fn many_new_members_cause_one_exchange() {
        let mut fixture = Fixture::new();
        (1..=200).for_each(|number| fixture.joined(&agent(number)));
        let (_, with) = fixture.next().expect("an exchange is due");
        assert!(with.is_some());
        assert_eq!(fixture.next(), None, "one exchange for all of them");
    }

    #[test]
    fn few_members_of_a_large_cluster_contact_a_new_one() {
        let mut fixture = Fixture::new();
        (1..=199).for_each(|number| fixture.joined(&agent(number)));
        fixture.next();
        let mut exchanges = 0;
        for _ in 0..200 {
            fixture.now += 10 * SECOND;
            fixture.joined(&agent(200));
            let (_, with) = fixture.next().expect("an exchange is due");
            exchanges += usize::from(with.is_some());
        }
        let expected = 1..=3 * PEERS_PER_NEW_MEMBER;
        assert!(expected.contains(&exchanges), "{exchanges} of 200");
    }

    #[test]
    fn exchanges_have_a_minimum_interval() {
        let mut fixture = Fixture::new();
        fixture.joined(&agent(1));
        assert!(fixture.next().is_some_and(|(_, with)| with.is_some()));
        for round in 0..20 {
            fixture.joined(&agent(1));
            let (waited, with) = fixture.next().expect("an exchange is due");
            assert!(
                with.is_some() && waited >= SYNC_INTERVAL_MIN,
                "{round}: {waited:?}"
            );
        }
    }

    #[test]
    fn foreign_members_and_this_host_cause_no_exchange() {
        let mut fixture = Fixture::new();
        fixture.joined(&member("serf", 1, "\u{7f}role"));
        fixture.joined(&member("us", 3, "{}"));
        assert_eq!(fixture.new_member_sync.next_deadline(), None);
    }

    #[test]
    fn received_state_or_leave_cancels_the_exchange() {
        let mut fixture = Fixture::new();
        fixture.joined(&agent(1));
        fixture.new_member_sync.exchange_completed();
        assert_eq!(fixture.new_member_sync.next_deadline(), None);
        fixture.joined(&agent(1));
        fixture.new_member_sync.member_left("agent-1");
        assert_eq!(fixture.new_member_sync.next_deadline(), None);
        // A member that returns counts as new again.
        fixture.joined(&agent(1));
        assert!(fixture.next().is_some_and(|(_, with)| with.is_some()));
    }
}
