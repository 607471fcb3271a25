//! Fuzz target for HTTP/1.1 heads, bodies and the connection pool. It checks these properties for
//! any bytes that a client or an endpoint sends:
//!
//! - The result does not depend on how the bytes are split into reads.
//! - A message ends where the [`reference`] parser says it ends, and is forwarded with the same
//!   data.
//! - The forwarded message is unambiguous, and a truncated message never looks complete.
//! - The pool reuses a connection only if no bytes followed the response, and only within the
//!   endpoint's keep-alive timeout.

mod reference;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::atomic::AtomicU64,
    time::{Duration, Instant},
};

use self::reference::{Head, MessageKind};
use super::{
    super::head_error::HeadParseResult,
    body::BodyRelay,
    chunks::{ChunkedBodyOrigin, OutgoingBodyEncoding},
    endpoint_connection::H1Connection,
    head::Framing,
    request::{self, RequestProperties},
    response::{self, ClientConnectionReuse, ResponseMessage},
    socket::{self, Reader},
};
use crate::builtin::{
    fuzz_support::{
        input::FuzzInput,
        scripted_peer::{self, ScriptedPeer},
    },
    link::ProxyStream,
    upstream::{Upstream, h1_pool::KeepAliveTimeout},
};

const SERVER_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 80);
/// Maximum number of messages that are read from one connection.
const MESSAGES_MAX: usize = 8;
/// When the fuzz input plays an endpoint's response, it is treated as the response to one of these
/// requests.
const SAMPLE_REQUESTS: [&str; 4] = [
    "GET / HTTP/1.1\r\nHost: w\r\n\r\n",
    "GET / HTTP/1.1\r\nHost: w\r\nTE: trailers\r\n\r\n",
    "HEAD / HTTP/1.1\r\nHost: w\r\n\r\n",
    "GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
];

/// A message as the proxy forwarded it.
#[derive(Debug, PartialEq, Eq)]
struct ForwardedMessage {
    /// Lines of the forwarded head, without the Date header.
    lines: Vec<Vec<u8>>,
    /// The forwarded body; `None` if it was truncated.
    data: Option<Vec<u8>>,
}

/// Fuzz harness: the proxy's end of a connection, and the scripted peer that sends it the input.
struct RelayHarness<'a> {
    link: H1Connection,
    wire: ScriptedPeer<'a>,
    text: &'a [u8],
    /// Bytes that were read from the socket.
    received: AtomicU64,
    /// Total length in bytes of the complete messages so far, according to the reference parser.
    offset: usize,
    forwarded: Vec<ForwardedMessage>,
}

pub(in crate::builtin) async fn run(input: &FuzzInput) {
    let at_once = forward_fuzz_input(input, vec![&input.text]).await;
    let in_pieces = forward_fuzz_input(input, input.split_into_pieces(&input.text)).await;
    assert_eq!(at_once, in_pieces);
}

async fn forward_fuzz_input(input: &FuzzInput, pieces: Vec<&[u8]>) -> Vec<ForwardedMessage> {
    let (near, far) = scripted_peer::connected_socket_pair();
    let mut relay = RelayHarness {
        link: H1Connection::from_new_stream(ProxyStream::Tcp(near)),
        wire: ScriptedPeer::new(&far, pieces),
        text: &input.text,
        received: AtomicU64::new(0),
        offset: 0,
        forwarded: Vec::new(),
    };
    let [side, request, idle, _] = input.choices;
    if side % 2 == 0 {
        relay.forward_requests().await;
        return relay.forwarded;
    }
    let request = SAMPLE_REQUESTS[usize::from(request) % SAMPLE_REQUESTS.len()];
    let parsed = rewrite_request_head(request.as_bytes(), &mut Vec::new());
    let (_, request) = parsed.ok().flatten().expect("a valid request");
    if let Some(keep_alive) = relay.forward_response(&request).await {
        let idle_time = Duration::from_millis(u64::from(idle).pow(2));
        let has_surplus = relay.wire.sent_bytes > relay.offset;
        assert_safe_reuse(relay.link, keep_alive, idle_time, has_surplus);
    }
    relay.forwarded
}

fn rewrite_request_head(bytes: &[u8], out: &mut Vec<u8>) -> HeadParseResult<RequestProperties> {
    request::parse_and_rewrite_head(bytes, b"10.1.2.3", SERVER_ADDRESS, out, |_| ())
}

fn assert_safe_reuse(
    link: H1Connection,
    keep_alive: KeepAliveTimeout,
    idle_time: Duration,
    has_surplus: bool,
) {
    let (upstream, now) = (
        Upstream::new(SERVER_ADDRESS.into(), std::sync::Arc::default()),
        Instant::now(),
    );
    let pool = &upstream.h1_pool;
    link.return_to_pool(keep_alive, now, &upstream);
    let is_reused = pool
        .take(now + idle_time, false, None, Duration::ZERO)
        .is_some();
    let announced = keep_alive.0.map_or(Duration::MAX, Duration::from_secs);
    let limit = announced.min(Duration::from_secs(30));
    if has_surplus || idle_time > limit {
        assert!(!is_reused, "{keep_alive:?} after {idle_time:?}");
    } else if idle_time <= limit / 2 {
        assert!(is_reused, "{keep_alive:?} after {idle_time:?}");
    }
}

impl<'a> RelayHarness<'a> {
    /// Forwards requests until the proxy would close the connection.
    async fn forward_requests(&mut self) -> Option<()> {
        for _ in 0..MESSAGES_MAX {
            let mut out = Vec::new();
            let (head, request) = self
                .receive_head(|bytes| rewrite_request_head(bytes, &mut out))
                .await?;
            if request.rejection.is_some() {
                assert!(out.is_empty(), "a refused request is not forwarded");
                break;
            }
            let body = BodyRelay::new(
                ChunkedBodyOrigin::Client,
                request.framing,
                OutgoingBodyEncoding::Chunks,
            );
            self.relay_and_check_body(&head, MessageKind::Request, body, out)
                .await?;
            if !request.keeps_alive {
                break;
            }
            assert!(head.allows_keep_alive());
        }
        Some(())
    }

    /// Forwards a response and the informational ones before it. Returns `None` if the connection
    /// is not to be reused.
    async fn forward_response(&mut self, request: &RequestProperties) -> Option<KeepAliveTimeout> {
        for _ in 0..MESSAGES_MAX {
            let mut out = Vec::new();
            let read = |bytes: &[u8]| {
                response::parse_and_rewrite_head(
                    bytes,
                    request,
                    ClientConnectionReuse::Possible,
                    &mut out,
                )
            };
            let (head, message) = self.receive_head(read).await?;
            let response = match message {
                ResponseMessage::Response(response) => response,
                ResponseMessage::Interim(interim) if interim.is_empty() => continue,
                ResponseMessage::Interim(interim) => {
                    let body = BodyRelay::new(
                        ChunkedBodyOrigin::Endpoint,
                        Framing::Empty,
                        OutgoingBodyEncoding::Plain,
                    );
                    self.relay_and_check_body(&head, MessageKind::Bodiless, body, interim)
                        .await?;
                    continue;
                }
            };
            let is_bodiless = request.is_head || matches!(response.status, 101 | 204 | 304);
            let kind = if is_bodiless {
                MessageKind::Bodiless
            } else {
                MessageKind::Response
            };
            let ends_with_connection =
                Head::read(&out).is_some_and(|sent| sent.is_eof_delimited(kind));
            assert!(!(ends_with_connection && response.keeps_client));
            let body = BodyRelay::new(
                ChunkedBodyOrigin::Endpoint,
                response.framing,
                response.encoding,
            );
            self.relay_and_check_body(&head, kind, body, out).await?;
            let keep_alive = response.keep_alive.filter(|_| response.status != 101)?;
            assert!(head.allows_keep_alive() && !head.is_eof_delimited(kind));
            return Some(keep_alive);
        }
        None
    }

    /// Receives a head. Returns it as parsed by the reference parser and by `parse`; `None` if it
    /// is invalid or truncated.
    async fn receive_head<T>(
        &mut self,
        mut parse: impl FnMut(&[u8]) -> HeadParseResult<T>,
    ) -> Option<(Head<'a>, T)> {
        let (mut from, mut examined) = (counting_reader(&mut self.link, &self.received), 0);
        let parsed = loop {
            if let Some(parsed) = from.buffer.parse_head(&mut examined, &mut parse).ok()? {
                break parsed;
            }
            let count = self
                .wire
                .send_input_until_read_completes(|cx| from.poll_fill_buffer(cx, false))
                .await;
            count.ok().filter(|count| *count > 0)?;
        };
        let head = Head::read(&self.text[self.offset..]).expect("a complete head");
        self.offset += head.bytes.len();
        self.assert_consumed_as_reference();
        Some((head, parsed))
    }

    /// Relays the body of the received `head`, appending it to the rewritten head in `out`, and
    /// checks the whole message. Returns `None` if the body is truncated.
    async fn relay_and_check_body(
        &mut self,
        head: &Head<'_>,
        kind: MessageKind,
        mut relay_and_check_body: BodyRelay,
        mut out: Vec<u8>,
    ) -> Option<()> {
        let head_bytes = out.len();
        let mut from = counting_reader(&mut self.link, &self.received);
        while !relay_and_check_body.is_finished() {
            let advancing = self.wire.send_input_until_read_completes(|cx| {
                relay_and_check_body.poll_move_body_bytes(cx, &mut from, &mut out)
            });
            if advancing.await.is_err() {
                break;
            }
        }
        let sent_head = Head::read(&out).expect("a complete head");
        assert_eq!(sent_head.bytes.len(), head_bytes);
        sent_head.assert_unambiguous_head(kind);
        let lines = sent_head.bytes.split(|byte| *byte == b'\n');
        let lines = lines.filter(|line| !line.starts_with(b"date: "));
        let lines = lines.map(<[u8]>::to_vec).collect();
        let sent = sent_head.parse_body(&out[head_bytes..], kind);
        if !relay_and_check_body.is_finished() {
            // If the body has no framing, only a reset can tell the receiver that it is truncated.
            assert!(
                sent.is_none() || sent_head.is_eof_delimited(kind),
                "a broken body looks complete"
            );
            self.forwarded.push(ForwardedMessage { lines, data: None });
            return None;
        }
        let sent = sent.expect("a complete body is forwarded");
        let received = head
            .parse_body(&self.text[self.offset..], kind)
            .expect("a complete body has arrived");
        assert!(sent.is_canonical);
        assert_eq!(head_bytes + sent.length, out.len());
        assert_eq!(sent.data, received.data);
        assert_eq!(relay_and_check_body.data_bytes, received.data.len() as u64);
        self.offset += received.length;
        self.assert_consumed_as_reference();
        let data = Some(sent.data);
        self.forwarded.push(ForwardedMessage { lines, data });
        Some(())
    }

    /// Panics unless the proxy has consumed as many bytes as the reference parser.
    fn assert_consumed_as_reference(&mut self) {
        let consumed = *self.received.get_mut() as usize - self.link.read_buffer.bytes().len();
        assert_eq!(consumed, self.offset);
    }
}

fn counting_reader<'a>(link: &'a mut H1Connection, received: &'a AtomicU64) -> Reader<'a> {
    socket::split_with_byte_counters(
        link.stream.socket(),
        &mut link.read_buffer,
        received,
        received,
    )
    .0
}
