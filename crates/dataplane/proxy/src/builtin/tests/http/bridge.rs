//! Tests of HTTP/2 clients with endpoints that support only HTTP/1.1.

use h2::Reason;
use hyper::{HeaderMap, Request};

use super::{
    streams::{body_of, call, client, read},
    *,
};

/// Accepts the next connection with a request, and reads its head. Rejects the probe for HTTP/2
/// support.
pub(super) async fn accept_request(peer: &mut Peer) -> TcpStream {
    loop {
        let mut endpoint = peer.connection().await;
        if !read_head(&mut endpoint).await.starts_with("PRI") {
            return endpoint;
        }
        send(&mut endpoint, "HTTP/1.1 400 Bad Request\r\n\r\n").await;
    }
}

#[tokio::test]
async fn upload_continues_beside_the_response_with_trailers() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut sender = client(&rig).await;
    let request = Request::post("http://web/").body(()).unwrap();
    let (response, mut upload) = sender.send_request(request, false).unwrap();
    let mut endpoint = accept_request(&mut peer).await;
    send(&mut endpoint, CHUNKED).await;
    let mut body = body_of(response).await;
    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", 7.into());
    upload.send_data("abc".into(), false).unwrap();
    upload.send_trailers(trailers.clone()).unwrap();
    let chunks = read_until(&mut endpoint, "\r\n\r\n").await;
    assert_eq!(chunks, "3\r\nabc\r\n0\r\nx-sum: 7\r\n\r\n");
    send(&mut endpoint, &chunks).await;
    assert_eq!(read(&mut body).await, b"abc");
    assert_eq!(body.trailers().await.unwrap(), Some(trailers));
}

#[tokio::test]
async fn folded_field_is_joined() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let response = call(&mut client(&rig).await);
    let head = "HTTP/1.1 204 No Content\r\nX: a\r\n b\r\n\r\n";
    send(&mut accept_request(&mut peer).await, head).await;
    assert_eq!(
        succeed("a response", response).await.headers()["x"],
        "a   b"
    );
}

#[tokio::test]
async fn closed_connection_resets_the_stream_unless_it_ends_the_body() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut sender = client(&rig).await;

    let broken = Err(Some(Reason::INTERNAL_ERROR));
    for (head, expected) in [
        (CHUNKED, broken),
        (&ok(9, ""), broken),
        ("HTTP/1.1 200 OK\r\n\r\n", Ok(())),
    ] {
        let response = call(&mut sender);
        let mut endpoint = accept_request(&mut peer).await;
        send(&mut endpoint, head).await;
        let mut body = body_of(response).await;
        drop(endpoint);
        let end = within_timeout("the end", body.data()).await.transpose();
        let end = end.map(drop).map_err(|error| error.reason());
        assert_eq!(end, expected, "{head}");
    }
}

#[tokio::test]
async fn cancelled_request_closes_the_connection_to_the_endpoint() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut sender = client(&rig).await;
    for has_head in [false, true] {
        let mut response = call(&mut sender);
        let mut endpoint = accept_request(&mut peer).await;
        if has_head {
            send(&mut endpoint, CHUNKED).await;
            within_timeout("a response", &mut response).await.unwrap();
        }
        drop(response);
        assert_eq!(rest(&mut endpoint).await, "");
    }
}
