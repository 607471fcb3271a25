//! Clients of the event stream, all in one thread.

use std::{
    io::Write as _,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use blackbox::Host;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::{io::AsyncReadExt as _, net::TcpStream, sync::watch, task::JoinSet};

/// One client in this many measures latencies. The others only count events.
const TIMED: usize = 100;
const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) struct Listeners {
    stop: watch::Sender<usize>,
    received: mpsc::Receiver<Received>,
    thread: thread::JoinHandle<()>,
}

/// Events that the clients received.
pub(crate) struct Received {
    /// Clients that received every change.
    pub(crate) listeners: usize,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
}

impl Listeners {
    /// Returns when all clients have received the first event.
    pub(crate) fn open(host: &Host, to: SocketAddr, count: usize) -> Self {
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit).unwrap();
        let sockets: Vec<std::net::TcpStream> = host.within(|| {
            (0..count)
                .map(|_| {
                    let mut stream = std::net::TcpStream::connect(to).unwrap();
                    let request =
                        "GET /api/v2/events?topics=changes HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";
                    stream.write_all(request.as_bytes()).unwrap();
                    stream.set_nonblocking(true).unwrap();
                    stream
                })
                .collect()
        });
        let (stop, stopped) = watch::channel(usize::MAX);
        let (received_tx, received) = mpsc::channel();
        let (greet, greeted) = mpsc::channel();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let greetings = Arc::new(AtomicUsize::new(0));
                let mut all = JoinSet::new();
                for (number, socket) in sockets.into_iter().enumerate() {
                    let stream = TcpStream::from_std(socket).unwrap();
                    let greetings = greetings.clone();
                    let (greet, stopped) = (greet.clone(), stopped.clone());
                    let greeted = move || {
                        if greetings.fetch_add(1, Ordering::Relaxed) + 1 == count {
                            greet.send(()).unwrap();
                        }
                    };
                    all.spawn(listen(stream, number % TIMED == 0, greeted, stopped));
                }
                let mut times = Vec::new();
                let mut complete = 0;
                while let Some(one) = all.join_next().await {
                    let (is_complete, latencies) = one.unwrap();
                    complete += usize::from(is_complete);
                    times.extend(latencies);
                }
                times.sort_unstable();
                let at = |part: f64| {
                    let place = (times.len() as f64 * part) as usize;
                    times.get(place).copied().unwrap_or_default()
                };
                // The receiver is closed when only memory is measured.
                let _ = received_tx.send(Received {
                    listeners: complete,
                    p50: at(0.5),
                    p99: at(0.99),
                });
            });
        });
        greeted.recv_timeout(PATIENCE * 2).unwrap();
        Self {
            stop,
            received,
            thread,
        }
    }

    /// Waits until all clients have received this many changes, or until the timeout.
    pub(crate) fn close(self, changes: usize) -> Received {
        self.stop.send(changes).unwrap();
        let received = self.received.recv_timeout(PATIENCE * 2).unwrap();
        self.thread.join().unwrap();
        received
    }
}

/// Reads until the expected number of changes has arrived. Returns whether it has, and the latency of each change.
async fn listen(
    mut stream: TcpStream,
    is_timed: bool,
    greeted: impl Fn(),
    mut stopped: watch::Receiver<usize>,
) -> (bool, Vec<Duration>) {
    let mut times = Vec::new();
    let mut received = 0;
    let mut is_greeted = false;
    let mut unread = Vec::new();
    let mut piece = vec![0; 4 * 1024];
    let mut deadline: Option<Instant> = None;
    loop {
        let expected = *stopped.borrow_and_update();
        if expected != usize::MAX {
            deadline.get_or_insert_with(|| Instant::now() + PATIENCE);
        }
        if received >= expected || deadline.is_some_and(|deadline| deadline < Instant::now()) {
            return (received == expected, times);
        }
        tokio::select! {
            read = stream.read(&mut piece) => {
                let count = read.unwrap_or(0);
                if count == 0 {
                    return (false, times);
                }
                unread.extend_from_slice(&piece[..count]);
            }
            changed = stopped.changed() => {
                if changed.is_err() {
                    return (false, times);
                }
                continue;
            }
            () = tokio::time::sleep(PATIENCE) => continue,
        }
        // Parse complete events only. The rest stays in the buffer.
        let Some(end) = unread.windows(2).rposition(|pair| pair == b"\n\n") else {
            continue;
        };
        let events = String::from_utf8_lossy(&unread[..end + 2]).into_owned();
        unread.drain(..end + 2);
        for line in events.lines() {
            if line == "event: hello" && !is_greeted {
                is_greeted = true;
                greeted();
            }
            if line == "event: change" {
                received += 1;
            }
            if is_timed && let Some(data) = line.strip_prefix("data: ") {
                times.extend(age(data));
            }
        }
    }
}

/// Age of a changed record by its timestamp.
fn age(data: &str) -> Option<Duration> {
    let change: serde_json::Value = serde_json::from_str(data).ok()?;
    let stamp = change["instance"]["updated"].as_str()?;
    let (_, time) = stamp.strip_suffix('Z')?.split_once('T')?;
    let mut parts = time.splitn(3, ':');
    let hours: f64 = parts.next()?.parse().ok()?;
    let minutes: f64 = parts.next()?.parse().ok()?;
    let seconds: f64 = parts.next()?.parse().ok()?;
    let of_day = hours * 3600.0 + minutes * 60.0 + seconds;
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .ok()?;
    let now = now.as_secs_f64() % 86_400.0;
    // Midnight may lie between the two times.
    Duration::try_from_secs_f64((now - of_day).rem_euclid(86_400.0)).ok()
}
