//! Tests of the gRPC check against scripted servers on the loopback interface: valid ones, broken
//! ones, and ones that never respond.

use std::{convert::Infallible, net::Ipv4Addr, time::Duration};

use http_body_util::StreamBody;
use hyper::{Response, body::Frame, server::conn::http2 as server, service::service_fn};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    sync::mpsc,
};

use super::*;
use net::test_tls;
use net::{connector::Address, resolver::Resolver};

/// A timeout far above what any response takes; only a failing test reaches it.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// Response of a server: status, headers, data frames, trailers.
#[derive(Clone, Default)]
struct Script {
    status: u16,
    headers: Vec<(&'static str, &'static str)>,
    data: Vec<Vec<u8>>,
    trailers: Vec<(&'static str, &'static str)>,
}

/// A valid response with these bytes as its message.
fn answering(message: &[u8]) -> Script {
    let length = u8::try_from(message.len()).unwrap();
    Script {
        status: 200,
        headers: vec![("content-type", "application/grpc+proto")],
        data: vec![[&[0, 0, 0, 0, length], message].concat()],
        trailers: vec![("grpc-status", "0")],
    }
}

fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    let pairs = pairs.iter().map(|(name, value)| {
        let name = hyper::header::HeaderName::from_static(name);
        (name, hyper::header::HeaderValue::from_static(value))
    });
    pairs.collect()
}

/// A received request: path, headers, body.
type Received = (String, HeaderMap, Bytes);

async fn serve_on<S>(stream: S, script: Script, requests_tx: mpsc::UnboundedSender<Received>)
where
    S: Stream + 'static,
{
    let service = service_fn(move |request: Request<Incoming>| {
        let (script, requests_tx) = (script.clone(), requests_tx.clone());
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let _ = requests_tx.send((head.uri.to_string(), head.headers, body));
            let data = script.data.into_iter().map(|data| Frame::data(data.into()));
            let trailers = headers(&script.trailers);
            let last = (!trailers.is_empty()).then(|| Frame::trailers(trailers));
            let frames = data.chain(last).map(Ok::<Frame<Bytes>, Infallible>);
            let body = StreamBody::new(futures_util::stream::iter(Vec::from_iter(frames)));
            let mut response = Response::new(body);
            *response.status_mut() = script.status.try_into().unwrap();
            *response.headers_mut() = headers(&script.headers);
            Ok::<_, Infallible>(response)
        }
    });
    let _ = server::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

/// Answers every call of one plain connection by `script`.
async fn serve(script: Script) -> (GrpcTarget, mpsc::UnboundedReceiver<Received>) {
    let (requests_tx, requests_rx) = mpsc::unbounded_channel();
    let (listener, target) = listen().await;
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        serve_on(stream, script, requests_tx).await;
    });
    (target, requests_rx)
}

async fn listen() -> (TcpListener, GrpcTarget) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = Address::parse(&listener.local_addr().unwrap().to_string()).unwrap();
    let target = GrpcTarget {
        address,
        encrypted: false,
        service: String::new(),
    };
    (listener, target)
}

async fn outcome(target: &GrpcTarget) -> Result<(), String> {
    let dialer = Dialer::new(Resolver::default());
    check_serving(&dialer, target, Deadline::after(LONG_TIMEOUT))
        .await
        .map_err(|error| error.to_string())
}

async fn outcome_of(script: Script) -> Result<(), String> {
    let (target, _requests_rx) = serve(script).await;
    outcome(&target).await
}

#[tokio::test]
async fn serving_status_passes() {
    let (mut target, mut requests_rx) = serve(answering(&[8, 1])).await;
    target.service = "my.Service".to_owned();
    assert_eq!(outcome(&target).await, Ok(()));
    let (uri, headers, body) = requests_rx.recv().await.unwrap();
    let wanted = format!("http://{}/grpc.health.v1.Health/Check", target.address);
    assert_eq!(uri, wanted);
    assert_eq!(headers[CONTENT_TYPE], "application/grpc");
    assert_eq!(headers[TE], "trailers");
    assert_eq!(&body[..], b"\0\0\0\0\x0c\x0a\x0amy.Service");
}

#[tokio::test]
async fn empty_service_sends_an_empty_message() {
    let (target, mut requests_rx) = serve(answering(&[8, 1])).await;
    assert_eq!(outcome(&target).await, Ok(()));
    assert_eq!(&requests_rx.recv().await.unwrap().2[..], b"\0\0\0\0\0");
}

#[tokio::test]
async fn other_statuses_fail() {
    for (message, word) in [
        (&[][..], "UNKNOWN"),
        (&[8, 0], "UNKNOWN"),
        (&[8, 2], "NOT_SERVING"),
        (&[8, 3], "SERVICE_UNKNOWN"),
        (&[8, 77], "a status that the protocol does not know"),
        (&[8, 1, 8, 2], "NOT_SERVING"),
    ] {
        let error = outcome_of(answering(message)).await.unwrap_err();
        assert_eq!(error, format!("its status is {word}, not SERVING"));
    }
}

#[tokio::test]
async fn unknown_fields_are_skipped() {
    let message = [
        0x10, 0x96, 0x01, 0x19, 1, 2, 3, 4, 5, 6, 7, 8, 0x22, 2, 9, 9, 0x2d, 1, 2, 3, 4, 8, 1,
    ];
    assert_eq!(outcome_of(answering(&message)).await, Ok(()));
}

#[tokio::test]
async fn response_may_span_frames() {
    let script = Script {
        data: vec![vec![0, 0], vec![0, 0, 2, 8], vec![], vec![1]],
        ..answering(&[])
    };
    assert_eq!(outcome_of(script).await, Ok(()));
}

#[tokio::test]
async fn grpc_status_errors_are_named() {
    for (status, name) in [
        ("12", "12 UNIMPLEMENTED (it has no grpc.health.v1.Health)"),
        ("5", "5 NOT_FOUND (there is no such service)"),
        ("99", "99"),
    ] {
        // Among the headers without a body, and after a message.
        let alone = Script {
            status: 200,
            headers: vec![
                ("content-type", "application/grpc"),
                ("grpc-status", status),
                ("grpc-message", "no such thing"),
            ],
            ..Script::default()
        };
        let after = Script {
            trailers: vec![("grpc-status", status), ("grpc-message", "no such thing")],
            ..answering(&[8, 1])
        };
        for script in [alone, after] {
            let error = outcome_of(script).await.unwrap_err();
            let wanted = format!("gRPC status {name}: \"no such thing\"");
            assert_eq!(error, wanted);
        }
    }
}

#[tokio::test]
async fn malformed_responses_are_errors() {
    let good = answering(&[8, 1]);
    let data = |data: &[u8]| Script {
        data: vec![data.to_vec()],
        ..good.clone()
    };
    let [mut not_found, mut html, mut unfinished] = [(); 3].map(|()| good.clone());
    not_found.status = 404;
    html.headers = vec![("content-type", "text/html")];
    unfinished.trailers.clear();
    for (script, reason) in [
        (not_found, "HTTP status 404"),
        (html, "text/html"),
        (unfinished, "without a gRPC status"),
        (data(&[0, 0, 0]), "shorter than a gRPC message"),
        (data(&[1, 0, 0, 0, 2, 8, 1]), "compressed"),
        (data(&[0, 0, 0, 0, 9, 8, 1]), "not exactly one gRPC message"),
        (data(&[0, 0, 0, 0, 1, 8]), "not a HealthCheckResponse"),
        (data(&[0, 0, 0, 0, 2, 10, 9]), "not a HealthCheckResponse"),
        (data(&[0; 5000]), "longer than 4096 bytes"),
    ] {
        let error = outcome_of(script).await.unwrap_err();
        assert!(
            error.starts_with("no gRPC response: ") && error.contains(reason),
            "{error} is not about {reason}"
        );
    }
}

#[tokio::test]
async fn http1_server_is_an_error() {
    let (listener, target) = listen().await;
    let other = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let response = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n";
        stream.write_all(response).await.unwrap();
        stream
    };
    let (outcome, _stream) = tokio::join!(outcome(&target), other);
    let error = outcome.unwrap_err();
    assert!(error.starts_with("no gRPC response: "), "{error}");
}

#[tokio::test]
async fn silent_server_times_out() {
    let (listener, target) = listen().await;
    let check = tokio::spawn(async move { outcome(&target).await });
    let (mut stream, _) = listener.accept().await.unwrap();
    // The client's preface: from here on, only the response is missing.
    stream.read_exact(&mut [0; 24]).await.unwrap();
    tokio::time::pause();
    tokio::time::advance(LONG_TIMEOUT).await;
    let error = check.await.unwrap().unwrap_err();
    assert!(error.contains("no answer within 30s"), "{error}");
}

#[tokio::test]
async fn tls_server_is_verified() {
    let serve = async || {
        let (listener, target) = listen().await;
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            if let Ok(stream) = test_tls::acceptor(b"h2").accept(stream).await {
                serve_on(stream, answering(&[8, 1]), mpsc::unbounded_channel().0).await;
            }
        });
        GrpcTarget {
            encrypted: true,
            ..target
        }
    };
    let outcome = async |dialer: Dialer, target: GrpcTarget| {
        check_serving(&dialer, &target, Deadline::after(LONG_TIMEOUT))
            .await
            .map_err(|error| error.to_string())
    };
    assert_eq!(
        outcome(test_tls::dialer_trusting_test_ca(), serve().await).await,
        Ok(())
    );
    // The certificate does not carry this name.
    let mut target = serve().await;
    target.address.host = "localhost".to_owned();
    let error = outcome(test_tls::dialer_trusting_test_ca(), target)
        .await
        .unwrap_err();
    assert!(
        error.starts_with("TLS with \"localhost\" failed"),
        "{error}"
    );
}

proptest::proptest! {
    #[test]
    fn arbitrary_responses_never_panic(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..40)) {
        let _ = serving_status(&bytes);
        let length = u8::try_from(bytes.len()).unwrap();
        let _ = serving_status(&[&[0, 0, 0, 0, length][..], &bytes].concat());
    }
}
