//! The effect of single messages must not depend on their order (P9), nor on their number (P10).
//! The simulator's network relies on this: it delays, duplicates and reorders messages.

use proptest::prelude::*;

use super::*;

fn accusation() -> impl Strategy<Value = Message> {
    (any::<bool>(), 1..8_u32, 0..3).prop_map(|(is_dead, incarnation, accuser)| {
        let accuse = if is_dead {
            dead_message
        } else {
            suspect_message
        };
        accuse("n2", incarnation, &format!("accuser-{accuser}"))
    })
}

fn announcements() -> impl Strategy<Value = Vec<Message>> {
    let announcement =
        (1..8_u32).prop_map(|incarnation| Message::Alive(alive_for_numbered_node(2, incarnation)));
    prop::collection::vec(announcement, 0..6)
}

/// Returns a node that knew `n2` at incarnation 1 and has then received these messages.
fn node_after(messages: &[Message]) -> TestNode {
    let mut bench = TestNode::with(|_| {});
    bench.fill(2);
    for message in messages {
        bench.receive(message);
        bench.datagrams();
    }
    bench.events();
    bench
}

proptest! {
    #[test]
    fn accusation_and_announcements_commute(
        mut messages in announcements(),
        accusation in accusation(),
        order in Just(Vec::from_iter(0..7_usize)).prop_shuffle(),
        repeated: prop::sample::Index,
    ) {
        messages.push(accusation);
        let expected = node_after(&messages).state("n2");
        messages.push(repeated.get(&messages).clone());
        let shuffled = Vec::from_iter(order.iter().filter_map(|at| messages.get(*at).cloned()));
        prop_assert_eq!(node_after(&shuffled).state("n2"), expected);
    }

    #[test]
    fn later_announcement_beats_any_accusations(
        accusations in prop::collection::vec(accusation(), 0..6),
    ) {
        let mut bench = node_after(&accusations);
        bench.announce(alive_for_numbered_node(2, 9));
        prop_assert_eq!(bench.state("n2"), Some((NodeState::Alive, 9)));
    }

    #[test]
    fn repeated_message_changes_nothing(
        mut messages in announcements(),
        accusations in prop::collection::vec(accusation(), 0..4),
        repeated: prop::sample::Index,
    ) {
        messages.extend(accusations);
        if messages.is_empty() {
            return Ok(());
        }
        // Any message that arrives twice in a row: the second copy is a repetition.
        let repeated = repeated.get(&messages).clone();
        messages.push(repeated.clone());
        let mut bench = node_after(&messages);
        let observe = |bench: &TestNode| {
            let mut counters = *bench.node.counters();
            // A suspicion may be repeated to the suspect once, and an outdated one answered.
            counters.accusations_repeated = 0;
            (bench.state("n2"), counters, bench.node.membership_queue_len())
        };
        let before = observe(&bench);
        bench.now += MS;
        for _ in 0..2 {
            bench.receive(&repeated);
            bench.datagrams();
            prop_assert_eq!((observe(&bench), bench.events()), (before, vec![]));
        }
    }
}
