//! Tests of endpoints that do not respond to the HTTP/2 handshake.

use http_body_util::Full;
use hyper::{Request, Response, StatusCode};

use super::{http2::http2_endpoint, *};

/// Longer than the proxy waits for the handshake of an unknown endpoint.
const PAUSE: Duration = Duration::from_millis(1500);

/// Starts a request with this content type, on a new connection.
pub(super) async fn start_request(rig: &Rig, kind: &str) -> JoinHandle<StatusCode> {
    let (mut sender, _) = http2::connect(rig).await;
    let request = Request::get("http://web/").header("content-type", kind);
    let request = request.body(Full::default()).unwrap();
    tokio::spawn(async move { sender.send_request(request).await.unwrap().status() })
}

/// Responds to one request in HTTP/2, and closes the connection.
async fn respond_in_http2(endpoint: TcpStream) {
    let mut server = succeed("HTTP/2", h2::server::handshake(endpoint)).await;
    let request = within_timeout("a request", server.accept()).await;
    let (_, mut respond) = request.unwrap().unwrap();
    let _: h2::SendStream<bytes::Bytes> = respond.send_response(Response::new(()), true).unwrap();
    server.graceful_shutdown();
    assert!(within_timeout("the end", server.accept()).await.is_none());
}

#[tokio::test]
async fn silence_downgrades_neither_grpc_nor_an_endpoint_that_has_spoken_http2() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    for kind in ["application/grpc+proto", "text/plain"] {
        let status = start_request(&rig, kind).await;
        let endpoint = peer.connection().await;
        sleep(PAUSE).await;
        respond_in_http2(endpoint).await;
        assert_eq!(succeed("a response", status).await, 200, "{kind}");
    }
}

#[tokio::test]
async fn unknown_silent_endpoint_gets_http1_except_for_grpc() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let status = start_request(&rig, "application/grpc-web").await;
    let _ignored = peer.connection().await;
    send(&mut peer.request().await, OK).await;
    assert_eq!(succeed("a response", status).await, 200);

    let status = start_request(&rig, "application/grpc").await;
    respond_in_http2(peer.connection().await).await;
    assert_eq!(succeed("a response", status).await, 200);
}

#[tokio::test]
async fn http1_server_that_replaces_an_http2_server_may_ignore_the_handshake() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let status = start_request(&rig, "text/plain").await;
    respond_in_http2(peer.connection().await).await;
    assert_eq!(succeed("a response", status).await, 200);

    let status = start_request(&rig, "text/plain").await;
    let _ignored = peer.connection().await;
    for request_line in ["OPTIONS * ", "GET / "] {
        let mut endpoint = peer.connection().await;
        assert_contains(&read_head(&mut endpoint).await, request_line);
        send(&mut endpoint, OK).await;
    }
    assert_eq!(succeed("a response", status).await, 200);
}

#[tokio::test]
async fn grpc_calls_leave_a_paused_endpoint() {
    let (_paused, address) = listen().await;
    let rig = Rig::http(quick(), &[address, http2_endpoint().await]).await;
    for _ in 0..2 {
        let status = start_request(&rig, "application/grpc").await;
        assert_eq!(succeed("a response", status).await, 200);
    }
}

#[tokio::test]
async fn wait_for_a_paused_endpoint_ends_with_its_client() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let status = start_request(&rig, "application/grpc").await;
    let mut endpoint = peer.connection().await;
    status.abort();
    succeed("the end", endpoint.read_to_end(&mut Vec::new())).await;
}
