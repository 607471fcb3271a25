//! Client and server for small HTTP requests on kept connections. Their time is that of three system calls for a request or
//! fewer, so a debug build serves as well as an optimised one.
//!
//! `wrk` cannot leave the opening of its connections out of its latencies, and ends with resets, which close their tunnels. It also
//! counts a slow response once for each request that could have been sent meanwhile. So in every round of a few seconds, its p99 is
//! the time of 64 TLS handshakes.

use std::{
    collections::HashMap,
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::{AsFd, AsRawFd as _, OwnedFd},
    time::{Duration, Instant},
};

use blackbox::WAIT_TIMEOUT;
use rustix::{
    buffer::spare_capacity,
    event::{Timespec, epoll},
    io::retry_on_intr,
};

pub(super) const CONNECTIONS: usize = 64;
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: backend\r\n\r\n";
const RESPONSE: &[u8] =
    b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 6\r\n\r\nhello\n";
/// Larger than a request or a response with the header fields that proxies add.
const READ_BYTES: usize = 1024;

/// Answers the requests of all clients, until the process ends.
pub(super) fn serve(listener: &TcpListener) -> ! {
    let poll = Poll::new();
    let listening = listener.as_raw_fd() as usize;
    poll.add(listener, listening);
    // The default backlog drops some of the connections that arrive together.
    rustix::net::listen(listener, 1024).unwrap();
    let mut streams = HashMap::new();
    loop {
        for key in poll.readable(None) {
            if key == listening {
                let (stream, _) = listener.accept().unwrap();
                stream.set_nodelay(true).unwrap();
                let key = stream.as_raw_fd() as usize;
                poll.add(&stream, key);
                streams.insert(key, stream);
            // A closed socket is reported for as long as a starting child process shares it.
            } else if let Some(stream) = streams.get(&key)
                && answer(stream).is_err()
            {
                streams.remove(&key);
            }
        }
    }
}

fn answer(mut stream: &TcpStream) -> io::Result<()> {
    receive(stream, b"\r\n\r\n")?;
    stream.write_all(RESPONSE)
}

/// Reads a message with this end. Messages are so small that their rest never takes long.
fn receive(mut stream: &TcpStream, end: &[u8]) -> io::Result<()> {
    let (mut message, mut length) = ([0; READ_BYTES], 0);
    while !message[..length].ends_with(end) {
        match stream.read(&mut message[length..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => length += count,
        }
    }
    Ok(())
}

/// Connections that have at most one request in flight each.
pub(super) struct Client {
    streams: Vec<TcpStream>,
    poll: Poll,
}

impl Client {
    /// Returns when each connection has had a response.
    pub(super) fn open(to: SocketAddr) -> Self {
        let poll = Poll::new();
        let streams = Vec::from_iter((0..CONNECTIONS).map(|key| {
            let stream = TcpStream::connect(to).unwrap();
            stream.set_nodelay(true).unwrap();
            stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            poll.add(&stream, key);
            stream
        }));
        let client = Self { streams, poll };
        client.request_for(Duration::ZERO);
        client
    }

    /// Sends a request on each connection, and for this time another after each response. Returns all latencies.
    pub(super) fn request_for(&self, time: Duration) -> Vec<Duration> {
        let start = Instant::now();
        let send = |mut stream: &TcpStream| {
            let sent = Instant::now();
            stream.write_all(REQUEST).unwrap();
            sent
        };
        let mut sent = Vec::from_iter(self.streams.iter().map(send));
        let (mut in_flight, mut latencies) = (sent.len(), Vec::new());
        while in_flight > 0 {
            for key in self.poll.readable(Some(WAIT_TIMEOUT)) {
                receive(&self.streams[key], b"\r\n\r\nhello\n").expect("the backend's response");
                let now = Instant::now();
                latencies.push(now - sent[key]);
                if now - start < time {
                    sent[key] = send(&self.streams[key]);
                } else {
                    in_flight -= 1;
                }
            }
        }
        latencies
    }
}

/// Sockets by a key of the caller.
struct Poll(OwnedFd);

impl Poll {
    fn new() -> Self {
        Self(epoll::create(epoll::CreateFlags::CLOEXEC).unwrap())
    }

    fn add(&self, socket: impl AsFd, key: usize) {
        let data = epoll::EventData::new_u64(key as u64);
        epoll::add(&self.0, socket, data, epoll::EventFlags::IN).unwrap();
    }

    /// Waits until sockets are readable, and returns their keys.
    fn readable(&self, timeout: Option<Duration>) -> Vec<usize> {
        let limit = timeout.map(|timeout| Timespec::try_from(timeout).unwrap());
        let mut events = Vec::with_capacity(CONNECTIONS);
        let wait = || epoll::wait(&self.0, spare_capacity(&mut events), limit.as_ref());
        let count = retry_on_intr(wait).unwrap();
        assert_ne!(count, 0, "no response within {timeout:?}");
        Vec::from_iter(events.iter().map(|event| event.data.u64() as usize))
    }
}
