//! Buffers for bytes in transit. They come from a thread-local pool and return to it as soon as
//! they are empty, so an idle connection holds none, and a busy one gets a buffer that is still in
//! the CPU cache.

use std::{
    cell::RefCell,
    io,
    task::{Context, Poll},
};

use super::{
    super::head_error::{HeadError, HeadParseResult},
    head::{check_head_size, may_contain_head_end},
};
use crate::builtin::link::BorrowedProxyStream;

/// Initial size of a read buffer in bytes. A buffer grows only to hold a message head that is
/// longer than this.
pub(super) const DEFAULT_BUFFER_BYTES: usize = 16 * 1024;
/// Maximum number of unused read buffers that a thread keeps in its pool. Write buffers have the
/// same limit.
const POOLED_BUFFERS_MAX: usize = 32;
/// Maximum capacity in bytes of a write buffer that is returned to the pool. Larger buffers are
/// freed.
const POOLED_CAPACITY_MAX: usize = 2 * DEFAULT_BUFFER_BYTES;

thread_local! {
    static BUFFER_POOL: RefCell<BufferPool> = const {
        RefCell::new(BufferPool { inputs: Vec::new(), outputs: Vec::new() })
    };
}

struct BufferPool {
    inputs: Vec<Box<[u8]>>,
    outputs: Vec<Vec<u8>>,
}

/// Read buffer: bytes received from a connection and not consumed yet.
#[derive(Debug, Default)]
pub(super) struct ReadBuffer {
    /// Storage from the thread-local pool; zero-length while there are no unconsumed bytes.
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
}

/// The unused end of a buffer. Most polls find no data, and should not take storage from the pool.
struct FreeSpace<'a>(&'a mut ReadBuffer);

impl AsMut<[u8]> for FreeSpace<'_> {
    fn as_mut(&mut self) -> &mut [u8] {
        self.0.make_room_for_read();
        &mut self.0.buffer[self.0.end..]
    }
}

impl ReadBuffer {
    /// Bytes that are not consumed yet.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Parses the message head in the buffer once it may be complete, and consumes its bytes.
    /// `parse` returns the head's length and its parsed form. `searched` is the number of bytes
    /// that earlier calls have already scanned for the end of the head.
    pub(super) fn parse_head<T>(
        &mut self,
        searched: &mut usize,
        parse: impl FnOnce(&[u8]) -> HeadParseResult<T>,
    ) -> Result<Option<T>, HeadError> {
        let bytes = self.bytes();
        let examined = std::mem::replace(searched, bytes.len());
        if examined == bytes.len() {
            return Ok(None);
        }
        if examined > 0 && !may_contain_head_end(bytes, examined) {
            return check_head_size(bytes).map(|()| None);
        }
        let Some((length, head)) = parse(bytes)? else {
            return Ok(None);
        };
        self.consume(length);
        *searched = 0;
        Ok(Some(head))
    }

    /// Marks the first `count` bytes as consumed.
    pub(super) fn consume(&mut self, count: usize) {
        self.start += count;
        debug_assert!(self.start <= self.end, "no more is used than is there");
        if self.is_empty() {
            self.return_to_pool();
        }
    }

    /// Reads more bytes and returns their number, or 0 at EOF. The buffer grows to keep all
    /// unconsumed bytes, so the caller must enforce a size limit.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        from: BorrowedProxyStream<'_>,
    ) -> Poll<io::Result<usize>> {
        let polled = from.poll_read(cx, FreeSpace(self));
        if let Poll::Ready(Ok(count)) = polled {
            self.end += count;
        }
        if self.is_empty() && !self.buffer.is_empty() {
            self.return_to_pool();
        }
        polled
    }

    fn make_room_for_read(&mut self) {
        if self.buffer.is_empty() {
            let spare = BUFFER_POOL.with_borrow_mut(|spare| spare.inputs.pop());
            self.buffer = spare.unwrap_or_else(|| vec![0; DEFAULT_BUFFER_BYTES].into_boxed_slice());
            adjust_checked_out_count(1);
        } else if self.end == self.buffer.len() {
            let kept = self.bytes().len();
            if kept * 2 > self.buffer.len() {
                let mut larger = vec![0; self.buffer.len() * 2].into_boxed_slice();
                larger[..kept].copy_from_slice(self.bytes());
                self.buffer = larger;
            } else {
                self.buffer.copy_within(self.start..self.end, 0);
            }
            (self.start, self.end) = (0, kept);
        }
    }

    fn return_to_pool(&mut self) {
        (self.start, self.end) = (0, 0);
        let buffer = std::mem::take(&mut self.buffer);
        if !buffer.is_empty() {
            adjust_checked_out_count(-1);
        }
        if buffer.len() == DEFAULT_BUFFER_BYTES {
            // Ignore a failure of `try_with`. It fails only while the thread is exiting, and an
            // exiting thread needs no spare buffers.
            let _ = BUFFER_POOL.try_with(|spare| {
                let inputs = &mut spare.borrow_mut().inputs;
                if inputs.len() < POOLED_BUFFERS_MAX {
                    inputs.push(buffer);
                }
            });
        }
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        self.return_to_pool();
    }
}

/// Write buffer from the thread-local pool, to which it returns when dropped.
#[derive(Debug, derive_more::Deref, derive_more::DerefMut)]
pub(super) struct WriteBuffer(Vec<u8>);

impl WriteBuffer {
    /// Takes an empty buffer from the pool.
    pub(super) fn new() -> Self {
        let spare = BUFFER_POOL.with_borrow_mut(|spare| spare.outputs.pop());
        adjust_checked_out_count(1);
        Self(spare.unwrap_or_default())
    }
}

impl Drop for WriteBuffer {
    fn drop(&mut self) {
        let mut bytes = std::mem::take(&mut self.0);
        adjust_checked_out_count(-1);
        if bytes.capacity() == 0 || bytes.capacity() > POOLED_CAPACITY_MAX {
            return;
        }
        bytes.clear();
        let _ = BUFFER_POOL.try_with(|spare| {
            let outputs = &mut spare.borrow_mut().outputs;
            if outputs.len() < POOLED_BUFFERS_MAX {
                outputs.push(bytes);
            }
        });
    }
}

/// Returns the number of buffers that are checked out from this thread's pool.
#[cfg(test)]
pub(in crate::builtin) fn checked_out_buffers() -> isize {
    CHECKED_OUT_BUFFERS.get()
}

#[cfg(test)]
thread_local! {
    static CHECKED_OUT_BUFFERS: std::cell::Cell<isize> = const { std::cell::Cell::new(0) };
}

/// Adjusts the count of checked-out buffers, which exists only in tests.
fn adjust_checked_out_count(_count: isize) {
    #[cfg(test)]
    CHECKED_OUT_BUFFERS.set(CHECKED_OUT_BUFFERS.get() + _count);
}
