//! Messages that a node must never send, regardless of its input, checked by the strict reader of
//! the fork's format.

#[allow(unreachable_pub, reason = "there it is a library")]
#[path = "../../../../../../fuzz/src/fork.rs"]
mod fork;

use proptest::prelude::*;

use super::*;
use crate::sim::go_sidecar::validate_and_unwrap;
use crate::wire::encode_stream;

#[derive(Debug, Clone)]
enum Input {
    Receive(Message),
    Merge(PushPullEntry),
    Broadcast(usize),
    SendError(u8),
    Pass(u32),
    Leave,
}

/// Number 1 is the node under test. Even numbers announce their addresses in sixteen bytes, as a Go
/// node that is bound to the wildcard address does.
fn member(id: u8, incarnation: u32) -> Alive {
    let mut member = if id == 1 {
        us_at(1, incarnation)
    } else {
        alive_for_numbered_node(id, incarnation)
    };
    if id.is_multiple_of(2) {
        member.addr = ipv4_mapped_address(id);
    }
    member
}

fn any_input() -> impl Strategy<Value = Input> {
    use NodeState::{Alive, Dead, Left, Suspect};
    let members = || {
        let incarnation = prop_oneof![1..6_u32, Just(u32::MAX - 1), Just(u32::MAX)];
        (1..8_u8, incarnation).prop_map(|(id, incarnation)| member(id, incarnation))
    };
    let accusations = (any::<bool>(), members(), members()).prop_map(|(is_dead, node, from)| {
        let accuse = if is_dead {
            dead_message
        } else {
            suspect_message
        };
        accuse(&node.node, node.incarnation, &from.node)
    });
    let relay_requests = members().prop_map(|target| {
        let mut request = indirect_ping_body(9, 2, true);
        (request.target, request.node) = (target.addr, target.node);
        Message::IndirectPing(request)
    });
    let states = prop::sample::select(vec![Alive, Suspect, Dead, Left]);
    prop_oneof![
        8 => members().prop_map(Message::Alive).prop_map(Input::Receive),
        6 => accusations.prop_map(Input::Receive),
        2 => Just(Input::Receive(ping(1, "us"))),
        2 => relay_requests.prop_map(Input::Receive),
        3 => (members(), states).prop_map(|(node, state)| Input::Merge(table_entry(node, state))),
        4 => (0..3000_usize).prop_map(Input::Broadcast),
        1 => (1..8_u8).prop_map(Input::SendError),
        8 => (1..4000_u32).prop_map(Input::Pass),
        1 => Just(Input::Leave),
    ]
}

/// An address is passed on in the form in which its member announced it.
fn check_address(name: &str, addr: RawIp) {
    let id = name[1..].parse().unwrap_or(1);
    assert_eq!(addr, member(id, 1).addr, "{name}");
}

fn check_output(bench: &mut TestNode) {
    for transmit in bench.datagrams() {
        assert!(transmit.bytes.len() <= 1400 + 7, "datagram too long");
        validate_and_unwrap(&transmit.bytes, "default").unwrap();
        for message in bench.decode(&transmit) {
            if let Message::Alive(alive) = message {
                check_address(&alive.node, alive.addr);
            }
        }
    }
    let table = bench.node.local_push_pull_state(false);
    for node in &table.nodes {
        check_address(&node.name, node.addr);
        let is_refutable = node.incarnation < u32::MAX;
        assert!(
            is_refutable || node.state == NodeState::Alive,
            "irrefutable"
        );
    }
    let stream = encode_stream(&StreamMessage::PushPull(table), "default", false);
    fork::check_stream(&stream, "default").unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn output_is_safe_for_go_peers_after_any_input(
        seed: u64,
        inputs in proptest::collection::vec(any_input(), 1..120),
    ) {
        let mut bench = TestNode::with(|config| (config.seed, config.compression) = (seed, false));
        for input in inputs {
            match input {
                Input::Receive(message) => bench.receive(&message),
                Input::Merge(node) => bench.merge(vec![node]),
                Input::Broadcast(length) => bench.broadcast(vec![b'x'; length]),
                Input::SendError(id) => bench.node.handle_send_error(bench.now, numbered_node_address(id)),
                Input::Pass(ms) => bench.advance(MS * ms),
                Input::Leave => bench.node.leave(bench.now),
            }
            check_output(&mut bench);
            bench.requests();
            bench.events();
        }
    }
}
