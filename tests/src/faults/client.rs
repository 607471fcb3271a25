//! The client of hosts, containers and the laptop. It asks all services in all their protocols, on new and on kept connections, and
//! appends each [`Request`] to a file as a line of JSON. It never retries.

use std::{
    fs::File,
    io::{self, ErrorKind, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use rustix::net::{RecvFlags, recv};

use super::{
    judge::{Answer, Connection, Flow, Outcome, Place, Request},
    layout::{DATAGRAM_PORT, Protocol, SERVICES, STREAM_PORT},
    now,
    schedule::Random,
    server::QUESTION,
};
use crate::{PROXY_IP, traffic::Response};

/// Timeout of a connection attempt and of an answer. The machine may be busy.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// Age at which a kept connection is replaced, so that later instances and proxies get some too.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(20);
/// The same for a sticky session, which outlasts connections.
const SESSION_FOR: Duration = Duration::from_secs(30);
/// Source ports of UDP, below the ephemeral range.
const FIRST_PORT: u64 = 20_000;
const PORTS: u64 = 10_000;

/// Sends requests until it is killed. Each flow pauses for `pause_ms` on average.
pub(super) fn ask(
    host: usize,
    places: &[Place],
    address: impl Fn(Flow) -> SocketAddr,
    pause_ms: usize,
    file: &str,
) -> io::Result<()> {
    let file = &File::options().create(true).append(true).open(file)?;
    thread::scope(|scope| {
        let flows = Flow::all().filter(|flow| flow.host == host && places.contains(&flow.place));
        let threads = flows.map(|flow| {
            let to = address(flow);
            scope.spawn(move || run(flow, to, pause_ms, file))
        });
        let mut threads = Vec::from_iter(threads).into_iter();
        threads.try_for_each(|thread| thread.join().expect("a flow does not panic"))
    })
}

/// Address that a client calls on its own host.
pub(super) fn local_address(flow: Flow) -> SocketAddr {
    SocketAddr::from(match (flow.place, flow.protocol) {
        (Place::StandIn, Protocol::Udp) => (Ipv4Addr::LOCALHOST, DATAGRAM_PORT),
        (Place::StandIn, _) => (Ipv4Addr::LOCALHOST, STREAM_PORT),
        _ => (PROXY_IP, SERVICES[flow.service].port),
    })
}

fn run(flow: Flow, to: SocketAddr, pause_ms: usize, mut file: &File) -> io::Result<()> {
    let mut random = Random(now().subsec_nanos().into());
    let mut kept: Option<(Socket, Answer)> = None;
    let mut session = Session::default();
    loop {
        thread::sleep(Duration::from_millis(pause_ms as u64 / 2) + random.millis(pause_ms));
        let usable = kept.take().filter(|(socket, _)| socket.is_usable());
        let (socket, earlier) = usable.unzip();
        let sent = now();
        if flow.connection == Connection::New || sent > session.begun + SESSION_FOR {
            session = Session {
                begun: sent,
                ..Session::default()
            };
        }
        let last_in_session = session.last.clone();
        let socket = socket.map_or_else(|| Socket::open(flow, to), Ok);
        let result =
            socket.and_then(|socket| Ok((socket.exchange(sent, &mut session.cookie)?, socket)));
        let outcome = match result {
            Ok((instance, socket)) => {
                if flow.connection == Connection::Kept {
                    let instance = instance.clone();
                    let answer = Answer { instance, sent };
                    session.last = session.cookie.is_some().then(|| answer.clone());
                    kept = Some((socket, answer));
                }
                Outcome::Answered(instance)
            }
            Err(error) => failure(&error),
        };
        let request = Request {
            flow,
            earlier,
            session: last_in_session,
            sent,
            ended: now(),
            outcome,
        };
        // One write, so that the lines of all clients stay whole.
        file.write_all((serde_json::to_string(&request)? + "\n").as_bytes())?;
    }
}

/// Sends one request on a new connection, in the network of this thread.
pub(super) fn ask_once(flow: Flow, sent: Duration) -> Request {
    let socket = Socket::open(flow, local_address(flow));
    let result = socket.and_then(|socket| socket.exchange(sent, &mut None));
    Request {
        flow,
        earlier: None,
        session: None,
        sent,
        ended: now(),
        outcome: result.map_or_else(|error| failure(&error), Outcome::Answered),
    }
}

fn failure(error: &io::Error) -> Outcome {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof, WouldBlock};
    match error.kind() {
        UnexpectedEof | ConnectionReset | BrokenPipe => Outcome::Closed(error.to_string()),
        WouldBlock => Outcome::TimedOut,
        _ => Outcome::Failed(error.to_string()),
    }
}

/// The memory of a browser.
#[derive(Debug, Default)]
struct Session {
    begun: Duration,
    cookie: Option<String>,
    /// The latest answer, once there is a cookie.
    last: Option<Answer>,
}

#[derive(Debug)]
struct Socket {
    transport: Transport,
    opened: Instant,
}

#[derive(Debug)]
enum Transport {
    Http(TcpStream),
    Tcp(TcpStream),
    Udp(UdpSocket, SocketAddr),
}

impl Socket {
    fn open(flow: Flow, to: SocketAddr) -> io::Result<Self> {
        let transport = match flow.protocol {
            Protocol::Http => Transport::Http(connect(to)?),
            Protocol::Tcp => Transport::Tcp(connect(to)?),
            Protocol::Udp => Transport::Udp(bind(to)?, to),
        };
        let opened = Instant::now();
        Ok(Self { transport, opened })
    }

    /// An HTTP server may close an idle connection, and clients look for that before they use it.
    fn is_usable(&self) -> bool {
        let is_open = match &self.transport {
            Transport::Http(stream) => {
                let unread = recv(stream, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
                unread == Err(rustix::io::Errno::AGAIN)
            }
            Transport::Tcp(_) | Transport::Udp(..) => true,
        };
        is_open && self.opened.elapsed() < KEPT_FOR
    }

    /// Sends a request, and returns the name in its answer. That may replace the `cookie`. The request's number is
    /// the time `sent` in nanoseconds.
    fn exchange(&self, sent: Duration, cookie: &mut Option<String>) -> io::Result<String> {
        let query = format!("{QUESTION}{}", sent.as_nanos());
        let question = format!("{query}\n");
        match &self.transport {
            Transport::Http(stream) => {
                let field = cookie
                    .as_ref()
                    .map_or_else(String::new, |pair| format!("Cookie: {pair}\r\n"));
                let request = format!("GET /{query} HTTP/1.1\r\nHost: lab\r\n{field}\r\n");
                let parse = |read: &[u8]| {
                    Ok(Response::parse(read)?.map(|response| (response, new_cookie(read))))
                };
                let (response, new) = exchange(stream, &request, parse)?;
                if new.is_some() {
                    *cookie = new;
                }
                match response.status {
                    200 => Ok(response.body),
                    status => Err(io::Error::other(format!("{status}: {}", response.body))),
                }
            }
            Transport::Tcp(stream) => exchange(stream, &question, |read| Ok(line(read))),
            Transport::Udp(socket, to) => {
                match socket.peer_addr() {
                    Ok(_) => socket.send(question.as_bytes()),
                    Err(_) => socket.send_to(question.as_bytes(), to),
                }?;
                let mut buffer = [0; 64];
                let length = receive(socket, *to, &mut buffer)?;
                line(&buffer[..length]).ok_or_else(|| io::Error::other("a truncated datagram"))
            }
        }
    }
}

fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, IO_TIMEOUT)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

/// Opens a UDP socket. Ports take turns, since a random one may belong to an earlier session of the proxy. Every second
/// socket is connected: the kernel data plane serves only the others.
fn bind(to: SocketAddr) -> io::Result<UdpSocket> {
    static OPENED: AtomicU64 = AtomicU64::new(0);
    let number = OPENED.fetch_add(1, Ordering::Relaxed);
    let port = u16::try_from(FIRST_PORT + number % PORTS).expect("the range has only ports");
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    if number.is_multiple_of(2) {
        socket.connect(to)?;
    }
    Ok(socket)
}

/// Receives a datagram that is not from another port of the proxy. A restarted client has the ports of its predecessor, so an
/// unconnected socket may get late answers to requests that went to another service port.
fn receive(socket: &UdpSocket, to: SocketAddr, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        let (length, from) = socket.recv_from(buffer)?;
        let is_of_other_port = from != to && from.ip() == PROXY_IP;
        if !is_of_other_port {
            return Ok(length);
        }
    }
}

/// Sends a request, and reads until `parse` finds a complete answer.
fn exchange<T>(
    mut stream: &TcpStream,
    request: &str,
    parse: impl Fn(&[u8]) -> Result<Option<T>, String>,
) -> io::Result<T> {
    stream.write_all(request.as_bytes())?;
    let (mut read, mut buffer) = (Vec::new(), [0; 1024]);
    loop {
        match stream.read(&mut buffer)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            length => read.extend(&buffer[..length]),
        }
        if let Some(answer) = parse(&read).map_err(io::Error::other)? {
            return Ok(answer);
        }
    }
}

fn new_cookie(response: &[u8]) -> Option<String> {
    let (_, field) = str::from_utf8(response).ok()?.split_once("set-cookie: ")?;
    field.split(';').next().map(str::to_owned)
}

fn line(read: &[u8]) -> Option<String> {
    let line = read.strip_suffix(b"\n")?;
    Some(String::from_utf8_lossy(line).into_owned())
}
