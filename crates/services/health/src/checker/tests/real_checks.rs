//! Tests of the health checker with real sockets and commands.

use sys::subprocess::test_observer::{SpawnedProcessExitProbe, wait_for_exit};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::*;

/// Answers requests with `statuses` in order, the last one repeatedly.
async fn serve(statuses: &'static [&'static str]) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for turn in 0..usize::MAX {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let status = statuses[turn.min(statuses.len() - 1)];
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    address
}

#[tokio::test]
async fn http_check_follows_the_response_status() {
    let mut checker = real(Duration::from_millis(10));
    let address = serve(&["204 Fine", "200 OK", "503 Busy", "404 Lost", "200 OK"]).await;
    let url = format!("http://:{}/", address.port());
    checker.discover(&instance("a", "HttpGet", &url)).await;
    for status in ["Alive", "Unhealthy", "Alive"] {
        assert_eq!(checker.update().await, format!("a {status} checked 32768"));
    }
}

#[tokio::test(start_paused = true)]
async fn constant_checks_are_decided_at_once() {
    let mut checker = real(INTERVAL);
    let start = Instant::now();
    for (id, kind, status) in [
        ("a", "AlwaysSuccessful", "Alive"),
        ("b", "HttpGet", "Unhealthy"),
    ] {
        checker.discover(&instance(id, kind, "")).await;
        let checked = format!("{id} {status} checked 32768");
        assert_eq!(checker.update().await, checked);
    }
    assert_eq!(Instant::now(), start);
}

#[tokio::test]
async fn docker_check_follows_engine_events() {
    let mut checker = real(INTERVAL);
    checker.discover(&docker(None)).await;
    for (healthy, status, before) in [
        (true, "Alive", "Unknown unchecked"),
        (false, "Unhealthy", "Alive checked"),
        (true, "Alive", "Unhealthy checked"),
    ] {
        checker.apply(&docker(Some(healthy))).await;
        // The old status stays until the new result has been processed.
        assert_eq!(checker.update().await, format!("a {before} 32768"));
        assert_eq!(checker.update().await, format!("a {status} checked 32768"));
        let check = checker.status_json();
        assert_eq!(check["last"]["output"], "check output");
        assert_eq!([&check["interval_ms"], &check["in_a_row"]], [0, 1]);
    }
    // After a restart, Docker's health check has no result yet.
    checker.apply(&docker(None)).await;
    assert_eq!(checker.update().await, "a Alive checked 32768");
}

#[tokio::test]
async fn tcp_check_follows_the_listener() {
    let mut checker = real(Duration::from_millis(10));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let tcp = instance("a", "Tcp", &address.to_string());
    checker.discover(&tcp).await;
    assert_eq!(checker.update().await, "a Alive checked 32768");
    assert_eq!(
        checker.status_json()["last"]["summary"],
        "accepts connections"
    );
    drop(listener);
    assert_eq!(checker.update().await, "a Unhealthy checked 32768");
    let summary = checker.status_json()["last"]["summary"].to_string();
    assert!(
        summary.contains(&format!("cannot connect to {address} (Connection refused)")),
        "{summary}"
    );
}

#[tokio::test]
async fn command_is_killed_when_its_instance_is_removed() {
    let mut checker = real(INTERVAL);
    let witness = SpawnedProcessExitProbe::new();
    let external = instance("a", "External", &witness.sleeping_grandchild_command());
    checker.discover(&external).await;
    let (_, fifo, _witness) = witness.wait_for_process_start().await;
    checker
        .send(SourceEvent::Delete { id: "a".to_owned() })
        .await;
    assert_eq!(checker.update().await, "a gone");
    wait_for_exit(fifo).await;
}

#[tokio::test]
async fn command_is_killed_at_shutdown() {
    let checker = real(INTERVAL);
    let witness = SpawnedProcessExitProbe::new();
    let external = instance("a", "External", &witness.sleeping_grandchild_command());
    checker.apply(&external).await;
    let (_, fifo, _witness) = witness.wait_for_process_start().await;
    checker.shutdown.cancel();
    let ended = timeout(Duration::from_secs(30), checker.checker).await;
    ended.unwrap().unwrap();
    wait_for_exit(fifo).await;
}
