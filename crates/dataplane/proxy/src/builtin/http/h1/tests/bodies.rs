//! Tests of bodies, and of input split into pieces of any size.

use proptest::{collection::vec, prelude::*};

use super::{
    super::{
        chunks::{ChunkError, ChunkedBodyOrigin, ChunkedDecoder, OutgoingBodyEncoding},
        head::may_contain_head_end,
        response::{self, ClientConnectionReuse},
    },
    read, request,
};

fn pass(text: &[u8], form: OutgoingBodyEncoding) -> Result<(String, usize, bool), ChunkError> {
    let (mut chunks, mut out) = (ChunkedDecoder::new(ChunkedBodyOrigin::Client), Vec::new());
    let used = chunks.decode(text, form, &mut out)?;
    Ok((String::from_utf8(out).unwrap(), used, chunks.is_finished()))
}

#[test]
fn chunks_are_forwarded_in_canonical_form() {
    for (text, passed) in [
        ("3\r\nabc\r\n0\r\n\r\n", "3\r\nabc\r\n0\r\n\r\n"),
        ("003\r\nabc\r\n000\r\n\r\n", "3\r\nabc\r\n0\r\n\r\n"),
        (
            "A;x=\"y\"\r\n0123456789\r\n0;z\r\n\r\n",
            "a\r\n0123456789\r\n0\r\n\r\n",
        ),
        ("1 \t;x\r\na\r\n0 \r\n\r\n", "1\r\na\r\n0\r\n\r\n"),
        ("0\r\nX-Sum: 7\r\n\r\n", "0\r\nx-sum: 7\r\n\r\n"),
        // No fields that control the interpretation, routing or authentication of the message.
        (
            "0\r\nContent-Length: 9\r\nHost: a\r\nTE: b\r\nSet-Cookie: c\r\nOk: d\r\n\r\n",
            "0\r\nok: d\r\n\r\n",
        ),
    ] {
        let expected = (passed.to_owned(), text.len(), true);
        assert_eq!(
            pass(text.as_bytes(), OutgoingBodyEncoding::Chunks).unwrap(),
            expected,
            "{text:?}"
        );
        let more = format!("{text}GET / HTTP/1.1\r\n");
        assert_eq!(
            pass(more.as_bytes(), OutgoingBodyEncoding::Chunks).unwrap(),
            expected,
            "{text:?}"
        );
    }
    let chunks = b"3\r\nabc\r\n2\r\nde\r\n0\r\nX: 7\r\n\r\n";
    assert_eq!(
        pass(chunks, OutgoingBodyEncoding::Plain).unwrap().0,
        "abcde"
    );
}

#[test]
fn long_trailers_reach_only_a_client_that_has_asked_for_trailers() {
    let text = format!("0\r\nlong: {}\r\nshort: 7\r\n\r\n", "x".repeat(5000));
    let passed = |form| pass(text.as_bytes(), form).unwrap().0;
    assert_eq!(passed(OutgoingBodyEncoding::Chunks), text);
    let short = passed(OutgoingBodyEncoding::ChunksWithShortTrailers);
    assert_eq!(short, "0\r\nshort: 7\r\n\r\n");
}

#[test]
fn folded_trailers_of_an_endpoint_are_joined() {
    let (mut chunks, mut out) = (ChunkedDecoder::new(ChunkedBodyOrigin::Endpoint), Vec::new());
    let text = b"0\r\nX: a\r\n b\r\n\r\n";
    let used = chunks.decode(text, OutgoingBodyEncoding::Chunks, &mut out);
    assert_eq!(used, Ok(text.len()));
    assert_eq!(out, b"0\r\nx: a   b\r\n\r\n");
}

#[test]
fn ambiguous_chunks_are_rejected() {
    use ChunkError::*;
    let long = "x".repeat(17_000);
    for (text, error) in [
        ("\r\n", Size),
        ("x\r\n", Size),
        ("-1\r\n", Size),
        ("+1\r\n", Size),
        ("0x1\r\n", Size),
        (" 1\r\n", Size),
        ("1\na", Size),
        ("1\rx", Size),
        ("1 1\r\n", Size),
        ("1;a\nb\r\n", Size),
        (";a\r\n", Size),
        ("1,1\r\n", Size),
        ("11111111111111111\r\n", SizeTooLarge),
        ("1\r\nab", End),
        ("1\r\na\n", End),
        ("1\r\na\rb", End),
        ("0\r\nx\r\n\r\n", Trailers),
        ("0\r\n\n", Trailers),
        ("0\r\nx: 1\r\n\n", Trailers),
        ("0\r\nx: 1\n\r\n", Trailers),
        ("0\r\nx : 1\r\n\r\n", Trailers),
        ("0\r\nx: 1\r\n y\r\n\r\n", Trailers),
        ("0\r\nx: 1\n\nGET / HTTP/1.1\r\n\r\n", Trailers),
        ("0\r\n\nGET / HTTP/1.1\r\n\r\n", Trailers),
        (&format!("1;{long}\r\n"), Extensions),
        (&"1;xxxxxxxxx\r\na\r\n".repeat(2_000), Extensions),
        (&format!("1{}\r\n", " ".repeat(17_000)), Extensions),
        (&format!("0\r\nx: {long}\r\n\r\n"), Trailers),
        (&format!("0\r\n{}\r\n", "x: 1\r\n".repeat(101)), Trailers),
    ] {
        assert_eq!(
            pass(text.as_bytes(), OutgoingBodyEncoding::Chunks),
            Err(error),
            "{text:.100}"
        );
    }
}

fn read_request(bytes: &[u8]) -> String {
    let (outcome, out) = read(bytes);
    format!("{outcome:?} {:?}", String::from_utf8_lossy(&out))
}

/// Result of a request that arrives in pieces, parsed with the same steps as for a client's
/// connection.
fn in_pieces(text: &[u8], cuts: &[usize]) -> String {
    let mut searched = 0;
    for end in cuts.iter().copied().chain([text.len()]) {
        let bytes = &text[..end.min(text.len())];
        if bytes.len() <= searched || (searched > 0 && !may_contain_head_end(bytes, searched)) {
            searched = searched.max(bytes.len());
            continue;
        }
        let read = read_request(bytes);
        if !read.starts_with("Ok(None)") {
            return read;
        }
        searched = bytes.len();
    }
    "nothing".to_owned()
}

/// A head with a few fields, some of them problematic.
fn head() -> impl Strategy<Value = String> {
    let field = prop_oneof![
        "[a-zA-Z-]{1,12}: [ -~]{0,20}",
        Just("Connection: close, x".to_owned()),
        Just("Content-Length: 5".to_owned()),
        Just("Transfer-Encoding: chunked".to_owned()),
        Just("X-Forwarded-For: 1.1.1.1".to_owned()),
        Just("TE: trailers".to_owned()),
        Just("x: a\nb: c".to_owned()),
    ];
    let line = prop_oneof![
        "(GET|POST|HEAD|OPTIONS) /[!-~]{0,20} HTTP/1\\.[01]",
        Just("GET http://a/b HTTP/1.1".to_owned()),
        Just("OPTIONS * HTTP/1.1".to_owned()),
    ];
    (line, vec(field, 0..8)).prop_map(|(line, mut fields)| {
        fields.push("Host: w".to_owned());
        format!("{line}\r\n{}\r\n\r\n", fields.join("\r\n"))
    })
}

proptest! {
    #[test]
    fn request_can_arrive_in_pieces(head in head(), mut cuts in vec(0_usize..300, 0..6)) {
        cuts.sort_unstable();
        let whole = read_request(head.as_bytes());
        // Errors may be detected before the end.
        let pieces = in_pieces(head.as_bytes(), &cuts);
        if whole.starts_with("Ok") {
            prop_assert_eq!(pieces, whole);
        } else {
            prop_assert!(pieces.starts_with("Err"), "{} and not {}", pieces, whole);
        }
    }

    #[test]
    fn forwarded_request_is_parsed_as_the_original(head in head()) {
        let (outcome, out) = read(head.as_bytes());
        if let Ok(Some((length, request))) = outcome && request.rejection.is_none() {
            prop_assert_eq!(length, head.len());
            let (length, again) = read(&out).0.unwrap().unwrap();
            prop_assert_eq!(length, out.len());
            prop_assert_eq!(again.framing, request.framing);
            prop_assert_eq!(again.is_head, request.is_head);
            prop_assert!(again.rejection.is_none());
        }
    }

    #[test]
    fn chunks_can_arrive_in_pieces(
        data in vec(vec(any::<u8>(), 1..40), 0..6),
        mut cuts in vec(0_usize..300, 0..8),
        trailer in "[a-z]{1,5}: [a-z]{0,5}",
    ) {
        let mut text = Vec::new();
        for piece in &data {
            text.extend_from_slice(format!("{:03X};e\r\n", piece.len()).as_bytes());
            text.extend_from_slice(piece);
            text.extend_from_slice(b"\r\n");
        }
        text.extend_from_slice(format!("0\r\nx-{trailer}\r\n\r\nmore").as_bytes());
        cuts.sort_unstable();
        let (mut whole, mut expected) = (ChunkedDecoder::new(ChunkedBodyOrigin::Client), Vec::new());
        let used = whole.decode(&text, OutgoingBodyEncoding::Chunks, &mut expected).unwrap();
        prop_assert_eq!(used, text.len() - 4);
        prop_assert_eq!(whole.data_bytes as usize, data.concat().len());
        let (mut chunks, mut out, mut at) = (ChunkedDecoder::new(ChunkedBodyOrigin::Client), Vec::new(), 0);
        for end in cuts.into_iter().chain([text.len()]) {
            let end = end.min(text.len()).max(at);
            at += chunks.decode(&text[at..end], OutgoingBodyEncoding::Chunks, &mut out).unwrap();
        }
        prop_assert!(chunks.is_finished());
        prop_assert_eq!(at, used);
        prop_assert_eq!(&out, &expected);
        // The output is a body with the same data.
        let (mut again, mut plain) = (ChunkedDecoder::new(ChunkedBodyOrigin::Client), Vec::new());
        prop_assert_eq!(again.decode(&out, OutgoingBodyEncoding::Plain, &mut plain).unwrap(), out.len());
        prop_assert_eq!(plain, data.concat());
    }

    #[test]
    fn parsers_never_panic(bytes in vec(any::<u8>(), 0..400), prefix in 0_usize..4) {
        let prefix = ["", "GET / HTTP/1.1\r\n", "HTTP/1.1 200 OK\r\n", "1\r\na\r\n"][prefix];
        let text = [prefix.as_bytes(), &bytes].concat();
        let _ = read(&text);
        let _ = response::parse_and_rewrite_head(&text, &request("GET / HTTP/1.1", "").0, ClientConnectionReuse::Possible, &mut Vec::new());
        let _ = ChunkedDecoder::new(ChunkedBodyOrigin::Client).decode(&text, OutgoingBodyEncoding::Chunks, &mut Vec::new());
        let _ = may_contain_head_end(&text, text.len() / 2);
    }
}
