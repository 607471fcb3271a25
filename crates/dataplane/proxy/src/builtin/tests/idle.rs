//! Idle connections of all kinds take no processor time, for longer than any timeout.

use std::sync::mpsc::channel;

use tokio::{
    runtime::{Builder, Handle},
    time::{pause, sleep},
};

use super::{
    datagrams::{bind, receive},
    http::{CHUNKED, GET, get, http2::http2_endpoint, named, post, read_head, streams, upgrade},
    *,
};

/// Maximum number of wake-ups per second: counts are published, and UDP sessions are checked.
const WAKEUPS_MAX: u64 = 20;

/// Starts a proxy and opens connections by `open`, and leaves them alone for longer than the
/// longest timeout.
fn leave_idle<T>(open: impl AsyncFnOnce(ProxyLimits) -> T + Send + 'static) {
    let (wakeups_tx, wakeups_rx) = channel();
    std::thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let limits = ProxyLimits::default();
            let _open = open(limits).await;
            pause();
            let wakeups = || Handle::current().metrics().worker_park_count(0);
            let before = wakeups();
            let idle_time = limits.idle_timeout * 2;
            sleep(idle_time).await;
            let per_second = (wakeups() - before) / idle_time.as_secs();
            wakeups_tx.send(per_second).unwrap();
        });
    });
    // Virtual time stands still while any task is busy.
    let per_second = wakeups_rx.recv_timeout(STEP_TIMEOUT);
    let per_second = per_second.expect("an idle connection keeps its thread busy");
    assert!(per_second <= WAKEUPS_MAX, "{per_second} wake-ups a second");
}

#[test]
fn clients_without_a_whole_request_cause_no_wakeups() {
    leave_idle(async |limits| {
        let rig = Rig::http(limits, &[named("one").await]).await;
        let (silent, begun) = (rig.connect().await, rig.send("GET / HT").await);
        let (mut between, mut resumed) = (rig.connect().await, rig.connect().await);
        get(&mut between, "one").await;
        get(&mut resumed, "one").await;
        send(&mut resumed, "GET / HTTP/1.1\r\nHost").await;
        (rig, [silent, begun, between, resumed])
    });
}

#[test]
fn requests_without_a_response_cause_no_wakeups() {
    leave_idle(async |limits| {
        let (rig, mut peer) = Rig::scripted(limits).await;
        let waiting = (rig.send(GET).await, peer.connection().await);
        let uploading = (rig.send(&post(9, "half")).await, peer.connection().await);
        (rig, waiting, uploading)
    });
}

#[test]
fn quiet_event_stream_causes_no_wakeups() {
    leave_idle(async |limits| {
        let (rig, mut peer) = Rig::scripted(limits).await;
        let (mut client, mut endpoint) = (rig.send(GET).await, peer.request().await);
        send(&mut endpoint, CHUNKED).await;
        read_head(&mut client).await;
        (rig, client, endpoint)
    });
}

#[test]
fn web_socket_causes_no_wakeups() {
    leave_idle(async |limits| {
        let (rig, mut peer) = Rig::scripted(limits).await;
        (upgrade(&rig, &mut peer).await, rig)
    });
}

#[test]
fn http2_client_causes_no_wakeups() {
    for is_http2 in [false, true] {
        leave_idle(async move |limits| {
            let endpoints = [named("one").await, http2_endpoint().await];
            let rig = Rig::http(limits, &[endpoints[usize::from(is_http2)]]).await;
            let mut sender = streams::client(&rig).await;
            assert_eq!(streams::status(streams::call(&mut sender)).await, 200);
            (rig, sender)
        });
    }
}

#[test]
fn tcp_connection_causes_no_wakeups() {
    leave_idle(async |limits| {
        let rig = Rig::tcp(limits, &[echo("A").await]).await;
        let mut client = rig.connect().await;
        ping(&mut client).await;
        (rig, client)
    });
}

#[test]
fn udp_session_causes_no_wakeups() {
    leave_idle(async |limits| {
        let (endpoint, address) = bind().await;
        let rig = Rig::udp(limits, &[address]).await;
        let client = rig.udp_client().await;
        client.send(b"hello").await.unwrap();
        receive(&endpoint).await;
        (rig, client, endpoint)
    });
}
