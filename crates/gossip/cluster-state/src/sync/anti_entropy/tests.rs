use catalog::{
    MemberImplementation,
    Status::{self, Alive, Tombstone, Unhealthy},
};
use memberlist::Event;
use proptest::prelude::*;

use super::{
    MemberTableComparison::{Differ, NotCompared, Same},
    *,
};
use crate::{
    replica::{CatalogReplica, ReplicaEffects},
    state_machine::{Action, ClusterStateMachine},
    test_cluster::{now, service},
};

fn record(host: &str, id: usize, seconds: u64, status: Status) -> InstanceRecord {
    service(host, &format!("{id:012}"), seconds, status)
}

/// An agent with the members `h0` to `h3`.
fn agent(name: &str) -> CatalogReplica {
    let mut replica = CatalogReplica::new(name, "c", [], now(100));
    replica.finish_first_join(now(100));
    for host in 0..4 {
        replica.member_up(&format!("h{host}"), MemberImplementation::Ours, now(100));
    }
    replica
}

/// Wall clock of all hosts.
fn clock() -> Timestamp {
    now(200).wall
}

fn head() -> MessageHeader {
    MessageHeader {
        from: "h0".to_owned(),
        clock: clock(),
    }
}

fn receive(replica: &mut CatalogReplica, record: InstanceRecord) {
    replica.merge_remote(record, now(200));
    assert!(replica.effects.rejected.is_empty());
}

/// Two agents that hold the same live records of `h0`.
fn pair_with(records: usize) -> (CatalogReplica, CatalogReplica) {
    let (mut one, mut other) = (agent("one"), agent("other"));
    for id in 0..records {
        receive(&mut one, record("h0", id, 150, Alive));
        receive(&mut other, record("h0", id, 150, Alive));
    }
    (one, other)
}

/// Cost of an exchange.
#[derive(Debug, Default)]
struct Cost {
    messages: usize,
    bytes: usize,
}

impl Cost {
    fn of(&mut self, messages: Vec<Bytes>) -> Vec<Message> {
        self.messages += messages.len();
        self.bytes += messages.iter().map(Bytes::len).sum::<usize>();
        let decode = |bytes: &Bytes| Message::decode(bytes).expect("valid message");
        let messages = messages.iter().map(decode);
        let read = messages.map(|(head, message)| {
            assert!(["one", "other", "late", "awake", "sleeper"].contains(&&*head.from));
            assert_eq!(head.clock, clock());
            message
        });
        read.collect()
    }
}

fn records_in(list: &[u8]) -> Vec<InstanceRecord> {
    let records = json::decode_records(list).expect("valid list");
    records.into_iter().map(Result::unwrap).collect()
}

/// Runs a whole exchange that `one` starts. The network drops a message if `lost` returns `true`.
fn exchange(
    one: &mut CatalogReplica,
    other: &mut CatalogReplica,
    mut lost: impl FnMut() -> bool,
) -> Cost {
    let mut cost = Cost::default();
    let opening = encode_root_hash_message(one.snapshot(), clock(), Some(1));
    cost.of(vec![opening.clone()]);
    let reply =
        reply_to_member_hash(other.snapshot(), &opening, clock(), 1).expect("a brief opening");
    let (head, _) = Message::decode(&reply).expect("valid message");
    assert_eq!(head.from, other.hostname());
    let digest = match cost.of(vec![reply]).remove(0) {
        Message::Same { members: Same } => return cost,
        Message::Digest {
            members: Same,
            digest,
        } => digest,
        reply => panic!("{reply:?}"),
    };
    let buckets = one.snapshot().digest.differing_buckets(&digest);
    let first = respond_to_digest(one.snapshot(), &buckets, clock());
    // The receiver, and the message.
    let mut in_transit: Vec<(bool, Message)> = Vec::new();
    in_transit.extend(cost.of(first).into_iter().map(|message| (true, message)));
    while let Some((to_other, message)) = in_transit.pop() {
        if lost() {
            continue;
        }
        let from = [&*other, &*one][usize::from(to_other)]
            .hostname()
            .to_owned();
        let replica = if to_other { &mut *other } else { &mut *one };
        let answers = match message {
            Message::Offer { buckets, records } => {
                let better = replica.merge_offer(&from, &buckets, records_in(&records), now(200));
                encode_record_batches(
                    &MessageHeader::from_snapshot(replica.snapshot(), clock()),
                    &better,
                )
            }
            Message::Records { records } => {
                let better =
                    replica.merge_exchanged_records(Some(&from), records_in(&records), now(200));
                encode_record_batches(
                    &MessageHeader::from_snapshot(replica.snapshot(), clock()),
                    &better,
                )
            }
            Message::HostDigests(outline) => {
                respond_to_host_digests(replica.snapshot(), &outline, clock())
            }
            Message::WantHosts(hosts) => {
                reply_with_host_records(replica.snapshot(), hosts, clock())
            }
            message => panic!("{message:?}"),
        };
        let answers = cost.of(answers);
        in_transit.extend(answers.into_iter().map(|message| (!to_other, message)));
        assert!(cost.messages < 1000, "endless exchange");
    }
    cost
}

fn root(replica: &CatalogReplica) -> u64 {
    replica.snapshot().digest.root_hash()
}

#[test]
fn equal_catalogs_exchange_a_few_dozen_bytes() {
    let (mut one, mut other) = pair_with(1000);
    let cost = exchange(&mut one, &mut other, || false);
    assert_eq!((cost.messages, cost.bytes), (2, 38 + 8 + 1));
}

/// Decodes a reply: whether the records are the same, and the comparison of the member tables.
fn verdict(reply: &Bytes) -> (bool, MemberTableComparison) {
    match Message::decode(reply) {
        Ok((_, Message::Same { members })) => (true, members),
        Ok((_, Message::Digest { members, .. })) => (false, members),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn records_and_member_tables_are_compared_separately() {
    let (one, mut other) = (agent("one"), agent("other"));
    for same in [true, false] {
        if !same {
            receive(&mut other, record("h0", 1, 150, Alive));
        }
        let ours = other.snapshot();
        for (members, compared) in [(7, Same), (8, Differ)] {
            let opening = encode_root_hash_message(one.snapshot(), clock(), Some(7));
            let reply =
                reply_to_member_hash(ours, &opening, clock(), members).expect("a brief opening");
            assert_eq!(verdict(&reply), (same, compared));
        }
        // Tables that are sent are not compared, and the reply to a table contains the responder's.
        for members in [None, Some(7)] {
            let opening = encode_root_hash_message(one.snapshot(), clock(), members);
            let response = reply_to_opening_message(ours, &opening, clock());
            assert_eq!(verdict(&response), (same, NotCompared));
        }
        let with_table = encode_root_hash_message(one.snapshot(), clock(), None);
        assert_eq!(reply_to_member_hash(ours, &with_table, clock(), 7), None);
    }
    let ours = one.snapshot();
    for other in [
        Bytes::new(),
        Bytes::from_static(b"{\"Servers\":{}}"),
        Bytes::from_static(b"\xd1R1234567"),
        Message::Same { members: Differ }.encode(&head()),
    ] {
        assert_eq!(
            reply_to_member_hash(ours, &other, clock(), 7),
            None,
            "{other:?}"
        );
    }
}

#[test]
fn differing_member_tables_are_sent_at_a_limited_rate() {
    let mut core = ClusterStateMachine::new(agent("one"), Arc::default(), 1);
    let mut receive = |from: &str, message: Message, at: u64| -> Vec<String> {
        let head = MessageHeader {
            from: from.to_owned(),
            clock: now(at).wall,
        };
        let event = Event::RemoteState {
            state: message.encode(&head),
            join: false,
        };
        core.handle_gossip_event(event, now(at));
        let actions = core.take_actions().into_iter();
        let peers = actions.filter_map(|action| match action {
            Action::ExchangeTables { with } => Some(with),
            _ => None,
        });
        peers.collect()
    };
    let same = |members| Message::Same { members };
    let digest = |members| Message::Digest {
        members,
        digest: Box::default(),
    };
    assert_eq!(receive("h0", same(Same), 200), [""; 0]);
    assert_eq!(receive("h1", digest(Same), 200), [""; 0]);
    assert_eq!(receive("h0", same(Differ), 200), ["h0"]);
    assert_eq!(receive("h1", digest(Differ), 200), [""; 0], "rate limit");
    assert_eq!(receive("h1", digest(Differ), 201), ["h1"]);
    // The exchange that follows does not compare the tables, which ends the sequence.
    let (one, other) = (agent("one"), agent("h1"));
    let opening = encode_root_hash_message(one.snapshot(), clock(), None);
    let full = reply_to_opening_message(other.snapshot(), &opening, clock());
    let (_, full) = Message::decode(&full).expect("valid message");
    assert_eq!(receive("h1", full, 210), [""; 0]);
}

#[test]
fn one_difference_transfers_one_bucket() {
    let (mut one, mut other) = pair_with(5000);
    receive(&mut other, record("h1", 7, 150, Alive));
    receive(&mut one, record("h0", 8, 151, Unhealthy));
    let cost = exchange(&mut one, &mut other, || false);
    assert_eq!(root(&one), root(&other));
    let whole = json::encode_push_pull_state(one.snapshot()).len();
    assert!(cost.bytes < 16_384 && whole > 1_000_000, "{cost:?} {whole}");
}

#[test]
fn empty_host_receives_records_in_batches() {
    let (mut one, mut other) = (agent("one"), agent("other"));
    for id in 0..10_000 {
        receive(&mut other, record("h0", id, 150, Alive));
    }
    let cost = exchange(&mut one, &mut other, || false);
    assert_eq!(root(&one), root(&other));
    assert!(cost.messages > 5, "{cost:?}");
    // In the other direction, the offer contains all records.
    let mut late = agent("late");
    exchange(&mut one, &mut late, || false);
    assert_eq!(root(&one), root(&late));
}

#[test]
fn reconnecting_hosts_send_only_changed_hosts() {
    let (mut one, mut other) = (agent("one"), agent("other"));
    for id in 0..4000 {
        for replica in [&mut one, &mut other] {
            receive(replica, record(&format!("h{}", id % 4), id, 150, Alive));
        }
    }
    for (replica, gone) in [(&mut one, ["h0", "h1"]), (&mut other, ["h2", "h3"])] {
        for name in gone {
            replica.member_down(name, now(160));
        }
    }
    receive(&mut one, record("h2", 2, 170, Unhealthy));
    let differing = one
        .snapshot()
        .digest
        .differing_buckets(&other.snapshot().digest);
    assert!(differing.len() > 900);
    let cost = exchange(&mut one, &mut other, || false);
    // Only the records of the one host with changes are sent.
    let whole = json::encode_push_pull_state(one.snapshot()).len();
    assert!(cost.bytes < whole, "{cost:?}: {whole} for two hosts");
    // Now both learn that the other hosts are alive, and exchange the changes.
    for replica in [&mut one, &mut other] {
        for host in 0..4 {
            replica.member_up(&format!("h{host}"), MemberImplementation::Ours, now(180));
        }
    }
    exchange(&mut one, &mut other, || false);
    assert_eq!(root(&one), root(&other));
}

#[test]
fn hello_is_a_state_for_go_and_a_request_for_pages() {
    let (one, mut other) = pair_with(2);
    let hello = pages::hello_message(one.snapshot());
    let read = |text: &[u8]| json::decode_state_records(text).map(|records| records.len());
    // The hello contains no records of other hosts.
    assert_eq!(read(&hello).ok(), Some(0));
    receive(&mut other, record("other", 1, 150, Alive));
    assert_eq!(read(&pages::hello_message(other.snapshot())).ok(), Some(1));

    let reply = reply_to_opening_message(other.snapshot(), &hello, clock());
    let (_, reply) = Message::decode(&reply).expect("valid message");
    assert!(
        matches!(reply, Message::Page { next: None, .. }),
        "{reply:?}"
    );
    let of_go = json::encode_push_pull_state(one.snapshot());
    let of_release = format!(r#"{},"Exchange":"0VI="}}"#, &of_go[..of_go.len() - 1]);
    for almost in [of_go, of_release] {
        let whole = reply_to_opening_message(other.snapshot(), &almost.clone().into(), clock());
        assert_eq!(
            whole,
            json::encode_push_pull_state(other.snapshot()),
            "{almost}"
        );
    }
}

#[test]
fn exchange_with_stale_host_revives_no_records() {
    for sleeper_begins in [true, false] {
        let (mut awake, mut sleeper) = (agent("awake"), agent("sleeper"));
        for replica in [&mut awake, &mut sleeper] {
            receive(replica, record("h0", 1, 150, Alive));
        }
        receive(&mut awake, record("h0", 1, 160, Tombstone));
        let (one, other) = if sleeper_begins {
            (&mut sleeper, &mut awake)
        } else {
            (&mut awake, &mut sleeper)
        };
        exchange(one, other, || false);
        for replica in [&awake, &sleeper] {
            let visible = replica
                .snapshot()
                .instance_by_host_and_id("h0", "000000000001");
            assert_eq!(visible.map(|record| record.status), Some(Tombstone));
        }
        assert_eq!(root(&awake), root(&sleeper));
    }
}

#[test]
fn many_changes_of_one_exchange_are_not_gossiped() {
    for (count, passed_on) in [(10, 10), (1000, 0)] {
        let mut one = agent("one");
        let records = (0..count).map(|id| record("h0", id, 150, Alive));
        one.effects = ReplicaEffects::default();
        let better = one.merge_exchanged_records(None, records.collect(), now(200));
        let effects = &one.effects;
        assert_eq!(effects.broadcasts.len(), passed_on);
        assert_eq!(effects.changes.len(), count);
        assert_eq!(better, []);
    }
}

#[test]
fn go_sidecar_receives_the_whole_state() {
    let one = agent("one");
    for theirs in [r#"{"Servers":{}}"#, ""] {
        let response = reply_to_opening_message(one.snapshot(), &theirs.into(), clock());
        assert_eq!(response, json::encode_push_pull_state(one.snapshot()));
    }
}

fn any_records() -> impl Strategy<Value = Vec<InstanceRecord>> {
    let status = prop_oneof![Just(Alive), Just(Unhealthy), Just(Tombstone),];
    let record = (0..4_u8, 0..6_usize, 150..156_u64, status)
        .prop_map(|(host, id, at, status)| record(&format!("h{host}"), id, at, status));
    proptest::collection::vec(record, 0..24)
}

proptest! {
    #[test]
    fn two_hosts_agree_after_one_exchange(mine in any_records(), yours in any_records()) {
        let (mut one, mut other) = (agent("one"), agent("other"));
        mine.into_iter().for_each(|record| receive(&mut one, record));
        yours.into_iter().for_each(|record| receive(&mut other, record));
        exchange(&mut one, &mut other, || false);
        prop_assert_eq!(root(&one), root(&other));
        let cost = exchange(&mut other, &mut one, || false);
        prop_assert_eq!(cost.messages, 2);
    }

    #[test]
    fn lost_messages_only_delay_agreement(
        mine in any_records(),
        yours in any_records(),
        losses in proptest::collection::vec(any::<bool>(), 12),
    ) {
        let (mut one, mut other) = (agent("one"), agent("other"));
        mine.into_iter().for_each(|record| receive(&mut one, record));
        yours.into_iter().for_each(|record| receive(&mut other, record));
        let mut losses = losses.into_iter();
        for _ in 0..3 {
            exchange(&mut one, &mut other, || losses.next().unwrap_or(false));
        }
        exchange(&mut one, &mut other, || false);
        prop_assert_eq!(root(&one), root(&other));
    }
}
