//! Tests of response heads, valid ones and those that two readers could interpret differently.

use super::{
    super::{
        chunks::OutgoingBodyEncoding,
        head::Framing,
        request::RequestProperties,
        response::{self, ClientConnectionReuse, ResponseMessage, ResponseProperties},
    },
    request,
};

fn get() -> RequestProperties {
    request("GET / HTTP/1.1", "").0
}

/// A valid final response, and the head for the client.
fn response(text: &str, request: &RequestProperties) -> (ResponseProperties, String) {
    let mut out = Vec::new();
    match response::parse_and_rewrite_head(
        text.as_bytes(),
        request,
        ClientConnectionReuse::Possible,
        &mut out,
    ) {
        Ok(Some((_, ResponseMessage::Response(response)))) => {
            (response, String::from_utf8(out).unwrap())
        }
        other => panic!("{other:?} for {text:?}"),
    }
}

/// Returns the kind of a response that is not forwarded as the final one, or else the framing of
/// its body.
fn verdict(text: &str, request: &RequestProperties) -> String {
    let mut out = b"request".to_vec();
    let outcome = response::parse_and_rewrite_head(
        text.as_bytes(),
        request,
        ClientConnectionReuse::Possible,
        &mut out,
    );
    let message = outcome.map(|head| head.expect("a complete head").1);
    let Ok(ResponseMessage::Response(first)) = message else {
        assert_eq!(out, b"request", "the request may be needed again");
        return message.map_or("invalid", |_| "interim").to_owned();
    };
    let out = String::from_utf8(out).unwrap();
    let framings =
        ["\r\ncontent-length:", "\r\ntransfer-encoding:"].map(|name| out.matches(name).count());
    assert!(framings[0] + framings[1] <= 1, "{out}");
    // A body without a length is sent in chunks.
    let is_open = matches!(first.framing, Framing::Chunked | Framing::UntilEof);
    let is_chunked = first.encoding != OutgoingBodyEncoding::Plain;
    assert_eq!(is_chunked, is_open);
    let framing = match first.framing {
        Framing::UntilEof => Framing::Chunked,
        framing => framing,
    };
    assert_eq!(response(&out, request).0.framing, framing, "{out}");
    format!("{:?}", first.framing)
}

#[test]
fn ambiguous_responses_are_rejected() {
    let (length, chunked) = ("Content-Length: 3\r\n", "Transfer-Encoding: chunked\r\n");
    for (line, fields, expected) in [
        ("HTTP/1.0 200 OK", "", "UntilEof"),
        ("HTTP/1.0 200 OK", chunked, "invalid"),
        ("HTTP/1.1 200", length, "Length(3)"),
        ("HTTP/1.1 200 ", length, "Length(3)"),
        ("HTTP/1.1  200  OK", length, "Length(3)"),
        ("HTTP/1.1 204 No Content", length, "Empty"),
        ("HTTP/1.1 204 No Content", chunked, "Empty"),
        ("HTTP/1.1 304 Not Modified", length, "Empty"),
        ("HTTP/1.1 100 Continue", "", "interim"),
        ("HTTP/1.1 103 Early Hints", "Link: x\r\n", "interim"),
        ("HTTP/1.1 101 Switching", "Upgrade: x\r\n", "Empty"),
        ("HTTP/1.1 099 x", "", "invalid"),
        ("HTTP/1.1 20 OK", "", "invalid"),
        ("HTTP/1.1 2000 OK", "", "invalid"),
        ("HTTP/2 200 OK", "", "invalid"),
        ("SSH-2.0-x", "", "invalid"),
        (" HTTP/1.1 200 OK", "", "invalid"),
    ] {
        let head = format!("{line}\r\n{fields}\r\n");
        assert_eq!(verdict(&head, &get()), expected, "{head:?}");
    }
    let ok = |fields: &str| format!("HTTP/1.1 200 OK\r\n{fields}\r\n");
    for (fields, expected) in [
        (length, "Length(3)"),
        ("Content-Length: 0\r\n", "Empty"),
        ("", "UntilEof"),
        (chunked, "Chunked"),
        (&format!("{chunked}{length}"), "Chunked"),
        ("Transfer-Encoding: gzip\r\n", "invalid"),
        ("Transfer-Encoding: gzip, chunked\r\n", "invalid"),
        ("Content-Length: 1\r\nContent-Length: 2\r\n", "invalid"),
        (&length.repeat(2), "Length(3)"),
        ("Content-Length: -1\r\n", "invalid"),
        ("Content-Length: 1, 1\r\n", "invalid"),
        ("Content-Length : 1\r\n", "Length(1)"),
        ("X: a\r\n b\r\n", "UntilEof"),
        ("X: a\r\n Content-Length: 3\r\n b\r\n", "UntilEof"),
        (&format!("X: a\r\n \r\n{length}"), "Length(3)"),
        (" X: a\r\n", "invalid"),
        ("Content-Length:\r\n 3\r\n", "invalid"),
        ("Content-Length\r\n : 3\r\n", "invalid"),
        ("Content-Length: 3\r\n \r\n", "invalid"),
        ("Transfer-Encoding:\n\tchunked\r\n", "invalid"),
        (&"x: 1\r\n".repeat(1001), "invalid"),
        // This head does not end.
        (&format!("X: {}", "x".repeat(270_000)), "invalid"),
    ] {
        assert_eq!(verdict(&ok(fields), &get()), expected, "{fields:.100}");
    }
    let (head, _) = request("HEAD / HTTP/1.1", "");
    assert_eq!(verdict(&ok(length), &head), "Empty");
    assert_eq!(verdict(&ok(""), &head), "Empty");
}

#[test]
fn folded_fields_are_joined_and_the_body_is_left_alone() {
    let head = "\r\nHTTP/1.1 200 OK\r\nA: 1;\r\n 2;\n\t3\r\nB:\r\n 4\r\n\r\n";
    let text = format!("{head} Content-Length: 1\r\n 2");
    let mut out = Vec::new();
    for end in 0..=text.len() {
        let read = response::parse_and_rewrite_head(
            &text.as_bytes()[..end],
            &get(),
            ClientConnectionReuse::Possible,
            &mut out,
        );
        let length = read.unwrap().map(|(length, _)| length);
        assert_eq!(length, (end >= head.len()).then_some(head.len()), "{end}");
    }
    let out = String::from_utf8(out).unwrap();
    assert!(out.contains("\r\na: 1;   2; \t3\r\nb: 4\r\n"), "{out}");
}

#[test]
fn rejection_names_the_field_but_not_its_value() {
    let long = format!("{} x: secret", "n".repeat(100));
    for (fields, fault) in [
        ("A: 1\r\n 2\r\nB: secret\0", "the field \"B\" has"),
        ("A : 1\r\nB: secret\r\n \x01", "the field \"B\" has"),
        ("A\x1b B: secret", "the field \"A\\x1b B\" has"),
        (&long, &format!("the field \"{}\" has", "n".repeat(64))),
        ("secret", "a line of the head is not a field"),
        ("Content-Length:\r\n 1", "the field Content-Length is"),
        (
            "Transfer-Encoding: secret",
            "the field Transfer-Encoding is",
        ),
    ] {
        let head = format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n").into_bytes();
        let error = response::parse_and_rewrite_head(
            &head,
            &get(),
            ClientConnectionReuse::Possible,
            &mut Vec::new(),
        )
        .unwrap_err();
        let text = response::invalid_head_error(&head, error).body_text("web");
        let expected = format!("web sent a malformed response: {fault}");
        assert!(
            text.contains(&expected) && !text.contains("secret"),
            "{text}"
        );
    }
}

#[test]
fn response_to_http_1_0_ends_with_the_connection() {
    let (old, _) = request("GET / HTTP/1.0", "Connection: keep-alive\r\n");
    for (fields, keeps) in [
        ("Content-Length: 3\r\n", true),
        ("Transfer-Encoding: chunked\r\n", false),
        ("", false),
    ] {
        let (response, out) = response(&format!("HTTP/1.1 200 OK\r\n{fields}\r\n"), &old);
        assert_eq!(response.keeps_client, keeps);
        assert_eq!(response.encoding, OutgoingBodyEncoding::Plain);
        assert!(out.starts_with("HTTP/1.0 200 OK\r\n"), "{out}");
        assert_eq!(out.contains("\nconnection: keep-alive\r"), keeps, "{out}");
        assert!(!out.contains("transfer-encoding"), "{out}");
    }
}

#[test]
fn response_without_a_date_gets_one() {
    let (_, out) = response("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n", &get());
    let dates = Vec::from_iter(out.lines().filter(|line| line.starts_with("date: ")));
    assert!(dates.len() == 1 && dates[0].ends_with(" GMT"), "{out}");
}

#[test]
fn required_protocols_are_forwarded() {
    let text = "HTTP/1.1 426 Upgrade Required\r\nConnection: upgrade\r\nUpgrade: IRC/6.9\r\nContent-Length: 0\r\n\r\n";
    let (_, out) = response(text, &get());
    for field in [
        "connection: upgrade",
        "connection: keep-alive",
        "upgrade: IRC/6.9",
    ] {
        assert!(out.lines().any(|line| line == field), "{field}: {out}");
    }
}

#[test]
fn hop_by_hop_fields_of_responses_are_removed() {
    let text = "HTTP/1.1 200 Fine\r\nConnection: close, x-hop\r\nX-Hop: 1\r\nKeep-Alive: timeout=5\r\n\
                Set-Cookie: a\r\nSet-Cookie: b\r\nX-Forwarded-For: c\r\nVia: 1.0 old\r\n\
                Date : today\r\nContent-Length: 3\r\n\r\n";
    let (response, out) = response(text, &get());
    assert!(response.keep_alive.is_none() && response.keeps_client);
    let expected = "HTTP/1.1 200 Fine\r\nset-cookie: a\r\nset-cookie: b\r\nx-forwarded-for: c\r\ndate: today\r\n\
                    via: 1.0 old, 1.1 sidecar\r\nconnection: keep-alive\r\n\
                    keep-alive: timeout=600\r\ncontent-length: 3\r\n\r\n";
    assert_eq!(out, expected);
}
