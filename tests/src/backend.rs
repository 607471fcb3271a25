//! A web server with little overhead, so that benches measure the proxy in front of it, and with a graceful shutdown.
//! It runs in a process of its own, on a host or as the only program of a container.
//!
//! One thread, HTTP/1.1 with keep-alive and pipelining. `/large` returns [`LARGE_BYTES`], `/head` the request's head, and
//! `/after/MS` the server's name after that many milliseconds. `/report/MS/TITLE` also prints the title when it begins.
//! `/fail` has status 500. `/` and all other paths return the name at once. Requests may have a body with a length, which is discarded.
//!
//! A [`FailureMode`](crate::FailureMode) affects the requests for the name, except for `/health`.
//!
//! After SIGTERM it serves for its linger time as before. Then it stops accepting connections, and ends when the
//! requests in progress have their responses. It closes idle connections without notice, as most servers do. Clients
//! with kept connections must expect that.

use std::{
    io::{self, Write as _},
    net::SocketAddr,
    process::ExitCode,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};

use crate::failure_mode::{CONTROL_PATH, Health, Reaction};

/// Size of the body of `/large`.
pub const LARGE_BYTES: usize = 1 << 20;

/// Maximum size of a request head. No test sends a larger one.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// Pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);
/// Size of a read.
const READ_BYTES: usize = 16 * 1024;

/// Entry point of the program. Its arguments are the listen address, the name in its responses, and the linger time
/// after SIGTERM in milliseconds.
pub fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (Some(Ok(listen)), Some(name)) = (
        arguments.first().map(|address| address.parse()),
        arguments.get(1),
    ) else {
        return ExitCode::from(2);
    };
    let linger = arguments.get(2).and_then(|millis| millis.parse().ok());
    let linger = Duration::from_millis(linger.unwrap_or_default());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    match runtime.and_then(|runtime| runtime.block_on(serve(listen, name, linger))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

pub(crate) async fn serve(listen: SocketAddr, name: &str, linger: Duration) -> io::Result<()> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let listener = TcpListener::bind(listen).await?;
    let pages: &'static Pages = Box::leak(Box::new(Pages::new(name)));
    let health: &'static Health = Box::leak(Box::new(Health::new()));
    let (end, ends) = watch::channel(false);
    let mut connections = JoinSet::new();
    let linger_over = async {
        sigterm.recv().await;
        tokio::time::sleep(linger).await;
    };
    tokio::pin!(linger_over);
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                match accepted {
                    Ok((stream, _)) => {
                        connections.spawn(serve_connection(stream, pages, health, ends.clone()));
                    }
                    // No file descriptor is free. Retry after a pause.
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                }
            }
            Some(_) = connections.join_next() => {}
            () = &mut linger_over => break,
        }
    }
    drop(listener);
    // An error means that no connection is left.
    let _ = end.send(true);
    while connections.join_next().await.is_some() {}
    Ok(())
}

/// Serialised responses.
#[derive(Debug)]
struct Pages {
    small: Vec<u8>,
    large: Vec<u8>,
}

impl Pages {
    fn new(name: &str) -> Self {
        Self {
            small: Self::response(format!("{name}\n").as_bytes()),
            large: Self::response(&vec![b'x'; LARGE_BYTES]),
        }
    }

    fn response(body: &[u8]) -> Vec<u8> {
        let length = body.len();
        let head = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\n\r\n"
        );
        [head.as_bytes(), body].concat()
    }

    fn failure(status: u16) -> Vec<u8> {
        format!("HTTP/1.1 {status} Failure\r\nContent-Length: 0\r\n\r\n").into_bytes()
    }
}

/// Serves the requests of a connection in order, until either side closes it.
async fn serve_connection(
    mut stream: TcpStream,
    pages: &'static Pages,
    health: &'static Health,
    mut ends: watch::Receiver<bool>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut read = Vec::with_capacity(READ_BYTES);
    loop {
        let request = match head_end(&read) {
            Some(end) => Request::parse(&read[..end]),
            None if read.len() > HEAD_BYTES_MAX => return Ok(()),
            None if read.is_empty() => {
                tokio::select! {
                    count = stream.read_buf(&mut read) => if count? == 0 { return Ok(()) },
                    _ = ends.wait_for(|has_ended| *has_ended) => return Ok(()),
                }
                continue;
            }
            None => {
                if stream.read_buf(&mut read).await? == 0 {
                    return Ok(());
                }
                continue;
            }
        };
        while read.len() < request.length {
            if stream.read_buf(&mut read).await? == 0 {
                return Ok(());
            }
        }
        let page = match request.page {
            Page::Head => &Pages::response(&read[..request.length]),
            Page::Large => &pages.large,
            Page::Failure => &Pages::failure(500),
            Page::Health => &pages.small,
            Page::Sickness(name) => &Pages::response(health.control(&name).as_bytes()),
            Page::Report { after, title } => {
                writeln!(io::stdout(), "{title}")?;
                tokio::time::sleep(after).await;
                &pages.small
            }
            Page::Small { after } => match health.react(None, after).await {
                Reaction::Answer => &pages.small,
                Reaction::Fail { status } => &Pages::failure(status),
                Reaction::Close => return Ok(()),
            },
        };
        read.drain(..request.length);
        stream.write_all(page).await?;
        if request.is_last {
            return stream.shutdown().await;
        }
    }
}

/// Offset of the end of a request's head, if it is complete.
fn head_end(read: &[u8]) -> Option<usize> {
    read.windows(4)
        .position(|window| window == b"\r\n\r\n")
        .map(|start| start + 4)
}

#[derive(Debug, PartialEq, Eq)]
enum Page {
    Small { after: Duration },
    Report { after: Duration, title: String },
    Large,
    Failure,
    Head,
    Health,
    Sickness(String),
}

impl Page {
    fn report(path: &[u8]) -> Option<Self> {
        let (millis, title) = str::from_utf8(path)
            .ok()?
            .strip_prefix("/report/")?
            .split_once('/')?;
        Some(Self::Report {
            after: Duration::from_millis(millis.parse().ok()?),
            title: title.to_owned(),
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Request {
    page: Page,
    /// Length of head and body in bytes.
    length: usize,
    /// Whether the client closes the connection after this response.
    is_last: bool,
}

impl Request {
    fn parse(head: &[u8]) -> Self {
        let path = head.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
        let page = if path == b"/large" {
            Page::Large
        } else if path == b"/fail" {
            Page::Failure
        } else if path == b"/head" {
            Page::Head
        } else if path == b"/health" {
            Page::Health
        } else if let Some(name) = path.strip_prefix(CONTROL_PATH.as_bytes()) {
            Page::Sickness(String::from_utf8_lossy(name).into_owned())
        } else if let Some(report) = Page::report(path) {
            report
        } else {
            let after = path
                .strip_prefix(b"/after/")
                .and_then(|digits| std::str::from_utf8(digits).ok())
                .and_then(|digits| digits.parse().ok());
            Page::Small {
                after: Duration::from_millis(after.unwrap_or_default()),
            }
        };
        let mut request = Self {
            page,
            length: head.len(),
            is_last: false,
        };
        for line in head.split(|byte| *byte == b'\n').skip(1) {
            let Some(colon) = line.iter().position(|byte| *byte == b':') else {
                continue;
            };
            let (name, value) = (&line[..colon], line[colon + 1..].trim_ascii());
            if name.eq_ignore_ascii_case(b"content-length") {
                let length: Option<usize> = std::str::from_utf8(value)
                    .ok()
                    .and_then(|digits| digits.parse().ok());
                request.length += length.unwrap_or_default();
            } else if name.eq_ignore_ascii_case(b"connection") {
                request.is_last = value.eq_ignore_ascii_case(b"close");
            }
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_page_length_and_connection_of_a_request() {
        let text = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
        let expected = Request {
            page: Page::Small {
                after: Duration::ZERO,
            },
            length: text.len(),
            is_last: false,
        };
        assert_eq!(Request::parse(text), expected);
        let text = b"POST /after/50 HTTP/1.1\r\ncontent-LENGTH:  3\r\nConnection: Close\r\n\r\n";
        let expected = Request {
            page: Page::Small {
                after: Duration::from_millis(50),
            },
            length: text.len() + 3,
            is_last: true,
        };
        assert_eq!(Request::parse(text), expected);
        assert_eq!(
            Request::parse(b"GET /large HTTP/1.1\r\n\r\n").page,
            Page::Large
        );
    }
}
