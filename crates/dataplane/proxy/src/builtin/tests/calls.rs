//! Tests of the outcomes of calls: which of them are errors, and that each counts once.

use bytes::Bytes;
use h2::{Reason, client::SendRequest, server::SendResponse};
use hyper::{HeaderMap, Request, Response};
use socket2::SockRef;
use tokio::{sync::mpsc, time::sleep};

use super::{
    http::{CHUNKED, GET, named, ok, upgrade},
    *,
};
use crate::calls::CallCountsFromClient;

/// Time after which a client gives up.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(200);

/// Call counts of one proxy, summed over its readings.
#[derive(Default)]
pub(super) struct CallTotals {
    pub(super) service: CallCountsFromClient,
    /// Total calls and errors of the instance.
    instance: [u64; 2],
}

impl CallTotals {
    /// Reads until the condition holds.
    pub(super) async fn until(
        mut self,
        rig: &Rig,
        holds: impl Fn(&CallCountsFromClient) -> bool,
    ) -> Self {
        eventually("the calls", || {
            let readout = rig.acceptor.0.meters.take_call_sample(false);
            let sum = &mut self.service;
            (sum.open, sum.waiting) = Default::default();
            for calls in readout.calls {
                sum.total += calls.total;
                sum.errors += calls.errors;
                sum.open += calls.open;
                sum.latency.add(&calls.latency);
                sum.waiting.add(&calls.waiting);
            }
            for calls in readout.instances {
                self.instance[0] += calls.total;
                self.instance[1] += calls.errors;
            }
            holds(sum)
        })
        .await;
        self
    }

    /// Waits for the end of all connections, and checks the errors of the only call.
    pub(super) async fn expect(self, rig: &Rig, errors: u64, case: &str) {
        let sums = self.until(rig, |sum| sum.total > 0 && sum.open == 0).await;
        // The streams of an HTTP/2 connection hold its meter, so they have ended too.
        assert_eq!(
            [sums.service.total, sums.service.errors],
            [1, errors],
            "{case}"
        );
        assert_eq!(sums.instance, [1, errors], "{case}");
    }
}

pub(super) fn reset(stream: TcpStream) {
    SockRef::from(&stream)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
}

#[tokio::test]
async fn hanging_request_is_reported_as_waiting_and_fails_once_when_its_client_gives_up() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let (client, mut endpoint) = (rig.send(GET).await, peer.request().await);
    let sums = CallTotals::default()
        .until(&rig, |sum| sum.waiting.count() == 1)
        .await;
    assert_eq!(sums.service.errors, 0);
    drop(client);
    let sums = sums.until(&rig, |sum| sum.errors == 1).await;
    assert_eq!(sums.service.waiting.count(), 0);
    assert!(sums.service.latency.quantile(0.5) > Some(Duration::from_millis(900)));
    send(
        &mut endpoint,
        "HTTP/1.1 500 Late\r\nContent-Length: 0\r\n\r\n",
    )
    .await;
    sums.expect(&rig, 1, "late response").await;
}

#[tokio::test]
async fn body_is_an_error_only_if_the_instance_cuts_it_off() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let failed = "HTTP/1.1 500 Oh\r\nContent-Length: 9\r\n\r\npart".to_owned();
    for response in [ok(9, "part"), failed] {
        let (mut client, mut endpoint) = (rig.send(GET).await, peer.request().await);
        send(&mut endpoint, &response).await;
        read_until(&mut client, "part").await;
        drop(endpoint);
        CallTotals::default().expect(&rig, 1, &response).await;
    }

    // Many servers end a stream when its client has gone.
    let (mut client, mut endpoint) = (rig.send(GET).await, peer.request().await);
    send(&mut endpoint, &format!("{CHUNKED}4\r\npart\r\n")).await;
    read_until(&mut client, "part\r\n").await;
    drop(client);
    rest(&mut endpoint).await;
    drop(endpoint);
    CallTotals::default()
        .expect(&rig, 0, "cancelled stream")
        .await;

    let (_client, endpoint) = upgrade(&rig, &mut peer).await;
    reset(endpoint);
    CallTotals::default().expect(&rig, 0, "WebSocket").await;
}

#[tokio::test]
async fn connection_fails_if_its_instance_resets_it_or_does_not_react() {
    let (mut rig, mut peer) = Rig::scripted(quick()).await;
    rig.mode = ProxyMode::Tcp;
    let address = rig.port(|_| true).await.endpoints[0].address;
    rig.route(&[address]).await;
    for (case, errors) in [("reset", 1), ("hang", 1), ("one-way traffic", 0)] {
        let (client, mut endpoint) = (rig.send("query").await, peer.connection().await);
        read_until(&mut endpoint, "query").await;
        let mut sums = CallTotals::default();
        if case == "reset" {
            reset(endpoint);
        } else {
            sleep(CLIENT_TIMEOUT).await;
            drop(client);
            rest(&mut endpoint).await;
            sums = sums.until(&rig, |sum| sum.errors == errors).await;
            drop(endpoint);
        }
        sums.expect(&rig, errors, case).await;
    }
}

/// Starts a proxy with an HTTP/2 endpoint. The test answers its requests.
async fn grpc_rig() -> (Rig, mpsc::UnboundedReceiver<SendResponse<Bytes>>) {
    let (calls_tx, calls_rx) = mpsc::unbounded_channel();
    let address = serve(move |stream| {
        let calls_tx = calls_tx.clone();
        async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((_, respond))) = connection.accept().await {
                calls_tx.send(respond).unwrap();
            }
        }
    });
    (Rig::http(quick(), &[address.await]).await, calls_rx)
}

pub(super) async fn grpc_client(
    rig: &Rig,
) -> (SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>) {
    let (sender, connection) = h2::client::handshake(rig.connect().await).await.unwrap();
    (sender, tokio::spawn(connection))
}

pub(super) fn grpc_request(timeout: &str) -> Request<()> {
    let request = Request::post("http://web/svc/Method").header("content-type", "application/grpc");
    request.header("grpc-timeout", timeout).body(()).unwrap()
}

#[tokio::test]
async fn grpc_status_counts_in_trailers_and_in_the_head() {
    let (rig, mut calls_rx) = grpc_rig().await;
    for (status, errors) in [
        (0, 0),
        (2, 1),
        (4, 1),
        (5, 0),
        (13, 1),
        (14, 1),
        (15, 1),
        (16, 0),
    ] {
        for is_in_head in [false, true] {
            let (mut sender, connection) = grpc_client(&rig).await;
            let (response, _) = sender.send_request(grpc_request("1H"), true).unwrap();
            let mut respond = within_timeout("the request", calls_rx.recv())
                .await
                .unwrap();
            let (mut head, mut fields) = (Response::new(()), HeaderMap::new());
            fields.insert("grpc-status", status.into());
            if is_in_head {
                *head.headers_mut() = fields;
                respond.send_response(head, true).unwrap();
            } else {
                let mut body = respond.send_response(head, false).unwrap();
                body.send_trailers(fields).unwrap();
            }
            let mut body = succeed("the head", response).await.into_body();
            succeed("the end", body.trailers()).await;
            connection.abort();
            CallTotals::default()
                .expect(&rig, errors, &format!("{status} {is_in_head}"))
                .await;
        }
    }
}

#[tokio::test]
async fn burst_of_resets_ends_its_connection_only_if_it_is_a_flood() {
    let rig = Rig::http(quick(), &[named("well").await]).await;
    // HEADERS with END_STREAM and END_HEADERS for `GET http://a/`, then RST_STREAM with CANCEL.
    let cancelled = |stream: u32| {
        let id = stream.to_be_bytes();
        let head = [&[0, 0, 6, 1, 5], &id[..], b"\x82\x86\x84\x01\x01a"].concat();
        [&head, &[0, 0, 4, 3, 0][..], &id, &[0, 0, 0, 8]].concat()
    };
    for (resets, is_flood) in [(200, false), (1500, true)] {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        bytes.extend((0..=resets).flat_map(|number| cancelled(2 * number + 1)));
        // The last request is not cancelled.
        bytes.truncate(bytes.len() - 13);
        // The proxy runs on this thread, so it finds all of them at once.
        let mut client = rig.connect().await;
        succeed("the burst", client.write_all(&bytes)).await;
        let mut received = Vec::new();
        let is_served = |received: &[u8]| received.windows(4).any(|bytes| bytes == b"well");
        while !is_served(&received) {
            let read = within_timeout("the response", client.read_buf(&mut received)).await;
            if !matches!(read, Ok(1..)) {
                break;
            }
        }
        assert_eq!(is_served(&received), !is_flood, "{resets} resets");
    }
}

#[tokio::test]
async fn cancelled_grpc_call_fails_before_its_head_or_at_its_deadline() {
    let (rig, mut calls_rx) = grpc_rig().await;
    for (has_head, timeout, errors) in [(false, "1H", 1), (true, "1H", 0), (true, "1n", 1)] {
        for closes_connection in [false, true] {
            let (mut sender, connection) = grpc_client(&rig).await;
            let (mut response, mut request) =
                sender.send_request(grpc_request(timeout), true).unwrap();
            let mut respond = within_timeout("the request", calls_rx.recv())
                .await
                .unwrap();
            let mut stream = match has_head {
                true => {
                    let sent = respond.send_response(Response::new(()), false).unwrap();
                    Some((sent, succeed("the head", &mut response).await))
                }
                false => None,
            };
            if !closes_connection {
                request.send_reset(Reason::CANCEL);
                let reset = std::future::poll_fn(|cx| match &mut stream {
                    Some((sent, _)) => sent.poll_reset(cx),
                    None => respond.poll_reset(cx),
                });
                succeed("the reset", reset).await;
            }
            connection.abort();
            let case = format!("{has_head} {timeout} {closes_connection}");
            CallTotals::default().expect(&rig, errors, &case).await;
        }
    }
}
