//! Parser tests with arbitrary bytes, in pieces of any size.

mod bodies;
mod requests;
mod responses;

use hyper::http::request::Parts;

use super::{
    super::head_error::HeadParseResult,
    request::{self, RequestProperties},
};
use crate::builtin::http::h2_header_rewrite::RequestRejection;

/// Target and field lines of the request that an endpoint receives.
pub(in super::super) fn relayed(head: &Parts) -> Result<(String, Vec<String>), RequestRejection> {
    let mut text = format!("{} {} {:?}\r\n", head.method, head.uri, head.version);
    for (name, value) in &head.headers {
        text += &format!("{name}: {}\r\n", value.to_str().unwrap());
    }
    text += "\r\n";
    let (outcome, out) = read(text.as_bytes());
    let (length, request) = outcome.unwrap().unwrap();
    assert_eq!(length, text.len());
    if let Some(refusal) = request.rejection {
        assert!(out.is_empty(), "a refused request is not forwarded");
        return Err(refusal);
    }
    let mut lines = str::from_utf8(&out).unwrap().trim_end().lines();
    let target = lines.next().unwrap().split(' ').nth(1).unwrap();
    Ok((target.to_owned(), lines.map(str::to_owned).collect()))
}

/// Parses a request of the client 10.1.2.3, and returns the head for the endpoint, too.
fn read(bytes: &[u8]) -> (HeadParseResult<RequestProperties>, Vec<u8>) {
    let (server, mut out) = ("192.168.168.168:10000".parse().unwrap(), Vec::new());
    let outcome = request::parse_and_rewrite_head(bytes, b"10.1.2.3", server, &mut out, |_| ());
    (outcome, out)
}

/// A valid request with these fields after `Host`, and the head for the endpoint.
fn request(line: &str, fields: &str) -> (RequestProperties, String) {
    let (outcome, out) = read(format!("{line}\r\nHost: w\r\n{fields}\r\n").as_bytes());
    (outcome.unwrap().unwrap().1, String::from_utf8(out).unwrap())
}
