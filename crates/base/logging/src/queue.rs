//! Bounded queue in front of standard error. A dedicated thread writes the lines, so that a stalled
//! reader, such as journald on a slow disk, blocks no task. When the queue is full, lines are
//! dropped and counted.

use std::{
    io::{self, Write},
    sync::{Condvar, LazyLock, Mutex, PoisonError, atomic::Ordering},
    thread,
    time::Duration,
};

use sys::{lock, process::process_stats::DROPPED_LOG_LINES};
use tracing::warn;

/// Maximum total size of the queued log lines, in bytes. That is about 1,500 lines.
const LOG_QUEUE_BYTES_MAX: usize = 256 << 10;
/// Maximum time to wait for queued lines when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static LOG_QUEUE: Mutex<LogQueue> = Mutex::new(LogQueue {
    lines: Vec::new(),
    bytes: 0,
});
static QUEUE_CHANGED: Condvar = Condvar::new();
static WRITER_STARTED: LazyLock<bool> = LazyLock::new(|| {
    thread::Builder::new()
        .name("log".to_owned())
        .spawn(run_log_writer_thread)
        .is_ok()
});

struct LogQueue {
    lines: Vec<Vec<u8>>,
    /// Total size in bytes of the lines that are queued or currently being written.
    bytes: usize,
}

/// A non-blocking writer for standard error. Each write is queued as one log line.
#[derive(Debug)]
pub struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !*WRITER_STARTED {
            return io::stderr().write(line);
        }
        let mut queue = lock(&LOG_QUEUE);
        if queue.bytes < LOG_QUEUE_BYTES_MAX {
            queue.bytes += line.len();
            queue.lines.push(line.to_vec());
            QUEUE_CHANGED.notify_all();
        } else {
            DROPPED_LOG_LINES.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits until the queued lines are written, for at most [`FLUSH_TIMEOUT`]. Call it before the
/// process exits.
pub fn flush() {
    drop(
        QUEUE_CHANGED.wait_timeout_while(lock(&LOG_QUEUE), FLUSH_TIMEOUT, |queue| queue.bytes > 0),
    );
}

fn run_log_writer_thread() {
    let mut reported = 0;
    loop {
        let queue = QUEUE_CHANGED.wait_while(lock(&LOG_QUEUE), |queue| queue.lines.is_empty());
        let lines = std::mem::take(&mut queue.unwrap_or_else(PoisonError::into_inner).lines);
        for line in lines {
            // If standard error is closed, there is nowhere to report the error.
            let _ = io::stderr().write_all(&line);
            lock(&LOG_QUEUE).bytes -= line.len();
        }
        let dropped = DROPPED_LOG_LINES.load(Ordering::Relaxed);
        if dropped > reported && lock(&LOG_QUEUE).bytes < LOG_QUEUE_BYTES_MAX / 2 {
            warn!(
                lines = dropped - reported,
                "dropped log lines: the reader of standard error was too slow"
            );
            reported = dropped;
        }
        QUEUE_CHANGED.notify_all();
    }
}
