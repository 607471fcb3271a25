//! Tests with a Docker daemon that exits, hangs, refuses requests or drops connections.

use docker::DockerClient;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixListener,
    time::Instant,
};

use super::*;

const HOLD: Duration = Duration::from_secs(20);
/// Longer than a request's timeout plus the backoff after it.
const LONG: Duration = Duration::from_secs(20);

#[tokio::test]
async fn instances_outlast_an_engine_outage() {
    let mut session = Session::with_web().await;
    session.stop_daemon().await;
    session.source.silence(Duration::from_millis(500)).await;

    *session.daemon.containers.lock().await = vec![container(B, "db", 32769)];
    session.daemon.start_again();
    assert_eq!(session.listing().await, ["listed bbbbbbbbbbbb db [32769]"]);
    session.stream = session.daemon.event_stream().await;
    session.send(&[&event("die", B)]).await;
    session.expect("delete bbbbbbbbbbbb").await;
}

#[tokio::test]
async fn ping_reports_missing_socket_and_error_status() {
    let daemon = FakeDaemon::start(vec![]);
    let resolver = Resolver::default();
    let ping =
        async |endpoint: &DaemonEndpoint| ping_daemon(endpoint, &resolver, EVENT_TIMEOUT).await;
    ping(&daemon.endpoint()).await.unwrap();

    let missing = DaemonEndpoint::Unix(daemon.directory.path().join("none.sock"));
    let error = ping(&missing).await.unwrap_err();
    assert!(
        matches!(&error, DaemonError::Connect(cause) if cause.kind() == std::io::ErrorKind::NotFound)
    );
    assert!(error.to_problem(&missing).remedy.contains("DOCKER_URL"));

    let forbidding = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = forbidding.local_addr().unwrap().port();
    let server = tokio::spawn(async move {
        let (mut stream, _) = forbidding.accept().await.unwrap();
        let mut request = [0; 1024];
        let length = stream.read(&mut request).await.unwrap();
        let body = "{\"message\":\"not for you\"}\n";
        let head = "HTTP/1.1 403 Forbidden\r\nContent-Length: 26";
        let response = format!("{head}\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8_lossy(&request[..length]).into_owned()
    });
    let endpoint = DaemonEndpoint::parse(&format!("tcp://127.0.0.1:{port}")).unwrap();
    let error = ping(&endpoint).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "it answered /_ping with 403 Forbidden: not for you"
    );
    let request = server.await.unwrap();
    let host = format!("host: 127.0.0.1:{port}\r\n");
    assert!(request.contains(&host), "{request}");
}

#[tokio::test]
async fn broken_event_stream_resumes_after_the_last_event() {
    let mut session = Session::start([container(A, "web", 3), container(B, "db", 2)]).await;
    session.daemon.set(0, container(A, "web", 1)).await;
    let started = event_at("start", A, 1_700_000_000_000_000_007);
    let lost = event_at("die", B, 1_700_000_000_000_000_008);
    session.send(&[&started, &lost[..lost.len() / 2]]).await;
    session.expect("apply aaaaaaaaaaaa web [1]").await;
    session.daemon.containers.lock().await.pop();
    session.stream.shutdown().await.unwrap();
    assert_eq!(session.listing().await, ["listed aaaaaaaaaaaa web [1]"]);
    session.stream = session.daemon.event_stream().await;
    let requests = session.daemon.requests.lock().await.clone();
    let resumed = "&since=1700000000.000000008 ";
    assert!(requests.concat().contains(resumed), "{requests:?}");
    // A replayed event of a previous run changes nothing; a newer one does.
    session.daemon.containers.lock().await[0]["Inspected"] = json!({"State":
        {"Running": true, "StartedAt": "2023-11-14T22:13:20.000000500Z"}});
    let old = event_at("die", A, 1_700_000_000_000_000_400);
    let new = event_at("die", A, 1_700_000_000_000_000_600);
    session.send(&[&old]).await;
    session.source.silence(Duration::from_millis(300)).await;
    session.send(&[&new]).await;
    session.expect("delete aaaaaaaaaaaa").await;
}

#[tokio::test(start_paused = true)]
async fn instances_expire_after_the_hold() {
    let web = [container(A, "web", 32768)];
    let mut session = Session::configured(web, |config| config.hold = Some(HOLD)).await;
    session.stop_daemon().await;
    session.source.silence(HOLD - Duration::from_secs(5)).await;
    let docker = session.source.docker_status();
    assert_eq!(docker["state"], "unreachable");
    assert_eq!(docker["instances"], 1);
    assert!(docker["held_until"].is_string(), "{docker}");
    assert_eq!(session.listing().await, [""; 0]);
    session.daemon.start_again();
    assert_eq!(session.listing().await, ["listed aaaaaaaaaaaa web [32768]"]);
    assert_eq!(session.source.docker_status()["state"], "following");
}

#[tokio::test(start_paused = true)]
async fn starting_engine_withdraws_instances_until_it_lists_them() {
    let mut session = Session::with_web().await;
    session.daemon.settings_read(1).await;
    session.stop_daemon().await;
    session.source.silence(LONG).await;
    let socket = session.daemon.open_socket();
    let opened = Instant::now();
    session.expect("delete aaaaaaaaaaaa").await;
    assert!(opened.elapsed() < Duration::from_millis(500));
    session.source.silence(LONG).await;

    // The new daemon exits before it responds, so its containers may still be running.
    drop(socket);
    session.expect("apply aaaaaaaaaaaa web [32768]").await;
    std::fs::remove_file(session.daemon.socket()).unwrap();
    session.source.silence(LONG).await;

    let socket = session.daemon.open_socket();
    session.expect("delete aaaaaaaaaaaa").await;
    session.daemon.set(0, container(A, "web", 32769)).await;
    session.source.silence(Duration::from_secs(25)).await;
    let answered = Instant::now();
    session.daemon.serve_at(socket);
    assert_eq!(session.listing().await, ["listed aaaaaaaaaaaa web [32769]"]);
    assert!(answered.elapsed() < Duration::from_millis(200));
}

#[tokio::test(start_paused = true)]
async fn live_restore_and_podman_keep_instances_at_a_restart() {
    for settings in [("Docker/20.10.24", true), ("Libpod/4.3.1", false)] {
        let mut session = Session::with_web().await;
        session.daemon.settings_read(1).await;
        // The setting takes effect without a restart.
        *session.daemon.settings.lock().await = settings;
        let reload = "{\"Type\":\"daemon\",\"Action\":\"reload\"}\n";
        session.send(&[reload]).await;
        session.daemon.settings_read(2).await;
        session.stop_daemon().await;
        let socket = session.daemon.open_socket();
        session.source.silence(LONG).await;
        session.daemon.serve_at(socket);
        assert_eq!(session.listing().await, ["listed aaaaaaaaaaaa web [32768]"]);
    }
}

#[tokio::test(start_paused = true)]
async fn stopping_containers_end_with_the_engine() {
    let mut session = Session::start([container(A, "web", 32768), container(B, "db", 32769)]).await;
    session.send(&[&kill(15, A)]).await;
    session.expect(WEB_LEAVING).await;
    session.stop_daemon().await;
    session.expect("delete aaaaaaaaaaaa").await;
    session.source.silence(LONG).await;
}

#[tokio::test(start_paused = true)]
async fn idle_engine_is_pinged() {
    let mut session = Session::with_web().await;
    // The daemon still accepts connections, but never responds again.
    session.daemon.task.abort();
    let frozen = session.daemon.directory.path().join("frozen.sock");
    let listener = UnixListener::bind(&frozen).unwrap();
    std::fs::rename(frozen, session.daemon.socket()).unwrap();
    session.source.silence(Duration::from_secs(11)).await;
    let docker = session.source.docker_status();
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
    let endpoint = DaemonEndpoint::Unix(path);
    let started = Instant::now();
    let error = ping_daemon(&endpoint, &Resolver::default(), Duration::from_secs(3)).await;
    assert!(matches!(error, Err(DaemonError::Timeout(_))), "{error:?}");
    assert!(started.elapsed() >= Duration::from_secs(3));
    assert!(started.elapsed() < Duration::from_secs(4));

    // Attempts continue, and no event is sent.
    let mut source = Source::start(endpoint);
    source.silence(30 * LONG).await;
    let docker = source.docker_status();
    assert_eq!(docker["state"], "unreachable");
    let trouble = docker["trouble"].as_str().unwrap();
    assert!(trouble.contains("no answer within 10 s"), "{trouble}");
    assert_eq!(docker["held_until"], Value::Null);
    drop(listener);
}

#[tokio::test(start_paused = true)]
async fn stalled_listing_times_out() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let mut daemon = DockerClient::new(DaemonEndpoint::Unix(path), Resolver::default());
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let head = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n[";
        stream.write_all(head).await.unwrap();
        std::future::pending::<()>().await;
    });
    assert!(matches!(
        daemon.list_containers().await,
        Err(DaemonError::Timeout(_))
    ));
    server.abort();
}

/// Like a bind mount, a file descriptor keeps a deleted file reachable.
#[cfg(target_os = "linux")]
#[tokio::test(start_paused = true)]
async fn hold_does_not_expire_behind_a_stale_mount() {
    use std::os::{fd::AsRawFd, unix::fs::OpenOptionsExt};

    /// Opens a file without reading it, as a socket requires.
    const O_PATH: i32 = 0o10_000_000;

    let mut mount = None;
    let through_mount = |config: &mut DockerConfig| {
        let DaemonEndpoint::Unix(path) = &mut config.endpoint else {
            unreachable!("the fake engine has a Unix socket")
        };
        let mut options = std::fs::OpenOptions::new();
        let socket = options.read(true).custom_flags(O_PATH).open(&path).unwrap();
        *path = format!("/proc/self/fd/{}", mount.insert(socket).as_raw_fd()).into();
        config.hold = Some(HOLD);
    };
    let mut session = Session::configured([container(A, "web", 32768)], through_mount).await;
    session.stop_daemon().await;
    session.daemon.start_again();
    session.source.silence(5 * HOLD).await;
    let docker = session.source.docker_status();
    assert_eq!(docker["state"], "unreachable");
    assert_eq!(docker["instances"], 1);
    assert_eq!(docker["held_until"], Value::Null);
    let trouble = docker["trouble"].as_str().unwrap();
    assert!(trouble.contains("socket is stale"), "{trouble}");
}
