//! Tests that requests rejected from hostile or broken peers appear in the next scrape.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use memberlist::wire::{Ping, StreamMessage, encode_stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};

use super::*;
use discovery::{DiscoveryStatus, SourceName, SourceStatus};

mod reference;

const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

struct NoState;

impl memberlist::Delegate for NoState {
    fn local_state(&self, _join: bool) -> Bytes {
        Bytes::new()
    }
}

/// Returns the metrics of an agent whose gossip accepts only 127.0.0.1.
async fn metrics(status: ComponentStatusReceivers) -> (Metrics, impl Sized) {
    let mut config = memberlist::Config::lan("a", Ipv4Addr::LOCALHOST.into());
    config.bind = (Ipv4Addr::LOCALHOST, 0).into();
    config.allow_from = vec!["127.0.0.1".parse().unwrap()];
    let (gossip, events_rx) = memberlist::start(config, Arc::new(NoState)).await.unwrap();
    let metrics = Metrics {
        views_rx: watch::channel(Arc::new(RoutingView::from_snapshot(
            outages::tests::cluster(&[]),
        )))
        .1,
        gossip,
        counters: Arc::default(),
        status,
        ready_rx: watch::channel(Vec::new()).1,
        started: SystemTime::now(),
        version: Version::default(),
    };
    (metrics, events_rx)
}

/// Waits until a scrape has this text.
async fn scraped(metrics: &Metrics, expected: &str) {
    let (started, mut polls) = (
        std::time::Instant::now(),
        tokio::time::interval(POLL_INTERVAL),
    );
    while !metrics.render().contains(expected) {
        assert!(started.elapsed() < TIMEOUT, "{}", metrics.render());
        polls.tick().await;
    }
}

/// Docker as the only source, with 7 instances.
fn sources(state: &'static str) -> watch::Receiver<DiscoveryStatus> {
    let source = SourceStatus {
        state: state.into(),
        since: String::new(),
        trouble: None,
        instances: 7,
        held_until: None,
    };
    let mut sources = DiscoveryStatus::default();
    sources.sources.insert(SourceName::Docker, source);
    watch::channel(sources).1
}

/// Sends a request from this loopback address and waits for the end of the connection.
async fn send(from: Ipv4Addr, to: SocketAddr, request: &[u8]) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(from.into(), 0)).unwrap();
    let mut stream = socket.connect(to).await.unwrap();
    // The write may fail if the peer is not permitted.
    let _ = stream.write_all(request).await;
    let mut reply = Vec::new();
    let ended = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut reply)).await;
    // The connection ends with a FIN or, if data was left unread, with a reset.
    drop(ended.expect("the connection ends"));
}

#[tokio::test]
async fn rejected_peer_requests_are_counted() {
    let (permitted, stranger) = (Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 0, 0, 2));
    let (metrics, _events_rx) =
        metrics(ComponentStatusReceivers::with_no_running_components()).await;
    let to = metrics.gossip.local_addr();
    let ping = StreamMessage::Ping(Ping {
        seq_no: 1,
        node: "b".to_owned(),
        source: None,
    });
    let ping = encode_stream(&ping, "", false);
    send(permitted, to, &ping).await;
    let nameless = b"\x06\x83\xabClusterName\xa7default\xa5Nodes\x01\xacUserStateLen\x00\
        \x81\xa4Name\xa0";
    send(permitted, to, nameless).await;
    send(stranger, to, &ping).await;
    let datagrams = UdpSocket::bind((stranger, 0)).await.unwrap();
    datagrams.send_to(b"\x08hello", to).await.unwrap();
    scraped(&metrics, "sidecar_gossip_pings_for_others_total 1\n").await;
    scraped(&metrics, "sidecar_gossip_entries_skipped_total 1\n").await;
    scraped(&metrics, "sidecar_gossip_streams_not_allowed_total 1\n").await;
    scraped(&metrics, "sidecar_gossip_packets_not_allowed_total 1\n").await;
}

#[tokio::test]
async fn source_metrics_follow_the_source_state() {
    let (mut metrics, _events_rx) =
        metrics(ComponentStatusReceivers::with_no_running_components()).await;
    for (state, up) in [("listing", 0), ("following", 1), ("unreachable", 0)] {
        metrics.status.sources_rx = sources(state);
        let scrape = metrics.render();
        for (name, value) in [("up", up), ("instances", 7), ("remarks", 0)] {
            let line = format!("sidecar_source_{name}{{source=\"docker\"}} {value}\n");
            assert!(scrape.contains(&line), "{state}: {scrape}");
        }
    }
}
