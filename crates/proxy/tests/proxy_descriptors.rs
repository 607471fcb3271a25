//! Test of the built-in data plane without free file descriptors. It has its own file because the limit
//! applies to the whole process.

use std::{fs::File, net::SocketAddr, sync::Arc, time::Duration};

use catalog::ProxyMode;
use proxy::{
    builtin::{self, Limits, ListenState},
    plane::Planes,
};
use routes::{Endpoint, Route, Routes, View};
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

const PATIENCE: Duration = Duration::from_secs(20);

#[tokio::test]
async fn proxy_without_free_descriptors_waits_and_then_serves() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = server.local_addr().unwrap();
    let free = TcpListener::bind("127.77.1.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let (views_rx, _views_tx) = routes_to(endpoint, free.port());
    let limits = Limits {
        status_interval: Duration::from_millis(10),
        ..Limits::default()
    };
    let shutdown = CancellationToken::new();
    let options = builtin::Options {
        limits,
        ..builtin::Options::default()
    };
    let plane = builtin::BuiltinPlane::new(&options, free.ip(), None);
    let mut status_rx = plane.status();
    let plane = Planes::new(views_rx, shutdown.clone()).drive(plane);
    let plane = tokio::spawn(plane);
    let listening = status_rx.wait_for(|it| {
        it.ports
            .get(&free.port())
            .is_some_and(|it| it.listen == ListenState::Listening)
    });
    drop(timeout(PATIENCE, listening).await.unwrap().unwrap());

    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(128),
            maximum: Some(128),
        },
    )
    .unwrap();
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
    let seen = timeout(PATIENCE, status_rx.wait_for(|it| it.accept_failures >= 5))
        .await
        .unwrap();
    let failures = seen.unwrap().accept_failures;
    let most = start.elapsed().as_millis() / 50 + 2;
    assert!(
        u128::from(failures) <= most,
        "{failures} attempts, more than {most}: it spins"
    );

    files.clear();
    let (mut served, _) = timeout(PATIENCE, server.accept()).await.unwrap().unwrap();
    let mut got = [0; 8];
    timeout(PATIENCE, served.read_exact(&mut got))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(&got, b"patience");
    drop((client, served));
    shutdown.cancel();
    timeout(PATIENCE, plane).await.unwrap().unwrap();
}

fn routes_to(
    address: SocketAddr,
    port: u16,
) -> (watch::Receiver<Arc<View>>, watch::Sender<Arc<View>>) {
    let endpoint = Endpoint {
        hostname: "host".into(),
        id: "1".into(),
        address,
        weight: 100,
        tunnel: None,
    };
    let route = Route {
        service: "web".into(),
        mode: ProxyMode::Tcp,
        endpoints: vec![endpoint],
        ..Route::default()
    };
    let by_port = [(port, Arc::new(route))].into();
    let (views_tx, views_rx) = watch::channel(View::of_routes(Routes {
        by_port,
        ..Routes::default()
    }));
    (views_rx, views_tx)
}
