//! Tunnels through a firewall that loses its connection state, simulated with Linux socket filters.

use super::*;

/// Relay in front of a host that can drop all packets of its current connections, like a firewall
/// that has lost its state.
struct Firewall {
    address: SocketAddr,
    connections: Arc<std::sync::Mutex<Vec<socket2::Socket>>>,
    _accepting: AbortOnDropHandle<()>,
}

impl Firewall {
    async fn before(host: &Host) -> Self {
        let (listener, address) = listen().await;
        let connections = Arc::<std::sync::Mutex<Vec<_>>>::default();
        let (acceptor, known) = (host.rig.acceptor.clone(), connections.clone());
        let accepting = tokio::spawn(async move {
            while let Ok((tunnel, _)) = listener.accept().await {
                crate::lock(&known).push(socket2::SockRef::from(&tunnel).try_clone().unwrap());
                acceptor.accept(tunnel).await;
            }
        });
        Self {
            address,
            connections,
            _accepting: AbortOnDropHandle::new(accepting),
        }
    }

    fn forget(&self) {
        // `BPF_RET` with length 0, which drops the packet.
        let drop_all = [socket2::SockFilter::new(6, 0, 0, 0)];
        for connection in crate::lock(&self.connections).iter() {
            connection.attach_filter(&drop_all).unwrap();
        }
    }
}

#[ignore = "needs CAP_NET_ADMIN; tests/run runs it"]
#[tokio::test]
async fn new_clients_pass_a_firewall_that_has_forgotten_the_connections() {
    let mut pair = Pair::start(ProxyMode::Tcp).await;
    let firewall = Firewall::before(&pair.far).await;
    let (database, dns) = (
        pair.instance.local_addr().unwrap(),
        datagrams::echo("A").await,
    );
    let mut endpoint = pair.far.announce(Protocol::Tcp, database).await;
    endpoint.address = firewall.address;
    pair.near.route(ProxyMode::Tcp, vec![endpoint]).await;
    let idle = [
        pair.connect().await,
        pair.connect().await,
        pair.connect().await,
    ];
    drop(idle);
    let counts = |port: &PortStatus| (port.connections_total, port.connections_open);
    pair.near.rig.port(|port| counts(port) == (3, 0)).await;
    firewall.forget();
    pair.connect().await;
    let port = pair.near.rig.port(|port| counts(port) == (4, 0)).await;
    assert_eq!(port.connect_failures, 0);
    pair.near.until(|status| status.connections_open == 1).await;

    let mut route = route("dns", ProxyMode::Tcp, &[]);
    route.endpoints = vec![pair.far.announce(Protocol::Udp, dns).await];
    route.endpoints[0].address = firewall.address;
    pair.near.rig.route_udp(route).await;
    let clients = [
        pair.near.rig.udp_client().await,
        pair.near.rig.udp_client().await,
    ];
    for client in &clients {
        assert_eq!(datagrams::query(client, "1").await, "A1");
        firewall.forget();
    }
}
