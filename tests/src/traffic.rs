//! Clients that send requests at a constant rate.
//!
//! The rate does not depend on the responses: a proxy that hangs for a second receives all requests of that second, and
//! their latency counts from the time at which they were due. The requests cover all kinds that matter when the
//! instances behind a proxy change: on new and on kept connections, with immediate and with delayed responses, and some
//! that are not idempotent.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::net::RecvFlags;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::{sleep_until, timeout},
};

use crate::Host;

/// One request in this many uses a new connection.
const NEW_CONNECTION_EVERY: usize = 4;
/// Of this many requests, one has a response that takes [`SLOW`], and two are not idempotent.
const KINDS: usize = 20;
const SLOW: &str = "/after/50";
/// Kept connections. They are used in turn, so that each is idle for a while before its next use.
const KEPT: usize = 32;
/// The same for [`Traffic::busy`].
const KEPT_BUSY: usize = 2;
/// Timeout from a request to its complete response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response. No response here is larger.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// Failures with details in the report. The others are only counted.
const FAILURES_MAX: usize = 10_000;

/// A failed request.
#[derive(Debug, Clone)]
pub struct Failure {
    /// Time at which it was sent.
    pub sent: Instant,
    /// Time of the failure.
    pub failed: Instant,
    /// Its method and path.
    pub request: &'static str,
    /// Whether a proxy or client may retry it.
    pub idempotent: bool,
    /// Whether its connection had carried other requests.
    pub kept: bool,
    /// The error.
    pub error: String,
}

/// Results of all requests.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of requests.
    pub requests: usize,
    /// Number of failed requests.
    pub failed: usize,
    /// The first failures, with details.
    pub failures: Vec<Failure>,
    /// Number of responses by body.
    pub answers: BTreeMap<String, usize>,
    /// Latencies from the due time of each request, sorted. Excludes delayed responses.
    pub times: Vec<Duration>,
    /// Kept connections that were already closed before their next request.
    pub reopened: usize,
    /// The longest delay between the due time of a request and its sending, caused by this client.
    pub late: Duration,
}

impl Report {
    /// Latency at this quantile.
    ///
    /// # Panics
    /// When there were no responses.
    pub fn time(&self, share: f64) -> Duration {
        let last = self
            .times
            .len()
            .checked_sub(1)
            .expect("there were responses");
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a share of a length"
        )]
        let place = (last as f64 * share) as usize;
        self.times[place.min(last)]
    }
}

/// Running clients. They stop on drop.
#[derive(Debug)]
pub struct Traffic {
    control: Arc<Control>,
    thread: Option<thread::JoinHandle<Report>>,
}

#[derive(Debug, Default)]
struct Control {
    stop: AtomicBool,
    sent: AtomicUsize,
    only_posts: bool,
}

impl Traffic {
    /// Starts clients on a host.
    pub fn start(host: &Arc<Host>, to: SocketAddr, per_second: u32) -> Self {
        Self::with(KEPT, false, host, to, per_second)
    }

    /// The same with only POSTs, which no proxy may repeat.
    pub fn posts(host: &Arc<Host>, to: SocketAddr, per_second: u32) -> Self {
        Self::with(KEPT, true, host, to, per_second)
    }

    /// Starts clients whose kept connections are idle only for a few requests. A replaced proxy with outdated routes closes
    /// those that stay idle for 500 ms, and in HTTP/1.1 a request can cross any such close.
    pub fn busy(host: &Arc<Host>, to: SocketAddr, per_second: u32) -> Self {
        Self::with(KEPT_BUSY, false, host, to, per_second)
    }

    fn with(
        kept: usize,
        only_posts: bool,
        host: &Arc<Host>,
        to: SocketAddr,
        per_second: u32,
    ) -> Self {
        let control = Arc::new(Control {
            only_posts,
            ..Control::default()
        });
        let (host, shared) = (Arc::clone(host), Arc::clone(&control));
        let thread = thread::spawn(move || {
            host.within(|| {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .expect("the runtime starts");
                runtime.block_on(send(to, kept, per_second, &shared))
            })
        });
        Self {
            control,
            thread: Some(thread),
        }
    }

    /// Number of requests so far.
    pub fn sent(&self) -> usize {
        self.control.sent.load(Ordering::Relaxed)
    }

    /// Stops sending and waits for the requests in flight.
    ///
    /// # Panics
    /// When the clients panicked.
    pub fn stop(mut self) -> Report {
        self.control.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("the clients are stopped once");
        thread.join().expect("the clients do not panic")
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.control.stop.store(true, Ordering::Relaxed);
    }
}

async fn send(to: SocketAddr, kept: usize, per_second: u32, control: &Control) -> Report {
    let clients = Arc::new(Clients {
        to,
        kept,
        state: Mutex::default(),
    });
    let pause = Duration::from_secs(1) / per_second;
    let mut requests = JoinSet::new();
    let mut due = Instant::now();
    let mut number = 0;
    while !control.stop.load(Ordering::Relaxed) {
        sleep_until(due.into()).await;
        let now = Instant::now();
        while due <= now {
            requests.spawn(Arc::clone(&clients).request(Kind::of(number, control.only_posts), due));
            number += 1;
            due += pause;
        }
        control.sent.store(number, Ordering::Relaxed);
        while requests.try_join_next().is_some() {}
    }
    requests.join_all().await;
    let mut report = std::mem::take(&mut clients.state().report);
    report.requests = number;
    report.times.sort_unstable();
    report
}

struct Clients {
    to: SocketAddr,
    /// Number of kept connections.
    kept: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    idle: VecDeque<TcpStream>,
    /// Kept connections with a request in flight.
    busy: usize,
    report: Report,
}

/// A kind of request.
struct Kind {
    request: &'static str,
    idempotent: bool,
    kept: bool,
}

impl Kind {
    fn of(number: usize, only_posts: bool) -> Self {
        let (request, idempotent) = match number / NEW_CONNECTION_EVERY % KINDS {
            _ if only_posts => ("POST /", false),
            3 => (SLOW, true),
            7 | 14 => ("POST /", false),
            _ => ("/", true),
        };
        Self {
            request,
            idempotent,
            kept: !number.is_multiple_of(NEW_CONNECTION_EVERY),
        }
    }

    fn text(&self) -> String {
        let connection = if self.kept { "keep-alive" } else { "close" };
        let head = format!("HTTP/1.1\r\nHost: lab\r\nConnection: {connection}\r\n");
        match self.request.strip_prefix("POST ") {
            Some(path) => format!("POST {path} {head}Content-Length: 4\r\n\r\nbody"),
            None => format!("GET {} {head}\r\n", self.request),
        }
    }
}

impl Clients {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn request(self: Arc<Self>, kind: Kind, due: Instant) {
        let sent = Instant::now();
        let old = if kind.kept { self.kept() } else { None };
        let was_kept = old.is_some();
        let exchanged = timeout(REQUEST_TIMEOUT, exchange(old, self.to, &kind)).await;
        let outcome =
            exchanged.unwrap_or_else(|_| Err(format!("no response within {REQUEST_TIMEOUT:?}")));
        let now = Instant::now();

        let mut state = self.state();
        if kind.kept {
            state.busy -= 1;
        }
        let report = &mut state.report;
        report.late = report.late.max(sent - due);
        match outcome {
            Ok((response, stream)) => {
                *report.answers.entry(response).or_default() += 1;
                if kind.request != SLOW {
                    report.times.push(now - due);
                }
                if let Some(stream) = stream
                    && state.idle.len() < self.kept
                {
                    state.idle.push_back(stream);
                }
            }
            Err(error) => {
                report.failed += 1;
                if report.failures.len() < FAILURES_MAX {
                    report.failures.push(Failure {
                        sent,
                        failed: now,
                        request: kind.request,
                        idempotent: kind.idempotent,
                        kept: was_kept,
                        error,
                    });
                }
            }
        }
    }

    /// An open kept connection, if the pool is full.
    fn kept(&self) -> Option<TcpStream> {
        let mut state = self.state();
        state.busy += 1;
        if state.idle.len() + state.busy <= self.kept {
            return None;
        }
        while let Some(stream) = state.idle.pop_front() {
            // The kernel may have received a FIN that the runtime has not polled yet.
            let peeked =
                rustix::net::recv(&stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
            if peeked.is_err_and(|errno| errno == rustix::io::Errno::AGAIN) {
                return Some(stream);
            }
            state.report.reopened += 1;
        }
        None
    }
}

/// Sends a request. Returns the body of a 200 response, and the connection if it can be kept.
async fn exchange(
    old: Option<TcpStream>,
    to: SocketAddr,
    kind: &Kind,
) -> Result<(String, Option<TcpStream>), String> {
    let mut stream = match old {
        Some(stream) => stream,
        None => connect(to)
            .await
            .map_err(|error| format!("connecting: {error}"))?,
    };
    let text = kind.text();
    let written = stream.write_all(text.as_bytes()).await;
    // After a failed write, the server may still have sent a response with the reason. Report that.
    let mut read = Vec::new();
    let response = loop {
        if let Some(response) = Response::parse(&read)? {
            break response;
        }
        let so_far = read.len();
        let end = match stream.read_buf(&mut read).await {
            Ok(0) => "closed".to_owned(),
            Ok(_) if read.len() > RESPONSE_BYTES_MAX => return Err("response too large".to_owned()),
            Ok(_) => continue,
            Err(error) => error.to_string(),
        };
        let failure = format!("{end} after {so_far} bytes of a response");
        return Err(match written {
            Err(error) => format!("sending: {error}; then {failure}"),
            Ok(()) => failure,
        });
    };
    if response.status != 200 {
        let line = response.body.lines().next().unwrap_or_default();
        return Err(format!("{}: {line}", response.status));
    }
    let stream = (kind.kept && !response.closes).then_some(stream);
    Ok((response.body, stream))
}

async fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A complete response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) body: String,
    closes: bool,
}

impl Response {
    pub(crate) fn parse(read: &[u8]) -> Result<Option<Self>, String> {
        let Some(end) = read.windows(4).position(|window| window == b"\r\n\r\n") else {
            return Ok(None);
        };
        let head = String::from_utf8_lossy(&read[..end]);
        let mut lines = head.lines();
        let first = lines.next().unwrap_or_default();
        let status = first.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.ok_or_else(|| format!("malformed response: {first:?}"))?;
        let (mut length, mut closes) = (None, first.starts_with("HTTP/1.0"));
        for line in lines {
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            if name.eq_ignore_ascii_case("content-length") {
                length = value.trim().parse::<usize>().ok();
            } else if name.eq_ignore_ascii_case("connection") {
                closes = value.trim().eq_ignore_ascii_case("close");
            }
        }
        let body = &read[end + 4..];
        let text = |body: &[u8]| String::from_utf8_lossy(body).trim_end().to_owned();
        let Some(length) = length else {
            return Err(format!("{status} without a length: {}", text(body)));
        };
        Ok((body.len() >= length).then(|| Self {
            status,
            body: text(&body[..length]),
            closes,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_complete_with_the_last_byte_of_its_body() {
        let text = b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\nConnection: close\r\n\r\nit\n";
        for end in 0..text.len() {
            assert_eq!(Response::parse(&text[..end]), Ok(None), "{end}");
        }
        let response = Response {
            status: 200,
            body: "it".to_owned(),
            closes: true,
        };
        assert_eq!(Response::parse(text), Ok(Some(response)));
        assert!(Response::parse(b"SSH-2.0\r\n\r\n").is_err());
    }

    #[test]
    fn every_request_kind_uses_new_and_kept_connections() {
        let kinds: std::collections::BTreeSet<_> = (0..NEW_CONNECTION_EVERY * KINDS)
            .map(|number| Kind::of(number, false))
            .map(|kind| (kind.request, kind.kept))
            .collect();
        assert_eq!(kinds.len(), 6, "{kinds:?}");
    }
}
