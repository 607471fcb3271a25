//! Tests of HTTP/2 streams between clients and endpoints, as used by gRPC.

use bytes::Bytes;
use h2::{
    Reason, RecvStream,
    client::{ResponseFuture, SendRequest},
    server::SendResponse,
};
use hyper::{Request, Response, header};

use super::*;

/// Request at an endpoint, with the number of its connection.
struct Call {
    connection: usize,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
}

/// Serves an HTTP/2 connection and reports its requests.
fn serve(connection: usize, stream: TcpStream, streams: u32, calls_tx: mpsc::Sender<Call>) {
    tokio::spawn(async move {
        let mut builder = h2::server::Builder::new();
        builder.max_concurrent_streams(streams);
        let mut served = builder.handshake::<_, Bytes>(stream).await.unwrap();
        while let Some(Ok((request, respond))) = served.accept().await {
            let call = Call {
                connection,
                request,
                respond,
            };
            if calls_tx.send(call).await.is_err() {
                return;
            }
        }
    });
}

/// Endpoint that allows `streams` concurrent streams per connection.
async fn endpoint(streams: u32) -> (SocketAddr, mpsc::Receiver<Call>) {
    let mut peer = Peer::start().await;
    let address = peer.address;
    let (calls_tx, calls_rx) = mpsc::channel(256);
    tokio::spawn(async move {
        let mut count = 0;
        while let Some(stream) = peer.connections_rx.recv().await {
            serve(count, stream, streams, calls_tx.clone());
            count += 1;
        }
    });
    (address, calls_rx)
}

pub(super) async fn client(rig: &Rig, port: u16) -> SendRequest<Bytes> {
    let stream = rig.connect(port).await;
    let mut builder = h2::client::Builder::new();
    // The limit for small messages is tested in the proxy, not in this client.
    builder.data_frame_budget(1 << 30);
    let (sender, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender.ready().await.unwrap()
}

/// Starts a gRPC call without a body.
pub(super) fn call(sender: &mut SendRequest<Bytes>) -> ResponseFuture {
    let request = Request::post("http://web/svc/Watch");
    let request = request.header(header::CONTENT_TYPE, "application/grpc");
    sender
        .send_request(request.body(()).unwrap(), true)
        .unwrap()
        .0
}

async fn next(calls_rx: &mut mpsc::Receiver<Call>) -> Call {
    soon("a call", calls_rx.recv()).await.unwrap()
}

pub(super) async fn read(body: &mut RecvStream) -> Vec<u8> {
    let mut text = Vec::new();
    while let Some(bytes) = soon("the body", body.data()).await {
        let bytes = bytes.unwrap();
        body.flow_control().release_capacity(bytes.len()).unwrap();
        text.extend_from_slice(&bytes);
    }
    text
}

#[tokio::test]
async fn new_connection_is_opened_at_the_stream_limit() {
    let mut rig = Rig::start(150, quick());
    let (address, mut calls_rx) = endpoint(3).await;
    let port = rig.http(&[address]).await;
    let mut sender = client(&rig, port).await;
    let mut held = Vec::new();
    let mut connections = BTreeMap::<usize, usize>::new();
    for _ in 0..7 {
        let answer = call(&mut sender);
        let call = next(&mut calls_rx).await;
        *connections.entry(call.connection).or_default() += 1;
        held.push((answer, call));
    }
    assert_eq!(connections.into_values().collect::<Vec<_>>(), [3, 3, 1]);
}

#[tokio::test]
async fn connections_are_not_shared_by_clients_but_reused() {
    let mut rig = Rig::start(151, quick());
    let (address, mut calls_rx) = endpoint(100).await;
    let port = rig.http(&[address]).await;
    let mut senders = [client(&rig, port).await, client(&rig, port).await];
    let mut answers = Vec::new();
    let mut held = Vec::new();
    for sender in &mut senders {
        answers.push(call(sender));
        held.push(next(&mut calls_rx).await);
    }
    assert_eq!([held[0].connection, held[1].connection], [0, 1]);
    // Both clients disconnect: the endpoint is notified.
    drop((senders, answers));
    for call in &mut held {
        let reset = std::future::poll_fn(|cx| call.respond.poll_reset(cx));
        soon("a reset", reset).await.unwrap();
    }
    let mut third = client(&rig, port).await;
    let _answer = call(&mut third);
    assert!(next(&mut calls_rx).await.connection < 2);
}

#[tokio::test]
async fn many_small_messages_reach_a_slow_client() {
    const MESSAGES: usize = 20_000;
    let mut rig = Rig::start(152, quick());
    let (address, mut calls_rx) = endpoint(100).await;
    let port = rig.http(&[address]).await;
    let mut sender = client(&rig, port).await;
    let answer = call(&mut sender);
    let mut asked = next(&mut calls_rx).await;
    let mut body = asked
        .respond
        .send_response(Response::new(()), false)
        .unwrap();
    for _ in 0..MESSAGES {
        body.send_data(Bytes::from_static(b"0123456789"), false)
            .unwrap();
    }
    body.send_trailers(hyper::HeaderMap::new()).unwrap();
    let mut body = soon("an answer", answer).await.unwrap().into_body();
    // Gives the proxy time to buffer as many messages as it may.
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(read(&mut body).await.len(), 10 * MESSAGES);
}

#[tokio::test]
async fn small_call_is_answered_beside_downloads_that_wait() {
    const DOWNLOADS: usize = 100;
    let mut rig = Rig::start(158, quick());
    let (address, mut calls_rx) = endpoint(256).await;
    let port = rig.http(&[address]).await;
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(1 << 30);
    let (mut sender, connection) = builder.handshake(rig.connect(port).await).await.unwrap();
    tokio::spawn(connection);
    let file = Bytes::from(vec![0; 4 << 20]);
    let mut downloads = Vec::new();
    for _ in 0..DOWNLOADS {
        sender = sender.ready().await.unwrap();
        let answer = call(&mut sender);
        let mut asked = next(&mut calls_rx).await;
        let response = Response::new(());
        let mut body = asked.respond.send_response(response, false).unwrap();
        body.send_data(file.clone(), true).unwrap();
        downloads.push(soon("an answer", answer).await.unwrap().into_body());
    }
    let small = call(&mut sender);
    let mut asked = next(&mut calls_rx).await;
    let response = Response::new(());
    let mut body = asked.respond.send_response(response, false).unwrap();
    body.send_data(Bytes::from_static(b"small"), true).unwrap();
    let mut body = soon("an answer", small).await.unwrap().into_body();
    assert_eq!(read(&mut body).await, b"small");
    let first = downloads.swap_remove(0);
    drop(downloads);
    assert_eq!(read(&mut { first }).await.len(), file.len());
}

#[tokio::test]
async fn small_messages_are_joined_while_their_receiver_is_slow() {
    const MESSAGES: usize = 5_000;
    let mut rig = Rig::start(159, quick());
    let (address, mut calls_rx) = endpoint(100).await;
    let port = rig.http(&[address]).await;
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(700);
    let (mut sender, connection) = builder.handshake(rig.connect(port).await).await.unwrap();
    tokio::spawn(connection);
    let answer = call(&mut sender);
    let mut asked = next(&mut calls_rx).await;
    let response = Response::new(());
    let mut body = asked.respond.send_response(response, false).unwrap();
    for _ in 0..MESSAGES {
        body.send_data(Bytes::from_static(b"message"), false)
            .unwrap();
    }
    body.send_trailers(hyper::HeaderMap::new()).unwrap();
    let mut body = soon("an answer", answer).await.unwrap().into_body();
    let total = 7 * MESSAGES;
    rig.until("all messages", |status| {
        status.ports[&port].endpoints[0].received_bytes > total as u64
    })
    .await;
    // The first window was full of single messages.
    let (mut bytes, mut frames) = (0, 0);
    while let Some(part) = soon("the body", body.data()).await {
        let length = part.unwrap().len();
        body.flow_control().release_capacity(length).unwrap();
        bytes += length;
        frames += 1;
    }
    assert_eq!(bytes, total);
    assert!(frames < MESSAGES / 5, "{frames} frames");
}

#[tokio::test]
async fn client_gets_the_code_with_which_an_instance_resets_its_stream() {
    let mut rig = Rig::start(160, quick());
    let (address, mut calls_rx) = endpoint(100).await;
    let port = rig.http(&[address]).await;
    let mut sender = client(&rig, port).await;
    for reason in [
        Reason::CANCEL,
        Reason::ENHANCE_YOUR_CALM,
        Reason::INADEQUATE_SECURITY,
    ] {
        let answer = call(&mut sender);
        let mut asked = next(&mut calls_rx).await;
        asked.respond.send_reset(reason);
        let error = soon("a reset", answer).await.unwrap_err();
        assert_eq!((error.is_reset(), error.reason()), (true, Some(reason)));
    }
    // This code says that the request was not processed.
    let answer = call(&mut sender);
    let mut asked = next(&mut calls_rx).await;
    asked.respond.send_reset(Reason::REFUSED_STREAM);
    let mut asked = next(&mut calls_rx).await;
    asked
        .respond
        .send_response(Response::new(()), true)
        .unwrap();
    assert_eq!(soon("an answer", answer).await.unwrap().status(), 200);
    // After an error of the instance, and without gRPC, the client gets a response with the reason.
    let request = Request::post("http://web/").body(()).unwrap();
    let without_grpc = sender.send_request(request, true).unwrap().0;
    let broken = call(&mut sender);
    for (answer, reason) in [
        (without_grpc, Reason::CANCEL),
        (broken, Reason::INTERNAL_ERROR),
    ] {
        let mut asked = next(&mut calls_rx).await;
        asked.respond.send_reset(reason);
        assert_eq!(soon("an answer", answer).await.unwrap().status(), 502);
    }
}

#[tokio::test]
async fn late_data_of_cancelled_streams_does_not_end_the_connection() {
    const STREAMS: u32 = 200;
    const HEAD_BYTES: usize = 9;
    let mut rig = Rig::start(161, quick());
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let mut sender = client(&rig, port).await;
    let mut answers = Vec::new();
    for _ in 0..STREAMS {
        sender = sender.ready().await.unwrap();
        answers.push(call(&mut sender));
    }
    let mut endpoint = peer.connection().await;
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    endpoint.write_all(&settings).await.unwrap();
    let mut preface = [0; 24];
    endpoint.read_exact(&mut preface).await.unwrap();
    // Reads frames until `count` ones of a type have arrived.
    async fn skip(endpoint: &mut TcpStream, kind: u8, mut count: u32) {
        while count > 0 {
            let mut head = [0; HEAD_BYTES];
            soon("a frame", endpoint.read_exact(&mut head))
                .await
                .unwrap();
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut payload = vec![0; length as usize];
            endpoint.read_exact(&mut payload).await.unwrap();
            count -= u32::from(head[3] == kind);
        }
    }
    let (headers, reset_stream) = (1, 3);
    skip(&mut endpoint, headers, STREAMS).await;
    drop(answers);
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
    let _answer = call(&mut sender);
    skip(&mut endpoint, headers, 1).await;
}

#[tokio::test]
async fn stream_with_a_message_a_minute_stays_open_for_hours() {
    let mut rig = Rig::start(162, Limits::default());
    let (address, mut calls_rx) = endpoint(100).await;
    let port = rig.http(&[address]).await;
    let mut sender = client(&rig, port).await;
    let request = Request::post("http://web/svc/Echo");
    let request = request.header(header::CONTENT_TYPE, "application/grpc");
    let (answer, mut to_endpoint) = sender
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    let mut asked = next(&mut calls_rx).await;
    let mut to_client = asked
        .respond
        .send_response(Response::new(()), false)
        .unwrap();
    let mut from_endpoint = soon("an answer", answer).await.unwrap().into_body();
    tokio::time::pause();
    for _ in 0..300 {
        tokio::time::advance(Duration::from_secs(60)).await;
        for (to, from) in [
            (&mut to_endpoint, asked.request.body_mut()),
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
    let mut rig = Rig::start(153, quick());
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let mut sender = client(&rig, port).await;
    let request = Request::post("http://web/").body(()).unwrap();
    let (answer, mut body) = sender.send_request(request, false).unwrap();
    body.send_data(Bytes::from_static(b"hello"), true).unwrap();
    let mut first = peer.connection().await;
    // SETTINGS, and then a GOAWAY that names no stream as the last one.
    first.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
    read_until(&mut first, "hello").await;
    first
        .write_all(&[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])
        .await
        .unwrap();
    let (calls_tx, mut calls_rx) = mpsc::channel(1);
    serve(1, peer.connection().await, 10, calls_tx);
    let mut asked = next(&mut calls_rx).await;
    assert_eq!(read(asked.request.body_mut()).await, b"hello");
    asked
        .respond
        .send_response(Response::new(()), true)
        .unwrap();
    assert_eq!(soon("an answer", answer).await.unwrap().status(), 200);
}

#[tokio::test]
async fn response_timeout_does_not_apply_to_grpc() {
    let limits = Limits {
        response_timeout: Duration::from_millis(200),
        ..quick()
    };
    let mut rig = Rig::start(154, limits);
    let (address, mut calls_rx) = endpoint(100).await;
    let port = rig.http(&[address]).await;
    let mut sender = client(&rig, port).await;
    let subscription = call(&mut sender);
    let mut quiet = next(&mut calls_rx).await;
    let request = Request::get("http://web/").body(()).unwrap();
    let (other, _) = sender.send_request(request, true).unwrap();
    let _silent = next(&mut calls_rx).await;
    assert_eq!(soon("an answer", other).await.unwrap().status(), 504);
    quiet
        .respond
        .send_response(Response::new(()), true)
        .unwrap();
    assert_eq!(soon("an answer", subscription).await.unwrap().status(), 200);
}

#[tokio::test]
async fn continue_response_is_relayed_from_http1_and_http2() {
    let mut rig = Rig::start(155, quick());
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let mut sender = client(&rig, port).await;
    let request = Request::put("http://web/up").header("expect", "100-continue");
    let request = request.header("cookie", "a=1").header("cookie", "b=2");
    let (mut answer, mut body) = sender
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    // This endpoint supports only HTTP/1.1.
    let mut asked = peer.connection().await;
    read_until(&mut asked, "PRI * HTTP/2.0").await;
    say(
        &mut asked,
        "HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n",
    )
    .await;
    let mut endpoint = peer.connection().await;
    let head = read_head(&mut endpoint).await;
    assert!(head.contains("expect: 100-continue\r\n"), "{head}");
    assert!(head.contains("cookie: a=1; b=2\r\n"), "{head}");
    say(&mut endpoint, "HTTP/1.1 100 Continue\r\n\r\n").await;
    let leave = std::future::poll_fn(|cx| answer.poll_informational(cx));
    let leave = soon("leave", leave).await.unwrap().unwrap();
    assert_eq!(leave.status(), 100);
    body.send_data(Bytes::from_static(b"hello"), true).unwrap();
    read_until(&mut endpoint, "5\r\nhello\r\n0\r\n\r\n").await;
    let chunks =
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\nx-sum: 7\r\n\r\n";
    say(&mut endpoint, chunks).await;
    let mut body = soon("an answer", answer).await.unwrap().into_body();
    assert_eq!(read(&mut body).await, b"ok");
    let trailers = soon("trailers", body.trailers()).await.unwrap().unwrap();
    assert_eq!(trailers["x-sum"], "7");
}

#[tokio::test]
async fn endpoint_that_refuses_every_stream_is_tried_four_times() {
    let mut rig = Rig::start(184, quick());
    let (address, mut calls_rx) = endpoint(10).await;
    let port = rig.http(&[address]).await;
    let response = call(&mut client(&rig, port).await);
    for _ in 0..4 {
        let mut call = next(&mut calls_rx).await;
        call.respond.send_reset(Reason::REFUSED_STREAM);
    }
    assert_eq!(soon("a response", response).await.unwrap().status(), 503);
}

#[tokio::test]
async fn reset_in_a_response_body_keeps_its_code() {
    let mut rig = Rig::start(185, quick());
    let (address, mut calls_rx) = endpoint(10).await;
    let port = rig.http(&[address]).await;
    let response = call(&mut client(&rig, port).await);
    let mut respond = next(&mut calls_rx).await.respond;
    let mut stream = respond.send_response(Response::new(()), false).unwrap();
    let mut body = soon("a response", response).await.unwrap().into_body();
    stream.send_reset(Reason::ENHANCE_YOUR_CALM);
    let error = soon("the reset", body.data()).await.unwrap().unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ENHANCE_YOUR_CALM));
}
