//! Tests of endpoints that respond before they have read the request.

use std::future::poll_fn;

use bytes::Bytes;
use h2::{Reason, SendStream};
use hyper::{Request, Response};
use tokio::time::{advance, pause, resume};

use super::{
    bridge::accept_request,
    streams::{self, body_of, grpc, read, start, status},
    *,
};

pub(in super::super) const ACCEPTED: &str = "HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n";
const CLOSES: &str = "connection: close\r\n";
const KEEPS: &str = "connection: keep-alive\r\n";
/// Length of a body that no test sends to its end.
const ENDLESS: usize = 1 << 40;
/// An endpoint that reads this many bytes wants the body.
const WANTED: usize = 2 << 20;

/// Sends the beginning of a request, and responds to it. Returns client and endpoint, and the head
/// at the client.
async fn respond_early(
    (rig, peer): &mut (Rig, Peer),
    request: &str,
    response: &str,
) -> (TcpStream, TcpStream, String) {
    let (mut client, mut endpoint) = (rig.send(request).await, peer.request().await);
    send(&mut endpoint, response).await;
    let head = read_head(&mut client).await;
    (client, endpoint, head)
}

/// Advances tokio's clock. Deadlines of later requests come from the system clock, and so are that
/// much nearer.
async fn skip(seconds: u64) {
    pause();
    advance(Duration::from_secs(seconds)).await;
    resume();
}

fn upload() -> hyper::http::request::Builder {
    Request::put("http://web/")
}

async fn reset_of(upload: &mut SendStream<Bytes>) -> Reason {
    succeed("a reset", poll_fn(|cx| upload.poll_reset(cx))).await
}

#[tokio::test]
async fn accepted_upload_continues_and_keeps_only_the_connection_of_the_client() {
    let mut pair = Rig::scripted(quick()).await;
    let chunked = "PUT / HTTP/1.1\r\nHost: w\r\nTransfer-Encoding: chunked\r\n\r\n";
    for (request, parts) in [
        (&*post(6, ""), ["abc", "def"]),
        (chunked, ["3\r\nabc\r\n", "0\r\n\r\n"]),
    ] {
        let (mut client, mut endpoint, head) = respond_early(&mut pair, request, ACCEPTED).await;
        assert_contains(&head, KEEPS);
        for part in parts {
            pass(&mut client, &mut endpoint, part).await;
        }
        assert_eq!(rest(&mut endpoint).await, "");
        send(&mut client, GET).await;
        respond(&mut pair.1.request().await, &mut client).await;
    }
}

#[tokio::test]
async fn client_that_awaits_continue_keeps_its_connection_only_once_it_has_begun_the_body() {
    let mut pair = Rig::scripted(quick()).await;
    let request = post(6, "").replace("Host", "Expect: 100-continue\r\nHost");
    let (mut client, mut endpoint, head) = respond_early(&mut pair, &request, ACCEPTED).await;
    assert_contains(&head, CLOSES);
    pass(&mut client, &mut endpoint, "abcdef").await;

    let (mut client, mut endpoint) = (pair.0.send(&request).await, pair.1.request().await);
    pass(&mut client, &mut endpoint, "abc").await;
    send(&mut endpoint, ACCEPTED).await;
    assert_contains(&read_head(&mut client).await, KEEPS);
    pass(&mut client, &mut endpoint, "def").await;
}

#[tokio::test]
async fn upload_continues_after_a_response_that_closes_the_connection() {
    let mut pair = Rig::scripted(quick()).await;
    for response in [
        "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 303 See Other\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.0 202 Accepted\r\nContent-Length: 0\r\n\r\n",
    ] {
        let (mut client, mut endpoint, head) =
            respond_early(&mut pair, &post(4, ""), response).await;
        assert_contains(&head, CLOSES);
        assert_eq!(rest(&mut client).await, "");
        for _ in 0..4 {
            skip(4).await;
            pass(&mut client, &mut endpoint, "x").await;
        }
    }
}

#[tokio::test]
async fn upload_without_data_ends_soon_after_a_rejection_and_late_after_a_success() {
    let mut pair = Rig::scripted(quick()).await;
    let (_client, mut endpoint, _) = respond_early(&mut pair, &post(6, ""), TOO_LARGE).await;
    skip(9).await;
    assert_eq!(rest(&mut endpoint).await, "");

    let (mut client, mut endpoint, _) = respond_early(&mut pair, &post(6, ""), ACCEPTED).await;
    for _ in 0..2 {
        skip(400).await;
        pass(&mut client, &mut endpoint, "x").await;
    }
    skip(611).await;
    assert_eq!(rest(&mut endpoint).await, "");
    assert_eq!(read_to_end(&mut client).await, RESET);
}

#[tokio::test]
async fn body_after_a_rejection_is_forwarded_only_if_the_endpoint_has_asked_for_it() {
    let mut pair = Rig::scripted(quick()).await;
    let request = post(3, "").replace("Host", "Expect: 100-continue\r\nHost");
    let asking = format!("HTTP/1.1 100 Continue\r\n\r\n{TOO_LARGE}");
    for (response, forwarded) in [(TOO_LARGE, ""), (&asking, "abc")] {
        let (mut client, mut endpoint, _) = respond_early(&mut pair, &request, response).await;
        assert!(rest(&mut client).await.ends_with("big"));
        send(&mut client, "abc").await;
        assert_eq!(rest(&mut endpoint).await, forwarded);
    }
}

#[tokio::test]
async fn endpoint_that_fails_during_an_accepted_upload_resets_the_client() {
    let mut pair = Rig::scripted(quick()).await;
    let (mut client, mut endpoint, _) =
        respond_early(&mut pair, &post(ENDLESS, ""), ACCEPTED).await;
    skip(1).await;
    let (data, mut received) = (pattern(WANTED), vec![0; WANTED]);
    let passing =
        async { tokio::try_join!(client.write_all(&data), endpoint.read_exact(&mut received)) };
    succeed("a part of the body", passing).await;
    tcp::connection::close_with_reset(endpoint);
    send(&mut client, "x").await;
    assert_eq!(read_to_end(&mut client).await, RESET);
}

#[tokio::test]
async fn unread_body_is_never_parsed_as_a_request() {
    let mut pair = Rig::scripted(quick()).await;
    let closing = ACCEPTED.replace("Content", "Connection: close\r\nContent");
    for response in [ACCEPTED, &closing] {
        let (mut client, endpoint, _) =
            respond_early(&mut pair, &post(ENDLESS, ""), response).await;
        tcp::connection::close_with_reset(endpoint);
        send(&mut client, &GET.repeat(3)).await;
        // The proxy does not discard data forever.
        for _ in 0..20 {
            let _ = client.write_all(GET.as_bytes()).await;
            skip(2).await;
        }
        let sending = async { while client.write_all(GET.as_bytes()).await.is_ok() {} };
        within_timeout("the end of the upload", sending).await;
        assert!(pair.1.connections_rx.is_empty());
    }
}

#[tokio::test]
async fn declined_upload_is_discarded_and_the_next_request_is_served() {
    let mut pair = Rig::scripted(quick()).await;
    // Long enough for the relay to copy it without parsing. The body looks like a series of
    // requests.
    let data = GET.repeat(20_000);
    let chunked = "PUT / HTTP/1.1\r\nHost: w\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunks = format!("{:x}\r\n{data}\r\n0\r\n\r\n", data.len());
    for (request, body) in [(&*post(data.len(), ""), &data), (chunked, &chunks)] {
        let (mut client, endpoint, head) = respond_early(&mut pair, request, ACCEPTED).await;
        assert_contains(&head, KEEPS);
        // A server may close long after its response.
        skip(1).await;
        tcp::connection::close_with_reset(endpoint);
        send(
            &mut client,
            &format!("{body}GET /next HTTP/1.1\r\nHost: w\r\n\r\n"),
        )
        .await;
        let mut endpoint = pair.1.connection().await;
        assert_contains(&read_head(&mut endpoint).await, "GET /next ");
        send(
            &mut endpoint,
            "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n",
        )
        .await;
        assert_contains(&read_head(&mut client).await, "204");
    }
}

#[tokio::test]
async fn early_challenge_of_a_login_keeps_both_connections() {
    let mut pair = Rig::scripted(quick()).await;
    let request = post(3, "").replace("Host", "Authorization: NTLM a\r\nHost");
    let challenge = "HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n";
    let (mut client, mut endpoint, head) = respond_early(&mut pair, &request, challenge).await;
    assert_contains(&head, KEEPS);
    pass(&mut client, &mut endpoint, "abc").await;
    send(&mut client, GET).await;
    read_head(&mut endpoint).await;
    respond(&mut endpoint, &mut client).await;
}

#[tokio::test]
async fn accepted_upload_of_an_http2_client_reaches_an_http1_endpoint() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut sender = streams::client(&rig).await;
    let (response, mut body) = start(&mut sender, upload(), false);
    let mut endpoint = accept_request(&mut peer).await;
    send(&mut endpoint, ACCEPTED).await;
    assert_eq!(status(response).await, 202);
    for is_last in [false, false, true] {
        skip(400).await;
        body.send_data("abc".into(), is_last).unwrap();
        read_until(&mut endpoint, "abc\r\n").await;
    }
    let end = rest(&mut endpoint).await;
    assert!("0\r\n\r\n".ends_with(&end), "{end:?}");
}

#[tokio::test]
async fn accepted_upload_outlasts_the_connection_of_its_http2_client() {
    let (rig, mut calls) = streams::proxy(quick(), 10).await;
    let (mut sender, connection) = h2::client::handshake(rig.connect().await).await.unwrap();
    let connection = tokio::spawn(connection);
    let (response, mut body) = start(&mut sender, upload(), false);
    let mut call = calls.next().await;
    call.accept(true);
    assert_eq!(status(response).await, 200);
    // More than the window of the endpoint, and less than that of the proxy.
    let data = pattern(200_000);
    body.send_data(data.clone().into(), true).unwrap();
    drop((sender, body));
    succeed("the end of the client", connection).await.unwrap();
    assert!(read(call.request.body_mut()).await == data);
}

#[tokio::test]
async fn idle_http2_upload_is_stopped_after_an_error_or_a_grpc_status() {
    let (rig, mut calls) = streams::proxy(quick(), 10).await;
    let mut sender = streams::client(&rig).await;
    for (request, code) in [(upload(), 413), (grpc(), 200)] {
        let (response, mut body) = start(&mut sender, request, false);
        let mut call = calls.next().await;
        let head = Response::builder().status(code).body(()).unwrap();
        call.respond.send_response(head, true).unwrap();
        assert_eq!(status(response).await, code);
        assert_eq!(reset_of(&mut body).await, Reason::NO_ERROR);
    }
}

#[tokio::test]
async fn http2_client_learns_whether_the_endpoint_has_declined_or_lost_its_upload() {
    let (rig, mut calls) = streams::proxy(quick(), 10).await;
    let mut sender = streams::client(&rig).await;
    for reason in [Reason::NO_ERROR, Reason::INTERNAL_ERROR] {
        let (response, mut body) = start(&mut sender, upload(), false);
        let mut call = calls.next().await;
        call.accept(true);
        let _response = body_of(response).await;
        skip(1).await;
        body.send_data(pattern(WANTED).into(), false).unwrap();
        let (request, mut left) = (call.request.body_mut(), WANTED);
        while left > 0 {
            let data = within_timeout("a part of the body", request.data())
                .await
                .unwrap()
                .unwrap();
            request.flow_control().release_capacity(data.len()).unwrap();
            left -= data.len();
        }
        call.respond.send_reset(reason);
        assert_eq!(reset_of(&mut body).await, reason);
    }
}

#[tokio::test]
async fn cancelled_http2_upload_ends_while_its_endpoint_does_not_read() {
    let (mut rig, mut calls) = streams::proxy(quick(), 10).await;
    let (response, mut body) = start(&mut streams::client(&rig).await, upload(), false);
    let mut call = calls.next().await;
    call.accept(true);
    assert_eq!(status(response).await, 200);
    body.send_data(pattern(200_000).into(), false).unwrap();
    rig.port(|port| port.to_endpoints_bytes > 200_000).await;
    body.send_reset(Reason::CANCEL);
    let reset = poll_fn(|cx| call.respond.poll_reset(cx));
    assert_eq!(succeed("a reset", reset).await, Reason::CANCEL);
}
