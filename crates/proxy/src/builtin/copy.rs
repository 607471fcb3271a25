//! Copies bytes between two sockets in both directions. Each direction ends on its own.
//!
//! An idle connection costs no buffer: a chunk is read into a per-thread buffer and written at once. Only the part
//! that the receiver does not accept is kept, until it does. So a slow receiver slows its sender down, and 65,536
//! idle connections need no gigabytes. While a sender is ahead, its bytes are not copied at all where the system
//! supports it (`splice`).

use std::{
    cell::RefCell,
    future::poll_fn,
    io::{self, ErrorKind, Read as _},
    net::Shutdown,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use socket2::SockRef;
use tokio::{io::Interest, net::TcpStream, task::coop};

use super::{
    connection::{KEEPALIVE_SHORT, set_keepalive, wait_for_host_loss},
    listener::Port,
    upstream::Upstream,
};

/// Maximum number of bytes moved by one pair of calls: large enough that the calls cost little beside the copy, small
/// enough for a processor's cache. One buffer per thread.
const CHUNK_BYTES: usize = 64 * 1024;

thread_local! {
    static CHUNK: RefCell<Box<[u8]>> = RefCell::new(vec![0; CHUNK_BYTES].into_boxed_slice());
}

/// Byte counters of one direction: one of the port, one of the endpoint.
#[derive(Debug, Clone, Copy)]
pub(super) struct ByteCounters<'a> {
    pub(super) port: &'a AtomicU64,
    pub(super) endpoint: &'a AtomicU64,
}

impl ByteCounters<'_> {
    pub(super) fn add(self, count: usize) {
        self.port.fetch_add(count as u64, Relaxed);
        self.endpoint.fetch_add(count as u64, Relaxed);
    }
}

/// Byte counters of a connection, to the endpoint and to the client.
pub(super) fn byte_counters<'a>(
    port: &'a Port,
    upstream: &'a Upstream,
) -> (ByteCounters<'a>, ByteCounters<'a>) {
    let up = ByteCounters {
        port: &port.counts.to_endpoints_bytes,
        endpoint: &upstream.sent_bytes,
    };
    let down = ByteCounters {
        port: &port.counts.to_clients_bytes,
        endpoint: &upstream.received_bytes,
    };
    (up, down)
}

/// Side of a copy that failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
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

/// Copies until both sides have closed their half, or until either fails. There is no time limit, except for the loss of
/// the endpoint's host.
///
/// # Errors
/// The first failure of either direction. The other direction is then interrupted in the middle.
pub(super) async fn copy_bidirectional(
    client: &TcpStream,
    endpoint: &TcpStream,
    port: &Port,
    upstream: &Upstream,
) -> io::Result<()> {
    let (to_endpoint, to_client) = byte_counters(port, upstream);
    let up = copy_one_way(client, endpoint, to_endpoint);
    let down = copy_one_way(endpoint, client, to_client);
    tokio::select! {
        biased;
        copied = async { tokio::try_join!(up, down) } => copied.map(|((), ())| ()),
        lost = lose_host(endpoint, upstream) => lost,
    }
}

/// Fails once the endpoint has left the routes and its host is gone. A running host acknowledges, even if its agent or
/// the instance has ended.
async fn lose_host(endpoint: &TcpStream, upstream: &Upstream) -> io::Result<()> {
    upstream.retired.cancelled().await;
    set_keepalive(endpoint, &KEEPALIVE_SHORT);
    // Boxed, so that it takes no room in the task of every connection.
    Box::pin(wait_for_host_loss(endpoint.local_addr()?, upstream)).await;
    Err(ErrorKind::TimedOut.into())
}

async fn copy_one_way(from: &TcpStream, to: &TcpStream, tally: ByteCounters<'_>) -> io::Result<()> {
    copy_up_to(from, to, u64::MAX, |count| tally.add(count)).await?;
    shutdown_write(to)
}

/// Copies `most` bytes, or fewer if the sender closes its half earlier. Returns the number of bytes.
///
/// # Errors
/// When either side fails.
pub(super) async fn copy_up_to(
    from: &TcpStream,
    to: &TcpStream,
    most: u64,
    moved: impl Fn(usize),
) -> Result<u64, CopyError> {
    let mut left = most;
    while left > 0 {
        // Cheaper than `readable`, which allows any number of tasks to wait.
        let ready = poll_fn(|cx| from.poll_read_ready(cx)).await;
        ready.map_err(CopyError::From)?;
        let most_now = usize::try_from(left).map_or(CHUNK_BYTES, |it| it.min(CHUNK_BYTES));
        match CHUNK.with_borrow_mut(|chunk| step(from, to, &mut chunk[..most_now]))? {
            Step::Nothing => {}
            Step::End => break,
            Step::Moved { count, rest } => {
                write(to, &rest).await.map_err(CopyError::To)?;
                moved(count);
                left -= count as u64;
                #[cfg(target_os = "linux")]
                if count == CHUNK_BYTES {
                    super::splice::transfer(from, to, &mut left, &moved).await?;
                }
            }
        }
        // Two fast sockets are always ready: yield to the thread's other connections.
        coop::consume_budget().await;
    }
    Ok(most - left)
}

enum Step {
    Nothing,
    End,
    Moved { count: usize, rest: Vec<u8> },
}

/// Reads once, and writes as much as the receiver accepts without waiting.
fn step(from: &TcpStream, to: &TcpStream, chunk: &mut [u8]) -> Result<Step, CopyError> {
    let count = match read(from, chunk) {
        Ok(0) => return Ok(Step::End),
        Ok(count) => count,
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Step::Nothing),
        Err(error) => return Err(CopyError::From(error)),
    };
    let mut rest = &chunk[..count];
    while !rest.is_empty() {
        match to.try_write(rest) {
            Ok(0) => return Err(CopyError::To(ErrorKind::WriteZero.into())),
            Ok(written) => rest = &rest[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => return Err(CopyError::To(error)),
        }
    }
    Ok(Step::Moved {
        count,
        rest: rest.to_vec(),
    })
}

/// Reads once. A short read means that the socket is now empty, which saves another call.
fn read(from: &TcpStream, chunk: &mut [u8]) -> io::Result<usize> {
    let socket = SockRef::from(from);
    let mut partial = None;
    let outcome = from.try_io(Interest::READABLE, || {
        let count = (&*socket).read(chunk)?;
        if (1..chunk.len()).contains(&count) {
            partial = Some(count);
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(count)
    });
    partial.map_or(outcome, Ok)
}

/// Writes all bytes.
///
/// # Errors
/// When the receiver is gone.
pub(super) async fn write(to: &TcpStream, mut rest: &[u8]) -> io::Result<()> {
    while !rest.is_empty() {
        to.writable().await?;
        match to.try_write(rest) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => rest = &rest[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Closes the write half; the read half stays open.
///
/// # Errors
/// When the system refuses.
pub(super) fn shutdown_write(to: &TcpStream) -> io::Result<()> {
    match SockRef::from(to).shutdown(Shutdown::Write) {
        // The peer is gone already. An error that matters appears in the other direction.
        Err(error) if error.kind() == ErrorKind::NotConnected => Ok(()),
        result => result,
    }
}
