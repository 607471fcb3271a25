//! Copies bytes between two sockets in both directions. Each direction ends on its own.
//!
//! An idle connection holds no buffer: a chunk is read into a per-thread buffer and written at
//! once. Only the part that the receiver does not accept yet is kept. This gives backpressure, and
//! keeps memory use low even with 65,536 idle connections. While a sender has more data ready,
//! `splice` moves it without copying, where the system supports that.

#[cfg(target_os = "linux")]
mod splice;

use std::{
    cell::RefCell,
    future::poll_fn,
    io::{self, ErrorKind},
    pin::pin,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use tokio::{task::coop, time::timeout};

use super::relayed_call::RelayedCall;
use crate::builtin::{
    balance::Outcome,
    link::BorrowedProxyStream,
    metrics::{call::HARMLESS_HALF_CLOSE_WINDOW, port_counters::PortCounters},
    socket_options::{TCP_KEEPALIVE_SHORT, set_keepalive},
    tunnel::BYTES_PER_SYSCALL_MAX,
    upstream::{Upstream, wait_for_host_loss},
};

/// After a write to the endpoint fails, the data that the endpoint has already sent gets this long
/// to reach the client. The client's connection is then reset.
const ERROR_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that an endpoint gets to respond or to close the connection after the client has given up.
/// If the endpoint does neither, the call counts as failed.
const CLIENT_EOF_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of bytes moved by one read and write: large enough that the system calls cost
/// little compared to the copy, small enough for the CPU cache. A tunnel, which cannot splice, uses
/// [`BYTES_PER_SYSCALL_MAX`]. There is one buffer per thread.
const COPY_CHUNK_BYTES: usize = 64 * 1024;

thread_local! {
    static COPY_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; BYTES_PER_SYSCALL_MAX].into_boxed_slice());
}

/// The two byte counters for one direction: the port's and the endpoint's.
#[derive(Debug, Clone, Copy)]
pub(in crate::builtin) struct RelayByteCounters<'a> {
    pub(in crate::builtin) port: &'a AtomicU64,
    pub(in crate::builtin) endpoint: &'a AtomicU64,
}

impl RelayByteCounters<'_> {
    pub(in crate::builtin) fn add(self, count: usize) {
        self.port.fetch_add(count as u64, Relaxed);
        self.endpoint.fetch_add(count as u64, Relaxed);
    }
}

/// Returns the byte counters for both directions: to the endpoint, and to the client.
pub(in crate::builtin) fn byte_counters_for_both_directions<'a>(
    counts: &'a PortCounters,
    upstream: &'a Upstream,
) -> (RelayByteCounters<'a>, RelayByteCounters<'a>) {
    let up = RelayByteCounters {
        port: &counts.to_endpoints_bytes,
        endpoint: &upstream.sent_bytes,
    };
    let down = RelayByteCounters {
        port: &counts.to_clients_bytes,
        endpoint: &upstream.received_bytes,
    };
    (up, down)
}

/// Side of a copy that failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::builtin) enum CopyError {
    /// Reading from the sender failed.
    #[error("the sender closed the connection early: {0}")]
    From(io::Error),
    /// Writing to the receiver failed.
    #[error("the receiver has closed the connection: {0}")]
    To(io::Error),
}

impl From<CopyError> for io::Error {
    fn from(error: CopyError) -> Self {
        match error {
            CopyError::From(error) | CopyError::To(error) => error,
        }
    }
}

/// Tracks how long a client has been waiting for the endpoint. The wait starts when the client
/// sends data, and ends when the endpoint does. Only one task uses this type; it is atomic so that
/// the task can move between threads.
struct ResponseWaitTimer {
    connected: Instant,
    /// Time at which the client began to wait, in milliseconds after `connected`. Initially 0,
    /// since in some protocols the client waits for the endpoint to speak first.
    since_millis: AtomicU64,
}

impl ResponseWaitTimer {
    const NOT_WAITING: u64 = u64::MAX;

    fn new() -> Self {
        Self {
            connected: Instant::now(),
            since_millis: AtomicU64::new(0),
        }
    }

    fn start_waiting(&self) {
        let millis = u64::try_from(self.connected.elapsed().as_millis());
        self.since_millis
            .store(millis.unwrap_or(Self::NOT_WAITING), Relaxed);
    }

    fn stop_waiting(&self) {
        self.since_millis.store(Self::NOT_WAITING, Relaxed);
    }

    fn has_waited_longer_than(&self, limit: Duration) -> bool {
        let since = Duration::from_millis(self.since_millis.load(Relaxed));
        self.connected.elapsed().saturating_sub(since) > limit
    }
}

/// Copies until both sides have closed their half, or until either fails. There is no time limit,
/// except for the loss of the endpoint's host.
///
/// The `call` counts as failed if the endpoint breaks the connection, or if the client gives up and
/// the endpoint neither responds nor closes. (An endpoint that only receives data never responds,
/// but it does close when its client does.)
///
/// # Errors
/// The first failure of either direction. The other direction is then interrupted in the middle.
pub(in crate::builtin) async fn copy_bidirectional(
    client: BorrowedProxyStream<'_>,
    endpoint: BorrowedProxyStream<'_>,
    counts: &PortCounters,
    upstream: &Upstream,
    call: Option<&RelayedCall<'_>>,
) -> io::Result<()> {
    let (to_endpoint, to_client) = byte_counters_for_both_directions(counts, upstream);
    let (is_broken, wait) = (AtomicBool::new(false), ResponseWaitTimer::new());
    let mut up = pin!(copy_until_eof(client, endpoint, &is_broken, |count| {
        to_endpoint.add(count);
        wait.start_waiting();
        call.inspect(|call| call.record_request());
    }));
    let mut down = pin!(copy_until_eof(endpoint, client, &is_broken, |count| {
        to_client.add(count);
        wait.stop_waiting();
        call.inspect(|call| call.record_answer());
    }));
    let fail_if = |has_failed: bool, outcome| {
        if let Some(call) = call.filter(|_| has_failed) {
            call.fail(outcome);
        }
    };
    let fail_if_abandoned = || {
        let has_waited = wait.has_waited_longer_than(CLIENT_EOF_GRACE);
        fail_if(has_waited, Outcome::Abandoned);
    };
    let copying = async {
        tokio::select! {
            biased;
            sent = &mut up => match sent {
                // Keep relaying to the client: the endpoint may have sent an error, such as a
                // response to an upload that is too large.
                Err(CopyError::To(error)) => {
                    // Count only a reset as a failed call. A broken pipe merely means that the
                    // proxy wrote after the endpoint had closed the connection gracefully.
                    fail_if(error.kind() == ErrorKind::ConnectionReset, Outcome::Failed);
                    is_broken.store(true, Relaxed);
                    let _ = Box::pin(timeout(ERROR_DRAIN_TIMEOUT, down)).await;
                    Err(CopyError::To(error))
                }
                Err(error) => {
                    fail_if_abandoned();
                    Err(error)
                }
                Ok(()) => {
                    if call.is_some() && wait.has_waited_longer_than(HARMLESS_HALF_CLOSE_WINDOW) {
                        match Box::pin(timeout(CLIENT_EOF_GRACE, &mut down)).await {
                            Ok(received) => {
                                call.inspect(|call| call.record_close_after_client());
                                return received;
                            }
                            Err(_) => fail_if_abandoned(),
                        }
                    }
                    down.await
                }
            },
            received = &mut down => {
                fail_if(matches!(received, Err(CopyError::From(_))), Outcome::Failed);
                received?;
                call.inspect(|call| call.record_close_by_endpoint());
                up.await
            }
        }
    };
    let lost = tokio::select! {
        biased;
        copied = copying => return Ok(copied?),
        lost = fail_on_host_loss(endpoint, upstream) => lost,
    };
    fail_if(lost.is_err(), Outcome::Failed);
    lost
}

/// Waits until the endpoint has left the routes and its host has stopped sending TCP ACKs, and then
/// returns an error. A running host still sends ACKs, even if its agent or the instance has exited.
async fn fail_on_host_loss(
    endpoint: BorrowedProxyStream<'_>,
    upstream: &Upstream,
) -> io::Result<()> {
    upstream.retired.cancelled().await;
    let endpoint = endpoint.tcp();
    set_keepalive(endpoint, &TCP_KEEPALIVE_SHORT);
    // Boxed, so that this rarely used future does not enlarge the task of every connection.
    Box::pin(wait_for_host_loss(endpoint, upstream)).await;
    Err(ErrorKind::TimedOut.into())
}

/// Copies until EOF, and then forwards the EOF. If the connection `is_broken`, the EOF is not
/// forwarded: after a write has reported a reset, reads return a false EOF.
async fn copy_until_eof(
    from: BorrowedProxyStream<'_>,
    to: BorrowedProxyStream<'_>,
    is_broken: &AtomicBool,
    on_copied: impl Fn(usize),
) -> Result<(), CopyError> {
    let mut left = u64::MAX;
    copy_up_to(from, to, &mut left, on_copied).await?;
    if !is_broken.load(Relaxed) {
        to.shutdown().await.map_err(CopyError::To)?;
    }
    Ok(())
}

/// Copies `left` bytes, or fewer if the sender closes its half earlier. Subtracts every byte that
/// it reads from `left`, even if the write fails.
///
/// # Errors
/// When either side fails.
pub(in crate::builtin) async fn copy_up_to(
    from: BorrowedProxyStream<'_>,
    to: BorrowedProxyStream<'_>,
    left: &mut u64,
    on_copied: impl Fn(usize),
) -> Result<(), CopyError> {
    let chunk_bytes = match (from, to) {
        (BorrowedProxyStream::Tcp(_), BorrowedProxyStream::Tcp(_)) => COPY_CHUNK_BYTES,
        _ => BYTES_PER_SYSCALL_MAX,
    };
    while *left > 0 {
        let read_limit = usize::try_from(*left).map_or(chunk_bytes, |left| left.min(chunk_bytes));
        let step = poll_fn(|cx| {
            COPY_BUFFER.with_borrow_mut(|chunk| {
                poll_copy_chunk(cx, from, to, &mut chunk[..read_limit], left)
            })
        });
        let (count @ 1.., rest) = step.await? else {
            break;
        };
        to.write(&rest).await.map_err(CopyError::To)?;
        on_copied(count);
        #[cfg(target_os = "linux")]
        if let (COPY_CHUNK_BYTES, BorrowedProxyStream::Tcp(from), BorrowedProxyStream::Tcp(to)) =
            (count, from, to)
        {
            splice::splice_while_ready(from, to, left, &on_copied).await?;
        }
        // Yield to the thread's other connections, since two fast sockets may never return
        // `Pending`.
        coop::consume_budget().await;
    }
    Ok(())
}

/// Reads once, and writes as much as the receiver accepts without waiting. Returns the number of
/// bytes read, and the bytes that could not be written yet.
fn poll_copy_chunk(
    cx: &mut Context<'_>,
    from: BorrowedProxyStream<'_>,
    to: BorrowedProxyStream<'_>,
    chunk: &mut [u8],
    left: &mut u64,
) -> Poll<Result<(usize, Vec<u8>), CopyError>> {
    let count = ready!(from.poll_read(cx, &mut *chunk)).map_err(CopyError::From)?;
    *left -= count as u64;
    let mut rest = &chunk[..count];
    while !rest.is_empty() {
        match to.try_write(rest) {
            Ok(written) => rest = &rest[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => return Poll::Ready(Err(CopyError::To(error))),
        }
    }
    Poll::Ready(Ok((count, rest.to_vec())))
}
