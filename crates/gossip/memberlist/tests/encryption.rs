//! Tests of members with keys and labels on real sockets: reachability, and key rotation at run
//! time.

use crate::support::*;

#[tokio::test]
async fn members_with_a_key_find_each_other() {
    for label in ["", "blue"] {
        let (a, mut a_events_rx) = start(keyed_config("a", label, &[1])).await;
        let (b, mut b_events_rx) = start(keyed_config("b", label, &[1])).await;
        join(&a, &b).await;
        wait_for_members(&[&a, &b], &["a", "b"]).await;
        wait_for_probes(&[&a, &b]).await;
        // The longest payload that fits into a datagram, and the shortest that does not: an
        // envelope takes 29 bytes, a label 2 more than its length.
        let overhead = 29 + if label.is_empty() { 0 } else { 6 };
        for (length, by_stream) in [(1, 0), (1395 - overhead, 0), (1396 - overhead, 1)] {
            deliver(&a, &mut b_events_rx, vec![b'm'; length]).await;
            assert_eq!(a.stats().node.broadcasts_by_stream, by_stream);
        }
        for handle in [&a, &b] {
            assert!(handle.stats().malformed.is_empty());
        }
        assert_no_member_left(&mut a_events_rx);
    }
}

#[tokio::test]
async fn no_message_is_sent_in_plaintext() {
    let (listener, socket, addr) = listen().await;
    let (a, _events_rx) = start(keyed_config("a", "blue", &[1])).await;
    let envelope = keyed_config("", "blue", &[1]).envelope();
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        // Without a reply the member gives up and closes the connection.
        stream.shutdown().await.unwrap();
        read_until_closed(&mut stream).await
    };
    let (_, request) = tokio::join!(join_fails(&a, addr), serve);
    assert!(request.starts_with(b"\xf4\x04blue\x0a"), "{request:?}");
    let message = decoded(&envelope, StreamSide::Dialling, &request);
    assert!(matches!(message, StreamMessage::PushPull(_)));
    // The reply to a ping is encrypted, too.
    let ping = encode_for_default_cluster(&ping(7, "a"));
    let sealed = envelope.seal_packet(&ping, || Some([3; 12])).unwrap();
    send(&socket, &a, &sealed).await;
    let mut buffer = [0; 2048];
    let length = with_timeout("an ack", socket.recv(&mut buffer))
        .await
        .unwrap();
    assert!(buffer.starts_with(b"\xf4\x04blue\x01"));
    let reply = envelope.open_packet(&buffer[..length]).unwrap();
    // The ack may carry gossip.
    let packet = decode_packet(&reply, &cluster_name_filter("default"));
    assert_eq!(packet.messages[0], ack(7));
}

/// Peers with another key or label are rejected on streams and on datagrams, and counted.
#[tokio::test]
async fn peers_with_another_key_or_label_are_rejected_and_counted() {
    for (label, fills, kind) in [
        ("", &[2][..], "encryption"),
        ("", &[], "plaintext"),
        ("blue", &[1], "label"),
    ] {
        let stranger = keyed_config("b", label, fills);
        let (a, mut a_events_rx) = start(keyed_config("a", "", &[1])).await;
        let envelope = stranger.envelope();
        let (b, mut b_events_rx) = start(stranger).await;
        join_fails(&b, a.local_addr()).await;
        until("the stream is counted", || count(&a, kind) == 1).await;
        join_fails(&a, b.local_addr()).await;

        let begin = count(&a, kind);
        let datagram = envelope.seal_packet(b"\x08hello", || Some([9; 12]));
        send(&socket().await, &a, &datagram.unwrap()).await;
        until("the datagram is counted", || count(&a, kind) > begin).await;
        assert_eq!((a.members().len(), b.members().len()), (1, 1), "{kind}");
        for events_rx in [&mut a_events_rx, &mut b_events_rx] {
            while let Ok(event) = events_rx.try_recv() {
                let own = matches!(&event, Event::Joined(member) if member.addr == a.local_addr()
                    || member.addr == b.local_addr());
                assert!(own, "{kind}: {event:?}");
            }
        }
    }
}

#[tokio::test]
async fn members_with_and_without_a_key_count_unreadable_input() {
    let (plain, _plain_events_rx) = start(loopback("plain")).await;
    let (sealed, _sealed_events_rx) = start(keyed_config("sealed", "", &[1])).await;
    let outcome = sealed.join(&[plain.local_addr()]).await;
    assert_eq!(outcome.errors.len(), 1);
    // The error reply is in plaintext, which the other member does not accept either; both sides
    // count.
    until("counted", || count(&plain, "encryption") == 1).await;
    until("counted", || count(&sealed, "plaintext") == 1).await;
}

fn decoded(envelope: &Envelope, side: StreamSide, bytes: &[u8]) -> StreamMessage {
    match StreamDecoder::with_envelope(cluster_name_filter("default"), envelope.clone(), side)
        .feed(bytes)
    {
        Ok(StreamProgress::Complete(message)) => message,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn unreadable_envelope_gets_an_error_reply() {
    let seal = |fills: &[u8], message| {
        let envelope = keyed_config("", "", fills).envelope();
        let sealed = envelope.seal_stream(message, StreamSide::Dialling, || Some([5; 12]));
        sealed.unwrap()
    };
    let ping = || stream_ping("a");
    let [no_key, not_encrypted, wrong_key] = [
        "remote state is encrypted and encryption is not configured",
        "encryption is configured but remote state is not encrypted",
        "failed to decrypt remote state",
    ]
    .map(|reason| StreamMessage::Error(reason.to_owned()));
    for (fills, request, expected) in [
        (&[][..], seal(&[2], ping()), no_key),
        (&[1], ping(), not_encrypted),
        (&[1], seal(&[2], ping()), wrong_key.clone()),
        // A request that is longer than the part read does not prevent the reply.
        (&[1], seal(&[2], vec![8; 200_000]), wrong_key),
        (&[1], seal(&[1], ping()), stream_ack(7)),
    ] {
        let config = keyed_config("a", "", fills);
        let envelope = config.envelope();
        let (a, _events_rx) = start(config).await;
        let reply = ask(1, &a, &request).await;
        assert_eq!(decoded(&envelope, StreamSide::Accepting, &reply), expected);
    }
}

#[tokio::test]
async fn keys_rotate_without_losing_a_member() {
    let (a, mut a_events_rx) = start(keyed_config("a", "", &[1])).await;
    let (b, mut b_events_rx) = start(keyed_config("b", "", &[1])).await;
    let (c, mut c_events_rx) = start(keyed_config("c", "", &[1])).await;
    let all = [&a, &b, &c];
    join(&b, &a).await;
    join(&c, &a).await;
    wait_for_members(&all, &["a", "b", "c"]).await;

    // One step after the other, as an operator would do it, with probes between the steps.
    for (step, fills) in [("install", &[1, 2][..]), ("use", &[2, 1]), ("remove", &[2])] {
        for handle in all {
            let keyring = ring(fills).expect("keys");
            assert_eq!(handle.replace_keyring(keyring), Ok(()), "{step}");
            wait_for_probes(&all).await;
        }
        deliver(&c, &mut a_events_rx, step).await;
        while next_message(&mut b_events_rx).await != step {}
    }
    for handle in all {
        assert_eq!(*handle.keys_in_use(), [key(2)]);
        assert!(handle.stats().malformed.is_empty());
        assert_eq!(handle.members().len(), 3);
    }
    assert_no_member_left(&mut c_events_rx);

    // The old key is no longer accepted.
    let (old, _old_events_rx) = start(keyed_config("old", "", &[1])).await;
    join_fails(&old, a.local_addr()).await;
}

#[tokio::test]
async fn without_keys_none_can_be_installed() {
    let (a, _events_rx) = start(loopback("a")).await;
    let refused = a.replace_keyring(ring(&[1]).expect("a key"));
    assert_eq!(refused, Err(KeyringError::NotEncrypted));
    assert!(a.keys_in_use().is_empty());
}

/// Stages of enabling encryption in a plaintext cluster, one restarted member at a time. Members
/// can communicate within a stage and between two consecutive stages.
#[tokio::test]
async fn encryption_can_be_enabled_in_a_running_cluster() {
    let stage = |name: &str, fills: &[u8], verify_incoming, verify_outgoing| Config {
        verify_incoming,
        verify_outgoing,
        ..keyed_config(name, "", fills)
    };
    let stages = |name: &str| {
        [
            stage(name, &[], true, true),
            stage(name, &[1], false, false),
            stage(name, &[1], false, true),
            stage(name, &[1], true, true),
        ]
    };
    for (from, to) in [(0, 1), (1, 2), (2, 3)] {
        let (a, mut a_events_rx) = start(stages("a")[from].clone()).await;
        let (b, mut b_events_rx) = start(stages("b")[to].clone()).await;
        let (c, mut c_events_rx) = start(stages("c")[to].clone()).await;
        join(&b, &a).await;
        join(&a, &c).await;
        wait_for_members(&[&a, &b, &c], &["a", "b", "c"]).await;
        wait_for_probes(&[&a, &b, &c]).await;
        for (sender, events_rx) in [(&a, &mut b_events_rx), (&c, &mut a_events_rx)] {
            deliver(sender, events_rx, sender.local_addr().to_string()).await;
        }
        for events_rx in [&mut a_events_rx, &mut b_events_rx, &mut c_events_rx] {
            assert_no_member_left(events_rx);
        }
        for handle in [&a, &b, &c] {
            assert!(handle.stats().malformed.is_empty(), "{from} {to}");
        }
    }
    // Skipping a stage breaks the communication.
    for (from, to) in [(0, 2), (0, 3), (1, 3)] {
        let (a, _a_events_rx) = start(stages("a")[from].clone()).await;
        let (b, _b_events_rx) = start(stages("b")[to].clone()).await;
        join_fails(&b, a.local_addr()).await;
    }
}

#[tokio::test]
async fn ipv6_members_find_each_other_with_and_without_a_key() {
    for fills in [&[][..], &[1]] {
        let member = |name| Config {
            keyring: ring(fills),
            ..config_at(name, "::1")
        };
        let (a, mut a_events_rx) = start(member("a")).await;
        let (b, mut b_events_rx) = start(member("b")).await;
        assert!(a.local_addr().is_ipv6() && a.local_addr() != b.local_addr());
        let seed = a.local_addr().to_string();
        assert!(seed.starts_with("[::1]:"), "{seed}");
        let seed = seed.parse().expect("an address");
        assert_eq!(b.join(&[seed]).await.contacted, 1);
        wait_for_members(&[&a, &b], &["a", "b"]).await;
        wait_for_probes(&[&a, &b]).await;
        let listed = b.members().into_iter().find(|member| member.name == "a");
        assert_eq!(listed.expect("listed").addr, a.local_addr());
        assert_no_member_left(&mut a_events_rx);
        assert_no_member_left(&mut b_events_rx);
    }
}

#[tokio::test]
async fn keys_of_a_running_member_are_not_printed() {
    let secret = b"sixteen letters!";
    let key = Key::new(secret).expect("16 bytes");
    let config = Config {
        keyring: Some(Keyring::new(key)),
        ..loopback("a")
    };
    let mut printed = format!("{config:?}");
    let (a, _events_rx) = start(config).await;
    printed += &format!("{a:?} {:?} {:?}", a.keys_in_use(), Arc::new(a.clone()));
    assert!(!printed.contains("sixteen") && !printed.contains("115, 105"));
    assert!(printed.contains("hidden"));
}

/// Settings that accept and send plaintext despite these keys.
fn permissive(name: &str, fills: &[u8]) -> Config {
    let mut config = keyed_config(name, "", fills);
    (config.verify_incoming, config.verify_outgoing) = (false, false);
    config
}

#[tokio::test]
async fn join_works_with_an_old_key_and_after_a_switch() {
    let (a, _a_events_rx) = start(keyed_config("a", "", &[2, 1])).await;
    let (b, _b_events_rx) = start(keyed_config("b", "", &[1])).await;
    join(&b, &a).await;
    b.replace_encryption(ring(&[2, 1]).expect("keys"), false, false)
        .unwrap();
    assert!(!b.is_encrypting());
    // `a` accepts no plaintext.
    join_fails(&b, a.local_addr()).await;
    b.replace_encryption(ring(&[2]).expect("a key"), true, true)
        .unwrap();
    join(&b, &a).await;
}

#[tokio::test]
async fn secret_query_of_a_member_is_not_counted_as_invalid() {
    let (plain, _plain_events_rx) = start(loopback("plain")).await;
    let (member, _member_events_rx) = start(permissive("member", &[1])).await;
    join(&member, &plain).await;
    // Members are known by their IP address. This node sends no gossip, which would count.
    let (asker, _asker_events_rx) = start(keyed_config("asker", "", &[1])).await;
    let reply = asker.query(plain.local_addr(), "secret?".into());
    assert!(reply.await.expect_err("no key").suggests_key_mismatch());
    let stranger = Config {
        keyring: ring(&[1]),
        ..config_at("stranger", "127.0.0.2")
    };
    let (stranger, _stranger_events_rx) = start(stranger).await;
    let reply = stranger.query(plain.local_addr(), "secret?".into());
    assert!(reply.await.is_err());
    until("counted", || count(&plain, "encryption") == 1).await;
}
