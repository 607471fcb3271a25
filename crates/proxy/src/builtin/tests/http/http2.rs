//! Tests of HTTP/2 clients and endpoints, and of clients during a hand-over of ports between
//! planes.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;

/// HTTP/2 endpoint that responds with the HTTP version of the request, and with a trailer.
pub(in super::super) async fn http2_endpoint() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(|request: Request<Incoming>| async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await?.to_bytes();
                let te = head.headers.contains_key("te");
                let text = format!("{:?} {} {te} {}", head.version, head.uri, body.len());
                let mut trailers = hyper::HeaderMap::new();
                trailers.insert("grpc-status", "0".parse().unwrap());
                let body = Full::new(Bytes::from(text));
                let body = body.with_trailers(std::future::ready(Some(Ok(trailers))));
                Ok::<_, hyper::Error>(Response::new(body))
            });
            let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }
    });
    address
}

async fn ask_by_http2(rig: &Rig, port: u16) -> (Response<()>, String, Option<hyper::HeaderMap>) {
    let io = TokioIo::new(rig.connect(port).await);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .unwrap();
    tokio::spawn(connection);
    let request = Request::post("http://web/svc/Method?x")
        .header("te", "trailers")
        .body(Full::new(Bytes::from_static(b"hello")))
        .unwrap();
    let (head, body) = soon("an answer", sender.send_request(request))
        .await
        .unwrap()
        .into_parts();
    let body = soon("a body", body.collect()).await.unwrap();
    let trailers = body.trailers().cloned();
    let text = String::from_utf8(body.to_bytes().to_vec()).unwrap();
    (Response::from_parts(head, ()), text, trailers)
}

#[tokio::test]
async fn http2_is_relayed_with_trailers() {
    let mut rig = Rig::start(119, quick());
    let port = rig.http(&[http2_endpoint().await]).await;
    for _ in 0..3 {
        let (head, text, trailers) = ask_by_http2(&rig, port).await;
        assert_eq!(head.status(), 200);
        assert_eq!(text, "HTTP/2.0 http://web/svc/Method?x true 5");
        assert_eq!(trailers.unwrap()["grpc-status"], "0");
    }
    let status = rig
        .until("the counts", |it| it.ports[&port].requests_total == 3)
        .await;
    assert_eq!(
        status.ports[&port].endpoints[0].connections_total, 1,
        "one is shared"
    );
}

#[tokio::test]
async fn handover_asks_clients_to_reconnect() {
    let free = TcpListener::bind("127.77.0.125:0").await.unwrap();
    let address = free.local_addr().unwrap();
    drop(free);
    let one = named("one").await;
    let route = Route {
        mode: ProxyMode::Http,
        ..route("web", &[one])
    };
    let (_views_tx, views_rx) = watch::channel(View::of_routes(Routes {
        by_port: [(address.port(), Arc::new(route))].into(),
        ..Routes::default()
    }));
    let (successor_tx, listeners_rx) = oneshot::channel();
    let succession = ListenerHandover {
        inherited: Listeners::default(),
        successor_tx,
        stop: CancellationToken::new(),
    };
    let options = Options {
        limits: quick(),
        ..Options::default()
    };
    let (bind, shutdown) = (address.ip(), CancellationToken::new());
    let plane = BuiltinPlane::new(&options, bind, Some(succession));
    let mut status_rx = plane.status();
    let plane = tokio::spawn(Planes::new(views_rx, shutdown.clone()).drive(plane));
    let listens = |it: &Arc<PlaneStatus>| {
        let mut ports = it.ports.values();
        ports.any(|it| it.listen == ListenState::Listening)
    };
    drop(
        soon("a listener", status_rx.wait_for(listens))
            .await
            .unwrap(),
    );

    let mut plain = TcpStream::connect(address).await.unwrap();
    say(&mut plain, GET).await;
    read_until(&mut plain, "one").await;
    let shared = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), shared)
            .await
            .unwrap();
    let connection = tokio::spawn(connection);
    let request = Request::get("http://web/");
    let request = request.body(Full::<Bytes>::default()).unwrap();
    let answer = soon("an answer", sender.send_request(request))
        .await
        .unwrap();
    assert_eq!(answer.status(), 200);

    // Requests on their way are answered. The client knows which ones it has not sent, and sends them elsewhere.
    let mut racing = JoinSet::new();
    for _ in 0..100 {
        let mut sender = sender.clone();
        let request = Request::get("http://web/").body(Full::<Bytes>::default());
        racing.spawn(async move { sender.send_request(request.unwrap()).await });
    }
    shutdown.cancel();
    assert_eq!(soon("the ports", listeners_rx).await.unwrap().tcp.len(), 1);
    while let Some(answer) = soon("an answer", racing.join_next()).await {
        match answer.unwrap() {
            Ok(answer) => assert_eq!(answer.status(), 200),
            Err(error) => assert!(error.is_canceled(), "{error:?}"),
        }
    }
    soon("a goodbye", connection).await.unwrap().unwrap();
    // This client may be about to send a request: it gets a response, and is asked to reconnect.
    say(&mut plain, GET).await;
    let last = rest(&mut plain).await;
    assert!(
        last.contains("connection: close\r\n") && last.ends_with("one"),
        "{last}"
    );
    soon("the end of the plane", plane).await.unwrap();
}

#[tokio::test]
async fn http2_request_reaches_an_endpoint_with_http1_only() {
    let mut rig = Rig::start(120, quick());
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let answering = tokio::spawn(async move {
        let mut asked = peer.connection().await;
        read_until(&mut asked, "PRI * HTTP/2.0").await;
        say(
            &mut asked,
            "HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n",
        )
        .await;
        let mut plain = peer.connection().await;
        let seen = read_until(&mut plain, "hello").await;
        say(&mut plain, OK).await;
        (seen, plain)
    });
    let (head, text, _) = ask_by_http2(&rig, port).await;
    assert_eq!((head.status().as_u16(), text.as_str()), (200, "ok"));
    let (seen, _plain) = answering.await.unwrap();
    assert!(
        seen.starts_with("POST /svc/Method?x HTTP/1.1\r\n"),
        "{seen}"
    );
    assert!(seen.contains("host: web\r\n"), "{seen}");
}

#[tokio::test]
async fn idle_http2_client_makes_room_for_those_that_wait() {
    let limits = Limits {
        connections_max: 1,
        idle_timeout: Duration::from_secs(4),
        ..quick()
    };
    let mut rig = Rig::start(163, limits);
    let port = rig.http(&[http2_endpoint().await]).await;
    let io = TokioIo::new(rig.connect(port).await);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .unwrap();
    let connection = tokio::spawn(connection);
    let request = Request::get("http://web/").body(Full::<Bytes>::default());
    let answer = soon("an answer", sender.send_request(request.unwrap())).await;
    drop(answer.unwrap().into_body().collect().await.unwrap());
    let (head, ..) = ask_by_http2(&rig, port).await;
    assert_eq!(head.status(), 200);
    soon("a goodbye", connection).await.unwrap().unwrap();
}

#[tokio::test]
async fn requests_of_an_http2_client_leave_connections_for_other_clients() {
    let limits = Limits {
        connections_max: 8,
        ..quick()
    };
    let mut rig = Rig::start(121, limits);
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let io = TokioIo::new(rig.connect(port).await);
    let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .unwrap();
    tokio::spawn(connection);
    let mut answers = JoinSet::new();
    for _ in 0..20 {
        let mut sender = sender.clone();
        let request = Request::get("http://web/many").body(Full::<Bytes>::default());
        answers.spawn(async move { sender.send_request(request.unwrap()).await });
    }
    let mut asked = peer.connection().await;
    read_until(&mut asked, "PRI * HTTP/2.0").await;
    say(&mut asked, "HTTP/1.1 400 Bad Request\r\n\r\n").await;
    drop(asked);
    // One connection belongs to the permit of the client, and half of all permits serve further ones.
    let mut links = Vec::new();
    for _ in 0..5 {
        let mut link = peer.connection().await;
        assert!(read_head(&mut link).await.starts_with("GET /many "));
        links.push(link);
    }
    let mut other = rig.connect(port).await;
    say(&mut other, GET).await;
    let mut link = peer.connection().await;
    assert!(read_head(&mut link).await.starts_with("GET /a "));
    say(&mut link, OK).await;
    read_until(&mut other, "ok").await;
    for mut link in links {
        say(&mut link, OK).await;
        tokio::spawn(answer_all(link, "ok"));
    }
    tokio::spawn(answer_all(link, "ok"));
    while let Some(answer) = soon("an answer", answers.join_next()).await {
        assert_eq!(answer.unwrap().unwrap().status(), 200);
    }
    let status = rig
        .until("the end of the requests", |it| it.connections_open == 2)
        .await;
    assert_eq!(status.ports[&port].retries_total, 0);
}
