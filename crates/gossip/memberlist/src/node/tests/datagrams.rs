//! Contents of the datagrams that a node sends.

use super::*;

/// Returns a node that sends broadcasts only in gossip rounds, without compression.
fn gossiping(members: u8, change: impl FnOnce(&mut Config)) -> TestNode {
    TestNode::gossiping(members, |config| {
        config.eager_bytes_per_interval = 0;
        config.compression = false;
        change(config);
    })
}

#[test]
fn sent_packets_have_at_most_127_parts() {
    let mut bench = gossiping(2, |_| {});
    for number in 0..300_u16 {
        bench.broadcast(number.to_be_bytes().to_vec());
    }
    let sent = bench.sent_within(MS * 200);
    let counts: Vec<usize> = sent.iter().map(|(_, parts)| parts.len()).collect();
    assert_eq!(counts, [127, 127, 46]);
    let distinct: BTreeSet<_> = sent
        .iter()
        .flat_map(|(_, parts)| parts)
        .map(encode_for_default_cluster)
        .collect();
    assert_eq!(distinct.len(), 300);
}

#[test]
fn packets_exceed_the_budget_by_at_most_seven_bytes() {
    for budget in [1000, 1400, 9000] {
        let mut bench = gossiping(9, |config| {
            config.udp_buffer_size = budget;
            config.probe_interval = MS * 1000;
            config.eager_bytes_per_interval = 64 * 1024;
        });
        let mut longest = 0;
        for length in 1..=budget {
            bench.broadcast(vec![b'x'; length]);
            if length % 64 == 0 {
                bench.receive(&ping(7, "us"));
                bench.advance(MS * 250);
                let sent = bench.datagrams();
                longest = sent
                    .iter()
                    .map(|transmit| transmit.bytes.len())
                    .fold(longest, usize::max);
            }
        }
        assert!(
            (budget - 8..=budget + 7).contains(&longest),
            "{longest} of {budget}"
        );
    }
}

#[test]
fn checksums_go_only_to_peers_that_verify_them() {
    let mut bench = gossiping(2, |_| {});
    let mut old = alive_for_numbered_node(3, 1);
    old.versions = ProtocolVersions([1, 4, 2, 0, 0, 0]);
    bench.announce(old);
    bench.sent_within(MS * 5000);
    bench.broadcast("news");
    bench.advance(MS * 200);
    let sent = bench.datagrams();
    let mut heads: Vec<_> = sent.iter().map(|sent| (sent.to, sent.bytes[0])).collect();
    heads.sort();
    assert_eq!(
        heads,
        [
            (numbered_node_address(2), 12),
            (numbered_node_address(3), 8)
        ]
    );
    // A reply never has a checksum, since the requester may not be a member.
    bench.receive(&ping(7, "us"));
    assert_ne!(bench.datagrams()[0].bytes[0], 12);
}

#[test]
fn round_sends_each_message_once_to_all_targets() {
    let mut bench = gossiping(9, |config| config.gossip_messages = 4);
    for number in 0..40 {
        bench.broadcast(format!("{number:0>300}"));
    }
    bench.announce(alive_for_numbered_node(10, 1));
    bench.advance(MS * 200);
    let sent = bench.datagrams();
    let targets: BTreeSet<_> = sent.iter().map(|transmit| transmit.to).collect();
    assert_eq!((sent.len(), targets.len()), (4 * 3, 3));
    let mut parts = Vec::new();
    for copies in sent.chunks(3) {
        assert_eq!(
            BTreeSet::from_iter(copies.iter().map(|copy| copy.to)),
            targets
        );
        assert!(copies.iter().all(|copy| copy.bytes == copies[0].bytes));
        assert!(copies[0].bytes.len() <= 1400 + 7);
        parts.extend(bench.decode(&copies[0]));
    }
    assert_eq!(
        parts[0],
        Message::Alive(alive_for_numbered_node(10, 1)),
        "membership first"
    );
    let distinct: BTreeSet<_> = parts.iter().map(encode_for_default_cluster).collect();
    assert_eq!(distinct.len(), parts.len());
    assert!(parts.len() >= 4 * 4);
}

#[test]
fn probes_carry_broadcasts_except_to_suspects() {
    let news = user_message(b"news");
    let with_news = |members, probe_interval| {
        let mut bench = TestNode::only(|config| config.probe_interval = probe_interval);
        bench.fill(members);
        bench.broadcast("news");
        bench
    };
    // Returns the first message of the only datagram, which must carry the broadcast.
    let carrier = |mut sent: Sent| {
        let (_, mut parts) = sent.remove(0);
        assert!(sent.is_empty() && parts.contains(&news), "{parts:?}");
        assert_ne!(parts[1], news, "membership first");
        parts.remove(0)
    };
    let mut bench = with_news(3, Duration::ZERO);
    bench.receive(&ping(7, "us"));
    assert_eq!(carrier(bench.transmits()), ack(7));
    bench.receive(&indirect_ping(8, 2, true));
    let Message::Ping(relayed) = carrier(bench.transmits()) else {
        panic!("no relayed ping")
    };
    bench.receive(&ack(relayed.seq_no));
    assert_eq!(carrier(bench.transmits()), ack(8));
    let mut bench = with_news(3, Duration::ZERO);
    bench.receive(&indirect_ping(9, 2, true));
    bench.transmits();
    assert_eq!(carrier(bench.sent_within(MS * 400)), nack(9));
    // The node's own ping, and then the requests to relays.
    let mut bench = with_news(3, SECOND);
    assert!(bench.next_ping().2.contains(&news));
    let mut sent = bench.sent_within(MS * 500);
    sent.retain(|(_, parts)| matches!(parts[0], Message::IndirectPing(_)));
    assert!(sent[0].1.contains(&news));
    // A suspect receives the suspicion, and no other gossip.
    let mut bench = with_news(2, SECOND);
    bench.receive(&suspect_message("n2", 1, "n9"));
    let (to, _, parts) = bench.next_ping();
    assert_eq!(
        (to, &parts[1..]),
        (
            numbered_node_address(2),
            &[suspect_message("n2", 1, "us")][..]
        )
    );
}
