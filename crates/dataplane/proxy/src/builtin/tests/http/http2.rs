//! Tests of HTTP/2 clients and endpoints, and of clients during a hand-over of ports between
//! planes.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response, StatusCode, body::Incoming, client::conn::http2::SendRequest,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;

/// HTTP/2 endpoint that responds with a description of the request, and with a trailer.
pub(in super::super) async fn http2_endpoint() -> SocketAddr {
    let service = service_fn(|request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let te = head.headers.contains_key("te");
        let text = format!("{:?} {} {te} {}", head.version, head.uri, body.len());
        let mut trailers = hyper::HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let body = Full::new(Bytes::from(text));
        let body = body.with_trailers(std::future::ready(Some(Ok(trailers))));
        Ok::<_, hyper::Error>(Response::new(body))
    });
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    serve(move |stream| server.serve_connection(TokioIo::new(stream), service)).await
}

pub(super) type Sender = SendRequest<Full<Bytes>>;

/// Returns a new client, and the task of its connection.
pub(super) async fn connect(rig: &Rig) -> (Sender, JoinHandle<hyper::Result<()>>) {
    let io = TokioIo::new(rig.connect().await);
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io);
    let (sender, connection) = handshake.await.unwrap();
    (sender, tokio::spawn(connection))
}

/// Starts `count` concurrent requests.
fn get_many(sender: &Sender, count: usize) -> JoinSet<hyper::Result<StatusCode>> {
    let start = |_| {
        let (mut sender, request) = (sender.clone(), Request::get("http://web/many"));
        let request = request.body(Full::default()).unwrap();
        async move { Ok(sender.send_request(request).await?.status()) }
    };
    (0..count).map(start).collect()
}

/// Returns the body and the trailers of the successful response to a request with a body.
async fn call(sender: &mut Sender) -> (Bytes, Option<hyper::HeaderMap>) {
    let request = Request::post("http://web/svc/Method?x").header("te", "trailers");
    let request = request.body(Full::from("hello")).unwrap();
    let response = succeed("a response", sender.send_request(request)).await;
    assert_eq!(response.status(), 200);
    let body = succeed("a body", response.collect()).await;
    let trailers = body.trailers().cloned();
    (body.to_bytes(), trailers)
}

#[tokio::test]
async fn http2_is_relayed_with_trailers() {
    let mut rig = Rig::http(quick(), &[http2_endpoint().await]).await;
    for _ in 0..3 {
        let (body, trailers) = call(&mut connect(&rig).await.0).await;
        assert_eq!(body, "HTTP/2.0 http://web/svc/Method?x true 5");
        assert_eq!(trailers.unwrap()["grpc-status"], "0");
    }
    let port = rig.port(|port| port.requests_total == 3).await;
    assert_eq!(port.endpoints[0].connections_total, 1, "one is shared");
}

#[tokio::test]
async fn handover_asks_clients_to_reconnect() {
    let (successor_tx, listeners_rx) = oneshot::channel();
    let successor_ready = CancellationToken::new();
    successor_ready.cancel();
    let handover = ListenerHandover {
        inherited: ListeningSockets::default(),
        successor_tx,
        successor_ready,
        outdated: CancellationToken::new(),
        home_moved: CancellationToken::new(),
        stop: CancellationToken::new(),
    };
    let rig = Rig::at(
        free_address(),
        &BuiltinProxyOptions::default(),
        Some(handover),
    );
    let mut rig = rig.open(ProxyMode::Http, &[named("one").await]).await;
    let mut plain = rig.connect().await;
    get(&mut plain, "one").await;
    let (sender, connection) = connect(&rig).await;
    let first = within_timeout("a response", get_many(&sender, 1).join_all()).await;
    assert_eq!(first[0].as_ref().unwrap(), &200);

    // Requests in flight get responses. The client knows which ones it has not sent, and sends them
    // elsewhere.
    let racing = get_many(&sender, 100);
    rig.shutdown.cancel();
    assert_eq!(succeed("the ports", listeners_rx).await.tcp.len(), 1);
    for outcome in within_timeout("the responses", racing.join_all()).await {
        match outcome {
            Ok(status) => assert_eq!(status, 200),
            Err(error) => assert!(error.is_canceled(), "{error:?}"),
        }
    }
    succeed("a GOAWAY", connection).await.unwrap();

    // This client may be about to send a request: it gets a response, and is asked to reconnect.
    assert_contains(&get(&mut plain, "one").await, "connection: close\r\n");
    assert_eq!(rest(&mut plain).await, "");
    rig.stop().await;
}

#[tokio::test]
async fn http2_request_reaches_an_endpoint_with_http1_only() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let (mut sender, _) = connect(&rig).await;
    let responding = async {
        let _rejected = peer.reject_http2().await;
        let mut endpoint = peer.connection().await;
        let request = read_until(&mut endpoint, "hello").await;
        assert_contains(&request, "POST /svc/Method?x HTTP/1.1\r\n");
        assert_contains(&request, "host: web\r\n");
        send(&mut endpoint, OK).await;
    };
    let ((body, _), ()) = tokio::join!(call(&mut sender), responding);
    assert_eq!(body, "ok");
}

#[tokio::test]
async fn idle_http2_client_makes_room_for_waiting_clients() {
    let mut limits = quick();
    (limits.connections_max, limits.idle_timeout) = (1, Duration::from_secs(4));
    let rig = Rig::http(limits, &[http2_endpoint().await]).await;
    let (mut idle, connection) = connect(&rig).await;
    call(&mut idle).await;
    call(&mut connect(&rig).await.0).await;
    succeed("a GOAWAY", connection).await.unwrap();
}

#[tokio::test]
async fn http2_client_leaves_connections_for_other_clients() {
    let mut limits = quick();
    limits.connections_max = 8;
    let (mut rig, mut peer) = Rig::scripted(limits).await;
    let (sender, _) = connect(&rig).await;
    let responses = get_many(&sender, 20);
    peer.reject_http2().await;

    // The client's own permit covers one connection, and half of all permits may be used for
    // additional ones.
    let mut links = Vec::new();
    for _ in 0..5 {
        links.push(peer.request().await);
    }
    let (mut other, mut link) = (rig.send(GET).await, peer.connection().await);
    assert!(read_head(&mut link).await.starts_with("GET /a "));
    respond(&mut link, &mut other).await;

    for mut link in links {
        send(&mut link, OK).await;
        tokio::spawn(respond_to_all(link, "ok"));
    }
    tokio::spawn(respond_to_all(link, "ok"));
    for status in within_timeout("the responses", responses.join_all()).await {
        assert_eq!(status.unwrap(), 200);
    }
    let status = rig
        .until("the end of the requests", |status| {
            status.connections_open == 2
        })
        .await;
    assert_eq!(status.ports[&rig.address.port()].retries_total, 0);
}
