//! Scripted remote peer of a connection. Sends its next piece of input only when the code under
//! test waits for it.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io::Write as _,
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
    task::{Context, Poll},
};

use tokio::net::TcpStream;

/// Returns the two ends of a new connection, both in non-blocking mode.
pub(in crate::builtin) fn connected_socket_pair() -> (TcpStream, UnixStream) {
    let (near, far) = UnixStream::pair().expect("two descriptors");
    for end in [&near, &far] {
        end.set_nonblocking(true).expect("an open socket");
    }
    let near = TcpStream::from_std(OwnedFd::from(near).into());
    (near.expect("a runtime"), far)
}

/// Sends the scripted pieces, and shuts down its write half after the last one.
#[derive(Debug)]
pub(in crate::builtin) struct ScriptedPeer<'a> {
    socket: &'a UnixStream,
    pieces: VecDeque<&'a [u8]>,
    pub(in crate::builtin) sent_bytes: usize,
}

impl<'a> ScriptedPeer<'a> {
    pub(in crate::builtin) fn new(socket: &'a UnixStream, mut pieces: Vec<&'a [u8]>) -> Self {
        pieces.retain(|piece| !piece.is_empty());
        Self {
            socket,
            pieces: pieces.into(),
            sent_bytes: 0,
        }
    }

    /// Polls `read` to completion, sending the next piece whenever it is pending.
    pub(in crate::builtin) async fn send_input_until_read_completes<T>(
        &mut self,
        mut read: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> T {
        let feeding = poll_fn(|cx| {
            let polled = read(cx);
            if polled.is_pending() {
                self.send_piece();
            }
            polled
        });
        feeding.await
    }

    fn send_piece(&mut self) {
        let Some(piece) = self.pieces.pop_front() else {
            let closed = self.socket.shutdown(Shutdown::Write);
            return closed.expect("an open socket");
        };
        let written = self.socket.write(piece);
        let count = written.expect("a reader that waits has emptied its socket");
        self.sent_bytes += count;
        if count < piece.len() {
            self.pieces.push_front(&piece[count..]);
        }
    }
}
