//! Non-blocking socket operations.

use std::io::{self, ErrorKind, Read as _};

use socket2::SockRef;
use tokio::{io::Interest, net::TcpStream};

/// Reads once without blocking. A short read means that the socket is now empty, so its readiness
/// is cleared, which saves a second system call.
pub(super) fn try_read(from: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    let socket = SockRef::from(from);
    let mut partial = None;
    let outcome = from.try_io(Interest::READABLE, || {
        let count = (&*socket).read(buffer)?;
        if (1..buffer.len()).contains(&count) {
            partial = Some(count);
            // Return `WouldBlock`, the only error that makes tokio clear the socket's readiness.
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(count)
    });
    partial.map_or(outcome, Ok)
}

/// Returns whether a socket operation failed with `WouldBlock`.
pub(super) fn is_would_block<T>(outcome: &io::Result<T>) -> bool {
    matches!(outcome, Err(error) if error.kind() == ErrorKind::WouldBlock)
}
