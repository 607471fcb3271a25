//! Tests with real sockets on loopback addresses. They always wait for an event, with a generous
//! timeout.

use memberlist::{Member, StartError};

use crate::support::*;

/// Returns the name and state of the next member that leaves or fails.
async fn next_departure(events_rx: &mut Events) -> (String, NodeState) {
    let select = |event| match event {
        Event::Left(member) => Some((member.name, member.state)),
        _ => None,
    };
    event(events_rx, select).await
}

#[tokio::test]
async fn members_find_each_other_and_one_leaves_at_once() {
    let (a, mut a_events_rx) = start(loopback("a")).await;
    let (b, mut b_events_rx) = start(loopback("b")).await;
    join(&a, &b).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    for events_rx in [&mut a_events_rx, &mut b_events_rx] {
        assert_eq!(next_state(events_rx).await, ("our state".into(), true));
    }
    b.leave(PATIENCE).await;
    assert_eq!(
        next_departure(&mut a_events_rx).await,
        ("b".into(), NodeState::Left)
    );
    let addr = b.local_addr();
    b.shutdown().await;
    std::net::TcpListener::bind(addr).expect("the tcp port is free after a shutdown");
    std::net::UdpSocket::bind(addr).expect("the udp port is free after a shutdown");
}

#[tokio::test]
async fn members_share_a_port_on_different_addresses() {
    let (a, _a_events_rx) = start(loopback("a")).await;
    let mut other = config_at("b", "127.0.0.2");
    other.bind.set_port(a.local_addr().port());
    let (b, _b_events_rx) = start(other).await;
    join(&b, &a).await;
    wait_for_members(&[&a], &["a", "b"]).await;
    assert_eq!(a.members()[1].addr, b.local_addr());
    // Probes succeed only with acks from and to the bound addresses.
    wait_for_probes(&[&a, &b]).await;
    assert_eq!(a.stats().node.probes_failed, 0);
}

#[tokio::test]
async fn occupied_port_is_reported() {
    let (a, _events_rx) = start(loopback("a")).await;
    let mut second = loopback("b");
    second.bind = a.local_addr();
    let refused = memberlist::start(second, Arc::new(State(Bytes::new()))).await;
    let error = refused.expect_err("the port is taken");
    assert!(matches!(error, StartError::Tcp { .. }));
    let addr = a.local_addr().to_string();
    assert!(error.to_string().contains(&addr), "{error}");
}

#[tokio::test]
async fn metadata_and_broadcasts_arrive_unchanged() {
    let every_byte = |length| Bytes::from_iter((0..=255).cycle().take(length));
    let (a, _a_events_rx) = start_a(|config| config.meta = every_byte(512)).await;
    let (b, mut b_events_rx) = start(loopback("b")).await;
    join(&a, &b).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    assert_eq!(b.members()[0].meta, every_byte(512));
    for length in [1, 1395, 1396, 100_000] {
        deliver(&a, &mut b_events_rx, every_byte(length)).await;
    }
    assert_eq!(a.stats().node.broadcasts_by_stream, 2);
    wait_for_malformed_counts(&b, &[]).await;
}

#[tokio::test]
#[ignore = "asserts a wall-clock time; tests/run runs it"]
async fn leave_ends_at_its_timeout() {
    // Gossip is off, so the leave message never leaves the queue.
    let (a, _a_events_rx) = start_a(|config| {
        config.gossip_interval = Duration::ZERO;
        config.probe_interval = Duration::ZERO;
    })
    .await;
    let (b, mut b_events_rx) = start(loopback("b")).await;
    join(&a, &b).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    let begun = std::time::Instant::now();
    a.leave(300 * MS).await;
    assert!((300 * MS..3000 * MS).contains(&begun.elapsed()));
    // The message was also sent directly.
    assert_eq!(next_departure(&mut b_events_rx).await.1, NodeState::Left);
}

#[tokio::test]
async fn two_clusters_with_common_seeds_stay_separate() {
    let cluster = |name: &str| Config {
        cluster_name: name.to_owned(),
        // As many retries in a second as otherwise in an hour.
        rejoin_interval: 10 * MS,
        ..loopback(name)
    };
    let (red, _red_events_rx) = start(cluster("red")).await;
    let (blue, _blue_events_rx) = start(cluster("blue")).await;
    let seeds = [red.local_addr(), blue.local_addr()];
    for member in [&red, &blue] {
        assert_eq!(member.join(&seeds).await.contacted, 0);
    }
    for member in [&red, &blue] {
        until("a hundred attempts", || count(member, "cluster") > 100).await;
        assert!(member.stats().node.rejoin_attempts > 50);
        assert_eq!((member.members().len(), member.stats().node.merges), (1, 0));
    }
}

#[tokio::test]
async fn silent_member_is_declared_dead() {
    let (a, mut a_events_rx) = start(loopback("a")).await;
    let (b, b_events_rx) = start(loopback("b")).await;
    join(&a, &b).await;
    wait_for_members(&[&a], &["a", "b"]).await;
    drop((b, b_events_rx));
    assert_eq!(
        next_departure(&mut a_events_rx).await,
        ("b".into(), NodeState::Dead)
    );
    wait_for_members(&[&a], &["a"]).await;
}

#[tokio::test]
async fn late_seed_is_joined() {
    let (b, _b_events_rx) = start(loopback("b")).await;
    let addr = b.local_addr();
    b.shutdown().await;
    let (a, _a_events_rx) = start_a(|config| config.rejoin_interval = 50 * MS).await;
    join_fails(&a, addr).await;
    let mut late = loopback("b");
    late.bind = addr;
    let (b, _b_events_rx) = start(late).await;
    wait_for_members(&[&a, &b], &["a", "b"]).await;
}

/// With two threads, the caller can resume while the core task is still busy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seed_is_a_member_as_soon_as_the_join_returns() {
    for round in 0..200 {
        let (a, _a_events_rx) = start(loopback("a")).await;
        let (b, _b_events_rx) = start(loopback("b")).await;
        let outcome = a.join(&[b.local_addr()]).await;
        assert_eq!(a.members().len(), 2, "round {round}: {outcome:?}");
        a.shutdown().await;
        b.shutdown().await;
    }
}

#[tokio::test]
async fn member_does_not_join_itself() {
    let (a, _events_rx) = start(loopback("a")).await;
    join_fails(&a, a.local_addr()).await;
}

#[tokio::test]
async fn one_address_gets_sixteen_connections() {
    let (a, _a_events_rx) = start(loopback("a")).await;
    let mut streams = Vec::new();
    for _ in 0..16 {
        streams.push(open(1, &a, b"").await);
    }
    assert_eq!(ask(1, &a, b"").await, b"");
    assert_eq!(a.stats().streams_refused, 1);
    drop(streams);
    let served = async { while ask(1, &a, &stream_ping("a")).await.is_empty() {} };
    with_timeout("room again", served).await;
}

/// Delegate that exchanges no tables with known members and returns the digest that it received.
struct Brief;

fn with_digest(role: &str, members: u64) -> Bytes {
    format!("{role} {members:016x}").into()
}

impl Delegate for Brief {
    fn local_state(&self, _join: bool) -> Bytes {
        Bytes::from_static(b"everything")
    }

    fn digest_only_request(&self, peer: &Member, members: u64) -> Option<Bytes> {
        peer.name
            .starts_with("brief")
            .then(|| with_digest("opening", members))
    }

    fn digest_only_reply(&self, theirs: &Bytes, members: u64) -> Option<Bytes> {
        theirs
            .starts_with(b"opening")
            .then(|| with_digest("reply", members))
    }
}

async fn start_brief(name: &str) -> (Handle, Events) {
    let mut config = loopback(name);
    // No member is suspected meanwhile.
    config.probe_interval = Duration::ZERO;
    start_with(config, Arc::new(Brief)).await
}

#[tokio::test]
async fn tables_are_omitted_if_both_sides_support_it() {
    let (a, mut a_events_rx) = start_brief("brief-a").await;
    let (b, mut b_events_rx) = start_brief("brief-b").await;
    join(&a, &b).await;
    wait_for_members(&[&a, &b], &["brief-a", "brief-b"]).await;
    for events_rx in [&mut a_events_rx, &mut b_events_rx] {
        assert_eq!(next_state(events_rx).await.0, "everything");
    }
    a.start_state_exchange(b.local_addr());
    let opening = next_state(&mut b_events_rx).await.0;
    let reply = next_state(&mut a_events_rx).await.0;
    let digest = opening.strip_prefix(b"opening ").expect("brief");
    assert_eq!(reply.strip_prefix(b"reply "), Some(digest), "equal digests");
    a.start_exchange_with_tables(b.local_addr());
    for events_rx in [&mut a_events_rx, &mut b_events_rx] {
        assert_eq!(next_state(events_rx).await.0, "everything");
    }
    assert_eq!(a.stats().malformed.len() + b.stats().malformed.len(), 0);
}

#[tokio::test]
async fn exchange_without_tables_has_none_on_the_wire() {
    let (a, mut events_rx) = start_brief("a").await;
    let (listener, socket, addr) = listen().await;
    let next_request = async || match respond(&listener, |_| exchange(false, vec![], "reply")).await
    {
        StreamMessage::PushPull(request) => request,
        other => panic!("{other:?}"),
    };
    for (name, is_brief) in [("brief", true), ("other", false)] {
        let announcement = Message::Alive(alive_at(name, addr, 1));
        send(&socket, &a, &encode_for_default_cluster(&announcement)).await;
        wait_for_members(&[&a], &["a", name]).await;
        a.start_state_exchange(addr);
        let request = next_request().await;
        assert_eq!(request.nodes.is_empty(), is_brief, "{name}");
        assert_eq!(request.user_state.starts_with(b"opening "), is_brief);
        assert_eq!(next_state(&mut events_rx).await.0, "reply");
        a.start_exchange_with_tables(addr);
        let request = next_request().await;
        assert!(!request.nodes.is_empty(), "{name}");
        assert_eq!(request.user_state, "everything");
        send(
            &socket,
            &a,
            &encode_for_default_cluster(&dead_message(name, 1, name)),
        )
        .await;
        wait_for_members(&[&a], &["a"]).await;
    }
}

#[tokio::test]
async fn request_with_a_table_gets_a_table() {
    let (a, _events_rx) = start_brief("a").await;
    for (join, nodes, state, is_brief) in [
        (false, vec![entry("b", 1, 1)], "opening", false),
        (true, vec![], "opening", false),
        (false, vec![], "anything", false),
        (false, vec![], "opening", true),
    ] {
        let reply = read_table(&ask(1, &a, &exchange(join, nodes, state)).await);
        let expected = if is_brief { "reply " } else { "everything" };
        assert_eq!(reply.nodes.is_empty(), is_brief, "{reply:?}");
        assert!(
            reply.user_state.starts_with(expected.as_bytes()),
            "{reply:?}"
        );
    }
}
