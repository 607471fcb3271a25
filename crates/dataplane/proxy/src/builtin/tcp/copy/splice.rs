//! Moves bytes between two sockets without copying: the kernel passes its own pages on, through a
//! pipe.
//!
//! Worthwhile for large, continuous transfers. A pipe takes two file descriptors, so a connection
//! borrows one only while its sender has data ready, and returns it empty.

use std::{
    io::{self, ErrorKind},
    os::fd::OwnedFd,
    sync::{LazyLock, Mutex},
};

use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::{
    io::Interest,
    net::TcpStream,
    sync::{Semaphore, SemaphorePermit},
    task::coop,
};

use super::CopyError;
use crate::{builtin::limits::client_capacity::splice_pipes_max, lock};
use sys::process::descriptors;

/// Capacity of a pipe in bytes. It is four times Linux's default, so that each pair of `splice`
/// calls moves more data.
const PIPE_CAPACITY_BYTES: usize = 256 * 1024;
/// Maximum number of pipes that are kept for reuse; each takes two file descriptors.
const IDLE_PIPES_MAX: usize = 32;

static IDLE_PIPES: Mutex<Vec<Pipe>> = Mutex::new(Vec::new());
/// Limits the number of open pipes, and so the file descriptors that they take.
static PIPE_PERMITS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(splice_pipes_max(descriptors::open_files_limit())));

/// A kernel pipe through which `splice` moves bytes. It is empty whenever it is in the pool.
#[derive(Debug)]
struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    bytes: usize,
    _permit: SemaphorePermit<'static>,
}

/// Splices at most `left` bytes, for as long as the sender has data ready. EOF is not reported: the
/// caller's next read detects it.
///
/// # Errors
/// When one side fails.
pub(super) async fn splice_while_ready(
    from: &TcpStream,
    to: &TcpStream,
    left: &mut u64,
    on_copied: impl Fn(usize),
) -> Result<(), CopyError> {
    // If no pipe is available, the caller goes on copying through a buffer.
    let Ok(pipe) = Pipe::take_from_pool() else {
        return Ok(());
    };
    while *left > 0 {
        let count = match pipe.fill_from(from, *left) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => return Err(CopyError::From(error)),
        };
        *left -= count as u64;
        pipe.drain_to(to, count).await.map_err(CopyError::To)?;
        on_copied(count);
        coop::consume_budget().await;
    }
    pipe.return_to_pool();
    Ok(())
}

impl Pipe {
    fn take_from_pool() -> io::Result<Self> {
        let idle = lock(&IDLE_PIPES).pop();
        idle.map_or_else(Self::new, Ok)
    }

    fn new() -> io::Result<Self> {
        let permit = PIPE_PERMITS.try_acquire().map_err(io::Error::other)?;
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        // The kernel refuses this if the user has many pipes; the pipe then keeps its default size.
        let bytes = fcntl_setpipe_size(&writer, PIPE_CAPACITY_BYTES).unwrap_or(64 * 1024);
        Ok(Self {
            reader,
            writer,
            bytes,
            _permit: permit,
        })
    }

    fn return_to_pool(self) {
        let mut idle = lock(&IDLE_PIPES);
        if idle.len() < IDLE_PIPES_MAX {
            idle.push(self);
        }
    }

    fn fill_from(&self, from: &TcpStream, max_bytes: u64) -> io::Result<usize> {
        let max_bytes =
            usize::try_from(max_bytes).map_or(self.bytes, |max_bytes| max_bytes.min(self.bytes));
        from.try_io(Interest::READABLE, || {
            Ok(splice(
                from,
                None,
                &self.writer,
                None,
                max_bytes,
                splice_flags(),
            )?)
        })
    }

    async fn drain_to(&self, to: &TcpStream, mut count: usize) -> io::Result<()> {
        while count > 0 {
            let written = to
                .async_io(Interest::WRITABLE, || {
                    Ok(splice(&self.reader, None, to, None, count, splice_flags())?)
                })
                .await?;
            if written == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            count -= written;
        }
        Ok(())
    }
}

fn splice_flags() -> SpliceFlags {
    SpliceFlags::MOVE | SpliceFlags::NONBLOCK
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await;
        (near.unwrap(), listener.accept().await.unwrap().0)
    }

    /// Checks all bytes, their order and the half-close, with a receiver that is slower than the
    /// sender.
    #[tokio::test]
    async fn splice_preserves_order_and_end_of_stream() {
        const BYTES: usize = 251 * 20_000;
        let (mut sender, from) = pair().await;
        let (to, mut receiver) = pair().await;
        let sent: Vec<u8> = Vec::from_iter(0..251).repeat(BYTES / 251);
        let expected = sent.clone();
        let sending = tokio::spawn(async move { sender.write_all(&sent).await.unwrap() });
        let receiving = tokio::spawn(async move {
            let mut received = Vec::new();
            receiver.read_to_end(&mut received).await.unwrap();
            received
        });
        let carried = AtomicU64::new(0);
        let on_copied = |count: usize| {
            carried.fetch_add(count as u64, Relaxed);
        };
        let mut left = u64::MAX;
        while from.peek(&mut [0]).await.unwrap() > 0 {
            splice_while_ready(&from, &to, &mut left, on_copied)
                .await
                .unwrap();
        }
        sending.await.unwrap();
        drop(to);
        assert!(receiving.await.unwrap() == expected);
        assert_eq!(u64::MAX - left, BYTES as u64);
        assert_eq!(carried.into_inner(), BYTES as u64);
    }

    #[tokio::test]
    async fn closed_receiver_is_an_error() {
        let (mut sender, from) = pair().await;
        let (to, receiver) = pair().await;
        receiver.set_zero_linger().unwrap();
        drop(receiver);
        to.readable().await.unwrap();
        sender.write_all(&[1; 1000]).await.unwrap();
        from.readable().await.unwrap();
        let carried = splice_while_ready(&from, &to, &mut 1000, |_| ()).await;
        assert!(matches!(carried, Err(CopyError::To(_))), "{carried:?}");
    }
}
