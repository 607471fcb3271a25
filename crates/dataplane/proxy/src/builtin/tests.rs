//! Tests with real sockets on loopback addresses. Each test binds an address of its own, so that
//! ports chosen by one cannot be taken by another.

mod calls;
mod datagrams;
mod http;
mod idle;
mod sick_endpoints;
#[cfg(target_os = "linux")]
mod stand_ins;
mod tunnels;
#[cfg(target_os = "linux")]
mod unconfirmed_ports;

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use catalog::{Protocol, ProxyMode};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{oneshot, watch},
    task::{JoinHandle, JoinSet},
};
use tokio_util::sync::CancellationToken;

use routes::{Route, Routes, RoutingView};

use super::{proxy_state::ProxyState, served_port::ServedPort, *};
use crate::{
    is_own_listener,
    plane::DataPlaneRunner,
    test_data::{STEP_TIMEOUT, assert_contains, eventually, route, within_timeout},
};

/// Like [`within_timeout`], for a step that must not fail.
async fn succeed<T, E: std::fmt::Debug>(what: &str, step: impl Future<Output = Result<T, E>>) -> T {
    within_timeout(what, step).await.expect(what)
}

/// Limits with a short status interval, so that tests do not wait for counts.
fn quick() -> ProxyLimits {
    ProxyLimits {
        status_interval: Duration::from_millis(10),
        ..ProxyLimits::default()
    }
}

/// Returns a free port at a loopback address that no other test uses.
fn free_address() -> SocketAddr {
    /// 127.96.0.0/11, in blocks of 256 addresses.
    const NETWORK: Ipv4Addr = Ipv4Addr::new(127, 96, 0, 0);
    const BLOCKS: u32 = 1 << 13;
    static NEXT: AtomicU16 = AtomicU16::new(1);
    if !cfg!(target_os = "linux") {
        // Only Linux can bind all of 127.0.0.0/8, so tests share one address elsewhere.
        return free_port(Ipv4Addr::LOCALHOST.into());
    }
    // nextest runs each test in its own process, so the counter alone would give all of them the
    // same address.
    let block = std::process::id() % BLOCKS;
    let offset = block * 256 + u32::from(NEXT.fetch_add(1, Relaxed));
    free_port(Ipv4Addr::from_bits(NETWORK.to_bits() + offset).into())
}

fn free_port(ip: IpAddr) -> SocketAddr {
    let listener = std::net::TcpListener::bind((ip, 0));
    listener.unwrap().local_addr().unwrap()
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Running data plane with one service, and its control channels.
struct Rig {
    /// Bind address and service port.
    address: SocketAddr,
    mode: ProxyMode,
    views_tx: watch::Sender<Arc<RoutingView>>,
    status_rx: watch::Receiver<Arc<BuiltinProxyStatus>>,
    shutdown: CancellationToken,
    plane: JoinHandle<()>,
    acceptor: TunnelAcceptor,
}

impl Rig {
    /// Starts a plane without routes.
    fn new(limits: ProxyLimits) -> Self {
        let options = BuiltinProxyOptions {
            limits,
            ..BuiltinProxyOptions::default()
        };
        Self::at(free_address(), &options, None)
    }

    fn at(
        address: SocketAddr,
        options: &BuiltinProxyOptions,
        handover: Option<ListenerHandover>,
    ) -> Self {
        let (views_tx, views_rx) = watch::channel(RoutingView::from_routes(Routes::default()));
        let plane = BuiltinPlane::new(options, address.ip(), handover);
        let (status_rx, shutdown) = (plane.status(), CancellationToken::new());
        let acceptor = plane.tunnel_acceptor();
        let plane = tokio::spawn(
            DataPlaneRunner::new(views_rx, shutdown.clone()).start_control_loop(plane),
        );
        Self {
            address,
            mode: ProxyMode::Tcp,
            views_tx,
            status_rx,
            shutdown,
            plane,
            acceptor,
        }
    }

    /// Opens the service port in this mode.
    async fn open(mut self, mode: ProxyMode, endpoints: &[SocketAddr]) -> Self {
        self.mode = mode;
        self.route(endpoints).await;
        self.listening().await;
        self
    }

    async fn tcp(limits: ProxyLimits, endpoints: &[SocketAddr]) -> Self {
        Self::new(limits).open(ProxyMode::Tcp, endpoints).await
    }

    /// Changes the routes, and waits until they are served.
    async fn change(&mut self, change: impl FnOnce(&mut Routes)) {
        let mut routes = Routes::clone(&self.views_tx.borrow().routes);
        change(&mut routes);
        routes.number += 1;
        let number = routes.number;
        self.views_tx.send_replace(RoutingView::from_routes(routes));
        let is_served =
            |status: &Arc<BuiltinProxyStatus>| status.report().served.unwrap().routes == number;
        succeed("the routes", self.status_rx.wait_for(is_served)).await;
    }

    async fn route(&mut self, endpoints: &[SocketAddr]) {
        let entry = (
            self.address.port(),
            route("web", self.mode, endpoints).into(),
        );
        self.change(|routes| routes.by_port.extend([entry])).await;
    }

    async fn unroute(&mut self) {
        self.change(|routes| routes.by_port = [].into()).await;
    }

    async fn until(
        &mut self,
        what: &str,
        holds: impl Fn(&BuiltinProxyStatus) -> bool,
    ) -> Arc<BuiltinProxyStatus> {
        let status = self.status_rx.wait_for(|status| holds(status));
        succeed(what, status).await.clone()
    }

    /// Waits for a status of the service port, in either protocol.
    async fn port(&mut self, holds: impl Fn(&PortStatus) -> bool) -> PortStatus {
        let number = self.address.port();
        let port = |status: &BuiltinProxyStatus| {
            let port = status
                .ports
                .get(&number)
                .or_else(|| status.udp.get(&number));
            port.filter(|port| holds(port))
                .map(|port| PortStatus::clone(port))
        };
        let status = self.until("the status of the port", |status| port(status).is_some());
        port(&*status.await).unwrap()
    }

    async fn listening(&mut self) {
        self.port(|port| port.listen == ListenState::Listening)
            .await;
    }

    /// Waits until the listener is closed.
    async fn closed(&mut self) {
        self.until("no port", |status| status.ports.is_empty())
            .await;
        let refused = TcpStream::connect(self.address).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    }

    async fn stop(&mut self) {
        self.shutdown.cancel();
        succeed("the end of the plane", &mut self.plane).await;
    }

    async fn connect(&self) -> TcpStream {
        succeed("a connection", TcpStream::connect(self.address)).await
    }

    /// Opens a connection and sends `text`.
    async fn send(&self, text: &str) -> TcpStream {
        let mut client = self.connect().await;
        send(&mut client, text).await;
        client
    }

    /// Sends `text` on a new connection, closes the write half, and reads until the end.
    async fn exchange(&self, text: &str) -> String {
        finish(&mut self.send(text).await).await
    }
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), text: &str) {
    stream.write_all(text.as_bytes()).await.unwrap();
}

/// Reads until `end` has arrived.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut bytes = Vec::with_capacity(4096);
    loop {
        let count = succeed(end, stream.read_buf(&mut bytes)).await;
        let text = String::from_utf8_lossy(&bytes);
        assert!(count > 0, "the stream ended before {end:?}: {text}");
        if text.contains(end) {
            return text.into_owned();
        }
    }
}

/// Sends `text`, and waits until it arrives.
async fn pass(from: &mut TcpStream, to: &mut TcpStream, text: &str) -> String {
    send(from, text).await;
    read_until(to, text).await
}

/// Checks that these bytes arrive unchanged, however many they are.
async fn pass_exactly(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    let passing = async { tokio::try_join!(from.write_all(bytes), to.read_exact(&mut received)) };
    succeed("the data", passing).await;
    assert!(received == bytes);
}

/// Reads until the end of the stream, and returns the error if it is not an orderly one.
async fn read_to_end(stream: &mut TcpStream) -> (Vec<u8>, Result<(), ErrorKind>) {
    let mut bytes = Vec::new();
    let end = within_timeout("the end", stream.read_to_end(&mut bytes)).await;
    (bytes, end.map(drop).map_err(|error| error.kind()))
}

/// Result of [`read_to_end`] for a connection that is reset without further data.
const RESET: (Vec<u8>, Result<(), ErrorKind>) = (Vec::new(), Err(ErrorKind::ConnectionReset));

/// Reads until the orderly end of the stream.
async fn rest(stream: &mut TcpStream) -> String {
    let (bytes, end) = read_to_end(stream).await;
    let text = String::from_utf8(bytes).unwrap();
    assert_eq!(end, Ok(()), "after {text:?}");
    text
}

/// Closes the write half, and reads the rest.
async fn finish(stream: &mut TcpStream) -> String {
    stream.shutdown().await.unwrap();
    rest(stream).await
}

/// Checks that the other side echoes.
async fn ping(stream: &mut TcpStream) {
    send(stream, "ping").await;
    assert_eq!(read_until(stream, "ping").await, "ping");
}

/// Bytes with a prime period, so that a lost or repeated block is noticed.
fn pattern(length: usize) -> Vec<u8> {
    let mut bytes = Vec::from_iter(0..251).repeat(length.div_ceil(251));
    bytes.truncate(length);
    bytes
}

/// Sends `bytes` and closes the write half, while it reads until the end.
async fn transfer(mut stream: TcpStream, bytes: &[u8]) -> Vec<u8> {
    let ((mut from, mut to), mut received) = (stream.split(), Vec::new());
    let sending = async { to.write_all(bytes).await.and(to.shutdown().await) };
    tokio::try_join!(sending, from.read_to_end(&mut received)).unwrap();
    received
}

/// Endpoint that serves each connection in a task of its own.
async fn serve<F>(connection: impl Fn(TcpStream) -> F + Send + 'static) -> SocketAddr
where
    F: Future<Output: Send> + Send + 'static,
{
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(connection(stream));
        }
    });
    address
}

/// Endpoint that echoes until the client closes its half, and only then sends its name and closes,
/// too.
async fn echo(name: &'static str) -> SocketAddr {
    let connection = move |mut stream: TcpStream| async move {
        let (mut reading, mut writing) = stream.split();
        tokio::io::copy(&mut reading, &mut writing).await?;
        writing.write_all(name.as_bytes()).await?;
        writing.shutdown().await
    };
    serve(connection).await
}

/// Address without a listener, which no other process can open: the port stays bound while the
/// guard lives, and nothing else here uses the address.
fn dead_endpoint() -> (SocketAddr, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    if !cfg!(target_os = "linux") {
        // macOS drops SYNs to a bound port instead of refusing them, so the port stays unbound.
        return (free_address(), socket);
    }
    socket.bind((free_address().ip(), 0).into()).unwrap();
    (socket.local_addr().unwrap(), socket)
}

/// Returns one counter for each endpoint of a port.
fn per_endpoint(port: &PortStatus, figure: impl Fn(&EndpointStatus) -> u64) -> Vec<u64> {
    port.endpoints.iter().map(figure).collect()
}

/// Both ends of a connection through a proxy in tcp mode.
async fn connected() -> (Rig, TcpStream, TcpStream) {
    let (listener, address) = listen().await;
    let rig = Rig::tcp(quick(), &[address]).await;
    let client = rig.connect().await;
    let (server, _) = succeed("the connection", listener.accept()).await;
    (rig, client, server)
}

#[tokio::test]
async fn consecutive_connections_alternate_between_endpoints() {
    let mut rig = Rig::tcp(quick(), &[echo("A").await, echo("B").await]).await;
    let mut previous = String::new();
    for _ in 0..10 {
        let response = rig.exchange("hello").await;
        assert_ne!(response, previous);
        previous = response;
    }
    let all_ended = |port: &PortStatus| (port.connections_total, port.connections_open) == (10, 0);
    let port = rig.port(all_ended).await;
    assert_eq!((port.to_endpoints_bytes, port.to_clients_bytes), (50, 60));
    assert_eq!(
        per_endpoint(&port, |endpoint| endpoint.connections_total),
        [5, 5]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_connections_are_balanced_and_lose_no_byte() {
    let mut rig = Rig::tcp(quick(), &[echo("A").await, echo("B").await]).await;
    let mut clients = Vec::new();
    for _ in 0..200 {
        clients.push(rig.connect().await);
    }
    let totals = |port: &PortStatus| per_endpoint(port, |endpoint| endpoint.connections_total);
    let port = rig.port(|port| totals(port) == [100, 100]).await;
    let open = per_endpoint(&port, |endpoint| endpoint.connections_open);
    assert_eq!(open, [100, 100]);
    rig.until("200", |status| status.connections_open == 200)
        .await;

    let mut transfers = JoinSet::new();
    for (number, client) in clients.into_iter().enumerate() {
        transfers.spawn(async move {
            let sent = &pattern(number + 200_000)[number..];
            let received = transfer(client, sent).await;
            assert!(received[..received.len() - 1] == *sent, "{number}");
        });
    }
    within_timeout("all transfers", transfers.join_all()).await;
    let port = rig.port(|port| port.connections_open == 0).await;
    assert_eq!(port.to_endpoints_bytes, 40_000_000);
    assert_eq!(
        per_endpoint(&port, |endpoint| endpoint.sent_bytes),
        [20_000_000; 2]
    );
    let received = per_endpoint(&port, |endpoint| endpoint.received_bytes);
    assert_eq!(received, [20_000_100; 2]);
}

#[tokio::test]
async fn unreachable_endpoint_is_skipped_and_avoided() {
    let (dead, _guard) = dead_endpoint();
    let mut rig = Rig::tcp(quick(), &[echo("A").await, dead]).await;
    for _ in 0..4 {
        assert_eq!(rig.exchange("hello").await, "helloA");
    }
    let port = rig.port(|port| port.to_clients_bytes == 24).await;
    assert!((1..4).contains(&port.connect_failures), "{port:?}");
    assert_eq!(port.connections_unserved, 0);
    let failures = per_endpoint(&port, |endpoint| endpoint.connect_failures);
    assert_eq!(failures, [0, port.connect_failures]);
    assert!(port.endpoints[1].ejections >= 1, "{port:?}");
}

#[tokio::test]
async fn client_is_reset_when_no_endpoint_answers() {
    let ((one, socket), (two, _guard)) = (dead_endpoint(), dead_endpoint());
    let mut rig = Rig::tcp(quick(), &[one, two]).await;
    assert_eq!(read_to_end(&mut rig.connect().await).await, RESET);
    let port = rig.port(|port| port.connections_unserved == 1).await;
    assert_eq!(port.connect_failures, 2, "each endpoint was tried once");

    #[cfg(not(target_os = "linux"))]
    socket.bind(one).unwrap();
    // There is no other endpoint, so the ejected one gets connections as soon as it is back.
    let returned = socket.listen(1).unwrap();
    let _client = rig.connect().await;
    succeed("the connection at the endpoint", returned.accept()).await;
}

#[tokio::test]
async fn long_connection_outlives_its_endpoint_and_its_route() {
    let (old, new) = (echo("old").await, echo("new").await);
    let mut rig = Rig::tcp(quick(), &[old]).await;
    let mut long = rig.connect().await;
    ping(&mut long).await;

    rig.route(&[new]).await;
    assert_eq!(rig.exchange("hello").await, "hellonew");
    ping(&mut long).await;

    rig.unroute().await;
    rig.closed().await;
    ping(&mut long).await;

    // The port can be opened again at once, although a connection of its former listener lasts.
    rig.route(&[new]).await;
    assert_eq!(rig.exchange("hello").await, "hellonew");
    ping(&mut long).await;
    assert_eq!(finish(&mut long).await, "old");
}

#[tokio::test]
async fn listen_queue_is_served_when_the_port_closes() {
    let mut rig = Rig::tcp(quick(), &[echo("A").await]).await;
    // The runtime has one thread, so the proxy learns of the connections and of the route together.
    let clients = [(); 3].map(|()| std::net::TcpStream::connect(rig.address).unwrap());
    rig.unroute().await;
    for client in clients {
        client.set_nonblocking(true).unwrap();
        ping(&mut TcpStream::from_std(client).unwrap()).await;
    }
}

#[tokio::test]
async fn each_side_can_close_its_half_alone() {
    let (_rig, mut client, mut server) = connected().await;
    send(&mut server, "bye").await;
    server.shutdown().await.unwrap();
    assert_eq!(rest(&mut client).await, "bye");
    send(&mut client, "still here").await;
    client.shutdown().await.unwrap();
    assert_eq!(rest(&mut server).await, "still here");
}

#[tokio::test]
async fn broken_connection_does_not_look_complete() {
    let (_rig, mut client, mut server) = connected().await;
    pass(&mut server, &mut client, "half of").await;
    tcp::connection::close_with_reset(server);
    assert_eq!(read_to_end(&mut client).await, RESET);
}

#[tokio::test]
async fn port_in_use_is_reported_and_served_once_it_is_free() {
    let mut rig = Rig::tcp(quick(), &[echo("A").await]).await;
    let squatter = TcpListener::bind((rig.address.ip(), 0)).await.unwrap();
    let (other, address) = (rig.address, squatter.local_addr().unwrap());
    rig.address = address;
    rig.route(&[echo("B").await]).await;
    let failed = ListenState::Failed(ListenError::InUse { address });
    rig.port(|port| port.listen == failed).await;
    ping(&mut TcpStream::connect(other).await.unwrap()).await;

    drop(squatter);
    rig.listening().await;
    assert_eq!(rig.exchange("hello").await, "helloB");
}

#[tokio::test]
async fn missing_address_is_reported() {
    // From a block reserved for documentation: no interface has this address.
    let address = SocketAddr::from(([192, 0, 2, 1], 8080));
    let mut rig = Rig::at(address, &BuiltinProxyOptions::default(), None);
    rig.route(&[address]).await;
    let failed = ListenState::Failed(ListenError::NoSuchAddress { address });
    rig.port(|port| port.listen == failed).await;
    rig.stop().await;
}

#[tokio::test]
async fn proxy_never_connects_to_itself() {
    let mut rig = Rig::new(quick());
    rig.route(&[rig.address, echo("A").await]).await;
    for _ in 0..3 {
        assert_eq!(rig.exchange("hello").await, "helloA");
    }
    let port = rig.port(|port| port.connections_total >= 3).await;
    assert_eq!((port.connections_total, port.endpoints.len()), (3, 1));
    let everywhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 80));
    let endpoints = ["127.0.0.9:80", "127.0.0.9:81", "10.0.0.9:80"];
    let is_own = endpoints.map(|endpoint| is_own_listener(everywhere, endpoint.parse().unwrap()));
    assert_eq!(is_own, [true, false, false]);
}

#[tokio::test]
async fn connections_beyond_the_limit_wait_for_their_turn() {
    let mut limits = quick();
    limits.connections_max = 2;
    let mut rig = Rig::tcp(limits, &[echo("A").await]).await;
    let (mut one, mut two) = (rig.connect().await, rig.connect().await);
    ping(&mut one).await;
    ping(&mut two).await;
    let mut three = rig.send("ping").await;
    ping(&mut one).await;
    let port = rig.port(|port| port.connections_open == 2).await;
    assert_eq!(port.connections_total, 2);

    drop(one);
    read_until(&mut three, "ping").await;
}

#[tokio::test]
async fn shutdown_closes_listeners_at_once_and_lets_connections_finish() {
    let mut limits = quick();
    limits.drain_deadline = STEP_TIMEOUT;
    let mut rig = Rig::tcp(limits, &[echo("A").await]).await;
    let mut client = rig.connect().await;
    ping(&mut client).await;

    rig.shutdown.cancel();
    rig.closed().await;
    ping(&mut client).await;
    assert!(!rig.plane.is_finished());

    assert_eq!(finish(&mut client).await, "A");
    rig.stop().await;
    assert_eq!(rig.status_rx.borrow().connections_open, 0);
}

#[tokio::test]
async fn drain_ends_at_its_deadline() {
    let mut limits = quick();
    limits.drain_deadline = Duration::from_millis(50);
    let mut rig = Rig::tcp(limits, &[echo("A").await]).await;
    let mut client = rig.connect().await;
    ping(&mut client).await;
    rig.stop().await;
    assert_eq!(read_to_end(&mut client).await, RESET);
}

#[tokio::test]
async fn routes_outlive_their_sender() {
    let mut rig = Rig::tcp(quick(), &[echo("A").await]).await;
    rig.views_tx = watch::Sender::new(RoutingView::from_routes(Routes::default()));
    assert_eq!(rig.exchange("hello").await, "helloA");
    rig.stop().await;
}

#[cfg_attr(not(target_os = "linux"), ignore = "needs a full backlog to drop SYNs")]
#[tokio::test]
async fn silent_endpoint_times_out_and_the_next_is_tried() {
    // A listener that accepts nothing, its backlog full: the kernel drops further requests.
    let (silent, address) = listen().await;
    socket2::SockRef::from(&silent).listen(0).unwrap();
    let mut fillers = Vec::new();
    let brief = Duration::from_millis(200);
    while let Ok(filler) = tokio::time::timeout(brief, TcpStream::connect(address)).await {
        fillers.push(filler.unwrap());
        assert!(fillers.len() < 100, "the backlog has no end");
    }
    let mut limits = quick();
    limits.connect_timeout = Duration::from_millis(20);
    let mut rig = Rig::tcp(limits, &[address, echo("A").await]).await;
    for _ in 0..2 {
        assert_eq!(rig.exchange("hello").await, "helloA");
    }
    rig.port(|port| port.connect_failures == 1).await;
}
