//! The program of the services' containers. It answers HTTP requests, lines and datagrams with its name.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use tokio::signal::unix::{SignalKind, signal};

use super::layout::{DATAGRAM_PORT, STREAM_PORT};

/// Request in TCP and UDP, without its line feed.
pub(super) const QUESTION: &str = "?";
/// Time for which it serves after SIGTERM, so that a stopping engine takes a while. As the first process of a container,
/// it ignores the other signals.
const LINGER: Duration = Duration::from_millis(1_500);
/// Lifetime of a broken version: long enough to pass a check, and to get requests if it were in the routes.
const CRASH_AFTER: Duration = Duration::from_secs(2);

/// Serves for a moment, and then fails.
pub(super) fn crash(name: &str) -> io::Result<()> {
    let name = name.to_owned();
    thread::spawn(move || serve(&name));
    thread::sleep(CRASH_AFTER);
    Err(io::Error::other("this version is broken"))
}

pub(super) fn serve(name: &str) -> io::Result<()> {
    let name: &'static str = format!("{name}\n").leak();
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build()?;
    let mut sigterm = runtime.block_on(async { signal(SignalKind::terminate()) })?;
    // The health check tests only TCP, so that port opens last.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, DATAGRAM_PORT))?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, STREAM_PORT))?;
    thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0; 16]) {
            // The client notices a lost answer.
            let _ = socket.send_to(name.as_bytes(), client);
        }
    });
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || answer(&stream, name));
        }
    });
    runtime.block_on(sigterm.recv());
    thread::sleep(LINGER);
    Ok(())
}

fn answer(mut stream: &TcpStream, name: &str) -> io::Result<()> {
    let length = name.len();
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{name}");
    for line in BufReader::new(stream).lines() {
        match line?.as_str() {
            QUESTION => stream.write_all(name.as_bytes())?,
            // The end of a request's head.
            "" => stream.write_all(response.as_bytes())?,
            _ => {}
        }
    }
    Ok(())
}
