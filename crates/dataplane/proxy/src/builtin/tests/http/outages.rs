//! Tests of requests whose endpoint's host falls silent, simulated with Linux socket filters.

use socket2::{SockFilter, SockRef, Socket};
use tokio_util::task::AbortOnDropHandle;

use super::{pauses::start_request, *};

/// An endpoint's connection, with a request that it has acknowledged and not answered.
struct Held {
    socket: Socket,
    response: JoinHandle<hyper::StatusCode>,
    /// Keeps the connection open, and reads from it.
    _server: AbortOnDropHandle<()>,
}

impl Held {
    /// Sends a repeatable request. The endpoint speaks HTTP/2 or HTTP/1.1.
    async fn request(rig: &Rig, peer: &mut Peer, is_http2: bool) -> Self {
        let response = start_request(rig, "text/plain").await;
        let endpoint = if is_http2 {
            peer.connection().await
        } else {
            peer.reject_http2().await;
            peer.request().await
        };
        let socket = SockRef::from(&endpoint).try_clone().unwrap();
        let server = tokio::spawn(async move {
            if is_http2 {
                let mut server = h2::server::handshake(endpoint).await.unwrap();
                let _request = server.accept().await;
                server.accept().await;
            }
        });
        Self {
            socket,
            response,
            _server: AbortOnDropHandle::new(server),
        }
    }

    fn drop_packets(&self) {
        // `BPF_RET` with length 0.
        let drop_all = [SockFilter::new(6, 0, 0, 0)];
        self.socket.attach_filter(&drop_all).unwrap();
    }
}

/// Holds a request at a scripted endpoint, which another endpoint then replaces in the route.
async fn held_beside_another_endpoint(is_http2: bool) -> (Rig, Held) {
    let (mut rig, mut peer) = Rig::scripted(quick()).await;
    let held = Held::request(&rig, &mut peer, is_http2).await;
    let other = http2::http2_endpoint().await;
    rig.route(&[other]).await;
    (rig, held)
}

#[ignore = "needs CAP_NET_ADMIN; tests/run runs it"]
#[tokio::test]
async fn request_stays_through_short_outages_and_moves_when_its_host_is_lost() {
    let run = async |is_http2| {
        let (_rig, mut held) = held_beside_another_endpoint(is_http2).await;
        for working in [1900, 1500, 1950] {
            sleep(Duration::from_millis(working)).await;
            held.drop_packets();
            sleep(Duration::from_secs(1)).await;
            held.socket.detach_filter().unwrap();
        }
        sleep(Duration::from_secs(2)).await;
        assert!(!held.response.is_finished(), "HTTP/2: {is_http2}");
        held.drop_packets();
        let lost = Instant::now();
        assert_eq!(succeed("a response", &mut held.response).await, 200);
        assert!(
            lost.elapsed() < Duration::from_secs(3),
            "HTTP/2: {is_http2}"
        );
    };
    tokio::join!(run(false), run(true));
}

#[ignore = "needs CAP_NET_ADMIN; tests/run runs it"]
#[tokio::test]
async fn request_that_has_reached_the_sole_endpoint_is_not_repeated() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let held = Held::request(&rig, &mut peer, false).await;
    held.drop_packets();
    sleep(Duration::from_secs(5)).await;
    held.socket.detach_filter().unwrap();
    held.socket.send(OK.as_bytes()).unwrap();
    assert_eq!(succeed("a response", held.response).await, 200);
    assert!(peer.connections_rx.is_empty());
}
