//! Invariants that hold after any history.

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{Digest, digest::RecordKeyHash};

/// Event that changes a state.
#[derive(Debug, Clone)]
enum Step {
    Receive(InstanceRecord),
    Up(String, RecordExpiryPolicy),
    Down(String),
    /// Seconds pass.
    Expire(u64),
    /// Limit of the timestamps, in nanoseconds after the tenth second.
    ForgetNewer(i128),
    ForgetOthers(String),
}

fn host() -> impl Strategy<Value = String> {
    (0..3_u8).prop_map(|number| format!("h{number}"))
}

fn record() -> impl Strategy<Value = InstanceRecord> {
    // Draining is left out: that it persists against Alive depends on the order, by contract with
    // peers that do not gossip their own draining.
    let status = prop_oneof![Just(Alive), Just(Tombstone), Just(Unhealthy), Just(Unknown)];
    (host(), 0..3_u8, 0..4_i128, status, 1..3_u16).prop_map(|(host, id, updated, status, port)| {
        let mut record = service(&host, &format!("{id}"), at(10) + updated, status);
        record.ports.as_mut().unwrap()[0].port = port;
        record
    })
}

fn upkeep() -> impl Strategy<Value = RecordExpiryPolicy> {
    prop_oneof![
        Just(RecordExpiryPolicy::Membership),
        Just(RecordExpiryPolicy::Refresh)
    ]
}

/// Event other than a received record: a membership change or the passing of time.
fn event(seconds_max: u64) -> impl Strategy<Value = Step> {
    prop_oneof![
        (host(), upkeep()).prop_map(|(host, upkeep)| Step::Up(host, upkeep)),
        host().prop_map(Step::Down),
        (0..seconds_max).prop_map(Step::Expire),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => record().prop_map(Step::Receive),
        4 => event(4000),
        1 => (0..4_i128).prop_map(Step::ForgetNewer),
        1 => host().prop_map(Step::ForgetOthers),
    ]
}

/// A state and its clock.
#[derive(Clone)]
struct Model {
    state: CatalogState,
    seconds: u64,
}

impl Model {
    fn new() -> Self {
        Self {
            state: CatalogState::new("h0", "c"),
            seconds: 10,
        }
    }

    fn after<'a>(steps: impl IntoIterator<Item = &'a Step>) -> Self {
        let mut model = Self::new();
        for step in steps {
            model.take(step);
        }
        model
    }

    fn take(&mut self, step: &Step) -> Vec<CatalogInstanceChange> {
        let (state, now) = (&mut self.state, now(self.seconds));
        match step.clone() {
            Step::Receive(record) => {
                let applied = state.merge_record(record, RecordAuthor::Own, now).unwrap();
                match applied {
                    MergeOutcome::New(change) => change.into_iter().collect(),
                    MergeOutcome::Known => Vec::new(),
                }
            }
            Step::Up(host, upkeep) => state.mark_member_up(&host, upkeep, now),
            Step::Down(host) => state.mark_member_down(&host, now),
            Step::Expire(seconds) => {
                self.seconds += seconds;
                let now = super::now(self.seconds);
                let changes = state.expire_records(now);
                assert!(state.next_expiry().is_none_or(|at| at > now.monotonic));
                changes
            }
            Step::ForgetNewer(nanos) => {
                let limit = Timestamp::from_unix_nanos(at(10) + nanos);
                state.forget_records_newer_than(limit, now)
            }
            Step::ForgetOthers(host) => state.forget_other_hosts(&host, now),
        }
    }

    /// Merges all records of another state, as their origins wrote them.
    fn merge(mut self, other: &Self) -> Self {
        for record in records(&other.state) {
            self.take(&Step::Receive(record));
        }
        self
    }

    /// Gives all hosts a fixed presence, which restarts all lifespans.
    fn settled(mut self) -> Self {
        for (host, upkeep) in [
            ("h0", RecordExpiryPolicy::Membership),
            ("h1", RecordExpiryPolicy::Refresh),
        ] {
            self.take(&Step::Down(host.into()));
            self.take(&Step::Up(host.into(), upkeep));
        }
        self.take(&Step::Down("h2".into()));
        self
    }

    /// All data that must not depend on the time and order of receipt.
    fn contents(&self) -> (Vec<InstanceRecord>, Vec<InstanceRecord>, Digest) {
        let snapshot = self.state.snapshot();
        let visible = snapshot
            .instances()
            .map(|record| InstanceRecord::clone(record))
            .collect();
        (
            records(&self.state),
            visible,
            Digest::clone(&snapshot.digest),
        )
    }
}

fn records(state: &CatalogState) -> Vec<InstanceRecord> {
    let hosts = state.snapshot().hosts.keys();
    hosts
        .flat_map(|host| {
            state
                .stored_records_of_host(host)
                .map(|record| InstanceRecord::clone(record))
        })
        .collect()
}

/// Expected digest of a state: all records visible as alive, added one by one.
fn expected_digest(state: &CatalogState) -> Digest {
    let mut digest = Digest::default();
    let snapshot = state.snapshot();
    for visible in snapshot.instances().filter(|record| !record.is_tombstone()) {
        let needs_no_refresh =
            snapshot.members.get(&*visible.hostname) == Some(&RecordExpiryPolicy::Membership);
        let key_hash = RecordKeyHash::new(&visible.hostname, &visible.id);
        let hash =
            key_hash.hash_with_status(visible.status, needs_no_refresh.then_some(visible.updated));
        digest.replace_record_hash(key_hash, 0, hash);
    }
    digest
}

/// Complete contents of a state in a form that shares no memory with it.
fn deep_copy(state: &CatalogState) -> (String, Vec<u8>) {
    (format!("{state:?}"), state.snapshot().digest.to_bytes())
}

/// The records as steps, with those of `between` inserted at positions that depend on `seed`.
fn mixed(records: &[InstanceRecord], between: &[Step], seed: u64) -> Vec<Step> {
    let mut random = seed;
    let mut below = |limit: usize| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        usize::try_from(random >> 33).unwrap() % limit
    };
    let mut steps: Vec<Step> = records.iter().cloned().map(Step::Receive).collect();
    for i in (1..steps.len()).rev() {
        steps.swap(i, below(i + 1));
    }
    for step in between {
        steps.insert(below(steps.len() + 1), step.clone());
    }
    steps
}

fn shuffled_model(records: &[InstanceRecord], between: &[Step], seed: u64) -> Model {
    Model::after(&mixed(records, between, seed))
}

// Too short for anything to be forgotten, which takes three hours.
const SECONDS_MAX: u64 = 1000;

proptest! {
    #[test]
    fn merge_is_commutative_and_idempotent(
        records in vec(record(), 0..24),
        between in vec(event(SECONDS_MAX), 0..10),
        other_between in vec(event(SECONDS_MAX), 0..10),
        seeds in any::<(u64, u64)>(),
    ) {
        let one = shuffled_model(&records, &between, seeds.0);
        let other = shuffled_model(&records, &other_between, seeds.1);
        let twice = shuffled_model(&[&records[..], &records].concat(), &between, seeds.1);
        let again = one.clone().merge(&one).merge(&other);
        let expected = one.settled().contents();
        prop_assert_eq!(other.settled().contents(), expected.clone());
        prop_assert_eq!(twice.settled().contents(), expected.clone());
        prop_assert_eq!(again.settled().contents(), expected);
    }

    #[test]
    fn merge_is_associative(
        records in [vec(record(), 0..8), vec(record(), 0..8), vec(record(), 0..8)],
        between in [
            vec(event(SECONDS_MAX), 0..4),
            vec(event(SECONDS_MAX), 0..4),
            vec(event(SECONDS_MAX), 0..4),
        ],
        seed in any::<u64>(),
    ) {
        let model = |of: usize| shuffled_model(&records[of], &between[of], seed);
        let left_first = model(0).merge(&model(1)).merge(&model(2));
        let right_first = model(0).merge(&model(1).merge(&model(2)));
        let backwards = model(2).merge(&model(1)).merge(&model(0));
        let expected = left_first.settled().contents();
        prop_assert_eq!(right_first.settled().contents(), expected.clone());
        prop_assert_eq!(backwards.settled().contents(), expected);
    }

    #[test]
    fn all_parts_of_a_state_agree(steps in vec(step(), 0..40)) {
        let mut model = Model::new();
        let mut views = vec![model.state.snapshot().clone()];
        for step in &steps {
            let before = model.state.snapshot().clone();
            let changes = model.take(step);
            let state = &model.state;
            let view = state.snapshot();
            prop_assert_eq!(&*view.digest, &expected_digest(state));
            for older in &views {
                let differences = [view.changes_since(older), view.diff_by_full_scan(older)];
                let [few, all] = differences.map(|list| format!("{list:?}"));
                prop_assert_eq!(few, all);
            }
            views.push(view.clone());

            // Readers receive every change that they can see, and no other.
            for change in &changes {
                let (host, id) = (&change.record.hostname, &change.record.id);
                let old = before.instance_by_host_and_id(host, id);
                prop_assert_eq!(old.map_or(Unknown, |old| old.status), change.previous);
                match view.instance_by_host_and_id(host, id) {
                    Some(visible) => prop_assert_eq!(visible, &change.record),
                    None => prop_assert!(change.record.is_tombstone()),
                }
            }
            for visible in before.instances().chain(view.instances()) {
                let seen = |snapshot: &Snapshot| {
                    let seen = snapshot.instance_by_host_and_id(&visible.hostname, &visible.id)?;
                    (!seen.is_tombstone()).then(|| (seen.status, seen.ports.clone()))
                };
                let is_reported = changes.iter().any(|change| {
                    (&change.record.hostname, &change.record.id) == (&visible.hostname, &visible.id)
                });
                prop_assert!(is_reported || seen(&before) == seen(view), "{:?}", visible);
            }
            prop_assert_eq!(view.changes > before.changes, !changes.is_empty());
            prop_assert_eq!(view.last_changed > before.last_changed, !changes.is_empty());

            // Every record that needs a deadline has one, and no other record does.
            let mut deadlines = Vec::new();
            for host in view.hosts.values() {
                prop_assert!(!host.entries.is_empty());
                let presence = state.host_membership(&host.name);
                for (id, entry) in &host.entries {
                    prop_assert_eq!(&**id, &*entry.record.id);
                    if entry.time_to_deadline(presence).is_some() {
                        deadlines.push((host.name.clone(), id.clone()));
                    }
                }
            }
            prop_assert_eq!(state.deadlines.records_with_deadline(), deadlines);
            prop_assert!(state.deadlines.indexes_match());
            prop_assert!(state.deadlines.down_hosts().all(|name| !view.members.contains_key(name)));
        }
    }

    #[test]
    fn changing_a_clone_leaves_the_original_intact(
        before in vec(step(), 0..20),
        after in vec(step(), 1..20),
    ) {
        let original = Model::after(&before);
        let expected = deep_copy(&original.state);
        let mut clone = original.clone();
        for step in &after {
            clone.take(step);
        }
        prop_assert_eq!(deep_copy(&original.state), expected);
        // The clone reaches the same state as one that was never cloned.
        let alone = Model::after(before.iter().chain(&after));
        prop_assert_eq!(deep_copy(&clone.state), deep_copy(&alone.state));
    }

    #[test]
    fn forgotten_records_leave_no_trace(
        records in vec(record(), 0..24),
        limit in 0..4_i128,
    ) {
        let limit = Timestamp::from_unix_nanos(at(10) + limit);
        let older: Vec<InstanceRecord> = records
            .iter()
            .filter(|record| record.updated <= limit)
            .cloned()
            .collect();
        let mut pruned = shuffled_model(&records, &[], 0);
        pruned.state.forget_records_newer_than(limit, now(10));
        let remaining = self::records(&pruned.state);
        prop_assert!(remaining.iter().all(|record| older.contains(record)));
        let pruned = pruned.merge(&shuffled_model(&older, &[], 0));
        prop_assert_eq!(pruned.contents(), shuffled_model(&older, &[], 1).contents());
    }
}
