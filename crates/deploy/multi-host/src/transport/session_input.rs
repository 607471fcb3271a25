//! The host's end of a session. EOF on the input, or a minute of silence, interrupts the session's
//! child process.

use std::{
    io::{self, BufRead as _, BufReader, Cursor, ErrorKind, Read, Write},
    iter,
    path::Path,
    process::{Child, ExitStatus},
    sync::{
        Arc, Mutex,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
};

use compose::files::prefix_error_with_path;
use problem::Error;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid},
};
use sys::lock;

use super::frames::Frame;

/// How long the session waits for input before it gives up. A laptop that goes to sleep does not
/// close its connection, so without this timeout its session would keep other runs waiting for the
/// lock.
const INPUT_IDLE_TIMEOUT: Timespec = Timespec {
    tv_sec: 60,
    tv_nsec: 0,
};
const FRAME_QUEUE_CAPACITY: usize = 16;
/// Size of the input buffer. It matches the capacity of a pipe, so that one read can fetch many
/// small files.
const INPUT_BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub struct SessionInput {
    frames: Receiver<Frame>,
    state: Arc<Mutex<SessionInputState>>,
}

#[derive(Debug, Default)]
struct SessionInputState {
    is_closed: bool,
    /// The supervised child process. It has not been reaped yet, so its PID cannot be reused.
    child: Option<Pid>,
}

impl SessionInputState {
    fn terminate_child_if_closed(&self) {
        if let Some(child) = self.child.filter(|_| self.is_closed) {
            // The child may have exited already.
            let _ = kill_process(child, Signal::TERM);
        }
    }
}

impl SessionInput {
    pub fn from_stdin() -> Self {
        let (sender, frames) = sync_channel(FRAME_QUEUE_CAPACITY);
        let state = Arc::<Mutex<SessionInputState>>::default();
        let shared = Arc::clone(&state);
        thread::spawn(move || {
            forward_stdin_frames(&sender);
            let mut state = lock(&shared);
            state.is_closed = true;
            state.terminate_child_if_closed();
        });
        Self { frames, state }
    }

    pub fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Returns the next frame, or `None` at the end of the session.
    pub fn next(&self) -> Option<Frame> {
        self.frames.recv().ok()
    }

    /// Copies one incoming stream to `sink`. `path` is only used in write errors.
    pub fn copy_stream_to(&self, sink: &mut dyn Write, path: &Path) -> Result<(), Error> {
        for chunk in self.chunks() {
            sink.write_all(&chunk?)
                .map_err(prefix_error_with_path(path))?;
        }
        Ok(())
    }

    /// Returns a reader of one stream. It has to be read to its end.
    pub fn stream_reader(&self) -> impl Read {
        StreamReader {
            chunks: self.chunks(),
            current: Cursor::default(),
        }
    }

    /// Returns the chunks of one stream, up to the empty chunk that marks its end.
    fn chunks(&self) -> impl Iterator<Item = Result<Vec<u8>, Error>> {
        let next_chunk = || {
            self.next()
                .ok_or_else(|| io::Error::from(ErrorKind::UnexpectedEof))?
                .into_chunk()
        };
        iter::repeat_with(next_chunk).take_while(|chunk| !chunk.as_ref().is_ok_and(Vec::is_empty))
    }

    /// Arranges for `child` to get SIGTERM when the session ends. The child must later be passed to
    /// [`SessionInput::wait_for_child`].
    pub fn terminate_child_on_close(&self, child: &Child) {
        let mut state = lock(&self.state);
        state.child = Some(Pid::from_child(child));
        state.terminate_child_if_closed();
    }

    pub fn wait_for_child(&self, mut child: Child) -> io::Result<ExitStatus> {
        drop(child.stdin.take());
        waitid(
            WaitId::Pid(Pid::from_child(&child)),
            WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
        )?;
        lock(&self.state).child = None;
        child.wait()
    }
}

struct StreamReader<C> {
    chunks: C,
    current: Cursor<Vec<u8>>,
}

impl<C: Iterator<Item = Result<Vec<u8>, Error>>> Read for StreamReader<C> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.fill_buf()?.is_empty()
            && let Some(chunk) = self.chunks.next()
        {
            self.current = Cursor::new(chunk.map_err(io::Error::other)?);
        }
        self.current.read(buffer)
    }
}

fn forward_stdin_frames(sender: &SyncSender<Frame>) {
    let mut input = BufReader::with_capacity(INPUT_BUFFER_BYTES, StdinWithTimeout);
    while let Ok(frame) = Frame::read(&mut input) {
        if frame != Frame::Heartbeat && sender.send(frame).is_err() {
            return;
        }
    }
}

struct StdinWithTimeout;

impl Read for StdinWithTimeout {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let input = rustix::stdio::stdin();
        if poll(
            &mut [PollFd::new(&input, PollFlags::IN)],
            Some(&INPUT_IDLE_TIMEOUT),
        )? == 0
        {
            return Err(ErrorKind::TimedOut.into());
        }
        Ok(rustix::io::read(input, buffer)?)
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_that_breaks_off_is_an_error() {
        let (sender, frames) = sync_channel(4);
        for chunk in ["one ", "file", "", "half"] {
            sender.send(Frame::Chunk(chunk.into())).unwrap();
        }
        drop(sender);
        let input = SessionInput {
            frames,
            state: Arc::default(),
        };
        assert_eq!(
            io::read_to_string(input.stream_reader()).unwrap(),
            "one file"
        );
        assert!(io::read_to_string(input.stream_reader()).is_err());
    }

    #[test]
    fn full_disk_is_reported_with_the_path() {
        let (sender, frames) = sync_channel(1);
        sender.send(Frame::Chunk(vec![0])).unwrap();
        let input = SessionInput {
            frames,
            state: Arc::default(),
        };
        let path = Path::new("/dev/full");
        let mut file = std::fs::File::options().write(true).open(path).unwrap();
        let error = input
            .copy_stream_to(&mut file, path)
            .unwrap_err()
            .to_string();
        assert!(error.starts_with("/dev/full: No space left"), "{error}");
    }
}
