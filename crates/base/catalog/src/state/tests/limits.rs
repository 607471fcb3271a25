//! Limits for the instances and ports of one host.

use super::*;
use crate::{INSTANCES_PER_HOST_MAX, PORTS_PER_HOST_MAX};

const LARGE: usize = 1024;
/// Number of large instances that a host can have beside a small one.
const FITTING: usize = PORTS_PER_HOST_MAX / LARGE - 1;

fn large(number: usize, seconds: u64, status: Status) -> InstanceRecord {
    let mut record = service("a", &format!("large-{number:02}"), at(seconds), status);
    record.ports = Some(vec![record.port_list()[0].clone(); LARGE]);
    record
}

/// The state of [`with_member`] after these large instances have arrived.
fn with_large(numbers: impl Iterator<Item = usize>) -> CatalogState {
    let mut state = with_member();
    for number in numbers {
        apply(&mut state, large(number, 5, Alive), now(5));
        state.enforce_per_host_limits(now(5));
    }
    state
}

fn ids_without_ports(state: &CatalogState) -> Vec<&str> {
    let instances = state.snapshot().instances();
    let hidden = instances.filter(|record| record.port_list().is_empty());
    hidden.map(|record| &*record.id).collect()
}

#[test]
fn largest_instances_lose_their_ports_in_any_order_of_arrival() {
    let numbers = 0..FITTING + 2;
    for mut state in [with_large(numbers.clone()), with_large(numbers.rev())] {
        receive(&mut state, "a", "small", Alive, 6);
        state.enforce_per_host_limits(now(6));
        assert_eq!(ids_without_ports(&state), ["large-31", "large-32"]);
        let overloaded = Vec::from_iter(
            state
                .hosts_at_limit()
                .map(|(host, load)| (host, load.ports)),
        );
        assert_eq!(overloaded, [("a", 33 * LARGE + 2)]);
    }
}

#[test]
fn peers_get_records_with_hidden_ports_as_written() {
    let mut unlimited = with_member();
    for number in 0..=FITTING {
        apply(&mut unlimited, large(number, 5, Alive), now(5));
    }
    let mut state = with_large(0..=FITTING);
    assert_eq!(state.snapshot().digest, unlimited.snapshot().digest);
    let [sent, written] = [&state, &unlimited].map(|state| {
        let records = crate::json::encode_push_pull_state(state.snapshot());
        let records = crate::json::decode_state_records(records.as_bytes()).unwrap();
        Vec::from_iter(records.into_iter().map(Result::unwrap))
    });
    assert!(sent == written);
    let again = apply(&mut state, large(FITTING, 5, Alive), now(6));
    assert_eq!(again, MergeOutcome::Known);
}

#[test]
fn ports_stay_hidden_until_there_is_room() {
    let mut state = with_large(0..=FITTING);
    apply(&mut state, large(FITTING, 6, Unhealthy), now(6));
    assert_eq!(state.enforce_per_host_limits(now(6)), []);
    state.mark_member_down("a", now(7));
    state.enforce_per_host_limits(now(7));
    assert_eq!(ids_without_ports(&state), ["large-31"]);
    assert_eq!(state.hosts_at_limit().count(), 0);
    state.mark_member_up("a", RecordExpiryPolicy::Membership, now(8));
    assert_eq!(state.enforce_per_host_limits(now(8)), []);
    assert_eq!(ids_without_ports(&state), ["large-31"]);

    apply(&mut state, large(0, 9, Tombstone), now(9));
    let changes = state.enforce_per_host_limits(now(9));
    assert!(matches!(&changes[..], [change] if *change.record == large(FITTING, 6, Unhealthy)));
    assert_eq!(ids_without_ports(&state), [""; 0]);
    assert_eq!(state.hosts_at_limit().count(), 0);
}

#[test]
fn full_host_keeps_the_instances_with_the_lowest_ids() {
    let record = |number: usize| InstanceRecord {
        ports: None,
        ..service("a", &format!("{number:05}"), at(5), Alive)
    };
    let mut state = CatalogState::new("me", "c");
    state.mark_member_up("a", RecordExpiryPolicy::Membership, now(1));
    for number in (0..=INSTANCES_PER_HOST_MAX).rev() {
        apply(&mut state, record(number), now(5));
    }
    state.enforce_per_host_limits(now(5));
    assert_eq!(state.snapshot().instances().count(), INSTANCES_PER_HOST_MAX);
    assert_eq!(state.hosts_at_limit().count(), 1);
    let dropped = record(INSTANCES_PER_HOST_MAX);
    let again = state.merge_record(dropped.clone(), RecordAuthor::Origin, now(6));
    assert_eq!(again, Err(RecordRejection::TooManyInstances));
    receive(&mut state, "a", "00000", Tombstone, 7);
    assert!(matches!(
        apply(&mut state, dropped, now(7)),
        MergeOutcome::New(_)
    ));
}
