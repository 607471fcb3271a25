//! Test of the built-in data plane without free file descriptors. It has its own file because the
//! limit applies to the whole process.

use std::{fs::File, net::SocketAddr, sync::Arc, time::Duration};

use catalog::ProxyMode;
use proxy::{
    builtin::{self, ListenState},
    plane::DataPlaneRunner,
};
use routes::{Endpoint, Route, Routes, RoutingView};
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

const STEP_TIMEOUT: Duration = Duration::from_secs(20);

#[cfg_attr(
    not(target_os = "linux"),
    ignore = "needs a failed accept() to leave the connection queued"
)]
#[tokio::test]
async fn proxy_without_free_descriptors_waits_and_then_serves() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = server.local_addr().unwrap();
    let free = std::net::TcpListener::bind("127.77.1.1:0")
        .unwrap()
        .local_addr();
    let free = free.unwrap();
    let (_, views_rx) = watch::channel(view(endpoint, free.port()));
    let shutdown = CancellationToken::new();
    let mut options = builtin::BuiltinProxyOptions::default();
    options.limits.status_interval = Duration::from_millis(10);
    let plane = builtin::BuiltinPlane::new(&options, free.ip(), None);
    let mut status_rx = plane.status();
    let plane = DataPlaneRunner::new(views_rx, shutdown.clone()).start_control_loop(plane);
    let plane = tokio::spawn(plane);
    let listening = status_rx.wait_for(|status| {
        let mut ports = status.ports.values();
        ports.any(|port| port.listen == ListenState::Listening)
    });
    drop(timeout(STEP_TIMEOUT, listening).await.unwrap().unwrap());

    let (current, maximum) = (Some(128), Some(128));
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();
    let mut files = Vec::new();
    while let Ok(file) = File::open("/dev/null") {
        files.push(file);
        assert!(files.len() < 1000, "the limit does not hold");
    }
    // Free one descriptor for the client; the proxy finds none.
    files.pop();
    let mut client = TcpStream::connect(free).await.unwrap();
    client.write_all(b"patience").await.unwrap();
    let start = Instant::now();
    let failing = status_rx.wait_for(|status| status.accept_failures >= 5);
    let status = timeout(STEP_TIMEOUT, failing).await.unwrap();
    let failures = status.unwrap().accept_failures;
    let most = start.elapsed().as_millis() / 50 + 2;
    assert!(
        u128::from(failures) <= most,
        "{failures} attempts, more than {most}: it spins"
    );

    files.clear();
    let (mut served, _) = timeout(STEP_TIMEOUT, server.accept())
        .await
        .unwrap()
        .unwrap();
    let received = timeout(STEP_TIMEOUT, served.read_u64()).await.unwrap();
    assert_eq!(&received.unwrap().to_be_bytes(), b"patience");
    drop((client, served));
    shutdown.cancel();
    timeout(STEP_TIMEOUT, plane).await.unwrap().unwrap();
}

fn view(address: SocketAddr, port: u16) -> Arc<RoutingView> {
    let endpoint = Endpoint {
        hostname: "host".into(),
        id: "1".into(),
        address,
        weight: 100,
        is_watched: false,
        tunnel: None,
        address_ownership: None,
    };
    let route = Route {
        service: "web".into(),
        mode: ProxyMode::Tcp,
        endpoints: vec![endpoint],
        ..Route::default()
    };
    let by_port = [(port, Arc::new(route))].into();
    RoutingView::from_routes(Routes {
        by_port,
        ..Routes::default()
    })
}
