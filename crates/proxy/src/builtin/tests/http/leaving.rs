//! Tests of clients that disconnect or are slow, and of connections that end between two requests.

use super::*;

const EVENTS: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n";

#[tokio::test]
async fn disconnect_of_a_client_reaches_the_endpoint() {
    let mut rig = Rig::start(140, quick());
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let post = "POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 2\r\n\r\n";
    for (begun, is_reset) in [(false, false), (true, false), (false, true), (true, true)] {
        for request in [GET.to_owned(), post.to_owned()] {
            let mut client = rig.connect(port).await;
            say(&mut client, &request).await;
            let mut endpoint = peer.connection().await;
            read_head(&mut endpoint).await;
            if request == post {
                // Sent later, so that it does not arrive with the head.
                say(&mut client, "hi").await;
                read_until(&mut endpoint, "hi").await;
            }
            if begun {
                say(&mut endpoint, EVENTS).await;
                read_until(&mut client, "data: 1").await;
            }
            if is_reset {
                client.set_zero_linger().unwrap();
            }
            let left = Instant::now();
            drop(client);
            let mut rest = Vec::new();
            let _ = soon("the end", endpoint.read_to_end(&mut rest)).await;
            assert!(rest.is_empty());
            assert!(
                left.elapsed() < Duration::from_secs(5),
                "{:?}",
                left.elapsed()
            );
        }
    }
}

#[tokio::test]
async fn unrepeatable_request_avoids_connections_about_to_close() {
    let mut rig = Rig::start(141, quick());
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let mut client = rig.connect(port).await;
    say(&mut client, GET).await;
    let mut first = peer.connection().await;
    read_head(&mut first).await;
    say(&mut first, OK).await;
    read_until(&mut client, "ok").await;
    // Long enough that the endpoint could close the connection at any moment.
    tokio::time::sleep(Duration::from_millis(300)).await;
    say(
        &mut client,
        "POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 2\r\n\r\nhi",
    )
    .await;
    let mut second = peer.connection().await;
    read_until(&mut second, "hi").await;
    say(&mut second, OK).await;
    read_until(&mut client, "ok").await;
    say(&mut client, GET).await;
    read_head(&mut second).await;
}

#[tokio::test]
async fn early_response_closes_the_connection_after_the_upload() {
    let mut rig = Rig::start(142, quick());
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let mut client = rig.connect(port).await;
    say(
        &mut client,
        "POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 6\r\n\r\nabc",
    )
    .await;
    let mut endpoint = peer.connection().await;
    read_until(&mut endpoint, "abc").await;
    say(
        &mut endpoint,
        "HTTP/1.1 413 Too Large\r\nContent-Length: 3\r\n\r\nbig",
    )
    .await;
    let answer = read_until(&mut client, "big").await;
    assert!(answer.contains("connection: close\r\n"), "{answer}");
    say(&mut client, "def").await;
    read_until(&mut endpoint, "def").await;
    assert_eq!(rest(&mut client).await, "");
}

#[tokio::test]
async fn response_timeout_does_not_apply_to_a_paused_upload() {
    let limits = Limits {
        response_timeout: Duration::from_millis(200),
        ..quick()
    };
    let mut rig = Rig::start(143, limits);
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    let mut client = rig.connect(port).await;
    say(
        &mut client,
        "POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 6\r\n\r\nabc",
    )
    .await;
    let mut endpoint = peer.connection().await;
    read_until(&mut endpoint, "abc").await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    say(&mut client, "def").await;
    read_until(&mut endpoint, "def").await;
    say(&mut endpoint, OK).await;
    assert!(
        read_until(&mut client, "ok")
            .await
            .starts_with("HTTP/1.1 200")
    );
    // The response timeout starts with the last byte of the request.
    say(
        &mut client,
        "POST / HTTP/1.1\r\nHost: web\r\nContent-Length: 3\r\n\r\n",
    )
    .await;
    say(&mut client, "abc").await;
    let answer = read_until(&mut client, "in time\n").await;
    assert!(answer.starts_with("HTTP/1.1 504"), "{answer}");
}

#[tokio::test]
async fn request_timeout_does_not_include_the_idle_time_before() {
    let limits = Limits {
        client_timeout: Duration::from_millis(400),
        ..quick()
    };
    let mut rig = Rig::start(146, limits);
    let port = rig.http(&[named("one").await]).await;
    let mut client = rig.connect(port).await;
    say(&mut client, GET).await;
    read_until(&mut client, "one").await;
    tokio::time::sleep(Duration::from_millis(600)).await;
    // More than one read returns, and not the complete head.
    let begun = format!("GET / HTTP/1.1\r\nHost: w\r\nX: {}", "x".repeat(40_000));
    say(&mut client, &begun).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    say(&mut client, "\r\n\r\n").await;
    let answer = read_until(&mut client, "one").await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn generated_responses_contain_the_reason() {
    let mut rig = Rig::start(144, quick());
    let port = rig.http(&[named("one").await]).await;
    let options = "OPTIONS / HTTP/1.1\r\nHost: w\r\nMax-Forwards: 0\r\n\r\n";
    for (text, status, words) in [
        (
            "G T / HTTP/1.1\r\nHost: w\r\n\r\n",
            400,
            "sidecar: the head is malformed",
        ),
        (
            "GET x HTTP/1.1\r\nHost: w\r\n\r\n",
            400,
            "sidecar: the target of the request",
        ),
        (options, 200, "sidecar: Max-Forwards is 0"),
    ] {
        let answer = rig.exchange(port, text).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer}"
        );
        assert!(answer.contains("proxy-status: sidecar"), "{answer}");
        assert!(answer.contains(words), "{answer}");
    }
}

#[tokio::test]
async fn local_client_is_reported_with_the_address_of_the_host() {
    let mut rig = Rig::start(145, quick());
    let mut peer = Peer::start().await;
    let port = rig.http(&[peer.address]).await;
    rig.views_tx.send_modify(|view| {
        let host = Some("10.1.0.2".parse().unwrap());
        *view = View::of_routes(Routes {
            host,
            ..Routes::clone(&view.routes)
        });
    });
    // The first service was routed before the host's address was known, this one after it.
    let other = rig.http(&[peer.address]).await;
    for port in [port, other] {
        let mut client = rig.connect(port).await;
        say(&mut client, GET).await;
        let mut endpoint = peer.connection().await;
        let head = read_head(&mut endpoint).await;
        assert!(head.contains("x-forwarded-for: 10.1.0.2\r\n"), "{head}");
    }
}
