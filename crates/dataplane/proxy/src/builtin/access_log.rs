//! Access log: one JSON object per request, written to a file by a separate thread. A file that was
//! moved away is opened again, which allows log rotation.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    },
    time::{Duration, Instant, SystemTime},
};

use routes::Destination;
use serde::Serialize;
use tokio::{sync::oneshot, time::timeout};

use super::served_port::ServedPort;
use sys::log::repeated_failure::FailureStreak;

/// Maximum number of queued lines. When the queue is full, new lines are dropped and counted.
pub const QUEUED_LINES_MAX: usize = 16_384;
/// Maximum logged length of a path, in characters.
const LOGGED_PATH_CHARS_MAX: usize = 1024;
/// Buffer size in bytes at which buffered lines are written to the file.
const FLUSH_THRESHOLD_BYTES: usize = 8 * 1024;
/// Interval at which lines are flushed, and at which the writer checks whether the file was moved.
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// Pause of the writer when the queue is empty. Waking it for each line would cost more than the
/// line.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// How long a stopping proxy waits for the last lines to be written.
const LAST_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Handle for writing to the access log.
#[derive(Debug, Clone)]
pub(super) struct AccessLog {
    lines_tx: SyncSender<Message>,
    dropped: Arc<AtomicU64>,
}

#[derive(Debug)]
enum Message {
    Line(Box<AccessLogLine>),
    /// Asks for a flush. The writer then drops the sender.
    Flush(#[expect(dead_code)] oneshot::Sender<()>),
}

/// Log entry of one request.
#[derive(Debug, Serialize)]
struct AccessLogLine {
    time: String,
    service: String,
    service_port: u16,
    client: IpAddr,
    protocol: &'static str,
    method: String,
    path: String,
    /// HTTP status of the response; `None` if the client disconnected before it.
    status: Option<u16>,
    /// Address of the endpoint that responded; `None` if the proxy itself responded.
    endpoint: Option<String>,
    attempts: u32,
    head_ms: Option<f64>,
    duration_ms: f64,
    response_bytes: u64,
    /// Whether the response was relayed to its end.
    complete: bool,
}

/// Log entry of a request in progress, written when this is dropped.
#[derive(Debug)]
pub(super) struct PendingAccessLogEntry {
    log: AccessLog,
    started: Instant,
    line: Option<Box<AccessLogLine>>,
    pub(super) bytes: u64,
    pub(super) is_complete: bool,
}

impl PendingAccessLogEntry {
    /// Starts the entry of a request with this protocol, method and path.
    pub(super) fn begin(
        log: &AccessLog,
        port: &ServedPort,
        client: IpAddr,
        (protocol, method, path): (&'static str, &str, &str),
        started: Instant,
    ) -> Box<Self> {
        let now = jiff::Timestamp::try_from(SystemTime::now()).unwrap_or_default();
        let line = AccessLogLine {
            time: now.to_string(),
            service: port.service_name(),
            service_port: port.address.port(),
            client,
            protocol,
            method: method.to_owned(),
            path: path.chars().take(LOGGED_PATH_CHARS_MAX).collect(),
            status: None,
            endpoint: None,
            attempts: 0,
            head_ms: None,
            duration_ms: 0.0,
            response_bytes: 0,
            complete: false,
        };
        Box::new(Self {
            log: log.clone(),
            started,
            line: Some(Box::new(line)),
            bytes: 0,
            is_complete: false,
        })
    }

    /// Records the status of the response, its endpoint, and the time until its head arrived.
    pub(super) fn record_response(
        &mut self,
        status: u16,
        endpoint: Option<Destination>,
        attempts: u32,
    ) {
        let after = rounded_millis(self.started.elapsed());
        if let Some(line) = &mut self.line {
            line.status = Some(status);
            line.endpoint = endpoint.map(|endpoint| endpoint.to_string());
            line.attempts = attempts;
            line.head_ms = Some(after);
        }
    }
}

impl Drop for PendingAccessLogEntry {
    fn drop(&mut self) {
        if let Some(mut line) = self.line.take() {
            line.duration_ms = rounded_millis(self.started.elapsed());
            line.response_bytes = self.bytes;
            line.complete = self.is_complete;
            if self.log.lines_tx.try_send(Message::Line(line)).is_err() {
                self.log.dropped.fetch_add(1, Relaxed);
            }
        }
    }
}

fn rounded_millis(duration: Duration) -> f64 {
    // Round to three decimal places, that is, to microseconds.
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

impl AccessLog {
    /// Opens `path` and starts the writer thread.
    ///
    /// # Errors
    /// When the file cannot be opened.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = open_for_append(path)?;
        let (lines_tx, lines_rx) = sync_channel(QUEUED_LINES_MAX);
        let path = path.to_owned();
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = dropped.clone();
        std::thread::Builder::new()
            .name("access-log".to_owned())
            .spawn(move || write_queued_lines(&path, file, &lines_rx, &counter))?;
        Ok(Self { lines_tx, dropped })
    }

    /// Waits until the lines so far are in the file, unless it blocks.
    pub(super) async fn flush(&self) {
        let (done_tx, done_rx) = oneshot::channel();
        drop(self.lines_tx.try_send(Message::Flush(done_tx)));
        drop(timeout(LAST_FLUSH_TIMEOUT, done_rx).await);
    }

    /// Number of dropped lines.
    pub(super) fn dropped_line_count(&self) -> u64 {
        self.dropped.load(Relaxed)
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).open(path)
}

/// Writes the queued lines to the file until all senders are dropped.
fn write_queued_lines(path: &Path, file: File, lines_rx: &Receiver<Message>, dropped: &AtomicU64) {
    let mut writer = LineWriter::new(file);
    let mut flushed = Instant::now();
    let mut failure = FailureStreak::default();
    loop {
        let received = lines_rx.try_recv().or_else(|_| {
            std::thread::sleep(BATCH_DELAY);
            lines_rx.recv_timeout(FLUSH_INTERVAL)
        });
        let mut outcome = match &received {
            Ok(Message::Flush(_)) => writer.flush(),
            Ok(Message::Line(line)) => writer.add(line).inspect_err(|_| {
                dropped.fetch_add(1, Relaxed);
            }),
            Err(_) => Ok(()),
        };
        let is_over = matches!(received, Err(RecvTimeoutError::Disconnected));
        let now = Instant::now();
        if is_over || now.saturating_duration_since(flushed) >= FLUSH_INTERVAL {
            flushed = now;
            outcome = outcome.and_then(|()| writer.flush());
            if !is_over && !is_same_file(path, &writer.file) {
                match open_for_append(path) {
                    Ok(file) => writer.file = file,
                    Err(error) => outcome = Err(error),
                }
            }
        }
        if let Err(error) = &outcome
            && failure.record_failure(now)
        {
            tracing::warn!(path = %path.display(), %error, "cannot write the access log");
        }
        if let Some(failures) = failure.take_count_if_resolved(now) {
            tracing::info!(path = %path.display(), failures, "the access log is written again");
        }
        if is_over {
            return;
        }
    }
}

/// Output of the access log, from which a partly written line can be removed.
trait LogFile: Write {
    /// Removes the last `bytes` bytes from the file.
    ///
    /// # Errors
    /// For a pipe or a device.
    fn truncate_by(&mut self, bytes: usize) -> io::Result<()>;
}

impl LogFile for File {
    fn truncate_by(&mut self, bytes: usize) -> io::Result<()> {
        let end = self.metadata()?.len();
        self.set_len(end.saturating_sub(bytes as u64))
    }
}

/// Buffered writer of whole lines.
#[derive(Debug)]
struct LineWriter<F> {
    file: F,
    /// Lines that are not in the file yet.
    buffer: Vec<u8>,
}

impl<F: LogFile> LineWriter<F> {
    fn new(file: F) -> Self {
        let buffer = Vec::with_capacity(FLUSH_THRESHOLD_BYTES);
        Self { file, buffer }
    }

    /// Appends a line to the buffer, flushing it first if it is full.
    ///
    /// # Errors
    /// When the buffer is full and cannot be written. The line is dropped then.
    fn add(&mut self, line: &impl Serialize) -> io::Result<()> {
        if self.buffer.len() >= FLUSH_THRESHOLD_BYTES {
            self.flush()?;
        }
        serde_json::to_writer(&mut self.buffer, line)?;
        self.buffer.push(b'\n');
        Ok(())
    }

    /// Writes the buffer to the file. If a full disk accepts only part of a line, that part is
    /// removed from the file, and the whole line is written again later. If the file cannot be
    /// truncated, only the rest of the line is written later.
    fn flush(&mut self) -> io::Result<()> {
        let (mut written, mut outcome) = (0, Ok(()));
        while written < self.buffer.len() && outcome.is_ok() {
            match self.file.write(&self.buffer[written..]) {
                Ok(0) => outcome = Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => outcome = Err(error),
            }
        }
        let line_end = self.buffer[..written]
            .iter()
            .rposition(|byte| *byte == b'\n');
        let whole = line_end.map_or(0, |at| at + 1);
        if whole < written && self.file.truncate_by(written - whole).is_ok() {
            written = whole;
        }
        self.buffer.drain(..written);
        outcome
    }
}

/// Returns whether the path still refers to the open file.
fn is_same_file(path: &Path, file: &File) -> bool {
    let (Ok(named), Ok(open)) = (std::fs::metadata(path), file.metadata()) else {
        return false;
    };
    (named.dev(), named.ino()) == (open.dev(), open.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake file on a disk with `free` bytes left.
    struct Disk {
        bytes: Vec<u8>,
        free: usize,
        is_pipe: bool,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let count = bytes.len().min(self.free);
            if count == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.free -= count;
            self.bytes.extend(&bytes[..count]);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl LogFile for Disk {
        fn truncate_by(&mut self, bytes: usize) -> io::Result<()> {
            if self.is_pipe {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            self.bytes.truncate(self.bytes.len() - bytes);
            self.free += bytes;
            Ok(())
        }
    }

    #[tokio::test]
    async fn flush_writes_the_queued_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = AccessLog::open(file.path()).unwrap();
        let port = ServedPort::new(([127, 0, 0, 1], 80).into(), Arc::default());
        for _ in 0..3 {
            let (client, request) = (port.address.ip(), ("HTTP/1.1", "GET", "/"));
            drop(PendingAccessLogEntry::begin(
                &log,
                &port,
                client,
                request,
                Instant::now(),
            ));
        }
        log.flush().await;
        assert_eq!(
            std::fs::read_to_string(file.path())
                .unwrap()
                .lines()
                .count(),
            3
        );
    }

    #[test]
    fn full_disk_leaves_no_broken_line() {
        for is_pipe in [false, true] {
            for free in 0..40 {
                let bytes = Vec::new();
                let mut writer = LineWriter::new(Disk {
                    bytes,
                    free,
                    is_pipe,
                });
                for number in 0..10_000 {
                    // While the disk is full, lines beyond the buffer are dropped.
                    let _ = writer.add(&format!("line {number}"));
                }
                assert!(writer.flush().is_err());
                assert!(writer.buffer.len() < FLUSH_THRESHOLD_BYTES + 100);
                if !is_pipe {
                    assert!(matches!(writer.file.bytes.last(), None | Some(b'\n')));
                }
                writer.file.free = usize::MAX;
                writer.add(&"the last line").unwrap();
                writer.flush().unwrap();
                let text = String::from_utf8(writer.file.bytes).unwrap();
                let parse = |line| serde_json::from_str(line).unwrap();
                let lines: Vec<String> = text.lines().map(parse).collect();
                assert_eq!(lines[..2], ["line 0", "line 1"]);
                assert_eq!(lines.last().unwrap(), "the last line");
            }
        }
    }
}
