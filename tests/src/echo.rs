//! An echo service.

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
};

use crate::Host;

/// Response of a WebSocket server to [`UPGRADE`]. Key and response are the example of RFC 6455.
pub(crate) const UPGRADED: &str = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\
                        Connection: Upgrade\r\n\
                        Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
/// Upgrade request of a WebSocket client.
const UPGRADE: &str = "GET /chat HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                       Sec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

/// Echoes every byte of every connection until the test ends.
///
/// # Panics
/// When the address is in use.
pub fn echo(host: &Host, at: SocketAddr) {
    serve(host.listen(at), "");
}

/// Echoes every byte after the upgrade to a WebSocket.
///
/// # Panics
/// When the address is in use.
pub fn websocket_echo(host: &Host, at: SocketAddr) {
    serve(host.listen(at), UPGRADED);
}

pub(crate) fn serve(listener: TcpListener, greeting: &'static str) {
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut buffer = [0; 1024];
                if !greeting.is_empty() {
                    // The upgrade request, which fits one read here.
                    let _ = stream.read(&mut buffer);
                    let _ = stream.write_all(greeting.as_bytes());
                }
                while let Ok(count @ 1..) = stream.read(&mut buffer) {
                    if stream.write_all(&buffer[..count]).is_err() {
                        return;
                    }
                }
            });
        }
    });
}

/// Upgrades a connection to a WebSocket.
///
/// # Panics
/// When the server refuses.
pub fn upgrade(stream: &mut TcpStream) {
    try_upgrade(stream).expect("the server accepts the upgrade");
}

pub(crate) fn try_upgrade(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(UPGRADE.as_bytes())?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        head.extend(byte);
    }
    let head = String::from_utf8_lossy(&head);
    let is_upgraded = head.starts_with("HTTP/1.1 101 ");
    is_upgraded
        .then_some(())
        .ok_or_else(|| io::Error::other(head))
}
