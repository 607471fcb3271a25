//! UDP sessions multiplexed over a tunnel stream. All sessions with one instance share a stream, so
//! a session needs no connection of its own.
//!
//! A message consists of a session number (4 bytes), a length (2 bytes) and a datagram. A message
//! with the special length [`SESSION_END_MARKER`] has no datagram. From the client it ends
//! the session; from the server it reports that the instance refuses the session. Datagrams are
//! dropped when the queue is full.

use std::{
    collections::HashMap,
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Notify, mpsc},
    task::coop,
};
use tokio_util::sync::CancellationToken;

use super::{TlsChannel, TunnelStream, Tunnels};
use crate::{builtin::socket_options::SocketUse, lock};

/// Reserved length value that marks the end of a session instead of a datagram.
const SESSION_END_MARKER: u16 = u16::MAX;
const MESSAGE_HEADER_BYTES: usize = 6;
/// Maximum total size in bytes of the messages that are queued for sending on one stream.
const SEND_QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of replies that are queued for one session until its task reads them.
const QUEUED_REPLIES_MAX: usize = 1024;
/// Size in bytes of one read from the tunnel stream.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// Client side of one session. Dropping it ends the session.
#[derive(Debug)]
pub(in crate::builtin) struct TunnelUdpSession {
    number: u32,
    stream: Arc<DatagramStream>,
    replies_rx: Mutex<mpsc::Receiver<Vec<u8>>>,
}

/// Holds the stream that new UDP sessions with an endpoint share.
#[derive(Debug, Default)]
pub(in crate::builtin) struct SharedDatagramStream(Mutex<Weak<DatagramStream>>);

/// Client side of a stream that carries UDP sessions.
#[derive(Debug, Default)]
struct DatagramStream {
    queue: OutgoingDatagramQueue,
    /// Sessions by number; `None` once the stream has ended.
    sessions: Mutex<Option<HashMap<u32, UdpSessionReplySender>>>,
    next_number: AtomicU32,
    /// Whether this stream accepts no new sessions, so that they have to open another stream.
    is_retired: AtomicBool,
    /// Notified whenever a session sends a datagram. That triggers a check of whether a firewall is
    /// silently dropping this stream's packets.
    sent: Notify,
}

/// The handle through which a tunnel stream passes replies to one UDP session. If it is dropped
/// while `refused` is not cancelled, the session restarts on another stream.
#[derive(Debug, Clone)]
struct UdpSessionReplySender {
    replies_tx: mpsc::Sender<Vec<u8>>,
    refused: CancellationToken,
    has_reply: bool,
}

/// Encoded messages that wait to be sent to the peer.
#[derive(Debug, Default)]
pub(in crate::builtin) struct OutgoingDatagramQueue {
    bytes: Mutex<Vec<u8>>,
    filled: Notify,
}

impl TunnelUdpSession {
    /// Starts a session with the endpoint behind the tunnel at `address`. Cancels `refused` if the
    /// instance refuses a datagram, or if the tunnel fails. `user_timeout` is that of
    /// [`SocketUse::Urgent`].
    pub(in crate::builtin) fn open(
        slot: &SharedDatagramStream,
        (address, tag): (SocketAddr, u64),
        connect_timeout: Duration,
        refused: &CancellationToken,
        tunnels: &Arc<Tunnels>,
        user_timeout: Duration,
    ) -> Self {
        let (replies_tx, replies_rx) = mpsc::channel(QUEUED_REPLIES_MAX);
        let handle = UdpSessionReplySender {
            replies_tx,
            refused: refused.clone(),
            has_reply: false,
        };
        let mut slot = lock(&slot.0);
        let join = |stream: Arc<DatagramStream>| {
            let number = stream.next_number.fetch_add(1, Relaxed);
            let mut sessions = lock(&stream.sessions);
            sessions.as_mut()?.insert(number, handle.clone());
            drop(sessions);
            Some((number, stream))
        };
        let open = slot
            .upgrade()
            .filter(|stream| !stream.is_retired.load(Relaxed));
        let (number, stream) = open.and_then(join).unwrap_or_else(|| {
            let stream = Arc::new(DatagramStream {
                sessions: Mutex::new(Some([(0, handle.clone())].into())),
                next_number: AtomicU32::new(1),
                ..DatagramStream::default()
            });
            *slot = Arc::downgrade(&stream);
            tokio::spawn(stream.clone().connect_and_relay(
                address,
                tag,
                connect_timeout,
                tunnels.clone(),
                user_timeout,
            ));
            (0, stream)
        });
        let replies_rx = Mutex::new(replies_rx);
        Self {
            number,
            stream,
            replies_rx,
        }
    }

    /// Queues a datagram. Returns `false` if it was dropped.
    pub(in crate::builtin) fn send(&self, datagram: &[u8]) -> bool {
        self.stream.sent.notify_one();
        self.stream.queue.push(self.number, Some(datagram))
    }

    /// Waits for a reply from the instance. Cancel safe.
    ///
    /// # Errors
    /// `ConnectionAborted` if the session has lost its stream. A new session on another stream may
    /// work, provided that the instance did not refuse this session.
    pub(in crate::builtin) async fn receive(&self) -> io::Result<Vec<u8>> {
        let reply = poll_fn(|cx| lock(&self.replies_rx).poll_recv(cx)).await;
        reply.ok_or_else(|| io::ErrorKind::ConnectionAborted.into())
    }
}

impl Drop for TunnelUdpSession {
    fn drop(&mut self) {
        if let Some(sessions) = &mut *lock(&self.stream.sessions) {
            sessions.remove(&self.number);
            self.stream.queue.push(self.number, None);
        }
    }
}

impl DatagramStream {
    async fn connect_and_relay(
        self: Arc<Self>,
        address: SocketAddr,
        tag: u64,
        connect_timeout: Duration,
        tunnels: Arc<Tunnels>,
        user_timeout: Duration,
    ) {
        let carrying = async {
            let stream = tunnels.open_stream(address, tag, connect_timeout).await?;
            let channel = stream.channel();
            channel.set_options(SocketUse::Urgent(user_timeout));
            let deliver = |number, reply: Option<&[u8]>| {
                self.is_retired
                    .store(channel.is_marked_not_reusable(), Relaxed);
                let mut sessions = lock(&self.sessions);
                match (
                    sessions.as_mut().and_then(|all| all.get_mut(&number)),
                    reply,
                ) {
                    (Some(session), Some(reply)) => {
                        session.has_reply = true;
                        drop(session.replies_tx.try_send(reply.to_vec()));
                    }
                    (Some(session), None) => session.refused.cancel(),
                    (None, _) => {}
                }
            };
            let is_done = || {
                self.is_retired
                    .store(channel.is_marked_not_reusable(), Relaxed);
                lock(&self.sessions)
                    .take_if(|sessions| sessions.is_empty())
                    .is_some()
            };
            tokio::select! {
                exchanged = exchange_datagrams(channel, &self.queue, deliver, is_done) => exchanged,
                () = self.migrate_if_blackholed(&stream, &tunnels) => Ok(()),
            }
        };
        if let Err(error) = carrying.await {
            tracing::debug!(%address, %error, "a tunnel for datagrams has failed");
        }
        let sessions = lock(&self.sessions).take();
        for session in sessions.iter().flat_map(HashMap::values) {
            session.refused.cancel();
        }
    }

    /// Handles a firewall that has lost its state for this stream's connection and now drops its
    /// packets. New sessions, and sessions without a reply yet, move to another stream. Sessions
    /// that have had a reply stay until the stream fails, because moving would cost them their
    /// socket at the instance, and the outage may be temporary. Completes when no session is left
    /// on this stream.
    async fn migrate_if_blackholed(&self, stream: &TunnelStream, tunnels: &Tunnels) {
        loop {
            self.sent.notified().await;
            if !stream.is_blackholed(tunnels).await {
                continue;
            }
            stream.channel().mark_not_reusable();
            self.is_retired.store(true, Relaxed);
            let mut sessions = lock(&self.sessions);
            if let Some(sessions) = &mut *sessions {
                sessions.retain(|_, session| session.has_reply);
            }
            if sessions.take_if(|sessions| sessions.is_empty()).is_some() {
                // Reset the connection: its datagrams are resent on another stream, and must not
                // arrive twice.
                return stream.channel().force_close();
            }
        }
    }
}

/// Sends the messages in `queue`, and passes received ones to `deliver`. Ends when the peer ends
/// the stream, or when `is_done` returns `true` after a write.
pub(in crate::builtin) async fn exchange_datagrams(
    channel: &TlsChannel,
    queue: &OutgoingDatagramQueue,
    mut deliver: impl FnMut(u32, Option<&[u8]>),
    is_done: impl Fn() -> bool,
) -> io::Result<()> {
    let sending = async {
        loop {
            queue.filled.notified().await;
            let messages = std::mem::take(&mut *lock(&queue.bytes));
            channel.write(&messages).await?;
            if is_done() {
                // Send what is left: the last session may have queued more datagrams during the
                // write above.
                let messages = std::mem::take(&mut *lock(&queue.bytes));
                return channel.write(&messages).await;
            }
        }
    };
    let receiving = async {
        let (mut buffer, mut bytes) = (vec![0; READ_BUFFER_BYTES], Vec::new());
        while let count @ 1.. = channel.read(&mut buffer).await? {
            bytes.extend_from_slice(&buffer[..count]);
            let mut rest = &bytes[..];
            while let Some((number, datagram)) = take_next_message(&mut rest) {
                deliver(number, datagram);
                // Yield now and then, so that the tasks of evicted sessions can close their
                // sockets.
                coop::consume_budget().await;
            }
            bytes.drain(..bytes.len() - rest.len());
            tokio::task::yield_now().await;
        }
        Ok(())
    };
    tokio::select! {
        sent = sending => sent,
        received = receiving => received,
    }
}

/// Removes the first message from `bytes`, if it is complete.
pub(super) fn take_next_message<'a>(bytes: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (&[number @ .., high, low], rest) = bytes.split_first_chunk::<MESSAGE_HEADER_BYTES>()?;
    let length =
        Some(u16::from_be_bytes([high, low])).filter(|length| *length != SESSION_END_MARKER);
    let (datagram, rest) = rest.split_at_checked(length.map_or(0, usize::from))?;
    *bytes = rest;
    Some((u32::from_be_bytes(number), length.map(|_| datagram)))
}

impl OutgoingDatagramQueue {
    /// Adds a datagram, or the end of a session. Returns `false` if the queue is full.
    pub(in crate::builtin) fn push(&self, number: u32, datagram: Option<&[u8]>) -> bool {
        let length = datagram.map_or(Ok(SESSION_END_MARKER), |datagram| {
            u16::try_from(datagram.len())
        });
        let mut bytes = lock(&self.bytes);
        // Allow close messages to exceed the normal queue limit. If one were dropped, its session
        // would hold a socket at the server for as long as the stream lasts.
        let most = SEND_QUEUE_BYTES_MAX * if datagram.is_some() { 1 } else { 2 };
        let Some(length) = length.ok().filter(|_| bytes.len() < most) else {
            return false;
        };
        bytes.extend(number.to_be_bytes());
        bytes.extend(length.to_be_bytes());
        bytes.extend_from_slice(datagram.unwrap_or_default());
        self.filled.notify_one();
        true
    }
}
