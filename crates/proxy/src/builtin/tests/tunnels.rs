//! Two proxies with a tunnel between them.

use routes::{Target, Tunneled, Tunnels};
use tokio::net::UdpSocket;
use tokio_util::task::AbortOnDropHandle;

use super::*;

/// A proxy that accepts tunnels.
struct Host {
    rig: Rig,
    gossip: SocketAddr,
    _accepting: AbortOnDropHandle<()>,
}

impl Host {
    async fn start(last: u8, gossip_key: &str) -> Self {
        let ip = IpAddr::from([127, 77, 9, last]);
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        let gossip = listener.local_addr().unwrap();
        let options = Options {
            limits: quick(),
            gossip_port: gossip.port(),
            gossip_ip: Some(ip),
            access_log: None,
        };
        let rig = Rig::start_at(ip, &options);
        let acceptor = rig.acceptor.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((tunnel, _)) = listener.accept().await {
                acceptor.accept(tunnel);
            }
        });
        let mut host = Self {
            rig,
            gossip,
            _accepting: AbortOnDropHandle::new(accepting),
        };
        host.use_keys(&[gossip_key]).await;
        host
    }

    /// Changes the routes, and waits until they are served.
    async fn change(&mut self, change: impl FnOnce(&mut Routes)) {
        let mut routes = Routes::clone(&self.rig.views_tx.borrow().routes);
        change(&mut routes);
        routes.number += 1;
        let number = routes.number;
        self.rig.views_tx.send_replace(View::of_routes(routes));
        let is_served = |status: &PlaneStatus| {
            Arc::new(status.clone()).report().served.unwrap().routes == number
        };
        self.rig.until("the routes", is_served).await;
    }

    async fn change_tunnels(&mut self, change: impl FnOnce(&mut Tunnels)) {
        self.change(|routes| change(Arc::make_mut(&mut routes.tunnels)))
            .await;
    }

    async fn use_keys(&mut self, gossip_keys: &[&str]) {
        let keys = gossip_keys.iter().map(|key| derive_key(key.as_bytes()));
        self.change_tunnels(|tunnels| tunnels.keys = keys.collect())
            .await;
    }

    /// Announces an instance, and returns its endpoint for other hosts.
    async fn announce(&mut self, protocol: Protocol, address: SocketAddr) -> Endpoint {
        let tag = address.port().into();
        let target = Target { protocol, address };
        self.change_tunnels(|tunnels| tunnels.targets.extend([(tag, target)]))
            .await;
        let mut endpoint = route("web", &[self.gossip]).endpoints.remove(0);
        endpoint.tunnel = Some(Tunneled { address, tag });
        endpoint
    }

    async fn route(
        &mut self,
        protocol: Protocol,
        mode: ProxyMode,
        endpoints: Vec<Endpoint>,
    ) -> u16 {
        let port = self.rig.free_port().await;
        let route = Arc::new(Route {
            mode,
            endpoints,
            ..Route::default()
        });
        self.change(|routes| match protocol {
            Protocol::Tcp => routes.by_port.extend([(port, route)]),
            Protocol::Udp => routes.udp.extend([(port, route)]),
        })
        .await;
        port
    }

    async fn until(
        &mut self,
        what: &str,
        condition: impl Fn(&TunnelStatus) -> bool,
    ) -> TunnelStatus {
        let is_met = |status: &PlaneStatus| status.tunnels.as_ref().is_some_and(&condition);
        self.rig.until(what, is_met).await.tunnels.unwrap()
    }
}

/// A ServicePort of `near` that leads through a tunnel to a listener of `far`.
struct Pair {
    near: Host,
    far: Host,
    port: u16,
    instance: TcpListener,
}

impl Pair {
    async fn start(last: u8, mode: ProxyMode) -> Self {
        let (mut near, mut far) = (
            Host::start(last, "key").await,
            Host::start(last + 1, "key").await,
        );
        let instance = TcpListener::bind((far.gossip.ip(), 0)).await.unwrap();
        let endpoint = far
            .announce(Protocol::Tcp, instance.local_addr().unwrap())
            .await;
        let port = near.route(Protocol::Tcp, mode, vec![endpoint]).await;
        Self {
            near,
            far,
            port,
            instance,
        }
    }

    async fn accept(&self) -> TcpStream {
        soon("a connection at the instance", self.instance.accept())
            .await
            .unwrap()
            .0
    }

    /// Returns both ends of a new connection in tcp mode, which has carried data.
    async fn connect(&self) -> (TcpStream, TcpStream) {
        let (mut client, mut server) =
            (self.near.rig.connect(self.port).await, self.accept().await);
        pass(&mut server, &mut client, b"greeting").await;
        (client, server)
    }
}

async fn pass(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    let passing = async { tokio::try_join!(from.write_all(bytes), to.read_exact(&mut received)) };
    soon("the data", passing).await.unwrap();
    assert!(received == bytes);
}

async fn read_to_end(stream: &mut TcpStream) -> Result<Vec<u8>, std::io::ErrorKind> {
    let mut bytes = Vec::new();
    let read = soon("the end", stream.read_to_end(&mut bytes)).await;
    read.map(|_| bytes).map_err(|error| error.kind())
}

async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(soon("a head", stream.read_u8()).await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

const RESET: Result<Vec<u8>, std::io::ErrorKind> = Err(std::io::ErrorKind::ConnectionReset);

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|index| (index % 251) as u8).collect()
}

#[tokio::test]
async fn consecutive_streams_with_half_closes_share_one_handshake() {
    let mut pair = Pair::start(10, ProxyMode::Tcp).await;
    for round in 0..6 {
        let (mut first, mut second) = pair.connect().await;
        if round % 2 == 1 {
            std::mem::swap(&mut first, &mut second);
        }
        first.shutdown().await.unwrap();
        assert_eq!(read_to_end(&mut second).await, Ok(Vec::new()));
        pass(&mut second, &mut first, b"after the half-close").await;
        drop(second);
        assert_eq!(read_to_end(&mut first).await, Ok(Vec::new()));
        let is_done = |status: &PlaneStatus| {
            let port = &status.ports[&pair.port];
            (port.connections_total, port.connections_open) == (round + 1, 0)
        };
        pair.near.rig.until("the end of the stream", is_done).await;
    }
    let status = pair
        .far
        .until("all streams", |status| {
            status.streams_total == 6 && status.streams_open == 0
        })
        .await;
    assert_eq!((status.handshakes_total, status.connections_open), (1, 1));
}

#[tokio::test]
async fn large_transfers_arrive_whole_in_both_directions_at_once() {
    let pair = Pair::start(12, ProxyMode::Tcp).await;
    let data = pattern(12 << 20);
    for _ in 0..2 {
        let (client, server) = pair.connect().await;
        let exchange = async |mut stream: TcpStream| {
            let ((mut from, mut to), mut received) = (stream.split(), Vec::new());
            let sending = async { to.write_all(&data).await.and(to.shutdown().await) };
            tokio::try_join!(sending, from.read_to_end(&mut received)).unwrap();
            received == data
        };
        let exchanging = async { tokio::join!(exchange(client), exchange(server)) };
        assert_eq!(soon("the transfers", exchanging).await, (true, true));
    }
}

#[tokio::test]
async fn reset_of_either_side_reaches_the_other_as_a_reset() {
    let pair = Pair::start(14, ProxyMode::Tcp).await;
    let (client, mut server) = pair.connect().await;
    connection::reset(client);
    assert_eq!(read_to_end(&mut server).await, RESET);
    let (mut client, server) = pair.connect().await;
    connection::reset(server);
    assert_eq!(read_to_end(&mut client).await, RESET);
}

#[tokio::test]
async fn upload_that_an_instance_has_not_read_delays_no_other_stream() {
    let mut pair = Pair::start(16, ProxyMode::Tcp).await;
    socket2::SockRef::from(&pair.instance)
        .set_recv_buffer_size(4096)
        .unwrap();
    let (mut client, mut server) = pair.connect().await;
    server.shutdown().await.unwrap();
    let data = pattern(600_000);
    soon("the upload", client.write_all(&data)).await.unwrap();
    drop(client);
    let is_done = |status: &PlaneStatus| {
        status.ports[&pair.port].to_endpoints_bytes == 600_000 && status.connections_open == 0
    };
    pair.near.rig.until("the end of the upload", is_done).await;
    pair.connect().await;
    assert!(read_to_end(&mut server).await == Ok(data));
}

#[tokio::test]
async fn refused_and_unannounced_ports_are_skipped_for_the_next_endpoint() {
    let Pair {
        mut near,
        mut far,
        instance,
        ..
    } = Pair::start(18, ProxyMode::Tcp).await;
    let secret = TcpListener::bind((far.gossip.ip(), 0)).await.unwrap();
    let withdrawn = far
        .announce(Protocol::Tcp, secret.local_addr().unwrap())
        .await;
    far.change_tunnels(|tunnels| tunnels.targets.clear()).await;
    let closed = far
        .announce(Protocol::Tcp, (far.gossip.ip(), 1).into())
        .await;
    let working = far
        .announce(Protocol::Tcp, instance.local_addr().unwrap())
        .await;
    let port = near
        .route(
            Protocol::Tcp,
            ProxyMode::Tcp,
            vec![withdrawn, closed, working],
        )
        .await;
    let mut pair = Pair {
        near,
        far,
        port,
        instance,
    };
    for _ in 0..3 {
        pair.connect().await;
    }
    pair.far
        .until("both refusals", |status| status.streams_refused >= 2)
        .await;
    assert!(secret.into_std().unwrap().accept().is_err());
}

#[tokio::test]
async fn host_with_another_key_gets_no_stream_and_reports_it() {
    let mut pair = Pair::start(20, ProxyMode::Tcp).await;
    pair.near.use_keys(&["another"]).await;
    let mut client = pair.near.rig.connect(pair.port).await;
    assert_eq!(read_to_end(&mut client).await, RESET);
    let status = pair
        .far
        .until("the rejection", |status| status.rejected_total == 1)
        .await;
    assert_eq!((status.streams_total, status.handshakes_total), (0, 0));
    pair.near
        .until("the failure", |status| !status.failures.is_empty())
        .await;
    let problems = crate::plane::Detail::problems(&**pair.near.rig.status_rx.borrow());
    assert_eq!(problems[0].command, "sidecar join-token");

    // The first key that both have is used.
    pair.near.use_keys(&["another", "key"]).await;
    pair.connect().await;
    pair.near
        .until("the end of the failure", |status| {
            status.failures.is_empty()
        })
        .await;
}

#[tokio::test]
async fn streams_survive_changes_of_the_key_until_a_host_is_expelled() {
    for (last, is_client_expelled) in [(22, true), (24, false)] {
        let mut pair = Pair::start(last, ProxyMode::Tcp).await;
        let (mut client, mut server) = pair.connect().await;
        for (round, (old, new)) in [(1, ("key", "second")), (2, ("second", "third"))] {
            for keys in [&[old, new][..], &[new, old], &[new]] {
                pair.near.use_keys(keys).await;
                pair.far.use_keys(keys).await;
            }
            let has_proofs = |status: &TunnelStatus| {
                status.handshakes_total > 2 * round && status.connections_open == 1
            };
            pair.near.until("the proofs", has_proofs).await;
            pair.far.until("the proofs", has_proofs).await;
            pass(&mut client, &mut server, b"up").await;
            pass(&mut server, &mut client, b"down").await;
        }
        let staying = if is_client_expelled {
            &mut pair.far
        } else {
            &mut pair.near
        };
        staying.use_keys(&["fourth"]).await;
        assert_eq!(read_to_end(&mut client).await, RESET);
        assert_eq!(read_to_end(&mut server).await, RESET);
    }
}

#[tokio::test]
async fn connect_timeout_applies_to_each_round_trip() {
    const ROUND_TRIP: Duration = Duration::from_millis(1200);
    let pair = Pair::start(34, ProxyMode::Tcp).await;
    let distant = TcpListener::bind((pair.far.gossip.ip(), 0)).await.unwrap();
    let (address, gossip) = (distant.local_addr().unwrap(), pair.far.gossip);
    let _network = AbortOnDropHandle::new(tokio::spawn(async move {
        let (mut near, _) = distant.accept().await?;
        let mut far = TcpStream::connect(gossip).await?;
        let ((mut from_near, mut to_near), (mut from_far, mut to_far)) =
            (near.split(), far.split());
        let delaying = async {
            let mut buffer = [0; 4096];
            while let count @ 1.. = from_far.read(&mut buffer).await? {
                tokio::time::sleep(ROUND_TRIP).await;
                to_near.write_all(&buffer[..count]).await?;
            }
            Ok(())
        };
        tokio::try_join!(tokio::io::copy(&mut from_near, &mut to_far), delaying)
    }));
    let tag = pair.instance.local_addr().unwrap().port().into();
    let opening = pair
        .near
        .rig
        .acceptor
        .0
        .tunnels
        .open(address, tag, ROUND_TRIP * 19 / 10);
    opening.await.unwrap();
}

#[tokio::test]
async fn silent_strangers_lock_no_host_out() {
    let pair = Pair::start(26, ProxyMode::Tcp).await;
    let mut strangers = Vec::new();
    for _ in 0..300 {
        let mut stranger = TcpStream::connect(pair.far.gossip).await.unwrap();
        stranger.write_all(&[0x16]).await.unwrap();
        strangers.push(stranger);
    }
    pair.connect().await;
    assert!(
        read_to_end(&mut strangers[0])
            .await
            .unwrap_or_default()
            .is_empty()
    );
}

#[tokio::test]
async fn requests_of_new_clients_reuse_a_stream_until_its_proxy_retires() {
    let mut pair = Pair::start(28, ProxyMode::Http).await;
    let mut server = None;
    for length in [2, 300_000, 2] {
        let (mut client, body) = (pair.near.rig.connect(pair.port).await, pattern(length));
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
            .await
            .unwrap();
        if server.is_none() {
            server = Some(pair.accept().await);
        }
        let server = server.as_mut().unwrap();
        assert!(
            read_head(server)
                .await
                .to_lowercase()
                .contains("x-forwarded-for: 127.")
        );
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n");
        server.write_all(head.as_bytes()).await.unwrap();
        assert!(read_head(&mut client).await.starts_with("HTTP/1.1 200"));
        pass(server, &mut client, &body).await;
    }
    // The client's proxy closes the idle stream in order, so the other one need not wait for its drain timeout.
    pair.far.rig.shutdown.cancel();
    assert_eq!(read_to_end(server.as_mut().unwrap()).await, Ok(Vec::new()));
    soon("the end of the proxy", &mut pair.far.rig.plane)
        .await
        .unwrap();
}

#[tokio::test]
async fn response_to_an_unread_upload_reaches_the_client() {
    let pair = Pair::start(30, ProxyMode::Http).await;
    let (mut from, mut to) = pair.near.rig.connect(pair.port).await.into_split();
    let _upload = AbortOnDropHandle::new(tokio::spawn(async move {
        to.write_all(b"PUT / HTTP/1.1\r\nHost: web\r\nContent-Length: 99000000\r\n\r\n")
            .await?;
        to.write_all(&vec![0; 99_000_000]).await
    }));
    let mut server = pair.accept().await;
    read_head(&mut server).await;
    server.read_exact(&mut [0; 1000]).await.unwrap();
    server
        .write_all(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
        .await
        .unwrap();
    connection::reset(server);
    let mut status = [0; 12];
    soon("the response", from.read_exact(&mut status))
        .await
        .unwrap();
    assert_eq!(&status, b"HTTP/1.1 413");
}

#[tokio::test]
async fn udp_sessions_share_a_stream_and_leave_an_instance_that_refuses() {
    let (mut near, mut far) = (Host::start(32, "key").await, Host::start(33, "key").await);
    let instance = UdpSocket::bind((far.gossip.ip(), 0)).await.unwrap();
    let closed = far
        .announce(Protocol::Udp, (far.gossip.ip(), 1).into())
        .await;
    let working = far
        .announce(Protocol::Udp, instance.local_addr().unwrap())
        .await;
    let port = near
        .route(Protocol::Udp, ProxyMode::Tcp, vec![closed, working])
        .await;
    let (mut buffer, mut sources) = (vec![0; 65_536], BTreeSet::new());
    let mut clients = Vec::new();
    for length in [5, 0, 1400, 60_000] {
        let client = UdpSocket::bind((near.gossip.ip(), 0)).await.unwrap();
        client.connect((near.gossip.ip(), port)).await.unwrap();
        for _ in 0..2 {
            client.send(&pattern(length)).await.unwrap();
            let (count, source) = soon("a datagram", instance.recv_from(&mut buffer))
                .await
                .unwrap();
            sources.insert(source);
            instance.send_to(&buffer[..count], source).await.unwrap();
            let count = soon("a reply", client.recv(&mut buffer)).await.unwrap();
            assert!(buffer[..count] == pattern(length));
        }
        clients.push(client);
    }
    assert_eq!(sources.len(), 4, "one socket for each session");
    far.until("one stream", |status| status.streams_open == 1)
        .await;

    near.rig.shutdown.cancel();
    far.rig
        .until("the end of all sessions", |status| {
            status.connections_open == 0
        })
        .await;
}
