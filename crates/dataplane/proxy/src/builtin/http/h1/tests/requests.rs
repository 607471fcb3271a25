//! Tests of request heads, valid ones and those that two readers could interpret differently.

use super::{
    super::head::{Framing, may_contain_head_end},
    read, request,
};

/// Returns the status or the reason of a rejection, or else the framing of the body.
fn verdict(text: &str) -> String {
    let (outcome, out) = read(text.as_bytes());
    let rejection = match outcome.map(|head| head.expect("a complete head").1) {
        Err(error) => error.status().as_u16().to_string(),
        Ok(request) => match request.rejection {
            Some(refusal) => format!("{refusal:?}"),
            None => {
                assert_single_framing(&out, request.framing);
                return format!("{:?}", request.framing);
            }
        },
    };
    assert!(out.is_empty(), "{text:.100}");
    rejection
}

#[test]
fn ambiguous_request_lines_are_rejected() {
    for (line, expected) in [
        ("GET / HTTP/1.1", "Empty"),
        ("GET / HTTP/1.0", "Empty"),
        ("GET  / HTTP/1.1", "400"),
        ("GET / HTTP/1.1 ", "400"),
        (" GET / HTTP/1.1", "400"),
        ("\r\nGET / HTTP/1.1", "Empty"),
        ("G=T / HTTP/1.1", "400"),
        ("GET / HTTP/1.2", "400"),
        ("GET / HTTP/2.0", "400"),
        ("GET / HTTP/0.9", "400"),
        ("GET / http/1.1", "400"),
        ("GET /", "400"),
        ("GET /\t HTTP/1.1", "400"),
        ("GET /\0 HTTP/1.1", "400"),
        ("GET /a\x7fb HTTP/1.1", "400"),
        ("GET /\r HTTP/1.1", "400"),
        ("GET * HTTP/1.1", "BadTarget"),
        ("OPTIONS * HTTP/1.1", "Empty"),
        ("GET a:80 HTTP/1.1", "BadTarget"),
        ("GET http://a/ HTTP/1.1", "Empty"),
        ("GET http://u:p@a/ HTTP/1.1", "BadTarget"),
        ("GET http:// HTTP/1.1", "BadTarget"),
        ("GET //a/b HTTP/1.1", "Empty"),
        ("GET /\"{}\" HTTP/1.1", "Empty"),
        ("GET /?a=\"<b>`|^\\\" HTTP/1.1", "Empty"),
        ("GET /a#b HTTP/1.1", "Empty"),
        ("GET http://a?b HTTP/1.1", "BadTarget"),
        ("CONNECT a:80 HTTP/1.1", "Connect"),
        ("CONNECT / HTTP/1.1", "Connect"),
        ("\x16\x03\x01\x02\x00\x01", "400"),
        (&format!("GET /{} HTTP/1.1", "x".repeat(270_000)), "431"),
    ] {
        let head = format!("{line}\r\nHost: w\r\n\r\n");
        assert_eq!(verdict(&head), expected, "{line:.100}");
    }
    assert_eq!(verdict(&format!("GET /{}", "x".repeat(270_000))), "414");
}

#[test]
fn ambiguous_request_fields_are_rejected() {
    let (length, chunked) = ("Content-Length: 3", "Transfer-Encoding: chunked");
    for (fields, expected) in [
        (length, "Length(3)"),
        ("Content-Length: 0", "Empty"),
        ("content-length:007", "Length(7)"),
        ("Content-Length: 3\r\nContent-Length: 3", "Length(3)"),
        ("Content-Length: 3\r\nContent-Length: 4", "400"),
        ("Content-Length: 3, 3", "400"),
        ("Content-Length: ", "400"),
        ("Content-Length: +3", "400"),
        ("Content-Length: -3", "400"),
        ("Content-Length: 0x3", "400"),
        ("Content-Length: 3 3", "400"),
        ("Content-Length: 18446744073709551616", "400"),
        ("Content-Length : 3", "400"),
        (chunked, "Chunked"),
        ("transfer-encoding: CHUNKED", "Chunked"),
        (&format!("{chunked}\r\n{length}"), "Chunked"),
        (&format!("Content-Length: x\r\n{chunked}"), "400"),
        ("Transfer-Encoding: gzip", "400"),
        ("Transfer-Encoding: identity", "400"),
        ("Transfer-Encoding: gzip, chunked", "400"),
        ("Transfer-Encoding: chunked, identity", "400"),
        ("Transfer-Encoding: chunked, chunked", "400"),
        (&format!("{chunked}\r\n{chunked}"), "400"),
        (&format!("{chunked}\r\nTransfer-Encoding: gzip"), "400"),
        ("Transfer-Encoding: \"chunked\"", "400"),
        ("Transfer-Encoding: xchunked", "400"),
        ("Transfer-Encoding: chunked;q=1", "400"),
        ("Transfer-Encoding:\x0bchunked", "400"),
        ("Transfer-Encoding:\r\n chunked", "400"),
        ("Transfer-Encoding : chunked", "400"),
        ("Transfer-Encoding\r\n: chunked", "400"),
        ("Transfer-Encoding:", "400"),
        ("Transfer_Encoding: chunked", "Empty"),
        ("Host: v", "ManyHosts"),
        ("Host: w", "ManyHosts"),
        ("X: a\r\n b", "400"),
        (" X: a", "400"),
        (": a", "400"),
        ("X", "400"),
        ("X Y: a", "400"),
        ("X(: a", "400"),
        ("X: a\0b", "400"),
        ("X: a\rb", "400"),
        ("X: a\x7fb", "400"),
        ("X: ", "Empty"),
        ("X: \u{fc}", "Empty"),
        ("X: a\nY: b\n", "Empty"),
        (&["x: 1"; 990].join("\r\n"), "Empty"),
        (&["x: 1"; 1000].join("\r\n"), "431"),
        (&format!("Connection: {}", "x,".repeat(3_000)), "431"),
        (&format!("X: {}", "x".repeat(270_000)), "431"),
    ] {
        let head = format!("POST / HTTP/1.1\r\nHost: w\r\n{fields}\r\n\r\n");
        assert_eq!(verdict(&head), expected, "{fields:.100}");
    }
    // These depend on the version.
    assert_eq!(verdict("GET / HTTP/1.1\r\n\r\n"), "NoHost");
    assert_eq!(verdict("GET / HTTP/1.0\r\n\r\n"), "Empty");
    let old = format!("POST / HTTP/1.0\r\n{chunked}\r\n\r\n");
    assert_eq!(verdict(&old), "400");
}

#[test]
fn path_is_forwarded_unchanged() {
    for (target, path) in [
        ("/?startkey=\"bravo\"", "/?startkey=\"bravo\""),
        ("/s?q=<b>`|^{\\}", "/s?q=<b>`|^{\\}"),
        ("/a//b/../c;d", "/a//b/../c;d"),
        ("/a?b#c", "/a?b"),
        ("http://other/x?\"", "/x?\""),
        ("http://other", "/"),
    ] {
        let (_, out) = request(&format!("GET {target} HTTP/1.1"), "");
        assert!(
            out.starts_with(&format!("GET {path} HTTP/1.1\r\n")),
            "{out}"
        );
    }
}

/// Checks that a reader of the output derives the same framing.
fn assert_single_framing(out: &[u8], framing: Framing) {
    let (_, again) = read(out).0.unwrap().unwrap();
    assert_eq!((again.framing, again.rejection), (framing, None));
    assert!(again.is_1_1);
    let text = String::from_utf8_lossy(out).to_lowercase();
    let framings = text.matches("\r\ncontent-length:").count();
    let framings = framings + text.matches("\r\ntransfer-encoding:").count();
    let is_measured = text.contains("\r\ncontent-length: 0\r\n");
    let expected = usize::from(framing != Framing::Empty || is_measured);
    assert_eq!(framings, expected, "{text}");
    assert_eq!(text.matches("\r\nhost:").count(), 1, "{text}");
}

#[test]
fn keep_alive_depends_on_version_and_connection_field() {
    let contradiction = "Connection: close\r\nConnection: keep-alive\r\n";
    // With both Content-Length and chunked framing, the client may have meant either.
    let two_lengths = "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n";
    for (version, fields, keeps) in [
        ("1.1", "", true),
        ("1.1", "Connection: close\r\n", false),
        ("1.1", "Connection: x, CLOSE\r\n", false),
        ("1.1", contradiction, false),
        ("1.1", two_lengths, false),
        ("1.0", "", false),
        ("1.0", "Connection: keep-alive\r\n", true),
        ("1.0", "Connection: keep-alive, close\r\n", false),
    ] {
        let (request, out) = request(&format!("GET / HTTP/{version}"), fields);
        assert_eq!(request.keeps_alive, keeps, "{version} {fields}");
        assert!(!out.contains("\r\nconnection:"), "{out}");
    }
}

#[test]
fn upgrades_are_forwarded_except_to_http_2() {
    let upgrade = "Connection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n";
    let h2c = "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n";
    for (version, fields, asks) in [
        ("1.1", upgrade, true),
        ("1.0", upgrade, false),
        ("1.1", "Upgrade: websocket\r\n", false),
        ("1.1", "Connection: upgrade\r\n", false),
        ("1.1", h2c, false),
    ] {
        let (request, out) = request(&format!("GET / HTTP/{version}"), fields);
        assert_eq!(request.asks_upgrade, asks, "{version} {fields}");
        assert_eq!(out.contains("\r\nconnection: upgrade\r\n"), asks, "{out}");
        assert_eq!(out.contains("\r\nupgrade: websocket\r\n"), asks, "{out}");
        assert!(!out.contains("http2-settings"), "{out}");
    }
}

#[test]
fn incomplete_head_is_parsed_again_only_at_a_possible_end() {
    for (bytes, searched, may) in [
        ("GET / HTTP/1.1\r\nA: b", 1, false),
        ("GET / HTTP/1.1\r\nA: b\r\n", 1, false),
        ("GET / HTTP/1.1\r\n\r\n", 1, true),
        ("GET / HTTP/1.1\r\n\r\n", 15, true),
        ("GET / HTTP/1.1\r\n\r\n", 16, true),
        ("GET / HTTP/1.1\r\n\r\n", 17, true),
        ("GET / HTTP/1.1\n\n", 15, true),
        ("a\r\n\r\nb", 6, false),
    ] {
        let text = bytes.as_bytes();
        assert_eq!(
            may_contain_head_end(text, searched),
            may,
            "{bytes:?} from {searched}"
        );
    }
}
