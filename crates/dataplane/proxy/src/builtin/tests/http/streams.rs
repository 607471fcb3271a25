//! Tests of HTTP/2 streams between clients and endpoints, as used by gRPC.

use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use h2::{
    Reason, RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
    server::SendResponse,
};
use hyper::{Request, Response, header, http::request::Builder};

use super::*;

/// An empty SETTINGS frame.
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

/// Request at an endpoint, with the number of its connection.
pub(super) struct AcceptedStream {
    connection: usize,
    pub(super) request: Request<RecvStream>,
    pub(super) respond: SendResponse<Bytes>,
}

impl AcceptedStream {
    /// Sends the head of a successful response.
    pub(super) fn accept(&mut self, is_last: bool) -> SendStream<Bytes> {
        let response = Response::new(());
        self.respond.send_response(response, is_last).unwrap()
    }
}

/// Requests of an endpoint, in the order of their arrival.
pub(super) struct Calls(mpsc::Receiver<AcceptedStream>);

impl Calls {
    pub(super) async fn next(&mut self) -> AcceptedStream {
        within_timeout("a call", self.0.recv()).await.unwrap()
    }
}

/// Serves an HTTP/2 connection and reports its requests.
async fn report(
    connection: usize,
    stream: TcpStream,
    streams: u32,
    calls_tx: mpsc::Sender<AcceptedStream>,
) {
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(streams);
    let mut served = builder.handshake::<_, Bytes>(stream).await.unwrap();
    while let Some(Ok((request, respond))) = served.accept().await {
        let _ = calls_tx
            .send(AcceptedStream {
                connection,
                request,
                respond,
            })
            .await;
    }
}

/// Starts a proxy with an endpoint that allows `streams` concurrent streams per connection.
pub(super) async fn proxy(limits: ProxyLimits, streams: u32) -> (Rig, Calls) {
    let ((calls_tx, calls_rx), count) = (mpsc::channel(256), AtomicUsize::new(0));
    let endpoint = serve(move |stream| {
        report(
            count.fetch_add(1, Relaxed),
            stream,
            streams,
            calls_tx.clone(),
        )
    });
    (Rig::http(limits, &[endpoint.await]).await, Calls(calls_rx))
}

pub(in super::super) async fn client(rig: &Rig) -> SendRequest<Bytes> {
    // The limit for small messages is tested in the proxy, not in this client.
    client_with(rig, h2::client::Builder::new().data_frame_budget(1 << 30)).await
}

async fn client_with(rig: &Rig, builder: &h2::client::Builder) -> SendRequest<Bytes> {
    let (sender, connection) = builder.handshake(rig.connect().await).await.unwrap();
    tokio::spawn(connection);
    sender.ready().await.unwrap()
}

pub(super) fn start(
    sender: &mut SendRequest<Bytes>,
    request: Builder,
    is_empty: bool,
) -> (ResponseFuture, SendStream<Bytes>) {
    let request = request.body(()).unwrap();
    sender.send_request(request, is_empty).unwrap()
}

pub(super) fn grpc() -> Builder {
    Request::post("http://web/svc/Watch").header(header::CONTENT_TYPE, "application/grpc")
}

/// Starts a gRPC call without a body.
pub(in super::super) fn call(sender: &mut SendRequest<Bytes>) -> ResponseFuture {
    start(sender, grpc(), true).0
}

pub(in super::super) async fn status(response: ResponseFuture) -> u16 {
    succeed("a response", response).await.status().as_u16()
}

pub(super) async fn body_of(response: ResponseFuture) -> RecvStream {
    succeed("a response", response).await.into_body()
}

/// Responds with many equal messages.
fn send_messages(mut call: AcceptedStream, message: &'static str, count: usize) {
    let mut body = call.accept(false);
    for _ in 0..count {
        body.send_data(message.into(), false).unwrap();
    }
    body.send_trailers(hyper::HeaderMap::new()).unwrap();
}

pub(super) async fn read(body: &mut RecvStream) -> Vec<u8> {
    let mut text = Vec::new();
    while let Some(bytes) = within_timeout("the body", body.data()).await {
        let bytes = bytes.unwrap();
        body.flow_control().release_capacity(bytes.len()).unwrap();
        text.extend_from_slice(&bytes);
    }
    text
}

#[tokio::test]
async fn new_connection_is_opened_at_the_stream_limit() {
    let (rig, mut calls) = proxy(quick(), 3).await;
    let mut sender = client(&rig).await;
    let mut open = Vec::new();
    for _ in 0..7 {
        open.push((call(&mut sender), calls.next().await));
    }
    let connections = Vec::from_iter(open.iter().map(|(_, call)| call.connection));
    assert_eq!(connections, [0, 0, 0, 1, 1, 1, 2]);
}

#[tokio::test]
async fn connections_are_not_shared_by_clients_but_reused() {
    let (rig, mut calls) = proxy(quick(), 100).await;
    let mut senders = [client(&rig).await, client(&rig).await];
    let (first, one) = (call(&mut senders[0]), calls.next().await);
    let (second, other) = (call(&mut senders[1]), calls.next().await);
    assert_eq!([one.connection, other.connection], [0, 1]);

    // Both clients disconnect: the endpoint is notified.
    drop((senders, first, second));
    for mut call in [one, other] {
        let reset = std::future::poll_fn(|cx| call.respond.poll_reset(cx));
        succeed("a reset", reset).await;
    }
    let mut third = client(&rig).await;
    let _response = call(&mut third);
    assert!(calls.next().await.connection < 2);
}

#[tokio::test]
async fn many_small_messages_reach_a_slow_client() {
    const MESSAGES: usize = 20_000;
    let (rig, mut calls) = proxy(quick(), 100).await;
    let response = call(&mut client(&rig).await);
    send_messages(calls.next().await, "0123456789", MESSAGES);
    let mut body = body_of(response).await;
    // Gives the proxy time to buffer as many messages as it may.
    sleep(Duration::from_millis(200)).await;
    assert_eq!(read(&mut body).await.len(), 10 * MESSAGES);
}

#[tokio::test]
async fn small_call_is_answered_beside_downloads_that_wait() {
    let (rig, mut calls) = proxy(quick(), 256).await;
    let mut builder = h2::client::Builder::new();
    let mut sender = client_with(&rig, builder.initial_connection_window_size(1 << 30)).await;
    let file = Bytes::from(vec![0; 4 << 20]);
    let mut downloads = Vec::new();
    for _ in 0..100 {
        sender = sender.ready().await.unwrap();
        let (response, mut call) = (call(&mut sender), calls.next().await);
        call.accept(false).send_data(file.clone(), true).unwrap();
        downloads.push(body_of(response).await);
    }
    let small = call(&mut sender);
    send_messages(calls.next().await, "small", 1);
    assert_eq!(read(&mut body_of(small).await).await, b"small");

    downloads.truncate(1);
    assert_eq!(read(&mut downloads[0]).await.len(), file.len());
}

#[tokio::test]
async fn small_messages_are_joined_while_their_receiver_is_slow() {
    const MESSAGES: usize = 5_000;
    let (mut rig, mut calls) = proxy(quick(), 100).await;
    let mut sender = client_with(&rig, h2::client::Builder::new().initial_window_size(700)).await;
    let response = call(&mut sender);
    send_messages(calls.next().await, "message", MESSAGES);
    let mut body = body_of(response).await;
    let total = 7 * MESSAGES;
    rig.port(|port| port.endpoints[0].received_bytes > total as u64)
        .await;
    // The first window was full of single messages.
    let (mut bytes, mut frames) = (0, 0);
    while let Some(part) = within_timeout("the body", body.data()).await {
        let length = part.unwrap().len();
        body.flow_control().release_capacity(length).unwrap();
        bytes += length;
        frames += 1;
    }
    assert_eq!(bytes, total);
    assert!(frames < MESSAGES / 5, "{frames} frames");
}

#[tokio::test]
async fn reset_code_of_an_endpoint_reaches_the_client() {
    let (rig, mut calls) = proxy(quick(), 100).await;
    let mut sender = client(&rig).await;
    for reason in [
        Reason::CANCEL,
        Reason::ENHANCE_YOUR_CALM,
        Reason::INADEQUATE_SECURITY,
    ] {
        let response = call(&mut sender);
        calls.next().await.respond.send_reset(reason);
        let error = within_timeout("a reset", response).await.unwrap_err();
        assert_eq!((error.is_reset(), error.reason()), (true, Some(reason)));
    }

    // This code says that the request was not processed.
    let (response, mut refused) = (call(&mut sender), calls.next().await);
    refused.respond.send_reset(Reason::REFUSED_STREAM);
    calls.next().await.accept(true);
    assert_eq!(status(response).await, 200);

    // After an error of the instance, and without gRPC, the client gets a response with the reason.
    let plain = Request::post("http://web/");
    for (request, reason) in [(plain, Reason::CANCEL), (grpc(), Reason::INTERNAL_ERROR)] {
        let (response, _) = start(&mut sender, request, true);
        calls.next().await.respond.send_reset(reason);
        assert_eq!(status(response).await, 502);
    }
}

#[tokio::test]
async fn late_data_of_cancelled_streams_does_not_end_the_connection() {
    const STREAMS: u32 = 200;
    const HEAD_BYTES: usize = 9;
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut sender = client(&rig).await;
    let mut responses = Vec::new();
    for _ in 0..STREAMS {
        sender = sender.ready().await.unwrap();
        responses.push(call(&mut sender));
    }
    let mut endpoint = peer.connection().await;
    endpoint.write_all(&SETTINGS).await.unwrap();
    read_head(&mut endpoint).await;
    assert_eq!(read_head(&mut endpoint).await, "SM\r\n\r\n");
    // Reads frames until `count` ones of a type have arrived.
    async fn skip(endpoint: &mut TcpStream, kind: u8, mut count: u32) {
        while count > 0 {
            let mut head = [0; HEAD_BYTES];
            succeed("a frame", endpoint.read_exact(&mut head)).await;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut payload = vec![0; length as usize];
            endpoint.read_exact(&mut payload).await.unwrap();
            count -= u32::from(head[3] == kind);
        }
    }
    let (headers, reset_stream) = (1, 3);
    skip(&mut endpoint, headers, STREAMS).await;
    drop(responses);
    skip(&mut endpoint, reset_stream, STREAMS).await;
    let late = (0..STREAMS).flat_map(|number| {
        let [a, b, c, d] = (2 * number + 1).to_be_bytes();
        [0, 0, 1, 0, 0, a, b, c, d, 7]
    });
    let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    let late: Vec<u8> = late.chain(ping).collect();
    for _ in 0..10 {
        endpoint.write_all(&late).await.unwrap();
        skip(&mut endpoint, ping[3], 1).await;
    }
    let _response = call(&mut sender);
    skip(&mut endpoint, headers, 1).await;
}

#[tokio::test]
async fn stream_with_a_message_a_minute_stays_open_for_hours() {
    let (rig, mut calls) = proxy(ProxyLimits::default(), 100).await;
    let mut sender = client(&rig).await;
    let (response, mut to_endpoint) = start(&mut sender, grpc(), false);
    let mut call = calls.next().await;
    let (mut to_client, mut from_endpoint) = (call.accept(false), body_of(response).await);
    tokio::time::pause();
    for _ in 0..300 {
        tokio::time::advance(Duration::from_secs(60)).await;
        for (to, from) in [
            (&mut to_endpoint, call.request.body_mut()),
            (&mut to_client, &mut from_endpoint),
        ] {
            to.send_data(Bytes::from_static(b"tick"), false).unwrap();
            let message = from.data().await.unwrap().unwrap();
            assert_eq!(message, "tick");
            from.flow_control().release_capacity(message.len()).unwrap();
        }
    }
}

#[tokio::test]
async fn unprocessed_request_is_sent_again() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut sender = client(&rig).await;
    let (response, mut body) = start(&mut sender, Request::post("http://web/"), false);
    body.send_data("hello".into(), true).unwrap();

    let mut first = peer.connection().await;
    first.write_all(&SETTINGS).await.unwrap();
    read_until(&mut first, "hello").await;
    // A GOAWAY frame with last stream ID 0: no request was processed.
    let go_away = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    first.write_all(&go_away).await.unwrap();

    let (calls_tx, calls_rx) = mpsc::channel(1);
    tokio::spawn(report(1, peer.connection().await, 10, calls_tx));
    let mut call = Calls(calls_rx).next().await;
    assert_eq!(read(call.request.body_mut()).await, b"hello");
    call.accept(true);
    assert_eq!(status(response).await, 200);
}

#[tokio::test]
async fn response_timeout_does_not_apply_to_grpc() {
    let mut limits = quick();
    limits.response_timeout = Duration::from_millis(200);
    let (rig, mut calls) = proxy(limits, 100).await;
    let mut sender = client(&rig).await;
    let (subscription, mut quiet) = (call(&mut sender), calls.next().await);
    let (other, _) = start(&mut sender, Request::get("http://web/"), true);
    let _silent = calls.next().await;
    assert_eq!(status(other).await, 504);
    quiet.accept(true);
    assert_eq!(status(subscription).await, 200);
}

#[tokio::test]
async fn continue_response_reaches_an_http2_client() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut sender = client(&rig).await;
    let request = Request::put("http://web/up").header("expect", "100-continue");
    let request = request.header("cookie", "a=1").header("cookie", "b=2");
    let (mut response, mut body) = start(&mut sender, request, false);

    let _rejected = peer.reject_http2().await;
    let mut endpoint = peer.connection().await;
    let head = read_head(&mut endpoint).await;
    assert_contains(&head, "expect: 100-continue\r\n");
    assert_contains(&head, "cookie: a=1; b=2\r\n");
    send(&mut endpoint, "HTTP/1.1 100 Continue\r\n\r\n").await;
    let interim = std::future::poll_fn(|cx| response.poll_informational(cx));
    assert_eq!(
        within_timeout("100", interim)
            .await
            .unwrap()
            .unwrap()
            .status(),
        100
    );

    body.send_data("hello".into(), true).unwrap();
    read_until(&mut endpoint, "5\r\nhello\r\n0\r\n\r\n").await;
    send(&mut endpoint, OK).await;
    assert_eq!(read(&mut body_of(response).await).await, b"ok");
}

#[tokio::test]
async fn endpoint_that_refuses_every_stream_is_tried_four_times() {
    let (rig, mut calls) = proxy(quick(), 10).await;
    let response = call(&mut client(&rig).await);
    for _ in 0..4 {
        let mut call = calls.next().await;
        call.respond.send_reset(Reason::REFUSED_STREAM);
    }
    assert_eq!(status(response).await, 503);
}

#[tokio::test]
async fn reset_in_a_response_body_keeps_its_code() {
    let (rig, mut calls) = proxy(quick(), 10).await;
    let response = call(&mut client(&rig).await);
    let mut stream = calls.next().await.accept(false);
    let mut body = body_of(response).await;
    stream.send_reset(Reason::ENHANCE_YOUR_CALM);
    let error = within_timeout("the reset", body.data())
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ENHANCE_YOUR_CALM));
}
