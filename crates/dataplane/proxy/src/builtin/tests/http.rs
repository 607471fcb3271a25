//! Tests of HTTP mode with clients and endpoints that are scripted byte by byte.

mod bridge;
mod connection_auth;
mod disconnects;
pub(super) mod early_responses;
mod framing;
pub(super) mod http2;
mod non_http;
#[cfg(target_os = "linux")]
mod outages;
mod pauses;
mod sticky_sessions;
pub(super) mod streams;

use tokio::{sync::mpsc, time::sleep};

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
pub(super) const GET: &str = "GET /a HTTP/1.1\r\nHost: web\r\n\r\n";

pub(super) const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
const TOO_LARGE: &str = "HTTP/1.1 413 Too Large\r\nContent-Length: 3\r\n\r\nbig";
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n";

/// A request with a body of `length` bytes, up to the beginning of the body.
pub(super) fn post(length: usize, body: &str) -> String {
    format!("POST / HTTP/1.1\r\nHost: web\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// A 200 response with a body of `length` bytes, up to the beginning of the body.
pub(super) fn ok(length: usize, body: &str) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}")
}

#[track_caller]
pub(super) fn assert_status(response: &str, status: u16) {
    let line = format!("HTTP/1.1 {status} ");
    assert!(response.starts_with(&line), "not {status}: {response:?}");
}

/// Endpoint with connections that the test reads and writes itself.
pub(super) struct Peer {
    address: SocketAddr,
    connections_rx: mpsc::UnboundedReceiver<TcpStream>,
}

impl Peer {
    pub(super) async fn connection(&mut self) -> TcpStream {
        let connection = within_timeout("a connection to the endpoint", self.connections_rx.recv());
        connection.await.unwrap()
    }

    /// Accepts a connection, and reads the head of its first request.
    pub(super) async fn request(&mut self) -> TcpStream {
        let mut endpoint = self.connection().await;
        read_head(&mut endpoint).await;
        endpoint
    }

    /// Rejects the proxy's probe for HTTP/2 support.
    async fn reject_http2(&mut self) -> TcpStream {
        let mut endpoint = self.connection().await;
        read_until(&mut endpoint, "PRI * HTTP/2.0").await;
        send(&mut endpoint, "HTTP/1.1 400 Bad Request\r\n\r\n").await;
        endpoint
    }
}

impl Rig {
    pub(super) async fn http(limits: ProxyLimits, endpoints: &[SocketAddr]) -> Self {
        Self::new(limits).open(ProxyMode::Http, endpoints).await
    }

    /// Starts a proxy in http mode with a [`Peer`] as its endpoint.
    pub(super) async fn scripted(limits: ProxyLimits) -> (Self, Peer) {
        let (connections_tx, connections_rx) = mpsc::unbounded_channel();
        let address = serve(move |stream| std::future::ready(connections_tx.send(stream))).await;
        let peer = Peer {
            address,
            connections_rx,
        };
        (Self::http(limits, &[address]).await, peer)
    }
}

/// Reads a head, and nothing of its body.
pub(super) async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(succeed("a head", stream.read_u8()).await);
    }
    String::from_utf8(head).unwrap()
}

/// Sends [`OK`], and returns the response at the client.
async fn respond(endpoint: &mut TcpStream, client: &mut TcpStream) -> String {
    send(endpoint, OK).await;
    let response = read_until(client, "\r\n\r\nok").await;
    assert_status(&response, 200);
    response
}

/// Sends [`GET`], and returns the response, which has this body.
pub(super) async fn get(client: &mut TcpStream, body: &str) -> String {
    send(client, GET).await;
    read_until(client, body).await
}

/// Endpoint that responds to every request with its name, on persistent connections.
pub(super) async fn named(name: &'static str) -> SocketAddr {
    serve(move |stream| respond_to_all(stream, name)).await
}

async fn respond_to_all(mut stream: TcpStream, body: &str) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = stream.read(&mut buffer).await {
        let requests = String::from_utf8_lossy(&buffer[..count]).into_owned();
        for _ in requests.matches("\r\n\r\n") {
            send(&mut stream, &ok(body.len(), body)).await;
        }
    }
}

/// Upgrades a new connection to WebSocket. Both sides send data behind their heads.
pub(super) async fn upgrade(rig: &Rig, peer: &mut Peer) -> (TcpStream, TcpStream) {
    let request = format!("GET /w HTTP/1.1\r\nHost: web\r\n{UPGRADE}early");
    let (mut client, mut endpoint) = (rig.send(&request).await, peer.connection().await);
    assert_contains(&read_head(&mut endpoint).await, "upgrade: websocket\r\n");
    let response = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}greeting");
    send(&mut endpoint, &response).await;
    assert_status(&read_until(&mut client, "greeting").await, 101);
    read_until(&mut endpoint, "early").await;
    (client, endpoint)
}

#[tokio::test]
async fn requests_are_balanced_over_kept_connections() {
    let mut rig = Rig::http(quick(), &[named("one!").await, named("two!").await]).await;
    let mut client = rig.connect().await;
    let mut to_first = 0;
    for _ in 0..6 {
        to_first += usize::from(get(&mut client, "!").await.ends_with("one!"));
    }
    assert_eq!(to_first, 3);
    // Requests and responses are each counted on arrival.
    let successes = |endpoint: &EndpointStatus| endpoint.requests.as_ref().unwrap().by_class[1];
    let port = rig
        .port(|port| per_endpoint(port, successes) == [3, 3])
        .await;
    assert_eq!(port.requests_total, 6);
    for endpoint in port.endpoints {
        assert_eq!(endpoint.connections_total, 1);
        assert_eq!(endpoint.requests.unwrap().failed, 0);
        assert!(endpoint.sent_bytes > 0 && endpoint.received_bytes > 0);
    }
}

#[tokio::test]
async fn forwarding_fields_are_added_in_both_directions() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut client = rig.send(GET).await;
    let mut endpoint = peer.connection().await;
    let (head, local) = (read_head(&mut endpoint).await, client.local_addr().unwrap());
    assert_contains(&head, &format!("x-forwarded-for: {}\r\n", local.ip()));
    assert_contains(&head, "via: 1.1 sidecar\r\n");
    let response = respond(&mut endpoint, &mut client).await;
    assert_contains(&response, "via: 1.1 sidecar\r\n");
}

#[tokio::test]
async fn lost_safe_request_is_retried_on_a_new_connection() {
    let (mut rig, mut peer) = Rig::scripted(quick()).await;
    let (mut client, mut first) = (rig.send(GET).await, peer.request().await);
    respond(&mut first, &mut client).await;

    // The persistent connection is lost with the next request; the only endpoint is tried again on
    // a new one.
    send(&mut client, GET).await;
    read_head(&mut first).await;
    drop(first);
    let mut second = peer.connection().await;
    assert!(read_head(&mut second).await.starts_with("GET /a "));
    respond(&mut second, &mut client).await;
    let port = rig.port(|port| port.retries_total == 1).await;
    assert_eq!(port.endpoints[0].ejections, 0, "the connection was idle");
}

#[tokio::test]
async fn lost_unsafe_request_is_not_retried() {
    let (mut rig, mut peer) = Rig::scripted(quick()).await;
    let (mut client, mut endpoint) = (rig.send(&post(2, "hi")).await, peer.request().await);
    read_until(&mut endpoint, "hi").await;
    rig.route(&[peer.address, named("other").await]).await;
    drop(endpoint);
    let response = read_head(&mut client).await;
    assert_status(&response, 502);
    assert_contains(
        &response,
        "proxy-status: sidecar; error=connection_terminated",
    );
    let port = rig.port(|port| port.own_answers == [(502, 1)].into()).await;
    assert_eq!(port.retries_total, 0);
}

#[tokio::test]
async fn lost_write_without_a_body_is_not_retried() {
    for method in ["PUT", "DELETE"] {
        let (rig, mut peer) = Rig::scripted(quick()).await;
        let mut client = rig.send(&GET.replace("GET", method)).await;
        drop(peer.request().await);
        assert_status(&read_head(&mut client).await, 502);

        let (mut sender, _) = http2::connect(&rig).await;
        let request = hyper::Request::builder().method(method).uri("http://web/");
        let response = sender.send_request(request.body(Default::default()).unwrap());
        let breaking = async {
            let endpoint = peer.connection().await;
            let mut server = h2::server::handshake(endpoint).await.unwrap();
            server.accept().await.unwrap().unwrap();
        };
        let (response, ()) = tokio::join!(succeed("a response", response), breaking);
        assert_eq!(response.status(), 502);
        assert!(peer.connections_rx.is_empty(), "{method}");
    }
}

#[tokio::test]
async fn refusing_endpoint_is_skipped_and_avoided() {
    let (dead, _guard) = dead_endpoint();
    let mut rig = Rig::http(quick(), &[named("live").await, dead]).await;
    for _ in 0..20 {
        assert_contains(&rig.exchange(GET).await, "\r\n\r\nlive");
    }
    let dead = &rig.port(|port| port.requests_total == 20).await.endpoints[1];
    assert!((1..=3).contains(&dead.connect_failures), "{dead:?}");
    assert!(dead.ejections >= 1);
    // A request that was not sent may go to another endpoint, whatever its method.
    assert_contains(&rig.exchange(&post(0, "")).await, "\r\n\r\nlive");
}

#[tokio::test]
async fn route_without_endpoints_answers_503_with_a_reason() {
    let assert_unavailable = async |rig: &Rig, reason: &str| {
        let response = rig.exchange(GET).await;
        assert_status(&response, 503);
        assert_contains(&response, "retry-after: 1\r\n");
        assert_contains(
            &response,
            &format!("sidecar: no instance of web {reason}\n"),
        );
    };
    let mut rig = Rig::http(quick(), &[]).await;
    assert_unavailable(&rig, "is healthy").await;
    let (dead, _guard) = dead_endpoint();
    rig.route(&[dead]).await;
    assert_unavailable(&rig, "can be reached, 1 tried").await;
    rig.unroute().await;
    assert_unavailable(&rig, "is healthy").await;
    rig.route(&[named("back").await]).await;
    assert!(rig.exchange(GET).await.ends_with("back"));
}

#[tokio::test]
async fn response_timeout_is_504_and_invalid_response_502() {
    let mut limits = quick();
    limits.response_timeout = Duration::from_millis(200);
    let (rig, mut peer) = Rig::scripted(limits).await;
    let (mut client, silent) = (rig.send(GET).await, peer.connection().await);
    assert_status(&read_until(&mut client, "in time\n").await, 504);
    drop(silent);

    let unrequested = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}");
    for (invalid, fault) in [
        ("SSH-2.0-x\r\n\r\n", "invalid HTTP version"),
        (&unrequested, "it switches to a protocol"),
        ("HTTP/1.1 200 OK\r\nX Y: 1\r\n\r\n", "the field \"X Y\""),
        (&format!("{CHUNKED}x\r\n"), "the size of a chunk"),
    ] {
        send(&mut client, GET).await;
        let mut endpoint = peer.request().await;
        send(&mut endpoint, invalid).await;
        let response = read_until(&mut client, &format!("malformed response: {fault}")).await;
        assert_status(&response, 502);
        assert_contains(&response, "error=http_protocol_error\r\n");
    }
}

#[tokio::test]
async fn incomplete_response_does_not_look_complete() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    for response in [ok(10, "abc"), format!("{CHUNKED}5\r\nabc")] {
        let (mut client, mut endpoint) = (rig.send(GET).await, peer.request().await);
        send(&mut endpoint, &response).await;
        read_until(&mut client, "abc").await;
        drop(endpoint);
        assert_eq!(read_to_end(&mut client).await, RESET, "{response}");
    }
}

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let paths = ["/1", "/2", "/3", "/4", "/5"];
    let requests = paths.map(|path| GET.replace("/a", path)).concat();
    let (mut client, mut endpoint) = (rig.send(&requests).await, peer.connection().await);
    for _ in paths {
        let head = read_head(&mut endpoint).await;
        let path = head.split(' ').nth(1).unwrap();
        send(&mut endpoint, &ok(path.len(), path)).await;
    }
    let responses = finish(&mut client).await;
    let bodies = responses.split("\r\n\r\n").skip(1).map(|body| &body[..2]);
    assert_eq!(Vec::from_iter(bodies), paths, "{responses}");
}

#[tokio::test]
async fn half_closed_client_receives_the_response() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut client = rig.send(GET).await;
    client.shutdown().await.unwrap();
    send(&mut peer.request().await, "HTTP/1.0 200 OK\r\n\r\nthe end").await;
    assert_contains(&rest(&mut client).await, "the end");
}

#[tokio::test]
async fn early_response_reaches_a_client_that_is_still_sending() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let (mut from, mut to) = rig.send(&post(1 << 40, "")).await.into_split();
    let mut endpoint = peer.request().await;
    let mut upload = async |pause| {
        while to.write_all(&[b'x'; 65536]).await.is_ok() {
            sleep(pause).await;
        }
    };
    let responding = async {
        endpoint.read_exact(&mut [0; 1000]).await.unwrap();
        send(&mut endpoint, TOO_LARGE).await;
        endpoint.shutdown().await.unwrap();
        read_until(&mut from, "big").await
    };
    tokio::select! {
        response = responding => assert_status(&response, 413),
        () = upload(Duration::ZERO) => panic!("the upload was cut off before the response"),
    }
    // The proxy does not read forever.
    drop(endpoint);
    tokio::time::pause();
    within_timeout("the end of the upload", upload(Duration::from_millis(100))).await;
}

#[tokio::test]
async fn chunks_are_streamed_with_trailers_and_no_extensions() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let request = "POST / HTTP/1.1\r\nHost: web\r\nTrailer: x-sum\r\n\
                   Transfer-Encoding: chunked\r\n\r\n3;ext=\"a\"\r\nabc\r\n";
    let (mut client, mut endpoint) = (rig.send(request).await, peer.connection().await);
    let begun = read_until(&mut endpoint, "\r\n\r\n3\r\nabc\r\n").await;
    assert_contains(&begun, "transfer-encoding: chunked\r\n");
    pass(&mut client, &mut endpoint, "0\r\nx-sum: 7\r\n\r\n").await;

    send(&mut endpoint, CHUNKED).await;
    pass(&mut endpoint, &mut client, "2\r\nde\r\n").await;
    pass(&mut endpoint, &mut client, "0\r\nx-end: 8\r\n\r\n").await;
}

#[tokio::test]
async fn expect_continue_is_answered() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let request =
        "PUT / HTTP/1.1\r\nHost: web\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n";
    let (mut client, mut endpoint) = (rig.send(request).await, peer.connection().await);
    assert_contains(&read_head(&mut endpoint).await, "expect: 100-continue\r\n");
    send(&mut endpoint, "HTTP/1.1 100 Continue\r\n\r\n").await;
    assert_status(&read_head(&mut client).await, 100);
    pass(&mut client, &mut endpoint, "hi").await;
    respond(&mut endpoint, &mut client).await;
}

#[tokio::test]
async fn upgraded_connection_relays_bytes_in_http_and_ws_mode() {
    for mode in [ProxyMode::Ws, ProxyMode::Http] {
        let (rig, mut peer) = Rig::scripted(quick()).await;
        let mut rig = rig.open(mode, &[peer.address]).await;
        let (mut client, mut endpoint) = upgrade(&rig, &mut peer).await;
        pass(&mut client, &mut endpoint, "ping").await;
        pass(&mut endpoint, &mut client, "pong").await;
        // Route changes do not affect the tunnel, and each side closes its half on its own.
        rig.unroute().await;
        client.shutdown().await.unwrap();
        assert_eq!(rest(&mut endpoint).await, "");
        send(&mut endpoint, "last").await;
        drop(endpoint);
        assert_eq!(rest(&mut client).await, "last");
    }
}

#[tokio::test]
async fn refused_upgrade_is_an_ordinary_response() {
    let rig = Rig::http(quick(), &[named("no").await]).await;
    let requests = format!("GET / HTTP/1.1\r\nHost: web\r\n{UPGRADE}{GET}");
    let responses = rig.exchange(&requests).await;
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 2, "{responses}");
}

/// One case for each kind of rejection. All others are in the tests of the parser.
#[tokio::test]
async fn ambiguous_requests_never_reach_an_endpoint() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let long = format!("X: {}\r\n", "x".repeat(270_000));
    let lengths = "Content-Length: 1\r\nContent-Length: 2\r\n";
    for (line, fields, status, reason) in [
        ("G(T /", "", 400, "sidecar: the head is malformed"),
        ("POST /", lengths, 400, "sidecar: "),
        ("GET /", &long, 431, "sidecar: "),
        ("GET /", "Host: v\r\n", 400, "sidecar: "),
        ("GET x", "", 400, "sidecar: the target of the request"),
        ("CONNECT a:1", "", 405, "sidecar: "),
        ("OPTIONS /", "Max-Forwards: 0\r\n", 200, "Max-Forwards is 0"),
    ] {
        let request = format!("{line} HTTP/1.1\r\nHost: w\r\n{fields}\r\n");
        let response = rig.exchange(&request).await;
        assert_status(&response, status);
        assert_contains(&response, "proxy-status: sidecar");
        assert_contains(&response, reason);
    }
    // Both a length and chunks: the length is dropped, as the standard requires, and the endpoint
    // sees one framing.
    let both =
        "POST / HTTP/1.1\r\nHost: w\r\nContent-Length: 99\r\nTransfer-Encoding: chunked\r\n\r\n";
    let _client = rig.send(&format!("{both}3\r\nabc\r\n0\r\n\r\n")).await;
    let forwarded = read_until(&mut peer.connection().await, "abc\r\n0\r\n\r\n").await;
    assert!(!forwarded.contains("content-length"), "{forwarded}");
    assert!(peer.connections_rx.is_empty());
}

#[tokio::test]
async fn removed_endpoint_completes_its_requests_and_gets_no_more() {
    let (mut rig, mut leaving) = Rig::scripted(quick()).await;
    let (mut idle, mut kept) = (rig.send(GET).await, leaving.request().await);
    let (mut busy, mut running) = (rig.send(GET).await, leaving.request().await);
    respond(&mut kept, &mut idle).await;

    rig.route(&[named("stays").await]).await;
    assert_eq!(rest(&mut kept).await, "", "an idle one is closed at once");
    get(&mut idle, "stays").await;
    respond(&mut running, &mut busy).await;
    assert_eq!(rest(&mut running).await, "", "it is not kept open");
    get(&mut busy, "stays").await;
}

/// More than the system buffers between a sender and a receiver that does not read.
const LARGE: usize = 32 << 20;

/// Sends a large body to a reader that pauses before its first read and after each megabyte.
async fn pass_large(from: &mut TcpStream, to: &mut TcpStream, first_pause: Duration) {
    let block = pattern(1 << 20);
    let sending = async {
        for _ in 0..LARGE / block.len() {
            from.write_all(&block).await.unwrap();
        }
    };
    let receiving = async {
        let mut received = vec![0; block.len()];
        sleep(first_pause).await;
        for number in 0..LARGE / block.len() {
            to.read_exact(&mut received).await.unwrap();
            assert!(received == block, "block {number} arrived changed");
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::join!(sending, receiving);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_bodies_reach_slow_readers_in_both_directions() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let (mut client, mut endpoint) = (rig.send(&post(LARGE, "")).await, peer.request().await);
    pass_large(&mut client, &mut endpoint, Duration::ZERO).await;
    send(&mut endpoint, &ok(LARGE, "")).await;
    assert_status(&read_head(&mut client).await, 200);
    pass_large(&mut endpoint, &mut client, Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_upload_does_not_time_out() {
    const PAUSE: Duration = Duration::from_secs(2);
    let mut limits = quick();
    limits.unheard_max = PAUSE / 10;
    let (rig, mut peer) = Rig::scripted(limits).await;
    let (mut client, mut endpoint) = (rig.send(&post(LARGE, "")).await, peer.request().await);
    pass_large(&mut client, &mut endpoint, PAUSE).await;
    respond(&mut endpoint, &mut client).await;
}

#[tokio::test]
async fn client_may_pause_anywhere_in_a_request() {
    // Longer than the proxy waits for a first byte, and than it reuses a connection for a POST.
    const PAUSE: Duration = Duration::from_millis(250);
    let send_late = async |stream: &mut TcpStream, text: &str| {
        sleep(PAUSE).await;
        send(stream, text).await;
    };
    let (rig, mut peer) = Rig::scripted(quick()).await;
    // While the client is silent, the proxy connects to see whether the endpoint speaks first.
    let (mut client, _silent) = (rig.connect().await, peer.connection().await);
    for _ in 0..2 {
        send_late(&mut client, "POST /a HTTP/1.1\r\nHo").await;
        send_late(&mut client, "st: web\r\nContent-Length: 6\r\n\r\nabc").await;
        let mut endpoint = peer.request().await;
        read_until(&mut endpoint, "abc").await;
        send_late(&mut client, "def").await;
        read_until(&mut endpoint, "def").await;
        send_late(&mut endpoint, &ok(4, "ok")).await;
        send_late(&mut endpoint, "ok").await;
        read_until(&mut client, "okok").await;
    }
}

#[tokio::test]
async fn slow_and_idle_clients_time_out() {
    let mut limits = quick();
    limits.client_timeout = Duration::from_millis(400);
    limits.idle_timeout = Duration::from_millis(400);
    let rig = Rig::http(limits, &[named("one").await]).await;
    let mut slow = rig.send("GET / HTTP/1.1\r\nHost:").await;
    let (mut silent, mut kept) = (rig.connect().await, rig.connect().await);
    get(&mut kept, "one").await;
    assert_status(&rest(&mut slow).await, 408);
    assert_eq!(rest(&mut silent).await, "");
    assert_eq!(rest(&mut kept).await, "");
}

#[tokio::test]
async fn kept_connections_make_room_for_waiting_clients() {
    let mut limits = quick();
    (limits.connections_max, limits.idle_timeout) = (1, Duration::from_secs(20));
    let rig = Rig::http(limits, &[named("one").await]).await;
    let mut first = rig.connect().await;
    get(&mut first, "one").await;

    // The second client is served once the first has been idle for a second.
    let mut second = rig.connect().await;
    get(&mut second, "one").await;
    assert_eq!(rest(&mut first).await, "");

    // A busy client's connection is closed with its next response.
    let mut third = rig.send(GET).await;
    let requests = async { while !get(&mut second, "one").await.contains("connection: close") {} };
    within_timeout("the last response", requests).await;
    assert_eq!(rest(&mut second).await, "");
    read_until(&mut third, "one").await;
}

#[tokio::test]
async fn requests_are_written_to_the_access_log() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let options = BuiltinProxyOptions {
        access_log: Some(file.path().to_owned()),
        ..BuiltinProxyOptions::default()
    };
    let rig = Rig::at(free_address(), &options, None);
    let rig = rig.open(ProxyMode::Http, &[named("one").await]).await;
    rig.exchange(GET).await;
    let log = || std::fs::read_to_string(&file).unwrap();
    eventually("a line", || log().ends_with('\n')).await;
    let line: serde_json::Value = serde_json::from_str(&log()).unwrap();
    let expected = serde_json::json!({
        "service": "web", "method": "GET", "path": "/a", "status": 200,
        "response_bytes": 3, "complete": true, "attempts": 1,
    });
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(line[key], *value, "{key}");
    }
}

#[tokio::test]
async fn idle_client_has_no_buffers() {
    let (listener, address) = listen().await;
    let port = Arc::new(ServedPort::new(address, Arc::default()));
    port.apply_route(&route("web", ProxyMode::Tcp, &[named("one").await]));
    let shared = Arc::new(ProxyState::new(&BuiltinProxyOptions::default(), 1024));
    let mut client = TcpStream::connect(address).await.unwrap();
    let (accepted, address) = listener.accept().await.unwrap();
    let meter = Box::leak(Box::default());
    let caller = tcp::connection::ConnectedClient {
        address,
        is_admitted: false,
    };
    let serving = super::super::http::serve(accepted, caller, port.clone(), meter, shared);
    let size = size_of_val(&serving);
    assert!(size <= 1024, "the future has {size} bytes");
    let serving = tokio::spawn(serving);

    let lent = super::super::http::h1::checked_out_buffers;
    for _ in 0..2 {
        // All tasks run on one thread, from whose pool the incomplete request takes a buffer.
        send(&mut client, "GET /a HTTP/1.1\r\n").await;
        eventually("the beginning", || lent() != 0).await;
        send(&mut client, "Host: web\r\n\r\n").await;
        read_until(&mut client, "one").await;
        eventually("all buffers", || lent() == 0).await;
    }
    drop(client);
    succeed("the end", serving).await;
}
