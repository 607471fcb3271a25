//! Test helpers: members on loopback addresses, raw peers that talk to them, and waiting for
//! conditions.

#[allow(dead_code, clippy::unwrap_used, reason = "shared with the unit tests")]
#[path = "../src/wire/testing.rs"]
mod messages;

use std::net::{IpAddr, SocketAddr};
pub(crate) use std::{sync::Arc, time::Duration};

pub(crate) use bytes::Bytes;
pub(crate) use memberlist::wire::*;
pub(crate) use memberlist::{Config, Delegate, Event, Handle};
pub(crate) use tokio::io::{AsyncReadExt, AsyncWriteExt};
pub(crate) use tokio::net::{TcpListener, TcpStream, UdpSocket};

pub(crate) use self::messages::*;

/// Timeout for any step on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
pub(crate) const MIB: usize = 1024 * 1024;

pub(crate) type Events = tokio::sync::mpsc::Receiver<Event>;

/// Delegate with constant application state.
pub(crate) struct State(pub(crate) Bytes);

impl Delegate for State {
    fn local_state(&self, _join: bool) -> Bytes {
        self.0.clone()
    }
}

/// LAN profile at a faster pace, on any free port of `ip`.
pub(crate) fn config_at(name: &str, ip: &str) -> Config {
    let ip: IpAddr = ip.parse().expect("an address");
    let mut config = Config::lan(name, ip);
    config.bind = SocketAddr::new(ip, 0);
    config.gossip_interval = 20 * MS;
    config.probe_interval = 150 * MS;
    config.probe_timeout = 100 * MS;
    config
}

pub(crate) fn loopback(name: &str) -> Config {
    config_at(name, "127.0.0.1")
}

/// Settings with a label, and with the keys of [`ring`].
pub(crate) fn keyed_config(name: &str, label: &str, fills: &[u8]) -> Config {
    let mut config = loopback(name);
    (config.label, config.keyring) = (label.to_owned(), ring(fills));
    config
}

pub(crate) fn key(fill: u8) -> Key {
    Key::new(&[fill; 32]).expect("32 bytes")
}

pub(crate) fn ring(fills: &[u8]) -> Option<Keyring> {
    Keyring::from_keys(fills.iter().copied().map(key)).ok()
}

pub(crate) async fn start(config: Config) -> (Handle, Events) {
    start_with(config, Arc::new(State("our state".into()))).await
}

/// Starts a member called `a` with changed settings.
pub(crate) async fn start_a(change: impl FnOnce(&mut Config)) -> (Handle, Events) {
    let mut config = loopback("a");
    change(&mut config);
    start(config).await
}

pub(crate) async fn start_with(config: Config, delegate: Arc<dyn Delegate>) -> (Handle, Events) {
    let started = memberlist::start(config, delegate).await;
    started.expect("a free port")
}

pub(crate) async fn join(member: &Handle, seed: &Handle) {
    let outcome = member.join(&[seed.local_addr()]).await;
    assert_eq!((outcome.contacted, outcome.errors), (1, vec![]));
}

/// Returns the error of a join that must fail.
pub(crate) async fn join_fails(member: &Handle, seed: SocketAddr) -> memberlist::PeerRequestError {
    let mut outcome = member.join(&[seed]).await;
    assert_eq!((outcome.contacted, outcome.errors.len()), (0, 1));
    outcome.errors.remove(0).1
}

pub(crate) async fn with_timeout<T>(label: &str, work: impl Future<Output = T>) -> T {
    let outcome = tokio::time::timeout(PATIENCE, work).await;
    outcome.unwrap_or_else(|_| panic!("not within {PATIENCE:?}: {label}"))
}

/// Waits for a condition that has no event.
pub(crate) async fn until(label: &str, mut condition: impl FnMut() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(5 * MS).await;
        }
    };
    with_timeout(label, poll).await;
}

/// Returns the first event that `select` maps to a value.
pub(crate) async fn event<T>(events_rx: &mut Events, select: impl Fn(Event) -> Option<T>) -> T {
    let search = async {
        loop {
            if let Some(selected) = select(events_rx.recv().await.expect("a running member")) {
                return selected;
            }
        }
    };
    with_timeout("an event", search).await
}

/// Returns the next application state of a peer, and whether it came with a join.
pub(crate) async fn next_state(events_rx: &mut Events) -> (Bytes, bool) {
    let select = |event| match event {
        Event::RemoteState { state, join } => Some((state, join)),
        _ => None,
    };
    event(events_rx, select).await
}

/// Returns the next application message. Fails if a member leaves before it.
pub(crate) async fn next_message(events_rx: &mut Events) -> Bytes {
    let select = |event| match event {
        Event::Message(message) => Some(message),
        Event::Left(member) => panic!("{} was lost", member.name),
        _ => None,
    };
    event(events_rx, select).await
}

/// Broadcasts a message and waits until a member has received it.
pub(crate) async fn deliver(sender: &Handle, events_rx: &mut Events, message: impl Into<Bytes>) {
    let message: Bytes = message.into();
    sender.broadcast(None, message.clone());
    while next_message(events_rx).await != message {}
}

pub(crate) fn assert_no_member_left(events_rx: &mut Events) {
    while let Ok(event) = events_rx.try_recv() {
        assert!(!matches!(event, Event::Left(_)), "{event:?}");
    }
}

/// Waits until all handles list exactly these members, in the order of their names.
pub(crate) async fn wait_for_members(handles: &[&Handle], names: &[&str]) {
    for handle in handles {
        let mut members = handle.watch_members();
        let listed =
            members.wait_for(|members| members.iter().map(|member| &member.name).eq(names));
        with_timeout("the members", listed).await.expect("running");
    }
}

/// Waits until three more probes of each member have been answered.
pub(crate) async fn wait_for_probes(handles: &[&Handle]) {
    let count = |handle: &Handle| handle.stats().node.probes_succeeded;
    let begin: Vec<u64> = handles.iter().map(|handle| count(handle)).collect();
    for (handle, begin) in handles.iter().zip(begin) {
        until("probes succeed", || count(handle) >= begin + 3).await;
    }
}

/// Returns the counter of one kind of invalid input.
pub(crate) fn count(member: &Handle, kind: &str) -> u64 {
    member.stats().malformed.get(kind).copied().unwrap_or(0)
}

/// Waits until the counters of invalid input are exactly `expected`.
pub(crate) async fn wait_for_malformed_counts(member: &Handle, expected: &[(&'static str, u64)]) {
    let matches = || member.stats().malformed.into_iter().eq(expected.to_vec());
    until(&format!("counters {expected:?}"), matches).await;
}

pub(crate) async fn socket() -> UdpSocket {
    UdpSocket::bind("127.0.0.1:0").await.expect("a free port")
}

pub(crate) async fn send(socket: &UdpSocket, to: &Handle, datagram: &[u8]) {
    let sent = socket.send_to(datagram, to.local_addr()).await;
    assert_eq!(sent.expect("sent"), datagram.len());
}

/// Sends a ping by datagram and waits for the ack.
pub(crate) async fn ping_and_await_ack(socket: &UdpSocket, to: &Handle, seq_no: u32) {
    send(socket, to, &encode_for_default_cluster(&ping(seq_no, "a"))).await;
    let mut buffer = [0; 4096];
    loop {
        let received = with_timeout("an ack", socket.recv(&mut buffer)).await;
        let packet = decode_packet(
            &buffer[..received.expect("received")],
            &cluster_name_filter("default"),
        );
        // The ack may carry gossip.
        if packet.messages.first() == Some(&ack(seq_no)) {
            return;
        }
    }
}

/// Binds both protocols on one free port.
pub(crate) async fn listen() -> (TcpListener, UdpSocket, SocketAddr) {
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound");
        if let Ok(socket) = UdpSocket::bind(addr).await {
            return (listener, socket, addr);
        }
    }
}

/// Opens a connection from 127.0.0.`from` and writes `request`. Each address has its own limit of
/// connections.
pub(crate) async fn open(from: u8, to: &Handle, request: &[u8]) -> TcpStream {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    let bound = socket.bind(([127, 0, 0, from], 0).into());
    bound.expect("a loopback address");
    let mut stream = socket.connect(to.local_addr()).await.expect("connected");
    // A rejected connection may be closed before the write.
    let _ = stream.write_all(request).await;
    stream
}

/// Returns all bytes received for a request. The sender keeps its side open, as all requesters do.
pub(crate) async fn ask(from: u8, to: &Handle, request: &[u8]) -> Vec<u8> {
    read_until_closed(&mut open(from, to, request).await).await
}

/// Reads a stream to its end. A reset counts as the end, since unread input on the other side
/// causes one.
pub(crate) async fn read_until_closed(stream: &mut (impl AsyncReadExt + Unpin)) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = with_timeout("the end of a stream", stream.read_to_end(&mut bytes)).await;
    bytes
}

/// Plays the responder of one connection: reads a message and writes `reply` to it. Returns the
/// message when the initiator has closed its side.
pub(crate) async fn respond(
    listener: &TcpListener,
    reply: impl FnOnce(&StreamMessage) -> Vec<u8>,
) -> StreamMessage {
    let (mut stream, _) = listener.accept().await.expect("a connection");
    let mut decoder = StreamDecoder::new(cluster_name_filter("default"));
    loop {
        let byte = with_timeout("a request", stream.read_u8())
            .await
            .expect("a byte");
        if let StreamProgress::Complete(request) = decoder.feed(&[byte]).expect("well-formed") {
            stream.write_all(&reply(&request)).await.expect("written");
            read_until_closed(&mut stream).await;
            return request;
        }
    }
}

/// Returns a live table entry at a port of the loopback address.
pub(crate) fn entry(name: &str, incarnation: u32, port: u16) -> PushPullEntry {
    let alive = alive_at(name, ([127, 0, 0, 1], port).into(), incarnation);
    table_entry(alive, NodeState::Alive)
}

/// Encodes one side of a state exchange, compressed.
pub(crate) fn exchange(join: bool, nodes: Vec<PushPullEntry>, state: impl Into<Bytes>) -> Vec<u8> {
    let message = StreamMessage::PushPull(push_pull_message(join, nodes, state));
    encode_stream(&message, "default", true)
}

pub(crate) fn read_table(reply: &[u8]) -> PushPull {
    match StreamDecoder::new(cluster_name_filter("default")).feed(reply) {
        Ok(StreamProgress::Complete(StreamMessage::PushPull(table))) => table,
        other => panic!("{other:?}: {reply:02x?}"),
    }
}

/// Encodes a ping for a stream.
pub(crate) fn stream_ping(node: &str) -> Vec<u8> {
    encode_stream(&StreamMessage::Ping(ping_body(7, node)), "", false)
}

/// Returns a compressed message that inflates to `inflated` bytes of value 8, the type of an
/// application message. The inflated bytes are never all in memory.
pub(crate) fn bomb(inflated: usize) -> Vec<u8> {
    let mut lzw = Vec::new();
    let mut encoder = weezl::encode::Encoder::new(weezl::BitOrder::Lsb, 8);
    let content = std::io::BufReader::new(std::io::Read::take(std::io::repeat(8), inflated as u64));
    let outcome = encoder.into_stream(&mut lzw).encode_all(content);
    outcome.status.expect("encodable");
    message_with_fields(9, &[("Buf", &msgpack_string(&lzw))])
}

/// Returns a field of `/proc/self/status` in bytes: `VmPeak` is peak address space, `VmHWM` peak
/// resident memory.
#[allow(dead_code, reason = "used by the programs that measure memory")]
pub(crate) fn peak(field: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("readable");
    let line = status.lines().find(|line| line.starts_with(field));
    let kib = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<usize>().ok());
    kib.unwrap_or_else(|| panic!("no {field} in:\n{status}")) * 1024
}
