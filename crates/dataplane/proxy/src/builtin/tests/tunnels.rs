//! Two proxies with a tunnel between them.

#[cfg(target_os = "linux")]
mod firewall;

use std::collections::BTreeSet;

use catalog::{Fingerprint, GuestScope, GuestTunnelAuthorization, Timestamp, TunnelKey};
use net::host_key::{KeyPair, derive_gossip_proof_key};
use routes::{Endpoint, GuestAccessiblePort, TunnelProxyConfig, TunnelTarget, TunneledPort};
use sys::process::descriptors;
use tokio_util::task::AbortOnDropHandle;

use super::{
    calls::{self, CallTotals},
    http::{GET, assert_status, early_responses::ACCEPTED, ok, post, read_head},
    *,
};
use crate::{builtin::plane::IN_AGENT_FD_DIVISOR, test_data};

/// A proxy that accepts tunnels.
struct Host {
    rig: Rig,
    gossip: SocketAddr,
    _accepting: AbortOnDropHandle<()>,
}

impl Host {
    async fn start() -> Self {
        Self::with(quick()).await
    }

    async fn with(limits: ProxyLimits) -> Self {
        Self::with_handover(limits, None).await
    }

    async fn with_handover(limits: ProxyLimits, handover: Option<ListenerHandover>) -> Self {
        let ip = free_address().ip();
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        let gossip = listener.local_addr().unwrap();
        let options = BuiltinProxyOptions {
            limits,
            gossip_port: gossip.port(),
            gossip_ip: Some(ip),
            ..BuiltinProxyOptions::default()
        };
        let rig = Rig::at(free_port(ip), &options, handover);
        let acceptor = rig.acceptor.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((tunnel, _)) = listener.accept().await {
                acceptor.accept(tunnel).await;
            }
        });
        let mut host = Self {
            rig,
            gossip,
            _accepting: AbortOnDropHandle::new(accepting),
        };
        let host_key = Some(host.host_key());
        host.change(|tunnels| tunnels.trust.host_key = host_key)
            .await;
        host.use_keys(&["key"]).await;
        host
    }

    fn host_key(&self) -> TunnelKey {
        derive_gossip_proof_key(self.gossip.to_string().as_bytes())
    }

    fn fingerprint(&self) -> Fingerprint {
        KeyPair::new(&self.host_key()).fingerprint
    }

    /// Waits until a peer's new connections have shown its passes, and have ended.
    async fn until_renewed(&mut self, handshakes_before: u64) -> u64 {
        let is_renewed = |status: &TunnelStatus| {
            status.handshakes_total > handshakes_before && status.connections_open == 1
        };
        self.until(is_renewed).await.handshakes_total
    }

    async fn change(&mut self, change: impl FnOnce(&mut TunnelProxyConfig)) {
        let change = |routes: &mut Routes| change(Arc::make_mut(&mut routes.tunnels));
        self.rig.change(change).await;
    }

    async fn use_keys(&mut self, gossip_keys: &[&str]) {
        let keys = gossip_keys
            .iter()
            .map(|key| derive_gossip_proof_key(key.as_bytes()));
        self.change(|tunnels| tunnels.keys = keys.collect()).await;
    }

    /// Announces an instance, and returns its endpoint for other hosts.
    async fn announce(&mut self, protocol: Protocol, address: SocketAddr) -> Endpoint {
        let tag = address.port().into();
        let target = (
            tag,
            TunnelTarget {
                protocol,
                address,
                address_ownership: None,
            },
        );
        self.change(|tunnels| tunnels.targets.extend([target]))
            .await;
        let mut endpoint = test_data::endpoint("0", self.gossip, 100);
        endpoint.tunnel = Some(TunneledPort { address, tag });
        endpoint
    }

    /// An address of this host without a socket.
    fn closed_port(&self) -> SocketAddr {
        (self.gossip.ip(), 1).into()
    }

    async fn route(&mut self, mode: ProxyMode, endpoints: Vec<Endpoint>) {
        let mut route = route("web", mode, &[]);
        route.endpoints = endpoints;
        let entry = (self.rig.address.port(), route.into());
        self.rig
            .change(|routes| routes.by_port.extend([entry]))
            .await;
    }

    async fn until(&mut self, holds: impl Fn(&TunnelStatus) -> bool) -> TunnelStatus {
        let holds = |status: &BuiltinProxyStatus| status.tunnels.as_ref().is_some_and(&holds);
        let status = self.rig.until("the status of the tunnels", holds).await;
        status.tunnels.clone().unwrap()
    }
}

/// A service port of `near` that leads through a tunnel to a listener of `far`.
struct Pair {
    near: Host,
    far: Host,
    instance: TcpListener,
}

impl Pair {
    async fn start(mode: ProxyMode) -> Self {
        let (mut near, mut far) = (Host::start().await, Host::start().await);
        let (instance, address) = listen().await;
        let endpoint = far.announce(Protocol::Tcp, address).await;
        near.route(mode, vec![endpoint]).await;
        Self {
            near,
            far,
            instance,
        }
    }

    async fn accept(&self) -> TcpStream {
        succeed("a connection", self.instance.accept()).await.0
    }

    /// Returns both ends of a new connection in tcp mode, which has carried data.
    async fn connect(&self) -> (TcpStream, TcpStream) {
        let (mut client, mut server) = (self.near.rig.connect().await, self.accept().await);
        pass(&mut server, &mut client, "greeting").await;
        (client, server)
    }
}

#[tokio::test]
async fn consecutive_streams_with_half_closes_share_one_handshake() {
    let mut pair = Pair::start(ProxyMode::Tcp).await;
    for round in 0..6 {
        let (mut first, mut second) = pair.connect().await;
        if round % 2 == 1 {
            std::mem::swap(&mut first, &mut second);
        }
        first.shutdown().await.unwrap();
        assert_eq!(rest(&mut second).await, "");
        pass(&mut second, &mut first, "after the half-close").await;
        drop(second);
        assert_eq!(rest(&mut first).await, "");
        let counts = |port: &PortStatus| (port.connections_total, port.connections_open);
        pair.near
            .rig
            .port(|port| counts(port) == (round + 1, 0))
            .await;
    }
    let all_ended = |status: &TunnelStatus| (status.streams_total, status.streams_open) == (6, 0);
    let status = pair.far.until(all_ended).await;
    assert_eq!(status.called.len(), 1);
    assert_eq!((status.handshakes_total, status.connections_open), (1, 1));
}

#[tokio::test]
async fn large_transfers_arrive_whole_in_both_directions_at_once() {
    let pair = Pair::start(ProxyMode::Tcp).await;
    let data = pattern(12 << 20);
    for _ in 0..2 {
        let (client, server) = pair.connect().await;
        let both = async { tokio::join!(transfer(client, &data), transfer(server, &data)) };
        let (down, up) = within_timeout("the transfers", both).await;
        assert!(down == data && up == data);
    }
}

#[tokio::test]
async fn reset_of_either_side_reaches_the_other_as_a_reset() {
    let pair = Pair::start(ProxyMode::Tcp).await;
    let (client, mut server) = pair.connect().await;
    tcp::connection::close_with_reset(client);
    assert_eq!(read_to_end(&mut server).await, RESET);
    let (mut client, server) = pair.connect().await;
    tcp::connection::close_with_reset(server);
    assert_eq!(read_to_end(&mut client).await, RESET);
}

#[tokio::test]
async fn unread_upload_delays_no_other_stream() {
    let mut pair = Pair::start(ProxyMode::Tcp).await;
    let instance = socket2::SockRef::from(&pair.instance);
    instance.set_recv_buffer_size(4096).unwrap();
    let (mut client, mut server) = pair.connect().await;
    server.shutdown().await.unwrap();
    let data = pattern(600_000);
    within_timeout("the upload", client.write_all(&data))
        .await
        .unwrap();
    drop(client);
    let counts = |port: &PortStatus| (port.to_endpoints_bytes, port.connections_open);
    pair.near
        .rig
        .port(|port| counts(port) == (600_000, 0))
        .await;
    pair.connect().await;
    assert!(read_to_end(&mut server).await == (data, Ok(())));
}

#[tokio::test]
async fn refused_and_unannounced_ports_are_skipped() {
    let mut pair = Pair::start(ProxyMode::Tcp).await;
    let (far, (secret, address)) = (&mut pair.far, listen().await);
    let withdrawn = far.announce(Protocol::Tcp, address).await;
    far.change(|tunnels| tunnels.targets.clear()).await;
    let closed = far.announce(Protocol::Tcp, far.closed_port()).await;
    let instance = pair.instance.local_addr().unwrap();
    let working = far.announce(Protocol::Tcp, instance).await;
    let endpoints = vec![withdrawn, closed, working];
    pair.near.route(ProxyMode::Tcp, endpoints).await;
    for _ in 0..3 {
        pair.connect().await;
    }
    pair.far.until(|status| status.streams_refused >= 2).await;
    assert!(secret.into_std().unwrap().accept().is_err());
}

#[tokio::test]
async fn host_with_another_key_gets_no_stream_and_reports_it() {
    let mut pair = Pair::start(ProxyMode::Tcp).await;
    pair.near.use_keys(&["another"]).await;
    let mut client = pair.near.rig.connect().await;
    assert_eq!(read_to_end(&mut client).await, RESET);
    let status = pair.far.until(|status| status.rejected_total == 1).await;
    assert_eq!((status.streams_total, status.handshakes_total), (0, 0));
    pair.near.until(|status| !status.failures.is_empty()).await;
    let problems = pair.near.rig.status_rx.borrow().report().detail.problems();
    assert_eq!(problems[0].command, "sidecar join-token");

    // The first key that both have is used.
    pair.near.use_keys(&["another", "key"]).await;
    pair.connect().await;
    pair.near.until(|status| status.failures.is_empty()).await;
}

/// Returns a stream that has survived two changes of the keys. The key is then `third`.
async fn stream_after_key_changes(pair: &mut Pair) -> (TcpStream, TcpStream) {
    let (mut client, mut server) = pair.connect().await;
    let mut handshakes = [1, 1];
    for (old, new) in [("key", "second"), ("second", "third")] {
        for keys in [&[old, new][..], &[new, old], &[new]] {
            pair.near.use_keys(keys).await;
            pair.far.use_keys(keys).await;
        }
        handshakes[0] = pair.near.until_renewed(handshakes[0]).await;
        handshakes[1] = pair.far.until_renewed(handshakes[1]).await;
        pass(&mut client, &mut server, "up").await;
        pass(&mut server, &mut client, "down").await;
    }
    (client, server)
}

#[tokio::test]
async fn streams_survive_key_changes_until_a_host_has_only_a_retired_key() {
    let story = async |is_client_left_out: bool| {
        let mut pair = Pair::start(ProxyMode::Tcp).await;

        let (mut client, mut server) = stream_after_key_changes(&mut pair).await;
        let staying = match is_client_left_out {
            true => &mut pair.far,
            false => &mut pair.near,
        };
        staying.use_keys(&["fourth"]).await;
        assert_eq!(read_to_end(&mut client).await, RESET);
        assert_eq!(read_to_end(&mut server).await, RESET);
    };
    tokio::join!(story(true), story(false));
}

#[tokio::test]
async fn stream_of_a_client_that_cannot_be_called_survives_key_changes() {
    let mut pair = Pair::start(ProxyMode::Tcp).await;
    pair.near._accepting.abort();
    // The witness has no new key, so the end of its stream shows that the timeout for proving a key
    // has passed.
    let mut witness = Host::start().await;
    let instance = pair.instance.local_addr().unwrap();
    let (mut client, mut server) = stream_after_key_changes(&mut pair).await;
    let endpoint = pair.far.announce(Protocol::Tcp, instance).await;
    witness.use_keys(&["third"]).await;
    witness.route(ProxyMode::Tcp, vec![endpoint]).await;
    let (mut left_out, _instance) = (witness.rig.connect().await, pair.accept().await);
    pair.far.use_keys(&["fourth"]).await;
    pair.near.use_keys(&["fourth"]).await;
    assert_eq!(read_to_end(&mut left_out).await, RESET);
    pass(&mut client, &mut server, "up").await;
}

#[tokio::test]
async fn expelled_host_loses_its_streams_and_gets_no_others_despite_a_valid_key() {
    for is_client_expelled in [true, false] {
        let mut pair = Pair::start(ProxyMode::Tcp).await;
        let (mut client, mut server) = pair.connect().await;
        let (staying, expelled) = match is_client_expelled {
            true => (&mut pair.far, pair.near.fingerprint()),
            false => (&mut pair.near, pair.far.fingerprint()),
        };
        staying
            .change(|tunnels| tunnels.trust.expelled.extend([expelled]))
            .await;
        assert_eq!(read_to_end(&mut client).await, RESET);
        assert_eq!(read_to_end(&mut server).await, RESET);
        let mut client = pair.near.rig.connect().await;
        assert_eq!(read_to_end(&mut client).await, RESET);
        let status = pair.near.until(|status| !status.failures.is_empty()).await;
        let reason = &status.failures[&pair.far.gossip];
        assert!(reason.contains("expelled"), "{reason}");
        // Each proxy publishes its status at its own interval, so this one may lag.
        let status = pair.far.until(|status| status.streams_total > 0).await;
        assert_eq!(status.streams_total, 1);
    }
}

/// Three hosts: a guest that chooses its own routes, a member with an instance, and another host
/// with an instance.
#[tokio::test]
async fn member_leads_a_guest_only_to_its_services_and_only_in_its_time() {
    let [mut guest, mut member, mut far] = [
        Host::start().await,
        Host::start().await,
        Host::start().await,
    ];
    let own = member.announce(Protocol::Tcp, echo("own").await).await;
    let secret = member.announce(Protocol::Tcp, echo("secret").await).await;
    let image = member.announce(Protocol::Tcp, echo("image").await).await;
    let distant = far.announce(Protocol::Tcp, echo("distant").await).await;
    let onward = serde_json::json!({ "protocol": "tcp", "address": distant.address, "tunnel": distant.tunnel });
    let onward = serde_json::from_value(onward).unwrap();
    let targets = [
        (&own, "shop/web", None),
        (&secret, "payroll", None),
        (&image, "shop/image", None),
        (&distant, "shop/db", onward),
    ];
    let targets = targets.map(|(endpoint, service, onward)| {
        let service = service.to_owned();
        (
            endpoint.tunnel.unwrap().tag,
            GuestAccessiblePort {
                service,
                is_standalone: *endpoint == image,
                onward,
            },
        )
    });
    let relayed = Endpoint {
        address: member.gossip,
        ..distant.clone()
    };
    let (fingerprint, now) = (
        guest.fingerprint(),
        Timestamp::from(std::time::SystemTime::now()),
    );
    let invite = |tunnels: &mut TunnelProxyConfig, until| {
        let (key, only) = (
            derive_gossip_proof_key(b"passes"),
            GuestScope(vec!["shop".to_owned()]),
        );
        tunnels.trust.guests =
            [(fingerprint, GuestTunnelAuthorization { key, until, only })].into();
        tunnels.guest_targets = targets.clone().into();
    };
    member
        .change(|tunnels| invite(tunnels, now.plus(Duration::from_secs(3600))))
        .await;
    guest.use_keys(&["passes"]).await;
    let is_served = async |client: &mut Host, endpoint: &Endpoint| {
        client.route(ProxyMode::Tcp, vec![endpoint.clone()]).await;
        client.rig.listening().await;
        let mut stream = client.rig.connect().await;
        let _ = stream.shutdown().await;
        read_to_end(&mut stream).await.1.is_ok()
    };
    assert!(is_served(&mut guest, &own).await && is_served(&mut guest, &relayed).await);
    assert!(
        !is_served(&mut guest, &secret).await,
        "outside its invitation"
    );
    assert!(!is_served(&mut guest, &image).await, "in no project");
    assert!(
        !is_served(&mut guest, &distant).await,
        "a host that does not know it"
    );
    assert!(is_served(&mut far, &secret).await);
    assert!(
        !is_served(&mut far, &relayed).await,
        "only guests are led on"
    );

    // No further routes are sent, as when the agent is down.
    guest.route(ProxyMode::Tcp, vec![relayed.clone()]).await;
    let mut open = guest.rig.connect().await;
    ping(&mut open).await;
    let soon = Timestamp::from(std::time::SystemTime::now()).plus(Duration::from_millis(300));
    member.change(|tunnels| invite(tunnels, soon)).await;
    assert_eq!(read_to_end(&mut open).await.1, RESET.1);
    assert!(!is_served(&mut guest, &own).await);
}

#[tokio::test]
async fn replaced_proxy_ends_an_invitation_by_its_own_clock() {
    let (successor_tx, listeners_rx) = oneshot::channel();
    let successor_ready = CancellationToken::new();
    successor_ready.cancel();
    let handover = ListenerHandover {
        inherited: ListeningSockets::default(),
        successor_tx,
        successor_ready,
        outdated: CancellationToken::new(),
        home_moved: CancellationToken::new(),
        stop: CancellationToken::new(),
    };
    let mut member = Host::with_handover(quick(), Some(handover)).await;
    let mut guest = Host::start().await;
    let own = member.announce(Protocol::Tcp, echo("own").await).await;
    let fingerprint = guest.fingerprint();
    let invited_for = |time| {
        let access = GuestTunnelAuthorization {
            key: derive_gossip_proof_key(b"passes"),
            until: Timestamp::from(std::time::SystemTime::now()).plus(time),
            only: GuestScope::default(),
        };
        [(fingerprint, access)].into()
    };
    let target = GuestAccessiblePort {
        service: "web".to_owned(),
        is_standalone: true,
        onward: None,
    };
    let tag = own.tunnel.unwrap().tag;
    let invite = |tunnels: &mut TunnelProxyConfig| {
        tunnels.trust.guests = invited_for(Duration::from_secs(3600));
        tunnels.guest_targets = [(tag, target.clone())].into();
    };
    member.change(invite).await;
    guest.use_keys(&["passes"]).await;
    guest.route(ProxyMode::Tcp, vec![own]).await;
    guest.rig.listening().await;
    let mut open = guest.rig.connect().await;
    ping(&mut open).await;

    member.rig.shutdown.cancel();
    succeed("the ports", listeners_rx).await;
    ping(&mut open).await;
    member
        .rig
        .acceptor
        .close_revoked_tunnels(&catalog::TunnelAuthConfig {
            guests: invited_for(Duration::from_millis(300)),
            ..Default::default()
        });
    assert_eq!(read_to_end(&mut open).await.1, RESET.1);
}

#[tokio::test]
async fn connect_timeout_applies_to_each_round_trip() {
    const ROUND_TRIP: Duration = Duration::from_millis(1200);
    let pair = Pair::start(ProxyMode::Tcp).await;
    let ((distant, address), gossip) = (listen().await, pair.far.gossip);
    let _network = AbortOnDropHandle::new(tokio::spawn(async move {
        let (mut near, _) = distant.accept().await?;
        let mut far = TcpStream::connect(gossip).await?;
        let ((mut from_near, mut to_near), (mut from_far, mut to_far)) =
            (near.split(), far.split());
        // Parts that are sent together arrive together.
        let (parts_tx, mut parts_rx) = tokio::sync::mpsc::channel(16);
        let reading = async {
            let mut buffer = [0; 4096];
            while let count @ 1.. = from_far.read(&mut buffer).await? {
                let arrival = tokio::time::Instant::now() + ROUND_TRIP;
                parts_tx
                    .send((arrival, buffer[..count].to_vec()))
                    .await
                    .unwrap();
            }
            Ok(())
        };
        let delaying = async {
            while let Some((arrival, part)) = parts_rx.recv().await {
                tokio::time::sleep_until(arrival).await;
                to_near.write_all(&part).await?;
            }
            Ok(())
        };
        tokio::try_join!(
            tokio::io::copy(&mut from_near, &mut to_far),
            reading,
            delaying
        )
    }));
    let tag = pair.instance.local_addr().unwrap().port().into();
    let tunnels = &pair.near.rig.acceptor.0.tunnels;
    let opening = tunnels.open_stream(address, tag, ROUND_TRIP * 19 / 10);
    opening.await.unwrap();
}

#[tokio::test]
async fn unfinished_handshakes_lock_no_host_out() {
    let mut pair = Pair::start(ProxyMode::Tcp).await;
    let mut strangers = Vec::new();
    for _ in 0..limits::client_capacity::inbound_handshakes_max(
        descriptors::open_files_limit() / IN_AGENT_FD_DIVISOR,
    ) {
        let mut stranger = TcpStream::connect(pair.far.gossip).await.unwrap();
        stranger.write_all(&[0x16]).await.unwrap();
        strangers.push(stranger);
    }
    pair.connect().await;
    assert_eq!(read_to_end(&mut strangers[0]).await.0, b"");
    pair.far
        .until(|status| status.handshakes_refused == 1)
        .await;
}

#[tokio::test]
async fn new_clients_reuse_a_stream_until_its_proxy_retires() {
    let mut pair = Pair::start(ProxyMode::Http).await;
    let mut server = None;
    for length in [2, 300_000, 2] {
        let mut client = pair.near.rig.send(GET).await;
        let server = match &mut server {
            Some(server) => server,
            none => none.insert(pair.accept().await),
        };
        assert_contains(&read_head(server).await, "x-forwarded-for: 127.");
        send(server, &ok(length, "")).await;
        assert_status(&read_head(&mut client).await, 200);
        pass_exactly(server, &mut client, &pattern(length)).await;
    }
    // The client's proxy closes the idle stream in order, so the other one need not wait for its
    // drain timeout.
    pair.far.rig.shutdown.cancel();
    assert_eq!(rest(&mut server.unwrap()).await, "");
    pair.far.rig.stop().await;
}

#[tokio::test]
async fn response_to_an_unread_upload_reaches_the_client() {
    let pair = Pair::start(ProxyMode::Http).await;
    let (mut from, mut to) = pair.near.rig.send(&post(99_000_000, "")).await.into_split();
    let upload = tokio::spawn(async move { to.write_all(&vec![0; 99_000_000]).await });
    let mut server = pair.accept().await;
    read_head(&mut server).await;
    server.read_exact(&mut [0; 1000]).await.unwrap();
    let response = "HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n";
    send(&mut server, response).await;
    tcp::connection::close_with_reset(server);
    assert_status(&read_until(&mut from, "\r\n").await, 413);
    upload.abort();
}

#[tokio::test]
async fn accepted_upload_continues_after_its_response() {
    let pair = Pair::start(ProxyMode::Http).await;
    let body = pattern(3_000_000);
    let mut client = pair.near.rig.send(&post(body.len(), "")).await;
    let mut server = pair.accept().await;
    read_head(&mut server).await;
    send(&mut server, ACCEPTED).await;
    assert_contains(&read_head(&mut client).await, "connection: keep-alive\r\n");
    pass_exactly(&mut client, &mut server, &body).await;
    assert_eq!(rest(&mut server).await, "");
}

#[tokio::test]
async fn udp_sessions_share_a_stream_and_skip_refusing_instances() {
    let (mut near, mut far) = (Host::start().await, Host::start().await);
    let (instance, address) = datagrams::bind().await;
    let closed = far.announce(Protocol::Udp, far.closed_port()).await;
    let working = far.announce(Protocol::Udp, address).await;
    let mut route = route("dns", ProxyMode::Tcp, &[]);
    route.endpoints = vec![closed, working];
    near.rig.route_udp(route).await;
    let (mut buffer, mut sources) = (vec![0; 65_536], BTreeSet::new());
    let mut clients = Vec::new();
    // macOS limits datagrams to 9,216 bytes by default.
    let largest = if cfg!(target_os = "linux") {
        60_000
    } else {
        9000
    };
    for length in [5, 0, 1400, largest] {
        let client = near.rig.udp_client().await;
        for _ in 0..2 {
            client.send(&pattern(length)).await.unwrap();
            let (count, source) = succeed("a datagram", instance.recv_from(&mut buffer)).await;
            sources.insert(source);
            instance.send_to(&buffer[..count], source).await.unwrap();
            let count = within_timeout("a reply", client.recv(&mut buffer))
                .await
                .unwrap();
            assert!(buffer[..count] == pattern(length));
        }
        clients.push(client);
    }
    assert_eq!(sources.len(), 4, "one socket for each session");
    far.until(|status| status.streams_open == 1).await;

    near.rig.shutdown.cancel();
    let is_idle = |status: &BuiltinProxyStatus| status.connections_open == 0;
    far.rig.until("the end of all sessions", is_idle).await;
}

#[tokio::test]
async fn udp_session_that_the_receiver_evicts_goes_on_without_a_failure() {
    let mut limits = quick();
    limits.connections_max = 8;
    let (mut near, mut far) = (Host::start().await, Host::with(limits).await);
    let mut route = route("dns", ProxyMode::Tcp, &[]);
    route.endpoints = vec![
        far.announce(Protocol::Udp, datagrams::echo("A").await)
            .await,
    ];
    near.rig.route_udp(route).await;
    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(near.rig.udp_client().await);
    }
    for client in clients.iter().chain(&clients) {
        assert_eq!(datagrams::query(client, "1").await, "A1");
    }
    // Four sessions, and their stream.
    let is_within = |status: &BuiltinProxyStatus| {
        (status.udp_sessions_evicted, status.connections_open) == (36, 5)
    };
    far.rig.until("the evictions", is_within).await;
    let port = near.rig.port(|port| port.to_clients_bytes == 80).await;
    assert_eq!((port.connections_total, port.connect_failures), (20, 0));
}

#[tokio::test]
async fn only_the_host_of_the_client_counts_a_failure_behind_a_tunnel() {
    let pair = Pair::start(ProxyMode::Http).await;
    let rig = &pair.near.rig;
    let (mut client, mut server) = (rig.send(GET).await, pair.accept().await);
    read_head(&mut server).await;
    send(&mut server, &ok(9, "part")).await;
    read_until(&mut client, "part").await;
    drop(server);
    CallTotals::default().expect(rig, 1, "cut off").await;

    let (client, mut server) = (rig.send(GET).await, pair.accept().await);
    let sums = CallTotals::default()
        .until(rig, |sum| sum.waiting.count() == 1)
        .await;
    drop(client);
    let sums = sums.until(rig, |sum| sum.errors == 1).await;
    rest(&mut server).await;
    drop(server);
    sums.expect(rig, 1, "given up").await;

    let pair = Pair::start(ProxyMode::Tcp).await;
    let (_client, server) = pair.connect().await;
    calls::reset(server);
    CallTotals::default()
        .expect(&pair.near.rig, 1, "reset")
        .await;
    assert_eq!(
        pair.far.rig.acceptor.0.meters.take_call_sample(false),
        crate::calls::CallCountsSample::default()
    );
}
