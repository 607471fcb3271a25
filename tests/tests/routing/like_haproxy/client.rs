//! A client that sends raw requests and summarises the responses as text.

use std::io::{self, BufRead, BufReader, Write as _};

use blackbox::Host;

use super::message::Head;
use crate::fixtures::{check::WAIT_TIMEOUT, plane::proxied};

/// The responses to a request, and whether the connection stays open.
pub(super) fn send(host: &Host, port: u16, request: &str) -> String {
    let mut stream = host.connect(proxied(port)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    // A proxy may reject the request before its end.
    let _ = stream.write_all(request.as_bytes());
    let (mut reader, mut summary) = (BufReader::new(stream), String::new());
    let mut requests = 0..request.matches("GET /").count().max(1);
    let is_head = request.starts_with("HEAD ");
    match requests.try_for_each(|_| read(&mut reader, is_head, &mut summary)) {
        Ok(()) => summary,
        Err(error) => format!("{summary}({error})"),
    }
}

/// Reads a response and the informational ones before it.
fn read(reader: &mut impl BufRead, is_head: bool, summary: &mut String) -> io::Result<()> {
    let head = Head::read(reader)?;
    let status = head.target_or_status();
    // Only the status of a proxy's own response is compared.
    let is_own =
        head.field("proxy-status").is_some() || head.field("cache-control") == Some("no-cache");
    *summary += &format!("{status} ");
    if !is_own {
        *summary += &format!("{:?} ", head.fields_without(&["date", "keep-alive"]));
    }
    if status.starts_with('1') {
        return read(reader, is_head, summary);
    }
    if !is_head && !matches!(status, "204" | "304") {
        let (body, trailers) = match head.read_body(reader)? {
            Some(message) => message,
            None => (io::read_to_string(reader)?, Vec::new()),
        };
        if !is_own {
            *summary += &format!("{body} {trailers:?}");
        }
    }
    let closes = match head.field("connection") {
        Some(option) => option.eq_ignore_ascii_case("close"),
        None => head.first_line.starts_with("HTTP/1.0"),
    };
    *summary += if closes { " closes " } else { " " };
    Ok(())
}
