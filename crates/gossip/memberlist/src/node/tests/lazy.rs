//! Lazy push: IDs, requests, and full messages for members without it.

use super::super::lazy_push::message_id;
use super::*;

const OURS: &[u8] = b"ours";

/// Returns `us` with members `n2` to `n9` and empty queues. Members for which `understand` holds
/// support lazy push.
fn lazy_push_node(understand: impl Fn(u8) -> bool) -> TestNode {
    let mut bench = TestNode::with(|config| {
        config.meta = Bytes::from_static(OURS);
        config.lazy_push = Some(|meta| meta == OURS);
        config.probe_interval = Duration::ZERO;
        config.push_pull_interval = Duration::ZERO;
        config.rejoin_interval = Duration::ZERO;
        config.gossip_nodes = 8;
    });
    for id in 2..=9 {
        let mut alive = alive_for_numbered_node(id, 1);
        if understand(id) {
            alive.meta = Bytes::from_static(OURS);
        }
        bench.announce(alive);
    }
    bench.sent_within(SECOND * 10);
    bench.events();
    bench
}

/// Builds an *IHAVE* or *IWANT* message with the IDs of `contents`.
fn id_list_message(kind: u8, contents: &[&[u8]]) -> Message {
    let mut bytes = vec![0xd2, kind];
    for content in contents {
        bytes.extend(message_id(content).to_le_bytes());
    }
    user_message(&bytes)
}

/// Datagrams of the next gossip round.
fn round(bench: &mut TestNode) -> Sent {
    bench.sent_within(MS * 200)
}

/// Priority of a message that has a short form.
fn brief() -> BroadcastPriority {
    BroadcastPriority {
        brief: Some("short".into()),
        ..BroadcastPriority::default()
    }
}

#[test]
fn gossip_rounds_send_the_ids_of_eager_messages() {
    let mut bench = lazy_push_node(|_| true);
    bench.broadcast("news");
    assert_ne!(count_bare(&bench.transmits(), &user_message(b"news")), 0);
    // The ID is sent as often as the message itself would have been.
    for expected in [8, 8, 8, 8, 0] {
        let sent = round(&mut bench);
        assert_eq!(
            count_bare(&sent, &id_list_message(b'H', &[b"news"])),
            expected
        );
    }
    assert_eq!(bench.node.user_queue_len(), 0);
}

#[test]
fn only_receivers_of_ids_may_request_messages() {
    let mut bench = lazy_push_node(|_| true);
    bench.broadcast("one");
    bench.broadcast("two");
    bench.transmits();
    let want = id_list_message(b'W', &[b"two", b"unknown"]);
    let request = |bench: &mut TestNode, id| {
        bench.receive_from(
            numbered_node_address(id),
            &encode_for_default_cluster(&want),
        );
        bench.transmits()
    };
    assert_eq!(request(&mut bench, 5), [], "it has received no IDs");
    for _ in 0..3 {
        round(&mut bench);
    }
    assert_eq!(
        request(&mut bench, 5),
        [(numbered_node_address(5), vec![user_message(b"two")])]
    );
    assert_eq!(bench.node.counters().messages_fetched, 1);
    round(&mut bench);
    for _ in 0..3 {
        let sent = round(&mut bench);
        assert_eq!(count_bare(&sent, &id_list_message(b'H', &[b"two"])), 8);
    }
    assert_eq!(round(&mut bench), []);
}

#[test]
fn missing_messages_are_requested_at_a_limited_rate() {
    let mut bench = lazy_push_node(|_| true);
    bench.receive(&user_message(b"seen"));
    assert_eq!(bench.events(), [Event::Message("seen".into())]);
    bench.receive(&user_message(b"seen"));
    assert_eq!(bench.events(), [], "already delivered");
    assert_eq!(bench.node.counters().messages_repeated, 1);
    let ids = id_list_message(b'H', &[b"seen", b"missed"]);
    bench.receive(&ids);
    let want = id_list_message(b'W', &[b"missed"]);
    assert_eq!(
        bench.transmits(),
        [(numbered_node_address(99), vec![want.clone()])]
    );
    bench.receive(&ids);
    assert_eq!(bench.transmits(), [], "request pending");
    bench.advance(MS * 200);
    bench.receive(&ids);
    assert_eq!(bench.transmits(), [(numbered_node_address(99), vec![want])]);
    bench.receive(&user_message(b"missed"));
    bench.advance(MS * 200);
    bench.receive(&ids);
    assert_eq!(bench.transmits(), []);
    assert_eq!(bench.events(), [Event::Message("missed".into())]);
    // Seen messages are forgotten after a while.
    bench.advance(SECOND * 5);
    bench.receive(&user_message(b"other"));
    bench.advance(SECOND * 5);
    bench.receive(&user_message(b"another"));
    bench.receive(&user_message(b"seen"));
    assert_eq!(bench.events().len(), 3);
}

#[test]
fn advertised_message_is_never_requested_again() {
    let mut bench = lazy_push_node(|_| true);
    bench.receive(&user_message(b"old"));
    for second in 0..60 {
        bench.advance(SECOND);
        bench.receive(&user_message(format!("{second}").as_bytes()));
        bench.receive(&id_list_message(b'H', &[b"old"]));
    }
    assert_eq!(bench.node.counters().messages_wanted, 0);
}

#[test]
fn requests_are_repeated_and_replaced_by_a_state_exchange() {
    let mut bench = lazy_push_node(|_| true);
    let ids = id_list_message(b'H', &[b"missed", b"late"]);

    bench.receive_from(numbered_node_address(5), &encode_for_default_cluster(&ids));
    assert_eq!(bench.transmits().len(), 1);
    bench.receive(&user_message(b"late"));
    let want = id_list_message(b'W', &[b"missed"]);
    for _ in 2..=6 {
        assert_eq!(
            round(&mut bench),
            [(numbered_node_address(5), vec![want.clone()])]
        );
    }
    assert_eq!(bench.requests(), []);
    assert_eq!(round(&mut bench), []);
    assert_eq!(bench.requests(), [exchange(5, false, false)]);
    assert_eq!(bench.node.counters().messages_given_up, 1);
    assert!(!bench.node.timers.is_armed(&Timer::RetryRequests));
    // An unknown sender, possibly spoofed, receives only one request.
    bench.receive_from(
        numbered_node_address(200),
        &encode_for_default_cluster(&ids),
    );
    assert_eq!(bench.transmits().len(), 1);
    assert_eq!(round(&mut bench), []);
    assert_eq!(bench.requests(), []);
}

#[test]
fn sent_messages_are_remembered_for_a_limited_time() {
    let mut bench = lazy_push_node(|_| true);
    let remembered = |bench: &TestNode| bench.node.lazy_push.seen_message_count();
    let before = remembered(&bench);
    for second in 0..60 {
        bench.broadcast(format!("{second}"));
        bench.sent_within(SECOND);
    }
    let kept = remembered(&bench) - before;
    assert!((5..=11).contains(&kept), "{kept} of 60");
}

#[test]
fn rounds_repeat_contents_for_members_without_lazy_push() {
    let mut bench = lazy_push_node(|id| id != 9);
    bench.broadcast("news");
    bench.transmits();
    let sent = round(&mut bench);
    assert_eq!(receivers(&sent, &user_message(b"news")).len(), 8);
    let lazy = receivers(&sent, &id_list_message(b'H', &[b"news"]));
    assert!(
        lazy.len() == 7 && !lazy.contains(&numbered_node_address(9)),
        "{lazy:?}"
    );
    assert!(sent.iter().all(|(_, parts)| parts.len() == 1));
}

#[test]
fn brief_messages_are_sent_only_to_members_with_lazy_push() {
    let mut bench = lazy_push_node(|id| id < 6);
    bench
        .node
        .broadcast_with_priority(None, "full".into(), &brief());
    let eager = (bench.transmits(), user_message(b"short"));
    for (sent, message) in [
        eager,
        (round(&mut bench), id_list_message(b'H', &[b"short"])),
    ] {
        assert_eq!(count_bare(&sent, &message), 4);
        assert!(
            sent.iter().all(|(to, _)| *to < numbered_node_address(6)),
            "{sent:?}"
        );
    }
}

#[test]
fn message_after_a_queued_full_one_is_sent_in_full() {
    let mut bench = lazy_push_node(|_| true);
    let key = || Some("key".to_owned());

    bench.node.broadcast(key(), "first".into());
    bench.transmits();
    bench
        .node
        .broadcast_with_priority(key(), "second".into(), &brief());
    assert_ne!(count_bare(&bench.transmits(), &user_message(b"second")), 0);
    for _ in 0..20 {
        round(&mut bench);
    }
    // By now the first message has reached all members.
    bench
        .node
        .broadcast_with_priority(key(), "third".into(), &brief());
    assert_ne!(count_bare(&bench.transmits(), &user_message(b"short")), 0);
}

#[test]
fn disabled_lazy_push_delivers_ids_as_messages() {
    let mut bench = TestNode::quiet();
    let ids = id_list_message(b'H', &[b"missed"]);
    bench.receive(&ids);
    bench.receive(&ids);
    assert_eq!(bench.events().len(), 2);
    assert_eq!(bench.transmits(), []);
}

#[test]
fn burst_is_advertised_and_fetched_within_the_budget() {
    let mut bench = lazy_push_node(|_| true);
    let content = |index: usize| Bytes::from(format!("{index:0900}"));
    let contents: Vec<Bytes> = (0..1000).map(content).collect();
    for (index, content) in contents.iter().enumerate() {
        bench
            .node
            .broadcast(Some(index.to_string()), content.clone());
    }
    bench.transmits();
    let sent = round(&mut bench);
    let to_one = sent
        .iter()
        .filter(|(to, _)| *to == numbered_node_address(4));
    assert_eq!(to_one.count(), 3, "a thousand numbers of four bytes");
    let wanted: Vec<&[u8]> = contents[..300].iter().map(|content| &content[..]).collect();
    let want = id_list_message(b'W', &wanted);
    bench.receive_from(numbered_node_address(4), &encode_for_default_cluster(&want));
    let sent = bench.transmits();
    let answered: usize = sent.iter().map(|(_, parts)| 905 * parts.len()).sum();
    let budget = bench.node.config.eager_bytes_per_interval;
    assert!(
        (budget - 905..=budget).contains(&answered),
        "{answered} bytes"
    );
}

#[test]
fn endless_requests_do_not_advertise_a_message_forever() {
    let mut bench = lazy_push_node(|_| true);
    bench.broadcast("news");
    let want = encode_for_default_cluster(&id_list_message(b'W', &[b"news"]));
    for _ in 0..24 {
        round(&mut bench);
        bench.receive_from(numbered_node_address(5), &want);
    }
    assert!(bench.node.counters().messages_fetched >= 12);
    assert_eq!(bench.node.user_queue_len(), 0);
}
