//! The program of the services' containers. It answers HTTP requests, lines and datagrams with its name.
//! A [`FailureMode`](crate::FailureMode) affects requests and lines. It also computes slow reports,
//! and lists them.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket},
    sync::Mutex,
    thread,
    time::Duration,
};

use tokio::{
    runtime::Handle,
    signal::unix::{SignalKind, signal},
};

use super::{
    cluster::lock,
    layout::{DATAGRAM_PORT, STREAM_PORT},
};
use crate::failure_mode::{CONTROL_PATH, Health, Reaction};

/// Precedes the number of a call: at the beginning of a request in TCP and UDP, and as the query in HTTP.
pub(super) const QUESTION: &str = "?";
/// Precedes the number of a call that takes [`REPORT_TAKES`].
pub(super) const REPORT_PATH: &str = "/report?";
pub(super) const REPORT_TAKES: Duration = Duration::from_secs(4);
/// Returns the numbers of the reports that have begun since its last request, as JSON.
pub(super) const BEGUN_REPORTS_PATH: &str = "/begun";
/// Time for which it serves after SIGTERM, so that a stopping daemon takes a while. As the first
/// process of a container, it ignores the other signals.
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
        while let Ok((_, client)) = socket.recv_from(&mut [0; 64]) {
            // The client notices a lost answer.
            let _ = socket.send_to(name.as_bytes(), client);
        }
    });
    let health: &'static Health = Box::leak(Box::new(Health::new()));
    let timers = runtime.handle().clone();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let timers = timers.clone();
            thread::spawn(move || answer(&stream, name, health, &timers));
        }
    });
    runtime.block_on(async {
        sigterm.recv().await;
        tokio::time::sleep(LINGER).await;
    });
    Ok(())
}

fn answer(mut stream: &TcpStream, name: &str, health: &Health, timers: &Handle) -> io::Result<()> {
    static BEGUN_REPORTS: Mutex<Vec<u128>> = Mutex::new(Vec::new());
    let react = |number: &str| timers.block_on(health.react(number.parse().ok(), Duration::ZERO));
    let response = |status: u16, body: &str| {
        let length = body.len();
        format!("HTTP/1.1 {status} X\r\nContent-Length: {length}\r\n\r\n{body}")
    };
    let mut path = String::new();
    for line in BufReader::new(stream).lines() {
        let line = line?;
        let reply = if let Some(number) = line.strip_prefix(QUESTION) {
            match react(number) {
                Reaction::Answer => name.to_owned(),
                Reaction::Fail { .. } | Reaction::Close => break,
            }
        } else if !line.is_empty() {
            // A line of a request's head.
            if let Some((target, _)) = line
                .strip_prefix("GET ")
                .and_then(|rest| rest.split_once(' '))
            {
                target.clone_into(&mut path);
            }
            continue;
        } else if let Some(failure_mode) = path.strip_prefix(CONTROL_PATH) {
            response(200, &health.control(failure_mode))
        } else if let Some(number) = path.strip_prefix(REPORT_PATH) {
            lock(&BEGUN_REPORTS).extend(number.parse::<u128>());
            thread::sleep(REPORT_TAKES);
            response(200, name)
        } else if path == BEGUN_REPORTS_PATH {
            response(
                200,
                &format!("{:?}", std::mem::take(&mut *lock(&BEGUN_REPORTS))),
            )
        } else {
            match react(path.rsplit(QUESTION).next().unwrap_or_default()) {
                Reaction::Answer => response(200, name),
                Reaction::Fail { status } => response(status, name),
                Reaction::Close => break,
            }
        };
        stream.write_all(reply.as_bytes())?;
    }
    Ok(())
}
