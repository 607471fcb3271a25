//! Tests of message framing, with input of any form and in any pieces.

use super::*;

const POST_CHUNKED: &str = "POST / HTTP/1.1\r\nHost: w\r\nTransfer-Encoding: chunked\r\n\r\n";

#[tokio::test]
async fn responses_without_a_body_end_with_the_head() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let (mut client, mut endpoint) = (rig.send(GET).await, peer.request().await);
    // Informational responses are relayed before the final one.
    let hints = "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n";
    send(&mut endpoint, &(hints.to_owned() + &ok(0, ""))).await;
    let heads = read_until(&mut client, "length: 0\r\n\r\n").await;
    let at = |text: &str| heads.find(text).expect(text);
    assert!(at("HTTP/1.1 103") < at("link: x") && at("link: x") < at("HTTP/1.1 200"));

    // All use the same two connections.
    for (method, status, has_length) in
        [("HEAD", 200, true), ("GET", 304, true), ("GET", 204, false)]
    {
        send(&mut client, &GET.replace("GET", method)).await;
        read_head(&mut endpoint).await;
        let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 7\r\n\r\n");
        send(&mut endpoint, &response).await;
        let head = read_head(&mut client).await;
        assert_status(&head, status);
        assert_eq!(head.contains("content-length: 7\r\n"), has_length, "{head}");
    }
    send(&mut client, GET).await;
    read_head(&mut endpoint).await;
    respond(&mut endpoint, &mut client).await;
}

#[tokio::test]
async fn response_that_ends_with_its_connection_is_sent_in_chunks() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let mut client = rig.connect().await;
    for _ in 0..2 {
        send(&mut client, GET).await;
        let mut endpoint = peer.request().await;
        send(&mut endpoint, "HTTP/1.1 200 OK\r\n\r\nsome").await;
        read_until(&mut client, "4\r\nsome\r\n").await;
        send(&mut endpoint, "more").await;
        drop(endpoint);
        let end = read_until(&mut client, "0\r\n\r\n").await;
        assert_eq!(end, "4\r\nmore\r\n0\r\n\r\n");
    }
}

#[tokio::test]
async fn http_1_0_client_gets_an_unchunked_response() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let request = "GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n";
    let (mut client, mut endpoint) = (rig.send(request).await, peer.connection().await);
    let head = read_head(&mut endpoint).await;
    assert_contains(&head, &format!("host: {}\r\n", rig.address));
    assert_contains(&head, "via: 1.0 sidecar\r\n");
    send(&mut endpoint, OK).await;
    assert_contains(&read_until(&mut client, "ok").await, "HTTP/1.0 200 OK\r\n");

    send(&mut client, request).await;
    read_head(&mut endpoint).await;
    let chunks = format!("{CHUNKED}2\r\nab\r\n1\r\nc\r\n0\r\n\r\n");
    send(&mut endpoint, &chunks).await;
    let response = rest(&mut client).await;
    assert!(response.ends_with("\r\n\r\nabc"), "{response}");
}

#[tokio::test]
async fn unsolicited_data_is_not_used_as_a_response() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let (mut client, unsolicited) = (rig.connect().await, ok(2, "no"));
    // The second response arrives with the first one, or some time after it.
    for (at_once, later) in [(&*unsolicited, ""), ("", &unsolicited)] {
        send(&mut client, GET).await;
        let mut endpoint = peer.request().await;
        send(&mut endpoint, &format!("{OK}{at_once}")).await;
        assert!(read_until(&mut client, "ok").await.ends_with("ok"));
        send(&mut endpoint, later).await;
        assert_eq!(read_to_end(&mut endpoint).await.0, b"");
    }
}

#[tokio::test]
async fn incomplete_and_invalid_request_bodies_are_client_errors() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    for (head, body) in [
        (POST_CHUNKED, "1\r\na\r\nx\r\n"),
        (POST_CHUNKED, "1\r\na\r\n0\r\nx: 1\n\n\r\n\r\n"),
        (&post(9, ""), "abc"),
    ] {
        let (mut client, mut endpoint) = (rig.send(head).await, peer.request().await);
        send(&mut client, body).await;
        let response = finish(&mut client).await;
        assert_status(&response, 400);
        assert_contains(&response, "connection: close\r\n");
        assert_contains(&response, "is incomplete\n");
        let (forwarded, _) = read_to_end(&mut endpoint).await;
        assert!(!forwarded.ends_with(b"0\r\n\r\n"), "it looks complete");
    }
    assert_status(&rig.exchange(&format!("{POST_CHUNKED}x\r\n")).await, 400);
    assert!(peer.connections_rx.is_empty());
}

#[tokio::test]
async fn generated_response_to_head_has_no_body() {
    let (dead, _guard) = dead_endpoint();
    let rig = Rig::http(quick(), &[dead]).await;
    let responses = rig.exchange(&GET.replace("GET", "HEAD").repeat(2)).await;
    assert_eq!(responses.matches("HTTP/1.1 503").count(), 2, "{responses}");
    assert!(!responses.contains("sidecar: no instance"), "{responses}");
}

#[tokio::test]
async fn messages_sent_byte_by_byte_are_relayed() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let request = format!("{POST_CHUNKED}3;x\r\nabc\r\n0\r\nx-sum: 7\r\n\r\n");
    // Without this date the proxy would add the time of each response.
    let response = "HTTP/1.1 200 OK\r\nDate: Tue, 22 Dec 2026 00:00:00 GMT\r\n\
                    Transfer-Encoding: chunked\r\n\r\n2\r\nde\r\n0\r\n\r\n";
    let trickle = async |stream: &mut TcpStream, text: &str, size| {
        for piece in text.as_bytes().chunks(size) {
            stream.write_all(piece).await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    let mut relayed = Vec::new();
    for size in [1, 2, 3, 7, 1000] {
        let mut client = rig.connect().await;
        trickle(&mut client, &request, size).await;
        let mut endpoint = peer.connection().await;
        let request = read_until(&mut endpoint, "x-sum: 7\r\n\r\n").await;
        trickle(&mut endpoint, response, size).await;
        relayed.push((request, read_until(&mut client, "0\r\n\r\n").await));
    }
    relayed.dedup();
    assert_eq!(relayed.len(), 1, "{relayed:?}");
}

#[tokio::test]
async fn large_chunked_bodies_are_relayed_in_both_directions() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let chunk = |number: usize| {
        let data = format!("{number:05}").repeat(4_000 + number);
        format!("{:x}\r\n{data}\r\n", data.len())
    };
    let body = String::from_iter((0..200).map(chunk)) + "0\r\n\r\n";
    let (mut client, mut endpoint) = (rig.send(POST_CHUNKED).await, peer.request().await);
    pass_exactly(&mut client, &mut endpoint, body.as_bytes()).await;
    send(&mut endpoint, CHUNKED).await;
    read_head(&mut client).await;
    pass_exactly(&mut endpoint, &mut client, body.as_bytes()).await;
}

#[tokio::test]
async fn large_heads_pass_up_to_a_limit_that_ejects_no_endpoint() {
    let (mut rig, mut peer) = Rig::scripted(quick()).await;
    let mut client = rig.connect().await;
    for (count, bytes, passes) in [
        (990, 10, true),
        (4, 60_000, true),
        (1_000, 1, false),
        (5, 60_000, false),
    ] {
        let fields = format!("set-cookie: {}\r\n", "x".repeat(bytes)).repeat(count);
        let response = format!("HTTP/1.1 200 OK\r\n{fields}Connection: close\r\n\r\nend\n");
        send(&mut client, GET).await;
        // The proxy may close the connection at the limit.
        let _ = peer.request().await.write_all(response.as_bytes()).await;
        if passes {
            let response = read_until(&mut client, "\n\r\n0\r\n\r\n").await;
            assert!(response.contains(&fields), "{count} {bytes}");
        } else {
            let limit = "longer than 262144 bytes, or has more than 1000 fields\n";
            assert_status(&read_until(&mut client, limit).await, 502);
        }
    }
    let endpoint = &rig.port(|port| port.requests_total == 4).await.endpoints[0];
    assert_eq!((endpoint.ejections, endpoint.avoided), (0, false));
}

#[tokio::test]
#[ignore = "asserts a wall-clock time; tests/run runs it"]
async fn body_after_the_head_is_not_delayed() {
    const REQUESTS: usize = 20;
    let (rig, mut peer) = Rig::scripted(quick()).await;
    // The endpoint waits for an acknowledgement before it sends another small packet.
    let (mut client, mut endpoint) = (rig.send(GET).await, peer.connection().await);
    let mut slow = 0;
    for _ in 0..REQUESTS {
        read_head(&mut endpoint).await;
        let begun = Instant::now();
        send(&mut endpoint, &ok(2, "")).await;
        pass(&mut endpoint, &mut client, "ok").await;
        // Linux delays an acknowledgement by 40 ms.
        slow += usize::from(begun.elapsed() >= Duration::from_millis(35));
        send(&mut client, GET).await;
    }
    assert!(slow < REQUESTS / 2, "{slow} of {REQUESTS} were delayed");
}
