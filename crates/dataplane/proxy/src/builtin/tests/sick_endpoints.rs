//! Tests that each protocol reports the outcomes of its calls to the balancer.

use hyper::{HeaderMap, Response};

use super::{
    calls::{CallTotals, grpc_client, grpc_request},
    http::{GET, assert_status, named, read_head},
    *,
};
use crate::builtin::FaultKind;

const CALLS: usize = 200;

/// Asserts that one of two endpoints is avoided, given whether each call reaches it.
async fn assert_avoided(mut is_sick: impl AsyncFnMut() -> bool, case: &str) {
    let mut sick = 0;
    for _ in 0..CALLS {
        sick += usize::from(is_sick().await);
    }
    assert!((1..CALLS / 8).contains(&sick), "{case}: {sick} of {CALLS}");
}

/// An endpoint that reads the head of a request, sends `response` and closes.
async fn replying(response: &'static str) -> SocketAddr {
    serve(move |mut stream| async move {
        read_head(&mut stream).await;
        send(&mut stream, response).await;
    })
    .await
}

#[tokio::test]
async fn http_endpoint_is_avoided_and_reported_for_errors_and_truncated_bodies() {
    for response in [
        "HTTP/1.1 500 No\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut",
    ] {
        let mut rig = Rig::http(quick(), &[replying(response).await, named("well").await]).await;
        let is_sick = async |rig: &Rig| {
            let request = "GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n";
            let (bytes, _) = read_to_end(&mut rig.send(request).await).await;
            !bytes.ends_with(b"well")
        };
        assert_avoided(async || is_sick(&rig).await, response).await;
        let faults = async {
            while rig.port(|_| true).await.faults.is_empty() {
                is_sick(&rig).await;
            }
        };
        within_timeout("the report", faults).await;
        let port = rig.port(|_| true).await;
        let kinds = Vec::from_iter(port.faults.iter().map(|fault| fault.kind));
        assert_eq!(kinds, [FaultKind::Errors], "{response}");
    }
}

#[tokio::test]
async fn grpc_endpoint_is_avoided_for_errors_in_its_head_or_trailers() {
    let endpoint = async |status: u16, is_in_head: bool| {
        serve(move |stream| async move {
            stream.set_nodelay(true).unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let (mut head, mut fields) = (Response::new(()), HeaderMap::new());
                head.headers_mut().insert("status", status.into());
                fields.insert("grpc-status", status.into());
                if is_in_head {
                    head.headers_mut().extend(fields);
                    respond.send_response(head, true).unwrap();
                } else {
                    let mut body = respond.send_response(head, false).unwrap();
                    body.send_trailers(fields).unwrap();
                }
            }
        })
        .await
    };
    for is_in_head in [true, false] {
        let endpoints = [endpoint(14, is_in_head).await, endpoint(0, false).await];
        let rig = Rig::http(quick(), &endpoints).await;
        let (mut sender, _connection) = grpc_client(&rig).await;
        let is_sick = async || {
            let (response, _) = sender.send_request(grpc_request("1H"), true).unwrap();
            let (head, mut body) = succeed("the head", response).await.into_parts();
            succeed("the end", body.trailers()).await;
            head.headers["status"] != "0"
        };
        assert_avoided(is_sick, &format!("in the head: {is_in_head}")).await;
    }
}

#[tokio::test]
async fn tcp_endpoint_that_hangs_up_fails_only_beside_one_that_answers() {
    for (answer, has_errors) in [("well", true), ("", false)] {
        let rig = Rig::tcp(quick(), &[replying("").await, replying(answer).await]).await;
        let is_unanswered = async || rest(&mut rig.send(GET).await).await.is_empty();
        if has_errors {
            assert_avoided(is_unanswered, "beside an answer").await;
        } else {
            for _ in 0..CALLS {
                assert!(is_unanswered().await);
            }
        }
        let all = CALLS as u64;
        let sums = CallTotals::default().until(&rig, |sum| sum.total == all && sum.open == 0);
        assert_eq!(sums.await.service.errors > 0, has_errors);
    }
}

/// An endpoint that reads the head of a request, sends `part`, and closes once its client has.
async fn hanging(part: &'static str) -> SocketAddr {
    serve(move |mut stream| async move {
        read_head(&mut stream).await;
        send(&mut stream, part).await;
        let _ = stream.read_u8().await;
    })
    .await
}

#[tokio::test]
async fn endpoint_whose_clients_give_up_is_avoided_unless_it_streams() {
    const PATIENCE: Duration = Duration::from_millis(200);
    const WELL: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\nwell!";
    let case = async |mode, part, other: SocketAddr, is_avoided: bool| {
        let sick = hanging(part).await;
        let rig = Rig::new(quick()).open(mode, &[sick, other]).await;
        let has_left = async || {
            let (mut client, mut bytes) = (rig.send(GET).await, Vec::new());
            let reading = async {
                while !bytes.ends_with(b"!") {
                    assert!(client.read_buf(&mut bytes).await.unwrap() > 0);
                }
            };
            tokio::time::timeout(PATIENCE, reading).await.is_err()
        };
        // Whether eight calls in a row have been served, as round robin would not allow.
        let mut served = 0;
        for _ in 0..50 {
            served = if has_left().await { 0 } else { served + 1 };
            if served == 8 {
                break;
            }
        }
        assert_eq!(served == 8, is_avoided, "{mode:?}: {part:?}");
    };
    let well = replying(WELL).await;
    let unmet = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart";
    let stream = "HTTP/1.1 200 OK\r\n\r\npart";
    tokio::join!(
        case(ProxyMode::Tcp, "", well, true),
        case(ProxyMode::Tcp, "part", well, false),
        case(ProxyMode::Http, unmet, well, true),
        case(ProxyMode::Http, stream, well, false),
    );
}

#[tokio::test]
async fn request_that_all_endpoints_close_on_ejects_none() {
    let mut rig = Rig::http(quick(), &[replying("").await, replying("").await]).await;
    assert_status(&read_head(&mut rig.send(GET).await).await, 502);
    let port = rig.port(|port| port.retries_total == 1).await;
    for endpoint in &port.endpoints {
        assert_eq!((endpoint.ejections, endpoint.connect_failures), (0, 0));
    }
}

#[tokio::test]
async fn endpoint_that_ends_long_calls_at_once_does_not_attract_them() {
    let upgrade =
        "GET / HTTP/1.1\r\nHost: web\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let switch = "HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    for (mode, request, head) in [
        (ProxyMode::Tcp, GET, ""),
        (ProxyMode::Http, GET, "HTTP/1.1 200 OK\r\n\r\n"),
        (ProxyMode::Http, upgrade, switch),
    ] {
        let holding = serve(move |mut stream| async move {
            read_head(&mut stream).await;
            send(&mut stream, &format!("{head}held!")).await;
            let _ = stream.read_u8().await;
        });
        let full = replying(format!("{head}full!").leak());
        let endpoints = [holding.await, full.await];
        let rig = Rig::new(quick()).open(mode, &endpoints).await;
        let mut held = Vec::new();
        for _ in 0..100 {
            let mut client = rig.send(request).await;
            match read_until(&mut client, "!").await.contains("held") {
                true => held.push(client),
                false => drop(finish(&mut client).await),
            }
        }
        assert!(held.len() >= 40, "{head:?}: {} of 100", held.len());
    }
}
