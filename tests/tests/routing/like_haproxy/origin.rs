//! A web server that returns the request as parsed, or the response that its path selects.

use std::{
    io::{self, BufReader, Write as _},
    net::TcpStream,
    thread,
};

use blackbox::Host;

use super::message::Head;
use crate::fixtures::plane::any;

/// Headers that proxies add or rewrite, as listed in `docs/reference/proxy.md`.
const OF_PROXIES: [&str; 2] = ["x-forwarded-for", "x-forwarded-proto"];

/// Serves until the test ends.
pub(super) fn start(host: &Host, port: u16) {
    let listener = host.listen(any(port));
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || while matches!(serve(&stream), Ok(true)) {});
        }
    });
}

/// Responds to one request. Returns whether another one can follow.
fn serve(mut stream: &TcpStream) -> io::Result<bool> {
    let mut reader = BufReader::new(stream);
    let head = Head::read(&mut reader)?;
    let (body, trailers) = head.read_body(&mut reader)?.unwrap_or_default();
    let (first, target) = (&head.first_line, head.target_or_status());
    let echo = format!(
        "{first} {:?} {body:?} {trailers:?}",
        head.fields_without(&OF_PROXIES)
    );
    let (response_head, body) = response(target, &echo);
    let body = if first.starts_with("HEAD ") { "" } else { body };
    stream.write_all(format!("{response_head}\r\n\r\n{body}").as_bytes())?;
    Ok(!matches!(target, "/until-end" | "/old"))
}

/// Head and body of the response.
fn response<'a>(target: &str, echo: &'a str) -> (String, &'a str) {
    const OK: &str = "HTTP/1.1 200 OK";
    const FIELDS: &str = "Set-Cookie: a=1\r\nSet-Cookie: b=2\r\nX-UPPER: a\r\nX-Empty:\r\nServer: x\r\nDate: y\r\n\
                          Connection: x-hop\r\nX-Hop: 1";
    const HINTS: &str = "HTTP/1.1 103 Early Hints\r\nLink: </a>";
    let sized =
        |head: &str, body: &'a str| (format!("{head}\r\nContent-Length: {}", body.len()), body);
    let chunked = format!("{OK}\r\nTransfer-Encoding: chunked");
    match (target, target.strip_prefix("/answer/")) {
        (_, Some(status @ ("204" | "304"))) => (format!("HTTP/1.1 {status} Some Words"), ""),
        (_, Some(status)) => sized(&format!("HTTP/1.1 {status} Some Words"), "body"),
        ("/chunked", _) => (chunked, "2;x\r\nab\r\n1\r\nc\r\n0\r\n\r\n"),
        ("/trailers", _) => (chunked + "\r\nTrailer: x", "1\r\na\r\n0\r\nx: 1\r\n\r\n"),
        ("/until-end", _) => (OK.to_owned(), "abc"),
        ("/old", _) => ("HTTP/1.0 200 OK".to_owned(), "abc"),
        ("/hints", _) => sized(&format!("{HINTS}\r\n\r\n{OK}"), "abc"),
        ("/fields", _) => sized(&format!("{OK}\r\n{FIELDS}"), "abc"),
        ("/no-reason", _) => sized("HTTP/1.1 200", "abc"),
        ("/zero", _) => sized(OK, ""),
        _ => sized(OK, echo),
    }
}
