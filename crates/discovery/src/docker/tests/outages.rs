//! Engines that end, hang, refuse or break off.

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixListener,
    time::{Instant, timeout},
};

use super::{super::client::DockerClient, *};

#[tokio::test]
async fn instances_outlast_an_engine_outage() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let stream = engine.event_stream().await;
    engine.stop().await;
    drop(stream);
    let silence = timeout(Duration::from_millis(500), source.events_rx.recv()).await;
    assert!(silence.is_err(), "{silence:?}");

    *engine.containers.lock().await = vec![container(B, "db", 32769)];
    engine.start_again();
    assert_eq!(source.listing().await, ["listed bbbbbbbbbbbb db [32769]"]);
    let mut stream = engine.event_stream().await;
    send(&mut stream, &[&event("die", B)]).await;
    assert_eq!(source.next().await, "delete bbbbbbbbbbbb");
}

#[tokio::test]
async fn ping_reports_missing_socket_and_error_status() {
    let engine = FakeEngine::start(vec![]);
    let resolver = Resolver::default();
    ping_engine(&engine.endpoint(), &resolver, PATIENCE)
        .await
        .unwrap();

    let missing = Endpoint::Unix(engine.directory.path().join("none.sock"));
    let error = ping_engine(&missing, &resolver, PATIENCE)
        .await
        .unwrap_err();
    assert!(
        matches!(&error, EngineError::Connect(it) if it.kind() == std::io::ErrorKind::NotFound)
    );
    assert!(error.problem(&missing).remedy.contains("DOCKER_URL"));

    let forbidding = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = forbidding.local_addr().unwrap().port();
    let answer = tokio::spawn(async move {
        let (mut stream, _) = forbidding.accept().await.unwrap();
        let mut request = [0; 1024];
        let length = stream.read(&mut request).await.unwrap();
        let body = "{\"message\":\"not for you\"}\n";
        let head = format!(
            "HTTP/1.1 403 Forbidden\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream
            .write_all(format!("{head}{body}").as_bytes())
            .await
            .unwrap();
        String::from_utf8_lossy(&request[..length]).into_owned()
    });
    let endpoint = Endpoint::Tcp {
        host: "127.0.0.1".into(),
        port,
        encryption: Encryption::None,
    };
    let error = ping_engine(&endpoint, &resolver, PATIENCE)
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "it answered /_ping with 403 Forbidden: not for you"
    );
    let request = answer.await.unwrap();
    assert!(
        request.contains(&format!("host: 127.0.0.1:{port}\r\n")),
        "{request}"
    );
}

#[tokio::test]
async fn broken_event_stream_resumes_after_the_last_event() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 3), container(B, "db", 2)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    engine.containers.lock().await[0] = container(A, "web", 1);
    let started = event_at("start", A, 1_700_000_000_000_000_007);
    let lost = event_at("die", B, 1_700_000_000_000_000_008);
    send(&mut stream, &[&started, &lost[..lost.len() / 2]]).await;
    assert_eq!(source.next().await, "apply aaaaaaaaaaaa web [1]");
    engine.containers.lock().await.pop();
    drop(stream);
    assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [1]"]);
    let mut stream = engine.event_stream().await;
    let requests = engine.requests.lock().await.clone();
    let resumed = "&since=1700000000.000000008 ";
    assert!(
        requests.iter().any(|it| it.contains(resumed)),
        "{requests:?}"
    );
    // A replayed event of a previous run changes nothing; a newer one does.
    engine.containers.lock().await[0]["Inspected"] = json!({"State":
        {"Running": true, "StartedAt": "2023-11-14T22:13:20.000000500Z"}});
    let old = event_at("die", A, 1_700_000_000_000_000_400);
    let new = event_at("die", A, 1_700_000_000_000_000_600);
    send(&mut stream, &[&old]).await;
    source.silence(Duration::from_millis(300)).await;
    send(&mut stream, &[&new]).await;
    assert_eq!(source.next().await, "delete aaaaaaaaaaaa");
}

#[tokio::test(start_paused = true)]
async fn instances_expire_after_the_hold() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::with(DockerConfig {
        hold: Some(Duration::from_secs(120)),
        ..config(engine.endpoint())
    });
    source.listing().await;
    drop(engine.event_stream().await);
    engine.stop().await;
    source.silence(Duration::from_secs(110)).await;
    let docker = source.shown()["sources"]["docker"].clone();
    assert_eq!(
        (&docker["state"], &docker["instances"]),
        (&json!("unreachable"), &json!(1))
    );
    assert!(docker["held_until"].is_string(), "{docker}");
    assert_eq!(source.listing().await, [""; 0]);
    engine.start_again();
    assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [32768]"]);
    assert_eq!(source.shown()["sources"]["docker"]["state"], "following");
}

#[tokio::test(start_paused = true)]
async fn starting_engine_withdraws_instances_until_it_lists_them() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    engine.settings_read(1).await;
    drop(engine.event_stream().await);
    engine.stop().await;
    source.silence(Duration::from_secs(60)).await;
    let socket = engine.open_socket();
    let opened = Instant::now();
    assert_eq!(source.next().await, "delete aaaaaaaaaaaa");
    assert!(opened.elapsed() < Duration::from_millis(500));
    source.silence(Duration::from_secs(60)).await;

    // It ends before it answers, so its containers may have gone on.
    drop(socket);
    assert_eq!(source.next().await, "apply aaaaaaaaaaaa web [32768]");
    std::fs::remove_file(engine.directory.path().join("docker.sock")).unwrap();
    source.silence(Duration::from_secs(60)).await;

    let socket = engine.open_socket();
    assert_eq!(source.next().await, "delete aaaaaaaaaaaa");
    engine.containers.lock().await[0] = container(A, "web", 32769);
    source.silence(Duration::from_secs(25)).await;
    let answered = Instant::now();
    engine.serve_at(socket);
    assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [32769]"]);
    assert!(answered.elapsed() < Duration::from_millis(200));
}

#[tokio::test(start_paused = true)]
async fn live_restore_and_podman_keep_instances_at_a_restart() {
    for settings in [("Docker/20.10.24", true), ("Libpod/4.3.1", false)] {
        let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
        let mut source = Source::start(engine.endpoint());
        source.listing().await;
        engine.settings_read(1).await;
        let mut stream = engine.event_stream().await;
        // The setting takes effect without a restart.
        *engine.settings.lock().await = settings;
        send(
            &mut stream,
            &["{\"Type\":\"daemon\",\"Action\":\"reload\"}\n"],
        )
        .await;
        engine.settings_read(2).await;
        drop(stream);
        engine.stop().await;
        let socket = engine.open_socket();
        source.silence(Duration::from_secs(60)).await;
        engine.serve_at(socket);
        assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [32768]"]);
    }
}

#[tokio::test(start_paused = true)]
async fn stopping_containers_end_with_the_engine() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768), container(B, "db", 32769)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    send(&mut stream, &[&kill(15, A)]).await;
    let leaving = "apply aaaaaaaaaaaa web [32768] leaving";
    assert_eq!(source.next().await, leaving);
    engine.stop().await;
    drop(stream);
    assert_eq!(source.next().await, "delete aaaaaaaaaaaa");
    source.silence(Duration::from_secs(60)).await;
}

#[tokio::test(start_paused = true)]
async fn idle_engine_is_pinged() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let _stream = engine.event_stream().await;
    // The engine still accepts connections, and never answers again: the task hangs before its next
    // request.
    let containers = Arc::clone(&engine.containers);
    let _frozen = containers.lock().await;
    engine.task.abort();
    let listener = UnixListener::bind(engine.directory.path().join("frozen.sock")).unwrap();
    let (frozen, socket) = ("frozen.sock", "docker.sock");
    std::fs::rename(
        engine.directory.path().join(frozen),
        engine.directory.path().join(socket),
    )
    .unwrap();
    source.silence(Duration::from_secs(11)).await;
    let docker = source.shown()["sources"]["docker"].clone();
    assert_eq!(docker["state"], "unreachable", "{docker}");
    assert_eq!(docker["instances"], 1);
    drop(listener);
}

/// Time is paused: the clock jumps to the next deadline whenever nothing else can happen.
#[tokio::test(start_paused = true)]
async fn silent_engine_times_out() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let endpoint = Endpoint::Unix(path);
    let started = Instant::now();
    let error = ping_engine(&endpoint, &Resolver::default(), Duration::from_secs(3)).await;
    assert!(matches!(error, Err(EngineError::Timeout(_))), "{error:?}");
    assert!(started.elapsed() >= Duration::from_secs(3));
    assert!(started.elapsed() < Duration::from_secs(4));

    // For an hour, attempts continue and no event is sent.
    let mut source = Source::start(endpoint);
    let hour = timeout(Duration::from_secs(3600), source.events_rx.recv()).await;
    assert!(hour.is_err(), "it said something: {hour:?}");
    let docker = source.shown()["sources"]["docker"].clone();
    assert_eq!(docker["state"], "unreachable");
    assert!(
        docker["trouble"]
            .as_str()
            .unwrap()
            .contains("no answer within 10 s"),
        "{docker}"
    );
    assert_eq!(docker["held_until"], Value::Null);
    drop(listener);
}

#[tokio::test(start_paused = true)]
async fn stalled_listing_times_out() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let mut engine = DockerClient::new(Endpoint::Unix(path), Resolver::default());
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let head = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n[";
        stream.write_all(head).await.unwrap();
        std::future::pending::<()>().await;
    });
    assert!(matches!(engine.list().await, Err(EngineError::Timeout(_))));
    server.abort();
}

/// A file descriptor leads to a deleted file as a mount does.
#[cfg(target_os = "linux")]
#[tokio::test(start_paused = true)]
async fn hold_does_not_expire_behind_a_stale_mount() {
    use std::os::{fd::AsRawFd, unix::fs::OpenOptionsExt};

    /// Opens a file without reading it, as a socket requires.
    const O_PATH: i32 = 0o10_000_000;

    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let socket = std::fs::OpenOptions::new()
        .read(true)
        .custom_flags(O_PATH)
        .open(engine.directory.path().join("docker.sock"))
        .unwrap();
    let mount = format!("/proc/self/fd/{}", socket.as_raw_fd());
    let mut source = Source::with(DockerConfig {
        hold: Some(Duration::from_secs(120)),
        ..config(Endpoint::Unix(mount.into()))
    });
    source.listing().await;
    drop(engine.event_stream().await);
    engine.stop().await;
    engine.start_again();
    source.silence(Duration::from_secs(3600)).await;
    let docker = source.shown()["sources"]["docker"].clone();
    assert_eq!(
        (
            &docker["state"],
            &docker["instances"],
            &docker["held_until"]
        ),
        (&json!("unreachable"), &json!(1), &Value::Null)
    );
    let trouble = docker["trouble"].as_str().unwrap();
    assert!(trouble.contains("socket is stale"), "{trouble}");
}
