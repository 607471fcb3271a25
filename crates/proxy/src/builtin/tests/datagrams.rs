//! The relay of UDP ports.

use std::io;

use tokio::net::UdpSocket;

use super::*;
use crate::builtin::datagrams::IDLE_TIMEOUT_SINGLE;

/// Endpoint that replies with its name and the datagram.
async fn echo(name: &'static str) -> (SocketAddr, JoinHandle<()>) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    let task = tokio::spawn(async move {
        let mut buffer = [0; 2048];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let reply = [name.as_bytes(), &buffer[..length]].concat();
            socket.send_to(&reply, client).await.unwrap();
        }
    });
    (address, task)
}

impl Rig {
    pub(super) async fn route_datagrams(&mut self, port: u16, endpoints: &[SocketAddr]) {
        let mut routes = Routes::clone(&self.views_tx.borrow().routes);
        if endpoints.is_empty() {
            routes.udp.remove(&port);
        } else {
            routes.udp.insert(port, Arc::new(route("dns", endpoints)));
        }
        self.views_tx.send_replace(View::of_routes(routes));
        let wanted: BTreeSet<_> = endpoints.iter().copied().collect();
        self.until("the endpoints", |status| match status.udp.get(&port) {
            Some(it) => {
                let addresses = it.endpoints.iter().map(|it| it.address);
                it.listen == ListenState::Listening && addresses.eq(wanted.iter().copied())
            }
            None => wanted.is_empty(),
        })
        .await;
    }

    /// A connected client, which accepts replies from the service's address only.
    pub(super) async fn client(&self, port: u16) -> UdpSocket {
        let socket = UdpSocket::bind((self.bind, 0)).await.unwrap();
        socket.connect((self.bind, port)).await.unwrap();
        socket
    }
}

async fn ask(client: &UdpSocket, question: &str) -> String {
    client.send(question.as_bytes()).await.unwrap();
    let mut buffer = [0; 2048];
    let length = soon("a reply", client.recv(&mut buffer)).await.unwrap();
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

#[tokio::test]
async fn clients_take_turns_and_each_keeps_its_endpoint() {
    let mut rig = Rig::start(60, quick());
    let port = rig.free_port().await;
    let (a, _a) = echo("A").await;
    let (b, _b) = echo("B").await;
    rig.route_datagrams(port, &[a, b]).await;
    let (first, second) = (rig.client(port).await, rig.client(port).await);
    let names = [ask(&first, "1").await, ask(&second, "1").await];
    assert!(names == ["A1", "B1"] || names == ["B1", "A1"], "{names:?}");
    for number in 2..9 {
        let number = number.to_string();
        assert_eq!(
            ask(&first, &number).await,
            format!("{}{number}", &names[0][..1])
        );
        assert_eq!(
            ask(&second, &number).await,
            format!("{}{number}", &names[1][..1])
        );
    }
    // An endpoint that leaves the route gets no more datagrams.
    rig.route_datagrams(port, &[b]).await;
    assert_eq!(ask(&first, "x").await, "Bx");
    assert_eq!(ask(&second, "x").await, "Bx");
    let status = rig
        .until("the counts", |status| {
            status.udp[&port].to_clients_bytes == 36
        })
        .await;
    let status = &status.udp[&port];
    assert_eq!(
        (status.connections_total, status.to_endpoints_bytes),
        (3, 18)
    );

    rig.route_datagrams(port, &[]).await;
    first.send(b"x").await.unwrap();
    let refused = soon("a refusal", first.recv(&mut [0; 9])).await;
    assert_eq!(
        refused.unwrap_err().kind(),
        io::ErrorKind::ConnectionRefused
    );
}

#[tokio::test]
async fn refused_datagram_goes_to_another_endpoint() {
    let mut rig = Rig::start(61, quick());
    let port = rig.free_port().await;
    let (alive, _alive) = echo("A").await;
    let (dead, task) = echo("dead").await;
    rig.route_datagrams(port, &[alive, dead]).await;
    task.abort();
    let _ = task.await;
    for _ in 0..4 {
        assert_eq!(ask(&rig.client(port).await, "1").await, "A1");
    }
    rig.until("the failure", |status| {
        let endpoints = status.udp[&port].endpoints.iter();
        endpoints
            .filter(|it| it.avoided)
            .map(|it| it.address)
            .eq([dead])
    })
    .await;
}

#[tokio::test]
async fn waiting_sessions_delay_the_shutdown_by_a_second_at_most() {
    let mut rig = Rig::start(62, quick());
    let port = rig.free_port().await;
    let (endpoint, _task) = echo("A").await;
    rig.route_datagrams(port, &[endpoint]).await;
    assert_eq!(ask(&rig.client(port).await, "1").await, "A1");
    rig.shutdown.cancel();
    let stopping = Instant::now();
    soon("the end", rig.plane).await.unwrap();
    assert!(stopping.elapsed() < quick().drain_deadline);
}

/// Endpoint that refuses datagrams: its socket accepts only its own.
async fn refusing() -> (SocketAddr, UdpSocket) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    socket.connect(address).await.unwrap();
    (address, socket)
}

async fn received(socket: &UdpSocket) -> String {
    let mut buffer = [0; 64];
    let length = soon("a datagram", socket.recv(&mut buffer)).await.unwrap();
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

#[tokio::test]
async fn refused_datagrams_that_arrive_together_go_to_another_endpoint() {
    let mut rig = Rig::start(63, quick());
    let port = rig.free_port().await;
    let (alive, _alive) = echo("A").await;
    let refusing = [refusing().await, refusing().await, refusing().await];
    let endpoints = [alive, refusing[0].0, refusing[1].0, refusing[2].0];
    rig.route_datagrams(port, &endpoints).await;
    for _ in 0..4 {
        let client = rig.client(port).await;
        // The proxy runs in this thread: it finds both.
        for question in [b"1", b"2"] {
            socket2::SockRef::from(&client).send(question).unwrap();
        }
        let replies = [received(&client).await, received(&client).await];
        assert_eq!(replies, ["A1", "A2"]);
    }
}

#[tokio::test]
async fn endpoint_gets_the_refused_datagram_and_no_older_one() {
    let mut rig = Rig::start(64, quick());
    let port = rig.free_port().await;
    let [one, other] = [(); 2].map(|()| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)));
    let (one, other) = (one.await.unwrap(), other.await.unwrap());
    let endpoints = [&one, &other].map(|it| it.local_addr().unwrap());
    rig.route_datagrams(port, &endpoints).await;
    let client = rig.client(port).await;
    client.send(b"1").await.unwrap();
    let is_one = tokio::select! {
        _ = received(&one) => true,
        _ = received(&other) => false,
    };
    let (first, second) = if is_one { (one, other) } else { (other, one) };
    client.send(b"2").await.unwrap();
    assert_eq!(received(&first).await, "2");
    drop(first);
    client.send(b"3").await.unwrap();
    assert_eq!(received(&second).await, "3");
}

#[tokio::test]
async fn idle_sessions_end_early_before_the_proxy_is_full() {
    let limits = Limits {
        connections_max: 16,
        ..quick()
    };
    let mut rig = Rig::start(65, limits);
    let port = rig.free_port().await;
    let (endpoint, _task) = echo("A").await;
    rig.route_datagrams(port, &[endpoint]).await;
    let start = Instant::now();
    let mut clients = Vec::new();
    for _ in 0..15 {
        clients.push(rig.client(port).await);
        assert_eq!(ask(&clients[clients.len() - 1], "1").await, "A1");
    }
    rig.until("free connections", |status| {
        let port = &status.udp[&port];
        port.connections_total == 15 && port.connections_open <= 13
    })
    .await;
    assert!(start.elapsed() < IDLE_TIMEOUT_SINGLE);
}

#[tokio::test]
async fn endpoint_of_an_ended_session_has_no_connection() {
    let limits = Limits {
        connections_max: 1,
        ..quick()
    };
    let mut rig = Rig::start(66, limits);
    let port = rig.free_port().await;
    let (endpoint, _task) = echo("A").await;
    rig.route_datagrams(port, &[endpoint]).await;
    assert_eq!(ask(&rig.client(port).await, "1").await, "A1");
    let status = rig
        .until("the end of the session", |status| {
            let port = &status.udp[&port];
            (port.connections_total, port.connections_open) == (1, 0)
        })
        .await;
    assert_eq!(status.udp[&port].endpoints[0].connections_open, 0);
}

#[tokio::test]
async fn steady_sender_returns_to_its_near_endpoint() {
    let mut rig = Rig::start(67, quick());
    let port = rig.free_port().await;
    let (near, _near) = echo("near").await;
    let (far, _far) = echo("far").await;
    rig.route_datagrams(port, &[far]).await;
    let client = rig.client(port).await;
    assert_eq!(ask(&client, "1").await, "far1");
    let mut routes = Routes::clone(&rig.views_tx.borrow().routes);
    let mut preferred = route("dns", &[near]);
    preferred.reserve = route("dns", &[far]).endpoints;
    routes.udp.insert(port, Arc::new(preferred));
    rig.views_tx.send_replace(View::of_routes(routes));
    let returned = async { while ask(&client, "2").await != "near2" {} };
    soon("the near endpoint", returned).await;
}
