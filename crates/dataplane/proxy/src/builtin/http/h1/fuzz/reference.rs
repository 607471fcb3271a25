//! Reference HTTP/1.1 parser for fuzzing. It shares no code with the proxy and gets all bytes at
//! once. No I/O.

/// Head of a message, read leniently.
#[derive(Debug)]
pub(super) struct Head<'a> {
    /// The raw bytes of the head, including the final line ending.
    pub(super) bytes: &'a [u8],
    first_line: &'a [u8],
    fields: Vec<(&'a [u8], &'a [u8])>,
}

/// Complete body.
#[derive(Debug)]
pub(super) struct Body {
    pub(super) data: Vec<u8>,
    /// Length of the body on the wire in bytes, including any chunk framing.
    pub(super) length: usize,
    /// Whether the body's framing is unambiguous.
    pub(super) is_canonical: bool,
}

/// Kind of message, which determines how its body is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageKind {
    /// Has no body unless a header announces one.
    Request,
    /// The body runs until EOF unless a header delimits it.
    Response,
    /// Has no body, even if a header announces one.
    Bodiless,
}

impl<'a> Head<'a> {
    /// Returns `None` unless `text` begins with a complete head.
    pub(super) fn read(text: &'a [u8]) -> Option<Self> {
        let (mut lines, mut length) = (Vec::new(), 0);
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            length += line.len();
            if !matches!(line, b"\n" | b"\r\n") {
                lines.push(line);
            } else if let Some((first_line, fields)) = lines.split_first() {
                // An indented line continues the value of the previous header field.
                let fields = fields
                    .iter()
                    .filter(|line| !matches!(line, [b' ' | b'\t', ..]));
                return Some(Self {
                    bytes: &text[..length],
                    first_line,
                    fields: fields.map(|line| split_field(line)).collect(),
                });
            }
        }
        None
    }

    pub(super) fn field_values(&self, name: &str) -> Vec<&'a [u8]> {
        let fields = self.fields.iter();
        let named = fields.filter(|field| field.0.eq_ignore_ascii_case(name.as_bytes()));
        named.map(|field| field.1).collect()
    }

    /// Returns whether the connection may safely carry another message after this one.
    pub(super) fn allows_keep_alive(&self) -> bool {
        let lists = self.field_values("connection");
        let mut words = lists
            .iter()
            .flat_map(|list| list.split(|byte| *byte == b','));
        let closes = words.any(|word| word.trim_ascii().eq_ignore_ascii_case(b"close"));
        let is_ambiguous = !self.field_values("content-length").is_empty()
            && !self.field_values("transfer-encoding").is_empty();
        !closes && !is_ambiguous
    }

    /// Returns whether only the end of the connection ends the body.
    pub(super) fn is_eof_delimited(&self, kind: MessageKind) -> bool {
        let is_absent = |name| self.field_values(name).is_empty();
        kind == MessageKind::Response
            && is_absent("content-length")
            && is_absent("transfer-encoding")
    }

    /// Panics if two readers could understand the head differently.
    pub(super) fn assert_unambiguous_head(&self, kind: MessageKind) {
        let text = self.bytes.escape_ascii();
        let mut lines = self.bytes.split_inclusive(|byte| *byte == b'\n');
        assert!(lines.next().is_some_and(is_printable_crlf_line), "{text}");
        assert!(lines.all(is_normalized_line), "{text}");
        let (lengths, codings) = (
            self.field_values("content-length"),
            self.field_values("transfer-encoding"),
        );
        assert!(lengths.len() + codings.len() <= 1, "{text}");
        if kind == MessageKind::Request {
            let words = self.first_line.split(u8::is_ascii_whitespace);
            assert_eq!(words.filter(|word| !word.is_empty()).count(), 3, "{text}");
            assert_eq!(self.field_values("host").len(), 1, "{text}");
        }
    }

    /// Parses the body from `rest`, which holds all bytes from the end of the head to EOF. Returns
    /// `None` if the body is incomplete.
    pub(super) fn parse_body(&self, rest: &[u8], kind: MessageKind) -> Option<Body> {
        let lengths = self.field_values("content-length");
        let length = match (
            kind,
            &self.field_values("transfer-encoding")[..],
            lengths.last(),
        ) {
            (MessageKind::Bodiless, ..) | (MessageKind::Request, [], None) => 0,
            (MessageKind::Response, [], None) => rest.len(),
            (_, [], Some(last)) => {
                let length = parse_number(last, 10)?;
                assert!(
                    lengths
                        .iter()
                        .all(|other| parse_number(other, 10) == Some(length))
                );
                length
            }
            (_, codings, _) => {
                assert!(matches!(codings, [only] if only.eq_ignore_ascii_case(b"chunked")));
                return parse_chunked_body(rest);
            }
        };
        Some(Body {
            data: rest.get(..length)?.to_vec(),
            length,
            is_canonical: true,
        })
    }
}

fn parse_chunked_body(text: &[u8]) -> Option<Body> {
    let (mut rest, mut data, mut is_canonical) = (text, Vec::new(), true);
    loop {
        let line = take_line(&mut rest)?;
        let digits = line.split(|byte| !byte.is_ascii_hexdigit()).next()?;
        let size = parse_number(digits, 16)?;
        is_canonical &= line == format!("{size:x}\r\n").as_bytes();
        if size == 0 {
            break;
        }
        let (chunk, after) = rest.split_at_checked(size)?;
        data.extend_from_slice(chunk);
        rest = after.strip_prefix(b"\r\n")?;
    }
    loop {
        let line = take_line(&mut rest)?;
        let is_framing = matches!(
            split_field(line).0,
            b"content-length" | b"transfer-encoding"
        );
        is_canonical &= is_normalized_line(line) && !is_framing;
        if matches!(line, b"\n" | b"\r\n") {
            let length = text.len() - rest.len();
            return Some(Body {
                data,
                length,
                is_canonical,
            });
        }
    }
}

/// Removes the first line from `text`, and returns it with its line ending.
fn take_line<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = text.iter().position(|byte| *byte == b'\n')?;
    text.split_off(..=end)
}

/// Splits a header line into its name and value.
fn split_field(line: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = line.splitn(2, |byte| *byte == b':').map(<[u8]>::trim_ascii);
    (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    )
}

fn parse_number(digits: &[u8], radix: u32) -> Option<usize> {
    let is_plain = digits.iter().all(u8::is_ascii_hexdigit);
    let digits = str::from_utf8(digits).ok().filter(|_| is_plain)?;
    usize::from_str_radix(digits, radix).ok()
}

/// Returns whether a line ends with CR LF, and has no other control character than tabs.
fn is_printable_crlf_line(line: &[u8]) -> bool {
    let is_text = |byte: &u8| *byte == b'\t' || !byte.is_ascii_control();
    line.strip_suffix(b"\r\n")
        .is_some_and(|line| line.iter().all(is_text))
}

/// Returns whether a line is empty, or a field whose name is in lower case and directly before its
/// colon.
fn is_normalized_line(line: &[u8]) -> bool {
    let is_in_name =
        |byte: &&u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9') || b"!#$%&'*+-.^_`|~".contains(byte);
    let name_bytes = line.iter().take_while(is_in_name).count();
    let is_field = name_bytes > 0 && line[name_bytes..].starts_with(b": ");
    line == b"\r\n" || (is_field && is_printable_crlf_line(line))
}
