//! Clients of the data planes, for requests, upgrades and plain bytes, and instances that respond with their address.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    net::{IpAddr, TcpStream},
};

use blackbox::CONNECT_TIMEOUT;

use super::*;

/// Result of one connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    /// Refused, or reset at once.
    Closed,
    /// 503 from the proxy itself, without a healthy instance.
    Unavailable,
    Instance(SocketAddr),
    /// Any other response or error, as text.
    Broken(String),
}

const REQUEST: &str = "GET / HTTP/1.1\r\nHost: lab\r\nConnection: close\r\n\r\n";
const UPGRADE: &str = "GET / HTTP/1.1\r\nHost: lab\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                       Sec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
/// Response of a WebSocket server, as in the example of RFC 6455.
const UPGRADED: &str = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\
                        Connection: Upgrade\r\n\
                        Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
/// Invalid HTTP, so that no HTTP proxy forwards it.
const BYTES: &str = "not a request\r\n\r\n";

/// The reason in a 503 of the built-in proxy and of the HAProxy template, of HAProxy itself, and of Envoy.
const NO_INSTANCE: [&str; 3] = [
    "\r\n\r\nsidecar: no instance of ",
    "No server is available to handle this request.",
    "no healthy upstream",
];

impl Outcome {
    pub(super) fn of(host: &Host, port: u16, mode: Mode) -> Self {
        host.within(|| Self::here(port, mode))
    }

    /// The same for a thread that is in the network of the host.
    pub(super) fn here(port: u16, mode: Mode) -> Self {
        use ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset};
        let (request, status) = match mode {
            Mode::Http => (REQUEST, "HTTP/1.1 200 "),
            Mode::Tcp => (BYTES, ""),
            Mode::Ws => (UPGRADE, "HTTP/1.1 101 "),
        };
        let response = match exchange(port, request).map_err(|error| error.kind()) {
            Ok(response) => response,
            Err(BrokenPipe | ConnectionRefused | ConnectionReset) => return Self::Closed,
            Err(kind) => return Self::Broken(kind.to_string()),
        };
        let is_reason = |reason: &&str| response.contains(reason);
        if response.starts_with("HTTP/1.1 503 ") && NO_INSTANCE.iter().any(is_reason) {
            return Self::Unavailable;
        }
        match response.lines().last().map(str::parse) {
            Some(Ok(address)) if response.starts_with(status) => Self::Instance(address),
            _ => Self::Broken(response),
        }
    }
}

/// Sends a request and returns the complete response. After an upgrade it sends more bytes first.
fn exchange(port: u16, request: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&proxied(port), CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    if request == UPGRADE {
        response = head(&mut stream)?;
        if response.starts_with("HTTP/1.1 101 ") {
            stream.write_all(BYTES.as_bytes())?;
        }
    }
    stream.read_to_string(&mut response).map(|_| response)
}

/// Reads up to an empty line.
fn head(stream: &mut TcpStream) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        head.push(byte[0].into());
    }
    Ok(head)
}

/// Starts an instance on the host with this address. It responds with the address, in the protocol of the request.
pub(super) fn serve_at(lab: &Lab, address: SocketAddr) {
    let number = match address.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    };
    let listener = lab.host(usize::from(number) - 1).listen(address);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // The client may disconnect at any time.
            thread::spawn(move || drop(serve(stream)));
        }
    });
}

fn serve(mut stream: TcpStream) -> io::Result<()> {
    let mut response = format!("{}\n", stream.local_addr()?);
    let request = head(&mut stream)?.to_ascii_lowercase();
    if request.contains("upgrade: websocket") {
        stream.write_all(UPGRADED.as_bytes())?;
        head(&mut stream)?;
    } else if request.starts_with("get ") {
        let fields = format!("Content-Length: {}\r\nConnection: close", response.len());
        response = format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{response}");
    }
    stream.write_all(response.as_bytes())
}
