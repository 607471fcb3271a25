//! A web server that returns the request as parsed, or the response that its path selects. At `/early/…` it responds
//! before it reads the body.

use std::{
    io::{self, BufReader, Write as _},
    net::TcpStream,
    sync::mpsc::{self, Receiver, Sender},
    thread,
};

use blackbox::Host;

use super::message::Head;
use crate::fixtures::plane::any;

/// Headers that proxies add or rewrite, as listed in `docs/reference/proxy.md`.
const OF_PROXIES: [&str; 2] = ["x-forwarded-for", "x-forwarded-proto"];

/// Responses that break a rule of HTTP/1.1, by their name in `/irregular/…`: the head and the body.
pub(super) const IRREGULAR: [(&str, &str, &str); 14] = [
    (
        "line-feeds",
        "HTTP/1.1 200 OK\nX-A: a\n b\nContent-Length: 1",
        "a",
    ),
    (
        "blank-fold",
        "HTTP/1.1 200 OK\r\nX-A: a\r\n \r\n b\r\nContent-Length: 1",
        "a",
    ),
    ("two-blanks", "HTTP/1.1  200  OK\r\nContent-Length: 1", "a"),
    (
        "non-ascii",
        "HTTP/1.1 200 \u{fc}\r\nX-A: \u{fc}\r\nContent-Length: 1",
        "a",
    ),
    (
        "blank-in-name",
        "HTTP/1.1 200 OK\r\nX-A b: a\r\nContent-Length: 1",
        "a",
    ),
    (
        "control-character",
        "HTTP/1.1 200 OK\r\nX-A: a\x01b\r\nContent-Length: 1",
        "a",
    ),
    ("version-2", "HTTP/2.0 200 OK\r\nContent-Length: 1", "a"),
    (
        "folded-length",
        "HTTP/1.1 200 OK\r\nContent-Length:\r\n 1",
        "a",
    ),
    (
        "list-of-lengths",
        "HTTP/1.1 200 OK\r\nContent-Length: 1, 1",
        "a",
    ),
    (
        "identity",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\nContent-Length: 1",
        "a",
    ),
    (
        "old-chunks",
        "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked",
        "1\r\na\r\n0\r\n\r\n",
    ),
    ("blank-after-size", CHUNKED, "1 \r\na\r\n0\r\n\r\n"),
    ("line-feeds-in-chunks", CHUNKED, "1\na\n0\n\n"),
    (
        "cookie-in-trailers",
        CHUNKED,
        "1\r\na\r\n0\r\nSet-Cookie: a\r\n\r\n",
    ),
];

const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked";

/// Serves until the test ends. Reports the length of each body after an early response, or `None` if it broke off.
pub(super) fn start(host: &Host, port: u16) -> Receiver<Option<usize>> {
    let (uploads_tx, uploads_rx) = mpsc::channel();
    let listener = host.listen(any(port));
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let uploads_tx = uploads_tx.clone();
            thread::spawn(move || while matches!(serve(&stream, &uploads_tx), Ok(true)) {});
        }
    });
    uploads_rx
}

/// Responds to one request. Returns whether another one can follow.
fn serve(mut stream: &TcpStream, uploads_tx: &Sender<Option<usize>>) -> io::Result<bool> {
    let mut reader = BufReader::new(stream);
    let head = Head::read(&mut reader)?;
    let (first, target) = (&head.first_line, head.target_or_status());
    if head.field("expect") == Some("100-continue") && !target.ends_with("?silent") {
        stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
    }
    if let Some(later) = target.strip_prefix("/early") {
        let (response_head, body) = response(later.trim_end_matches("?silent"), "");
        stream.write_all(format!("{response_head}\r\n\r\n{body}").as_bytes())?;
        let upload = head.read_body(&mut reader).ok().flatten();
        let length = upload.map(|(body, _)| body.len());
        return Ok(uploads_tx.send(length).is_ok() && length.is_some());
    }
    let (body, trailers) = head.read_body(&mut reader)?.unwrap_or_default();
    let echo = format!(
        "{first} {:?} {body:?} {trailers:?}",
        head.fields_without(&OF_PROXIES)
    );
    let (response_head, body) = response(target, &echo);
    let body = if first.starts_with("HEAD ") { "" } else { body };
    stream.write_all(format!("{response_head}\r\n\r\n{body}").as_bytes())?;
    Ok(!matches!(target, "/until-end" | "/old") && !target.starts_with("/irregular/"))
}

/// Head and body of the response.
fn response<'a>(target: &str, echo: &'a str) -> (String, &'a str) {
    const OK: &str = "HTTP/1.1 200 OK";
    const FIELDS: &str = "Set-Cookie: a=1\r\nSet-Cookie: b=2\r\nX-UPPER: a\r\nX-Empty:\r\nServer: x\r\nDate: y\r\n\
                          Connection: x-hop\r\nX-Hop: 1";
    const HINTS: &str = "HTTP/1.1 103 Early Hints\r\nLink: </a>";
    let sized =
        |head: &str, body: &'a str| (format!("{head}\r\nContent-Length: {}", body.len()), body);
    let chunked = CHUNKED.to_owned();
    let name = target.strip_prefix("/irregular/");
    if let Some((_, head, body)) = IRREGULAR.iter().find(|case| Some(case.0) == name) {
        return ((*head).to_owned(), body);
    }
    match (target, target.strip_prefix("/answer/")) {
        (_, Some(status @ ("204" | "304"))) => (format!("HTTP/1.1 {status} Some Words"), ""),
        (_, Some(status)) => sized(&format!("HTTP/1.1 {status} Some Words"), "body"),
        ("/chunked", _) => (chunked, "2;x\r\nab\r\n1\r\nc\r\n0\r\n\r\n"),
        ("/trailers", _) => (
            chunked + "\r\nTrailer: x-a",
            "1\r\na\r\n0\r\nx-a: 1\r\n\r\n",
        ),
        ("/unannounced-trailers", _) => (chunked, "0\r\nX-A: 1\r\nX-B: 2\r\n\r\n"),
        ("/folded", _) => sized(&format!("{OK}\r\nX-A: a;\r\n\t b\r\nX-B:\r\n c"), "abc"),
        ("/folded-trailer", _) => (chunked, "1\r\na\r\n0\r\nX-A: a\r\n b\r\n\r\n"),
        ("/until-end", _) => (OK.to_owned(), "abc"),
        ("/old", _) => ("HTTP/1.0 200 OK".to_owned(), "abc"),
        ("/hints", _) => sized(&format!("{HINTS}\r\n\r\n{OK}"), "abc"),
        ("/fields", _) => sized(&format!("{OK}\r\n{FIELDS}"), "abc"),
        ("/no-reason", _) => sized("HTTP/1.1 200", "abc"),
        ("/zero", _) => sized(OK, ""),
        _ => sized(OK, echo),
    }
}
