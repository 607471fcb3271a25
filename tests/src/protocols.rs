//! A server with a port for each kind of traffic, and its clients. It runs as `lab-protocols`, on a host or in a container.
//!
//! The web server is [`backend`]. All other ports echo their input.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use h2::{RecvStream, SendStream};
use hyper::{HeaderMap, Request, Response, body::Bytes, header::HeaderValue};
use rustix::net::sockopt::set_socket_linger;
use tokio::runtime::Runtime;

use crate::{Host, PROXY_IP, backend, echo};

/// Port of the web server.
pub const HTTP_PORT: u16 = 80;
/// First line of the database.
pub const GREETING: &str = "database is ready\n";
/// Line at which the database resets the connection.
pub const RESET: &str = "reset\n";
/// Line to which the database responds with the number of connections that its clients have reset.
pub const COUNT_RESETS: &str = "count resets\n";
/// Last line of the database, after the client has closed its direction.
pub const FAREWELL: &str = "goodbye\n";
/// Timeout of a reply. The machine may be busy.
const REPLY: Duration = Duration::from_secs(20);

/// A protocol with long sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// Lines over TCP. The server speaks first.
    Database,
    /// Datagrams.
    Udp,
    /// An upgraded HTTP connection.
    WebSocket,
    /// A bidirectional stream of HTTP/2 that ends with trailers.
    Grpc,
}

impl Protocol {
    /// All protocols.
    pub const ALL: [Self; 4] = [Self::Database, Self::Udp, Self::WebSocket, Self::Grpc];

    /// Port of the server.
    pub fn port(self) -> u16 {
        match self {
            Self::Database => 5432,
            Self::Udp => 8125,
            Self::WebSocket => 8080,
            Self::Grpc => 8500,
        }
    }

    /// Content of all messages, which differs between the protocols.
    pub const fn message(self) -> &'static str {
        match self {
            Self::Database => "a query in plain text\n",
            Self::Udp => "a datagram in plain text\n",
            Self::WebSocket => "a chat in plain text\n",
            Self::Grpc => "a call in plain text\n",
        }
    }
}

/// Entry point of the program. Its argument is the name in the responses of the web server.
///
/// # Errors
/// When a port is in use.
pub fn main() -> io::Result<()> {
    let name = std::env::args().nth(1).unwrap_or_default();
    let at = |port: u16| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    let listen = |protocol: Protocol| {
        let listener = TcpListener::bind(at(protocol.port()))?;
        // The default backlog of 128 is too short for bursts.
        rustix::net::listen(&listener, 1024)?;
        io::Result::Ok(listener)
    };
    echo::serve(listen(Protocol::WebSocket)?, echo::UPGRADED);
    serve_each(listen(Protocol::Database)?, serve_database);
    serve_each(listen(Protocol::Grpc)?, |stream| {
        runtime()?
            .block_on(serve_grpc(stream))
            .map_err(io::Error::other)
    });
    let socket = UdpSocket::bind(at(Protocol::Udp.port()))?;
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            // The client notices a lost reply.
            let _ = socket.send_to(&buffer[..length], client);
        }
    });
    runtime()?.block_on(backend::serve(at(HTTP_PORT), &name, Duration::ZERO))
}

fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

fn serve_each(listener: TcpListener, serve: fn(TcpStream) -> io::Result<()>) {
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || stream.set_nodelay(true).and_then(|()| serve(stream)));
        }
    });
}

fn serve_database(stream: TcpStream) -> io::Result<()> {
    static RESETS: AtomicUsize = AtomicUsize::new(0);
    let send = |line: &str| (&stream).write_all(line.as_bytes());
    let mut lines = BufReader::new(&stream);
    send(GREETING)?;
    loop {
        let mut line = String::new();
        lines.read_line(&mut line).inspect_err(|_| {
            RESETS.fetch_add(1, Ordering::Relaxed);
        })?;
        match line.as_str() {
            "" => return send(FAREWELL),
            RESET => return Ok(set_socket_linger(&stream, Some(Duration::ZERO))?),
            COUNT_RESETS => send(&format!("{}\n", RESETS.load(Ordering::Relaxed)))?,
            _ => send(&line)?,
        }
    }
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

fn asynchronous(stream: TcpStream) -> io::Result<tokio::net::TcpStream> {
    stream.set_nonblocking(true)?;
    stream.try_into()
}

async fn serve_grpc(stream: TcpStream) -> Result<(), Failure> {
    let mut connection = h2::server::handshake(asynchronous(stream)?).await?;
    while let Some(accepted) = connection.accept().await {
        let (request, mut respond) = accepted?;
        let response = Response::builder().header("content-type", "application/grpc");
        let mut replies = respond.send_response(response.body(())?, false)?;
        let mut messages = request.into_body();
        tokio::spawn(async move {
            while let Some(data) = messages.data().await {
                let data = data?;
                messages.flow_control().release_capacity(data.len())?;
                // The client ends with an empty frame. Its echo would count against a limit of `h2`.
                if !data.is_empty() {
                    replies.send_data(data, false)?;
                }
            }
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            replies.send_trailers(trailers)
        });
    }
    Ok(())
}

/// A client's connection, stream or UDP socket.
#[derive(Debug)]
pub struct Session {
    protocol: Protocol,
    /// Description for error messages.
    title: String,
    transport: Transport,
}

#[derive(Debug)]
enum Transport {
    Tcp(TcpStream),
    Udp(UdpSocket),
    Grpc(SendStream<Bytes>, RecvStream, Runtime),
}

impl Session {
    /// Opens a session from a host to a service port, and exchanges one message.
    ///
    /// # Errors
    /// When either fails.
    pub fn open(host: &Host, protocol: Protocol, service_port: u16) -> Result<Self, String> {
        Self::open_at(host, protocol, (PROXY_IP, service_port).into())
    }

    /// The same to any address.
    ///
    /// # Errors
    /// As [`Session::open`].
    pub fn open_at(host: &Host, protocol: Protocol, to: SocketAddr) -> Result<Self, String> {
        let title = format!("{protocol:?} from {} to {to}", host.name);
        let transport = Transport::open(host, protocol, to);
        let transport = transport.map_err(|error| format!("opening {title}: {error}"))?;
        let mut session = Self {
            protocol,
            title,
            transport,
        };
        session
            .exchange()
            .map_err(|error| format!("opening {error}"))?;
        Ok(session)
    }

    /// Sends a message and receives its echo.
    ///
    /// # Errors
    /// When the echo is missing or differs.
    pub fn exchange(&mut self) -> Result<(), String> {
        let exchanged = self.transport.exchange(self.protocol.message());
        exchanged.map_err(|error| format!("{}: {error}", self.title))
    }

    /// Ends the session. The stream of gRPC must end with the status OK.
    ///
    /// # Errors
    /// With the actual end.
    pub fn close(self) -> Result<(), String> {
        let Transport::Grpc(mut messages, mut replies, runtime) = self.transport else {
            return Ok(());
        };
        let trailers = in_time(&runtime, async {
            messages.send_data(Bytes::new(), true)?;
            while replies.data().await.transpose()?.is_some() {}
            Ok(replies.trailers().await?.unwrap_or_default())
        });
        match trailers {
            Ok(trailers)
                if trailers
                    .get("grpc-status")
                    .is_some_and(|status| status == "0") =>
            {
                Ok(())
            }
            other => Err(format!("closing {}: {other:?}", self.title)),
        }
    }

    /// The TCP connection of a database or WebSocket.
    ///
    /// # Panics
    /// With another protocol.
    pub fn into_stream(self) -> TcpStream {
        match self.transport {
            Transport::Tcp(stream) => stream,
            _ => panic!("{} has no TCP connection of its own", self.title),
        }
    }
}

impl Transport {
    fn open(host: &Host, protocol: Protocol, to: SocketAddr) -> Result<Self, Failure> {
        if protocol == Protocol::Udp {
            let socket = host.bind_udp((Ipv4Addr::UNSPECIFIED, 0).into());
            socket.set_read_timeout(Some(REPLY))?;
            host.within(|| socket.connect(to))?;
            return Ok(Self::Udp(socket));
        }
        let mut stream = host.connect(to)?;
        stream.set_read_timeout(Some(REPLY))?;
        stream.set_write_timeout(Some(REPLY))?;
        match protocol {
            Protocol::Grpc => return Self::open_grpc(stream),
            Protocol::WebSocket => echo::try_upgrade(&mut stream)?,
            _ => expect(&receive(&mut stream, GREETING.len())?, GREETING.as_bytes())?,
        }
        Ok(Self::Tcp(stream))
    }

    fn open_grpc(stream: TcpStream) -> Result<Self, Failure> {
        let runtime = runtime()?;
        let (messages, replies) = in_time(&runtime, async {
            let (client, connection) = h2::client::handshake(asynchronous(stream)?).await?;
            tokio::spawn(connection);
            let request = Request::post("http://lab/lab.Echo/Stream")
                .header("content-type", "application/grpc")
                .header("te", "trailers");
            let (response, messages) = client
                .ready()
                .await?
                .send_request(request.body(())?, false)?;
            Ok((messages, response.await?.into_body()))
        })?;
        Ok(Self::Grpc(messages, replies, runtime))
    }

    fn exchange(&mut self, message: &str) -> Result<(), Failure> {
        let mut message = message.as_bytes().to_vec();
        let reply = match self {
            Self::Tcp(stream) => {
                stream.write_all(&message)?;
                receive(stream, message.len())?
            }
            Self::Udp(socket) => {
                socket.send(&message)?;
                let mut reply = [0; 128];
                let length = socket.recv(&mut reply)?;
                reply[..length].to_vec()
            }
            Self::Grpc(messages, replies, runtime) => in_time(runtime, async {
                // The prefix of an uncompressed message with its length.
                message.splice(..0, [0, 0, 0, 0, u8::try_from(message.len())?]);
                messages.send_data(message.clone().into(), false)?;
                let mut reply = Vec::new();
                while reply.len() < message.len() {
                    reply.extend(replies.data().await.ok_or("the stream has ended")??);
                }
                replies.flow_control().release_capacity(reply.len())?;
                Ok(reply)
            })?,
        };
        expect(&reply, &message)
    }
}

fn in_time<T>(
    runtime: &Runtime,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    runtime.block_on(async { tokio::time::timeout(REPLY, work).await? })
}

fn receive(stream: &mut TcpStream, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn expect(received: &[u8], expected: &[u8]) -> Result<(), Failure> {
    let error = || format!("received {:?}", String::from_utf8_lossy(received)).into();
    (received == expected).then_some(()).ok_or_else(error)
}
