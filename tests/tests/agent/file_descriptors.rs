//! Few file descriptors: clients wait, and checks, gossip and the API go on.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use blackbox::{API_PORT, Agent, AgentBuilder, GOSSIP_PORT, Lab, Status, throughout};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

use crate::fixtures::{check::*, plane::*};

const SERVICE_PORT: u16 = 9801;
/// Clients of the proxy, each with a connection that it keeps.
const CLIENTS: usize = 1500;
/// Time for every client to get a response.
const TURNS: Duration = Duration::from_secs(180);
const BODY: &str = "served";

/// Starts an agent that may open so many files, and so may its proxy.
fn limited(lab: &Lab, files: usize) -> Agent {
    let web = target("web", "http", 8301, SERVICE_PORT);
    let web = checked(web, "http://127.0.0.1:8301/health");
    with_file_limit(AgentBuilder::new(lab, 0).services(&[web]), files).start()
}

/// Sends a request that must succeed. Returns whether the connection stays open.
async fn request(stream: &mut TcpStream) -> io::Result<bool> {
    let head = b"GET / HTTP/1.1\r\nHost: web\r\n\r\n";
    stream.write_all(head).await?;
    let mut response = Vec::new();
    while !response.ends_with(BODY.as_bytes()) {
        let is_closed = stream.read_buf(&mut response).await? == 0;
        let is_ok = response
            .iter()
            .zip(b"HTTP/1.1 200")
            .all(|(byte, expected)| byte == expected);
        assert!(is_ok && !is_closed, "{}", response.escape_ascii());
    }
    let response = String::from_utf8_lossy(&response).to_ascii_lowercase();
    Ok(!response.contains("connection: close"))
}

/// Sends one request after the other until all clients have been served.
async fn client(served: Arc<AtomicUsize>) -> io::Result<()> {
    let mut stream = TcpStream::connect(proxied(SERVICE_PORT)).await?;
    let mut is_kept = request(&mut stream).await?;
    served.fetch_add(1, Relaxed);
    while served.load(Relaxed) < CLIENTS {
        if !is_kept {
            drop(stream);
            stream = TcpStream::connect(proxied(SERVICE_PORT)).await?;
        }
        is_kept = request(&mut stream).await?;
    }
    Ok(())
}

#[test]
fn more_clients_than_descriptors_take_turns_without_errors() {
    let lab = Lab::new(&["solo"]);
    let (host, _web) = (lab.host(0), respond(lab.host(0), 8301, BODY));
    let agent = limited(&lab, 1024);
    wait_served(host, SERVICE_PORT, BODY);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    let crowd = async {
        let served = Arc::default();
        let clients = JoinSet::from_iter((0..CLIENTS).map(|_| client(Arc::clone(&served))));
        timeout(TURNS, clients.join_all()).await
    };
    let outcomes = host.within(|| runtime.block_on(crowd));
    for outcome in outcomes.expect("all clients are served") {
        outcome.unwrap();
    }
    let warnings = agent.count_log_lines("connections of the proxy are in use");
    assert!((1..5).contains(&warnings), "{warnings} warnings");
    assert_eq!(agent.count_log_lines("only 1024 files may be open"), 1);
}

#[test]
fn api_and_gossip_clients_leave_descriptors_for_checks() {
    let lab = Lab::new(&["limited", "peer"]);
    let (host, web) = (lab.host(0), respond(lab.host(0), 8301, BODY));
    let (agent, peer) = (limited(&lab, 128), AgentBuilder::new(&lab, 1).start());
    let is_healthy = || peer.expect_instances("web", &[("limited", Status::Alive)]);
    wait("the peer has the service", is_healthy);
    let lines = agent.log().lines().count();
    // Connections beyond the limits wait in the listen queue or are closed. A full queue takes no more.
    let flood = |port: u16| {
        let attempts = (0..200).map(|_| lab.host(1).connect((host.address, port).into()));
        Vec::from_iter(attempts.map_while(Result::ok))
    };
    let connections = [API_PORT, GOSSIP_PORT].map(flood);
    assert!(connections.iter().flatten().count() > 128);
    let checks = web.request_times("/health").len();
    throughout("the service is healthy", Duration::from_secs(8), is_healthy);
    assert!(
        web.request_times("/health").len() > checks,
        "checks have stopped"
    );
    peer.expect_members(&["limited", "peer"]).unwrap();
    assert!(agent.log().lines().count() < lines + 10);
    drop(connections);
    wait_ready(&agent);
}
