//! Tests of the client against servers that send valid, invalid, late, endless and no responses.
//! Each server here is a listener on an ephemeral port of the loopback interface, with a script per
//! connection.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::JoinHandle,
};

use super::*;

/// Generous timeout that only a failing test reaches.
const AMPLE: Duration = Duration::from_secs(30);

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Serves connections with the given responses in order, the last one repeatedly. Returns its URL,
/// and the request heads in lower case.
async fn serve(responses: &[String]) -> (String, mpsc::UnboundedReceiver<String>) {
    let ((listener, address), responses) = (listen().await, responses.to_vec());
    let (heads_tx, heads_rx) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        for turn in 0..usize::MAX {
            let (mut stream, _) = listener.accept().await.unwrap();
            let response = &responses[turn.min(responses.len() - 1)];
            let _ = heads_tx.send(read_head(&mut stream).await.to_ascii_lowercase());
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    (format!("http://{address}"), heads_rx)
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

async fn get_with(url: &str, headers: HeaderMap) -> Result<Response, HttpError> {
    let client = HttpClient::new(crate::test_tls::dialer_trusting_test_ca());
    client.get(url, headers, AMPLE).await
}

async fn get(url: &str) -> Result<Response, HttpError> {
    get_with(url, HeaderMap::new()).await
}

fn response(status: &str, fields: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\n{fields}content-length: {length}\r\n\r\n{body}")
}

fn ok(body: &str) -> String {
    response("200 OK", "", body)
}

fn redirect(status: u16, location: &str) -> String {
    let field = format!("location: {location}\r\n");
    response(&format!("{status} Moved"), &field, "see there")
}

async fn status_of(response: &str) -> Result<u16, String> {
    let (url, _heads) = serve(&[response.to_owned()]).await;
    let response = get(&url).await.map_err(|error| error.to_string())?;
    Ok(response.status)
}

/// Starts a request, and returns the server's end of its connection after the head.
async fn start_request() -> (JoinHandle<Result<Response, HttpError>>, TcpStream) {
    let (listener, address) = listen().await;
    let request = tokio::spawn(async move { get(&format!("http://{address}/")).await });
    let (mut stream, _) = listener.accept().await.unwrap();
    read_head(&mut stream).await;
    (request, stream)
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in {text:?}");
}

#[tokio::test]
async fn any_status_is_a_response() {
    for (response, status) in [
        (ok(""), 200),
        (response("204 No Content", "", ""), 204),
        (response("500 Broken", "", ""), 500),
        ("HTTP/1.0 404 Gone\r\n\r\nold".to_owned(), 404),
        (response("302 No Location", "", ""), 302),
        (redirect(304, "/x"), 304),
    ] {
        assert_eq!(status_of(&response).await, Ok(status));
    }
}

#[tokio::test]
async fn request_has_the_expected_head_and_body() {
    let (url, mut heads) = serve(&[ok("fine")]).await;
    let address = url.strip_prefix("http://").unwrap();
    let response = get(&format!("http://a:b@{address}/x?y=1#z")).await;
    assert_eq!(response.unwrap().body_preview, "fine");
    let head = heads.recv().await.unwrap();
    for line in [
        "get /x?y=1 http/1.1",
        &format!("host: {address}"),
        concat!("user-agent: sidecar/", env!("CARGO_PKG_VERSION")),
        "connection: close",
        "authorization: basic ytpi",
    ] {
        assert!(head.lines().any(|sent| sent == line), "{line} in {head}");
    }
}

#[tokio::test]
async fn custom_fields_replace_defaults_and_stay_with_their_server() {
    let (other, mut other_heads) = serve(&[ok("")]).await;
    let (url, mut heads) = serve(&[redirect(302, "/b"), redirect(302, &other)]).await;
    let mut headers = HeaderMap::new();
    headers.insert("host", "shop.example".parse().unwrap());
    headers.insert("x-token", "secret".parse().unwrap());
    get_with(&format!("{url}/a"), headers).await.unwrap();
    for path in ["/a", "/b"] {
        let head = heads.recv().await.unwrap();
        assert_contains(&head, &format!("get {path} "));
        assert_contains(&head, "\r\nx-token: secret\r\n");
        let hosts = head.lines().filter(|line| line.starts_with("host:"));
        assert_eq!(Vec::from_iter(hosts), ["host: shop.example"]);
    }
    let head = other_heads.recv().await.unwrap();
    assert!(!head.contains("secret") && !head.contains("shop"), "{head}");
}

#[tokio::test]
async fn error_after_a_redirect_repeats_no_header_field() {
    let (url, _heads) = serve(&[redirect(302, "http://shop.example:0x/?token=secret")]).await;
    assert_contains(&get(&url).await.unwrap_err().to_string(), "shop.example");
    let mut headers = HeaderMap::new();
    headers.insert("x-token", "secret".parse().unwrap());
    let error = get_with(&url, headers).await.unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with(&format!("{url} redirects to ")), "{text}");
    assert!(!text.contains("shop.example") && !text.contains("secret"));
}

#[tokio::test]
async fn long_head_does_not_hide_the_status() {
    let cookies = "Set-Cookie: a=b\r\n".repeat(500);
    let policy = format!("Content-Security-Policy: {}\r\n", "x".repeat(100_000));
    for fields in [cookies, policy] {
        assert_eq!(status_of(&response("200 OK", &fields, "")).await, Ok(200));
    }
}

#[tokio::test]
async fn empty_host_means_this_machine() {
    let (url, mut heads) = serve(&[ok("")]).await;
    let (_, port) = url.rsplit_once(':').unwrap();
    assert_eq!(get(&format!("http://:{port}/x")).await.unwrap().status, 200);
    let head = heads.recv().await.unwrap();
    assert_contains(&head, &format!("\r\nhost: :{port}\r\n"));
}

#[tokio::test]
async fn absolute_and_relative_redirects_are_followed() {
    let (other, mut other_heads) = serve(&[ok("")]).await;
    let away = redirect(308, &format!("{other}/away"));
    let (url, mut heads) = serve(&[redirect(302, "d"), redirect(307, "../e?f"), away]).await;
    assert_eq!(get(&format!("{url}/a/b/c")).await.unwrap().status, 200);
    for path in ["/a/b/c", "/a/b/d", "/a/e?f"] {
        assert_contains(&heads.recv().await.unwrap(), &format!("get {path} "));
    }
    assert_contains(&other_heads.recv().await.unwrap(), "get /away ");
}

#[tokio::test]
async fn redirects_are_limited() {
    let (url, heads) = serve(&[redirect(301, "/loop")]).await;
    let error = get(&url).await.unwrap_err().to_string();
    assert_contains(&error, &format!("{url} redirects more than "));
    assert_eq!(heads.len(), 1 + REDIRECTS_MAX);
}

#[tokio::test]
async fn redirect_to_an_unsupported_scheme_fails() {
    let error = status_of(&redirect(302, "ftp://x/")).await.unwrap_err();
    assert_contains(&error, "ftp://x/");
}

#[tokio::test]
async fn invalid_http_is_an_error() {
    let fields = "x-more: and more\r\n".repeat(2 * RESPONSE_HEAD_BYTES_MAX / 18);
    let endless = format!("HTTP/1.1 200 OK\r\n{fields}");
    for (garbage, is_other) in [
        ("220 mail.example ESMTP\r\n", true),
        ("\x16\x03\x01\0\0", true),
        ("", false),
        ("HTTP/1.1 2", false),
        (&endless, false),
    ] {
        let error = status_of(garbage).await.unwrap_err();
        assert_contains(&error, "no HTTP answer from http://127.0.0.1:");
        let names_protocol = error.to_string().ends_with("it speaks another protocol");
        assert_eq!(names_protocol, is_other, "{error}");
    }
}

#[tokio::test]
async fn silent_server_times_out() {
    let (request, mut stream) = start_request().await;
    tokio::time::pause();
    tokio::time::advance(AMPLE).await;
    let HttpError::Timeout {
        timed_out: late, ..
    } = request.await.unwrap().unwrap_err()
    else {
        panic!("another error than a timeout")
    };
    assert_eq!(
        (late.operation, late.limit),
        ("waiting for the answer", AMPLE)
    );
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn refused_connection_error_names_the_address() {
    // Bound, so that no other test gets the port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    // macOS drops SYNs to a bound port instead of refusing them.
    #[cfg(not(target_os = "linux"))]
    drop(socket);
    let error = get(&format!("http://{address}/x")).await.unwrap_err();
    assert_contains(&error.to_string(), &format!("cannot connect to {address}"));
}

#[tokio::test]
#[ignore = "asserts a wall-clock time; tests/run runs it"]
async fn large_and_endless_bodies_do_not_delay_the_status() {
    let (url, _heads) = serve(&[ok(&"x".repeat(8 * RESPONSE_BODY_BYTES_MAX))]).await;
    let response = get(&url).await.unwrap();
    assert_eq!(response.status, 200);
    assert_eq!(response.body_preview.len(), BODY_PREVIEW_BYTES_MAX);

    let (request, mut stream) = start_request().await;
    let endless = b"HTTP/1.1 200 OK\r\n\r\nand then";
    stream.write_all(endless).await.unwrap();
    let sent = std::time::Instant::now();
    assert_eq!(request.await.unwrap().unwrap().body_preview, "and then");
    assert!(sent.elapsed() < AMPLE / 2);
    // The client closes the connection, not the server.
    stream.read_u8().await.unwrap_err();
}

#[tokio::test]
async fn dropped_request_closes_its_connection() {
    let (request, mut stream) = start_request().await;
    request.abort();
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
}

/// Answers one TLS connection with 200, under a certificate for 127.0.0.1.
async fn serve_tls() -> SocketAddr {
    let acceptor = crate::test_tls::acceptor(b"http/1.1");
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        if let Ok(mut stream) = acceptor.accept(stream).await {
            read_head(&mut stream).await;
            let _ = stream.write_all(ok("").as_bytes()).await;
        }
    });
    address
}

#[tokio::test]
async fn https_verifies_certificates() {
    let url = format!("https://{}/", serve_tls().await);
    assert_eq!(get(&url).await.unwrap().status, 200);

    // The same server under a name its certificate does not carry.
    let url = format!("https://localhost:{}/", serve_tls().await.port());
    let error = get(&url).await.unwrap_err().to_string();
    assert_contains(&error, "TLS with \"localhost\" failed");

    // A server that does not speak TLS.
    let (listener, address) = listen().await;
    let request = tokio::spawn(async move { get(&format!("https://{address}/")).await });
    let (mut stream, _) = listener.accept().await.unwrap();
    stream.write_all(ok("").as_bytes()).await.unwrap();
    let error = request.await.unwrap().unwrap_err().to_string();
    assert_contains(&error, "TLS with \"127.0.0.1\" failed");
}
