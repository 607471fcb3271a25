//! Tests of clients that disconnect or are slow, and of connections that end between two requests.

use super::*;

const EVENTS: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n";

#[tokio::test]
#[ignore = "asserts a wall-clock time; tests/run runs it"]
async fn disconnect_of_a_client_reaches_the_endpoint() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    for (begun, is_reset) in [(false, false), (true, false), (false, true), (true, true)] {
        for request in [GET, &post(2, "")] {
            let (mut client, mut endpoint) = (rig.send(request).await, peer.request().await);
            if request != GET {
                // Sent later, so that it does not arrive with the head.
                pass(&mut client, &mut endpoint, "hi").await;
            }
            if begun {
                send(&mut endpoint, EVENTS).await;
                read_until(&mut client, "data: 1").await;
            }
            if is_reset {
                client.set_zero_linger().unwrap();
            }
            let left = Instant::now();
            drop(client);
            assert_eq!(read_to_end(&mut endpoint).await.0, b"");
            assert!(left.elapsed().as_secs() < 5, "{:?}", left.elapsed());
        }
    }
}

#[tokio::test]
async fn unrepeatable_request_avoids_connections_about_to_close() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let (mut client, mut first) = (rig.send(GET).await, peer.request().await);
    respond(&mut first, &mut client).await;
    // Long enough that the endpoint could close the connection at any moment.
    sleep(Duration::from_millis(300)).await;
    send(&mut client, &post(2, "hi")).await;
    let mut second = peer.connection().await;
    read_until(&mut second, "hi").await;
    respond(&mut second, &mut client).await;
    send(&mut client, GET).await;
    read_head(&mut second).await;
}

#[tokio::test]
async fn response_timeout_does_not_apply_to_a_paused_upload() {
    let mut limits = quick();
    limits.response_timeout = Duration::from_millis(200);
    let (rig, mut peer) = Rig::scripted(limits).await;
    let (mut client, mut endpoint) = (rig.send(&post(6, "abc")).await, peer.request().await);
    read_until(&mut endpoint, "abc").await;
    sleep(Duration::from_millis(600)).await;
    pass(&mut client, &mut endpoint, "def").await;
    respond(&mut endpoint, &mut client).await;

    // The response timeout starts with the last byte of the request.
    send(&mut client, &post(3, "")).await;
    send(&mut client, "abc").await;
    assert_status(&read_until(&mut client, "in time\n").await, 504);
}

#[tokio::test]
async fn request_timeout_does_not_include_the_idle_time_before() {
    let mut limits = quick();
    limits.client_timeout = Duration::from_millis(400);
    let rig = Rig::http(limits, &[named("one").await]).await;
    let mut client = rig.connect().await;
    get(&mut client, "one").await;
    sleep(Duration::from_millis(600)).await;
    // More than one read returns, and not the complete head.
    let begun = format!("GET / HTTP/1.1\r\nHost: w\r\nX: {}", "x".repeat(40_000));
    send(&mut client, &begun).await;
    sleep(Duration::from_millis(100)).await;
    send(&mut client, "\r\n\r\n").await;
    assert_status(&read_until(&mut client, "one").await, 200);
}

#[tokio::test]
async fn local_client_is_reported_with_the_address_of_the_host() {
    let (mut rig, mut peer) = Rig::scripted(quick()).await;
    let host = Some([10, 1, 0, 2].into());
    rig.change(|routes| routes.host = host).await;
    // The first service was routed before the host's address was known, this one after it.
    let first = rig.address;
    rig.address = free_port(first.ip());
    let rig = rig.open(ProxyMode::Http, &[peer.address]).await;
    for address in [first, rig.address] {
        let mut client = TcpStream::connect(address).await.unwrap();
        send(&mut client, GET).await;
        let mut endpoint = peer.connection().await;
        let head = read_head(&mut endpoint).await;
        assert_contains(&head, "x-forwarded-for: 10.1.0.2\r\n");
        respond(&mut endpoint, &mut client).await;
    }
}
