//! Traffic between members with keys, recorded and manipulated by a relay between them.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncRead, AsyncWrite};

use crate::support::*;

/// Size of version, nonce and tag.
const SEALED: usize = 29;

/// Recorded traffic.
#[derive(Default)]
struct Recording {
    datagrams: Vec<Vec<u8>>,
    /// Both directions of each connection.
    streams: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Relay at the address that a member advertises to its peers; it forwards all traffic to that
/// member.
#[derive(Default)]
struct Relay {
    drops_datagrams: AtomicBool,
    recording: Mutex<Recording>,
}

impl Relay {
    fn recording<T>(&self, access: impl FnOnce(&mut Recording) -> T) -> T {
        access(&mut self.recording.lock().expect("not poisoned"))
    }

    /// Forwards datagrams between `to` and its peer. Drops them while `drops_datagrams` is set.
    async fn datagrams(self: Arc<Self>, socket: UdpSocket, to: SocketAddr) {
        let mut buffer = vec![0; 65_536];
        let mut other = None;
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let datagram = &buffer[..length];
            self.recording(|recording| recording.datagrams.push(datagram.to_vec()));
            if from != to {
                other = Some(from);
            }
            let target = if from == to { other } else { Some(to) };
            if let Some(target) = target
                && !self.drops_datagrams.load(Ordering::SeqCst)
            {
                // Members tolerate a lost datagram.
                let _ = socket.send_to(datagram, target).await;
            }
        }
    }

    async fn streams(self: Arc<Self>, listener: TcpListener, to: SocketAddr) {
        while let Ok((client, _)) = listener.accept().await {
            let relay = self.clone();
            tokio::spawn(async move {
                let Ok(server) = TcpStream::connect(to).await else {
                    return;
                };
                let (from_client, to_client) = client.into_split();
                let (from_server, to_server) = server.into_split();
                let both = tokio::join!(copy(from_client, to_server), copy(from_server, to_client));
                relay.recording(|recording| recording.streams.push(both));
            });
        }
    }
}

/// Copies all bytes to the end and returns them.
async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> Vec<u8> {
    let (mut all, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(length) = from.read(&mut buffer).await {
        if length == 0 || to.write_all(&buffer[..length]).await.is_err() {
            break;
        }
        all.extend_from_slice(&buffer[..length]);
    }
    // The other side may be gone already.
    let _ = to.shutdown().await;
    all
}

/// Allows enough time for a ping by stream through the relay, also on a busy machine.
fn slow_probe_config(name: &str, label: &str) -> Config {
    Config {
        probe_interval: 500 * MS,
        ..keyed_config(name, label, &[1])
    }
}

/// Two members; the second one is reached through the relay.
struct Pair {
    a: Handle,
    b: Handle,
    a_events_rx: Events,
    _b_events_rx: Events,
    relay: Arc<Relay>,
}

async fn pair(label: &str) -> Pair {
    let (tcp, udp, addr) = listen().await;
    let relay = Arc::<Relay>::default();
    let (a, a_events_rx) = start(slow_probe_config("a", label)).await;
    let behind = Config {
        advertise_port: Some(addr.port()),
        ..slow_probe_config("b", label)
    };
    let (b, b_events_rx) = start(behind).await;
    tokio::spawn(relay.clone().datagrams(udp, b.local_addr()));
    tokio::spawn(relay.clone().streams(tcp, b.local_addr()));
    let joined = a.join(&[addr]).await;
    assert_eq!(joined.contacted, 1, "{joined:?}");
    wait_for_members(&[&a, &b], &["a", "b"]).await;
    Pair {
        a,
        b,
        a_events_rx,
        _b_events_rx: b_events_rx,
        relay,
    }
}

fn by_stream_only(handle: &Handle) -> u64 {
    handle.stats().node.probes_answered_by_tcp_only
}

#[tokio::test]
async fn encrypted_stream_ping_needs_a_common_key() {
    for label in ["", "blue"] {
        let mut pair = pair(label).await;
        wait_for_probes(&[&pair.a, &pair.b]).await;
        pair.relay.drops_datagrams.store(true, Ordering::SeqCst);
        let begin = by_stream_only(&pair.a);
        until("answered by stream alone", || {
            by_stream_only(&pair.a) > begin + 3
        })
        .await;
        assert_no_member_left(&mut pair.a_events_rx);
        // All data on these streams was encrypted.
        let streams = pair.relay.recording(|recording| recording.streams.clone());
        let header: &[u8] = if label.is_empty() {
            b"\x0a"
        } else {
            b"\xf4\x04blue\x0a"
        };
        for (request, reply) in &streams {
            assert!(
                request.is_empty() || request.starts_with(header),
                "{request:02x?}"
            );
            assert!(reply.is_empty() || reply[0] == 10, "{reply:02x?}");
        }
        assert!(streams.len() > 3, "{} streams", streams.len());

        // With another key the TCP ping fails too, so the dropped datagrams now cause a suspicion.
        pair.b.replace_keyring(ring(&[2]).unwrap()).unwrap();
        let begin = pair.a.stats().node.suspicions;
        until("suspected", || pair.a.stats().node.suspicions > begin).await;
    }
}

#[tokio::test]
async fn encrypted_traffic_is_safe_for_go_peers() {
    let pair = pair("").await;
    // Every length for which padding could make a difference.
    for length in 0..64 {
        pair.a.broadcast(None, Bytes::from(vec![b'x'; length]));
        pair.b.broadcast(None, Bytes::from(vec![b'y'; length]));
    }
    wait_for_probes(&[&pair.a, &pair.b]).await;
    pair.relay.drops_datagrams.store(true, Ordering::SeqCst);
    until("a ping by stream", || by_stream_only(&pair.a) > 0).await;
    until("a state and a ping were exchanged", || {
        pair.relay
            .recording(|recording| recording.streams.len() > 1)
    })
    .await;

    let envelope = keyed_config("", "", &[1]).envelope();
    let Recording { datagrams, streams } = pair.relay.recording(std::mem::take);
    assert!(datagrams.len() > 10, "{} datagrams", datagrams.len());
    for datagram in datagrams {
        // Version 1 and never 0, which is padded; nor 244, which starts a label.
        assert_eq!(datagram[0], 1, "{datagram:02x?}");
        let plain = envelope.open_packet(&datagram).expect("ours");
        assert!(!plain.is_empty(), "empty message");
        assert_eq!(datagram.len(), plain.len() + SEALED, "padding");
        assert!(datagram.len() <= 1407, "{} bytes", datagram.len());
    }

    for (request, reply) in streams {
        for (bytes, side) in [
            (request, StreamSide::Dialling),
            (reply, StreamSide::Accepting),
        ] {
            // The dialling side may have given up before it sent any data.
            let Some((head, _)) = bytes.split_at_checked(6) else {
                assert!(bytes.is_empty(), "{bytes:02x?}");
                continue;
            };
            assert_eq!((head[0], head[5]), (10, 1), "{bytes:02x?}");
            let mut decoder = StreamDecoder::with_envelope(
                cluster_name_filter("default"),
                envelope.clone(),
                side,
            );
            let read = decoder.feed(&bytes);
            let whole = matches!(
                read,
                Ok(StreamProgress::Complete(
                    StreamMessage::PushPull(_) | StreamMessage::Ping(_) | StreamMessage::Ack(_)
                ))
            );
            assert!(whole, "{read:?}");
        }
    }
}
