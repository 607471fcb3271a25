//! The relay of UDP ports.

use socket2::SockRef;
use tokio::net::UdpSocket;

use super::*;
use crate::builtin::udp::SHORT_IDLE_TIMEOUT;

pub(super) async fn bind() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Endpoint that replies with its name and the datagram.
pub(super) async fn echo(name: &'static str) -> SocketAddr {
    let (socket, address) = bind().await;
    tokio::spawn(async move {
        let mut buffer = [0; 2048];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let reply = [name.as_bytes(), &buffer[..length]].concat();
            socket.send_to(&reply, client).await.unwrap();
        }
    });
    address
}

impl Rig {
    pub(super) async fn udp(limits: ProxyLimits, endpoints: &[SocketAddr]) -> Self {
        let mut rig = Self::new(limits);
        rig.route_udp(route("dns", ProxyMode::Tcp, endpoints)).await;
        rig.listening().await;
        rig
    }

    pub(super) async fn route_udp(&mut self, route: Route) {
        let entry = (self.address.port(), route.into());
        self.change(|routes| routes.udp.extend([entry])).await;
    }

    /// A connected client, which accepts replies from the service's address only.
    pub(super) async fn udp_client(&self) -> UdpSocket {
        let socket = UdpSocket::bind((self.address.ip(), 0)).await.unwrap();
        socket.connect(self.address).await.unwrap();
        socket
    }
}

pub(super) async fn receive(socket: &UdpSocket) -> String {
    let mut buffer = [0; 64];
    let length = succeed("a datagram", socket.recv(&mut buffer)).await;
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

pub(super) async fn query(client: &UdpSocket, datagram: &str) -> String {
    client.send(datagram.as_bytes()).await.unwrap();
    receive(client).await
}

#[tokio::test]
async fn clients_take_turns_and_each_keeps_its_endpoint() {
    let (a, b) = (echo("A").await, echo("B").await);
    let mut rig = Rig::udp(quick(), &[a, b]).await;
    let (first, second) = (rig.udp_client().await, rig.udp_client().await);
    let replies = async || [query(&first, "1").await, query(&second, "1").await];
    let names = replies().await;
    assert!(names == ["A1", "B1"] || names == ["B1", "A1"], "{names:?}");
    for _ in 0..7 {
        assert_eq!(replies().await, names);
    }

    // An endpoint that leaves the route gets no more datagrams.
    rig.route_udp(route("dns", ProxyMode::Tcp, &[b])).await;
    assert_eq!(replies().await, ["B1", "B1"]);
    let port = rig.port(|port| port.to_clients_bytes == 36).await;
    assert_eq!((port.connections_total, port.to_endpoints_bytes), (3, 18));

    rig.change(|routes| routes.udp = [].into()).await;
    rig.until("no port", |status| status.udp.is_empty()).await;
    first.send(b"x").await.unwrap();
    let refused = within_timeout("a refusal", first.recv(&mut [0; 9])).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[tokio::test]
#[ignore = "asserts a wall-clock time; tests/run runs it"]
async fn waiting_sessions_end_before_the_drain_deadline() {
    let mut rig = Rig::udp(quick(), &[echo("A").await]).await;
    assert_eq!(query(&rig.udp_client().await, "1").await, "A1");
    let stopping = Instant::now();
    rig.stop().await;
    assert!(stopping.elapsed() < quick().drain_deadline);
}

/// Endpoint that refuses datagrams, because its socket is connected to itself.
async fn refusing() -> (SocketAddr, UdpSocket) {
    let (socket, address) = bind().await;
    socket.connect(address).await.unwrap();
    (address, socket)
}

#[cfg_attr(
    not(target_os = "linux"),
    ignore = "needs synchronous ICMP errors on loopback"
)]
#[tokio::test]
async fn refused_datagrams_go_to_another_endpoint() {
    let alive = echo("A").await;
    let refusing = [refusing().await, refusing().await, refusing().await];
    let endpoints = [alive, refusing[0].0, refusing[1].0, refusing[2].0];
    for datagrams in [&["1"][..], &["1", "2"]] {
        let mut rig = Rig::udp(quick(), &endpoints).await;
        for _ in 0..4 {
            let client = rig.udp_client().await;
            // The proxy runs on this thread, so it receives all datagrams in one batch.
            for datagram in datagrams {
                SockRef::from(&client).send(datagram.as_bytes()).unwrap();
            }
            for datagram in datagrams {
                assert_eq!(receive(&client).await, format!("A{datagram}"));
            }
        }
        let is_judged = |endpoint: &EndpointStatus| endpoint.avoided == (endpoint.address != alive);
        rig.port(|port| port.endpoints.iter().all(is_judged)).await;
    }
}

#[tokio::test]
async fn endpoint_gets_the_refused_datagram_and_no_older_one() {
    let ((one, first), (other, second)) = (bind().await, bind().await);
    let rig = Rig::udp(quick(), &[first, second]).await;
    let client = rig.udp_client().await;
    client.send(b"1").await.unwrap();
    let is_one = tokio::select! {
        _ = receive(&one) => true,
        _ = receive(&other) => false,
    };
    let (first, second) = if is_one { (one, other) } else { (other, one) };
    client.send(b"2").await.unwrap();
    assert_eq!(receive(&first).await, "2");
    drop(first);
    client.send(b"3").await.unwrap();
    assert_eq!(receive(&second).await, "3");
}

#[tokio::test]
async fn new_clients_replace_idle_sessions_and_leave_room_for_connections() {
    let mut limits = quick();
    limits.connections_max = 16;
    let mut rig = Rig::udp(limits, &[echo("A").await]).await;
    let (steady, mut clients) = (rig.udp_client().await, Vec::new());
    for number in 0..40 {
        clients.push(rig.udp_client().await);
        assert_eq!(query(&clients[number], "1").await, "A1");
        assert_eq!(query(&steady, "2").await, "A2");
    }
    let is_within = |port: &PortStatus| (port.connections_total, port.connections_open) == (41, 8);
    rig.port(is_within).await;
    let has_counted = |status: &BuiltinProxyStatus| status.udp_sessions_evicted == 33;
    rig.until("the evictions", has_counted).await;
    assert_eq!(query(&clients[0], "3").await, "A3");
}

#[tokio::test]
#[ignore = "asserts a wall-clock time; tests/run runs it"]
async fn idle_session_of_a_full_proxy_ends_early_and_leaves_no_connection() {
    let mut limits = quick();
    limits.connections_max = 1;
    let mut rig = Rig::udp(limits, &[echo("A").await]).await;
    let start = Instant::now();
    assert_eq!(query(&rig.udp_client().await, "1").await, "A1");
    let has_ended = |port: &PortStatus| (port.connections_total, port.connections_open) == (1, 0);
    assert_eq!(rig.port(has_ended).await.endpoints[0].connections_open, 0);
    assert!(start.elapsed() < SHORT_IDLE_TIMEOUT);
}

#[tokio::test]
async fn steady_sender_returns_to_its_near_endpoint() {
    let (near, far) = (echo("near").await, echo("far").await);
    let mut rig = Rig::udp(quick(), &[far]).await;
    let client = rig.udp_client().await;
    assert_eq!(query(&client, "1").await, "far1");

    let mut preferred = route("dns", ProxyMode::Tcp, &[near, far]);
    preferred.reserve = preferred.endpoints.split_off(1);
    rig.route_udp(preferred).await;
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let returned = async {
        while query(&client, "2").await != "near2" {
            ticks.tick().await;
        }
    };
    within_timeout("the near endpoint", returned).await;
}
