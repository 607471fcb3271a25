//! Parses chunked bodies strictly, and re-encodes them for forwarding. No I/O.
//!
//! Chunk sizes and line endings are validated and written in canonical form, and extensions are
//! dropped. Trailers are forwarded only if they cannot change the meaning of the message. This
//! ensures that the receiver and the proxy agree on where the body ends. RFC 9112 section 7.1.

use super::folding::unfold_header_lines;
use crate::builtin::http::header_fields::HeaderKind;

/// Maximum total length of all chunk extensions of a body, and maximum length of its trailers, in
/// bytes.
const EXTENSION_BYTES_MAX: usize = 16 * 1024;
const TRAILER_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of trailer fields.
const TRAILER_FIELDS_MAX: usize = 100;

/// Maximum length in bytes of a trailer's name and value in
/// [`OutgoingBodyEncoding::ChunksWithShortTrailers`].
const SHORT_TRAILER_BYTES_MAX: usize = 4000;

/// Encoding in which a body is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutgoingBodyEncoding {
    /// Chunked transfer encoding, with the trailers.
    Chunks,
    /// Like `Chunks`, but drops long trailers. Used for a client that has not sent `TE: trailers`:
    /// any client should be able to parse trailers, but curl fails on a trailer line of 4 KiB.
    ChunksWithShortTrailers,
    /// The data without chunk framing. The receiver finds the end of the body in another way, such
    /// as Content-Length or EOF.
    Plain,
}

impl OutgoingBodyEncoding {
    /// Appends a piece of body data to `out` in this encoding.
    pub(super) fn write_data(self, out: &mut Vec<u8>, data: &[u8]) {
        // Do not frame empty data as a chunk, since a chunk of size zero marks the end of the body.
        if self == Self::Plain || data.is_empty() {
            return out.extend_from_slice(data);
        }
        write_chunk_size(out, data.len() as u64);
        out.extend_from_slice(data);
        out.extend_from_slice(b"\r\n");
    }
}

/// Sender of a chunked body. Obsolete line folding in trailers is accepted only from an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChunkedBodyOrigin {
    Client,
    Endpoint,
}

/// Reason why the input is not a valid chunked body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ChunkError {
    #[error("the size of a chunk is not a hexadecimal number")]
    Size,
    #[error("the size of a chunk is larger than any body can be")]
    SizeTooLarge,
    #[error("a chunk does not end where its size says")]
    End,
    #[error("the extensions of chunks are longer than {EXTENSION_BYTES_MAX} bytes")]
    Extensions,
    #[error("the trailers are malformed or longer than {TRAILER_BYTES_MAX} bytes")]
    Trailers,
}

/// Parser state of a chunked body.
#[derive(Debug)]
pub(super) struct ChunkedDecoder {
    origin: ChunkedBodyOrigin,
    state: ChunkState,
    extension_bytes: usize,
    trailers: Vec<u8>,
    /// Number of body bytes decoded so far, without the chunk framing.
    pub(super) data_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkState {
    /// Before the first digit of a size.
    Start,
    Size(u64),
    /// In the whitespace after a chunk size.
    AfterSize(u64),
    Extension(u64),
    /// After the CR of a chunk-size line, expecting its LF.
    SizeEnd(u64),
    Data(u64),
    DataCr,
    DataLf,
    Trailers,
    Finished,
}

impl ChunkedDecoder {
    pub(super) fn new(origin: ChunkedBodyOrigin) -> Self {
        Self {
            origin,
            state: ChunkState::Start,
            extension_bytes: 0,
            trailers: Vec::new(),
            data_bytes: 0,
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.state == ChunkState::Finished
    }

    /// Returns the raw trailers. They are kept only for a complete body that was written in
    /// [`OutgoingBodyEncoding::Plain`].
    pub(super) fn into_trailers(self) -> Vec<u8> {
        self.trailers
    }

    /// Decodes the body bytes at the start of `input`, and writes them to `out` in the given
    /// `encoding`. Returns the number of bytes consumed, which is all of `input` unless the body
    /// ends within it.
    ///
    /// # Errors
    /// When the input is not a valid chunked body. What was written to `out` before the error is
    /// still a valid prefix of a body.
    pub(super) fn decode(
        &mut self,
        input: &[u8],
        encoding: OutgoingBodyEncoding,
        out: &mut Vec<u8>,
    ) -> Result<usize, ChunkError> {
        let mut at = 0;
        while let Some(&byte) = input.get(at) {
            if let ChunkState::Data(left) = self.state {
                let count = usize::try_from(left)
                    .map_or(input.len() - at, |left| left.min(input.len() - at));
                out.extend_from_slice(&input[at..at + count]);
                self.data_bytes += count as u64;
                at += count;
                self.state = match left - count as u64 {
                    0 => ChunkState::DataCr,
                    left => ChunkState::Data(left),
                };
                continue;
            }
            if self.is_finished() {
                break;
            }
            at += 1;
            self.state = self.decode_byte(byte, encoding, out)?;
        }
        Ok(at)
    }

    fn decode_byte(
        &mut self,
        byte: u8,
        encoding: OutgoingBodyEncoding,
        out: &mut Vec<u8>,
    ) -> Result<ChunkState, ChunkError> {
        Ok(match self.state {
            ChunkState::Start => ChunkState::Size(hex_digit_value(byte).ok_or(ChunkError::Size)?),
            ChunkState::Size(size) => match (hex_digit_value(byte), byte) {
                (Some(digit), _) if size >> 60 == 0 => ChunkState::Size(size << 4 | digit),
                (Some(_), _) => return Err(ChunkError::SizeTooLarge),
                (None, b' ' | b'\t') => ChunkState::AfterSize(size),
                (None, b';') => ChunkState::Extension(size),
                (None, b'\r') => ChunkState::SizeEnd(size),
                (None, _) => return Err(ChunkError::Size),
            },
            ChunkState::AfterSize(size) => match byte {
                b' ' | b'\t' => {
                    self.count_extension_byte()?;
                    ChunkState::AfterSize(size)
                }
                b';' => ChunkState::Extension(size),
                b'\r' => ChunkState::SizeEnd(size),
                _ => return Err(ChunkError::Size),
            },
            ChunkState::Extension(size) => match byte {
                b'\r' => ChunkState::SizeEnd(size),
                b'\n' => return Err(ChunkError::Size),
                _ => {
                    self.count_extension_byte()?;
                    ChunkState::Extension(size)
                }
            },
            ChunkState::SizeEnd(size) => match (byte, size) {
                (b'\n', 0) => ChunkState::Trailers,
                (b'\n', _) => {
                    if encoding != OutgoingBodyEncoding::Plain {
                        write_chunk_size(out, size);
                    }
                    ChunkState::Data(size)
                }
                _ => return Err(ChunkError::Size),
            },
            ChunkState::DataCr if byte == b'\r' => ChunkState::DataLf,
            ChunkState::DataLf if byte == b'\n' => {
                if encoding != OutgoingBodyEncoding::Plain {
                    out.extend_from_slice(b"\r\n");
                }
                ChunkState::Start
            }
            ChunkState::DataCr | ChunkState::DataLf => return Err(ChunkError::End),
            ChunkState::Trailers => {
                self.trailers.push(byte);
                if self.trailers.len() > TRAILER_BYTES_MAX {
                    return Err(ChunkError::Trailers);
                }
                match self.trailers[..] {
                    [b'\r', b'\n'] | [.., b'\r', b'\n', b'\r', b'\n'] => {
                        self.finish_trailers(encoding, out)?;
                        ChunkState::Finished
                    }
                    // Reject trailers that end with a bare LF. The sender considers the body
                    // finished, so waiting for a CR LF would hang.
                    [b'\n'] | [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n'] => {
                        return Err(ChunkError::Trailers);
                    }
                    _ => ChunkState::Trailers,
                }
            }
            // `decode` handles these states itself, not byte by byte.
            ChunkState::Data(_) | ChunkState::Finished => self.state,
        })
    }

    fn count_extension_byte(&mut self) -> Result<(), ChunkError> {
        self.extension_bytes += 1;
        if self.extension_bytes > EXTENSION_BYTES_MAX {
            return Err(ChunkError::Extensions);
        }
        Ok(())
    }

    /// Handles the complete trailers, which follow the last chunk.
    fn finish_trailers(
        &mut self,
        encoding: OutgoingBodyEncoding,
        out: &mut Vec<u8>,
    ) -> Result<(), ChunkError> {
        let mut trailers = std::mem::take(&mut self.trailers);
        if self.origin == ChunkedBodyOrigin::Endpoint {
            unfold_header_lines(&mut trailers).map_err(|_| ChunkError::Trailers)?;
        }
        let mut header_slots = [httparse::EMPTY_HEADER; TRAILER_FIELDS_MAX];
        let fields = match httparse::parse_headers(&trailers, &mut header_slots) {
            // Require httparse to consume all bytes. It stops early only if a line ends with
            // something other than CR LF.
            Ok(httparse::Status::Complete((length, fields))) if length == trailers.len() => fields,
            _ => return Err(ChunkError::Trailers),
        };
        if encoding == OutgoingBodyEncoding::Plain {
            self.trailers = trailers;
            return Ok(());
        }
        out.extend_from_slice(b"0\r\n");
        for field in fields.iter().filter(|field| is_allowed_trailer(field.name)) {
            let is_short = field.name.len() + field.value.len() <= SHORT_TRAILER_BYTES_MAX;
            if is_short || encoding == OutgoingBodyEncoding::Chunks {
                super::head::write_field(out, field.name, field.value);
            }
        }
        out.extend_from_slice(b"\r\n");
        Ok(())
    }
}

/// Writes the size line before the data of a chunk.
fn write_chunk_size(out: &mut Vec<u8>, size: u64) {
    // `write!` would take longer than copying a small chunk.
    for digit in (0..=size.max(1).ilog2() / 4).rev() {
        out.push(b"0123456789abcdef"[(size >> (4 * digit)) as usize % 16]);
    }
    out.extend_from_slice(b"\r\n");
}

fn hex_digit_value(byte: u8) -> Option<u64> {
    char::from(byte).to_digit(16).map(u64::from)
}

/// Parses trailers that the decoder has validated, and returns the fields that may be forwarded.
pub(super) fn forwardable_trailers(trailers: &[u8]) -> Vec<httparse::Header<'_>> {
    let mut header_slots = [httparse::EMPTY_HEADER; TRAILER_FIELDS_MAX];
    match httparse::parse_headers(trailers, &mut header_slots) {
        Ok(httparse::Status::Complete((_, fields))) => {
            let fields = fields.iter().filter(|field| is_allowed_trailer(field.name));
            fields.copied().collect()
        }
        _ => Vec::new(),
    }
}

/// Returns whether a field is allowed in trailers. Fields that control the interpretation, routing
/// or authentication of the message are not (RFC 9110, 6.5.1).
fn is_allowed_trailer(name: &str) -> bool {
    const OTHER_FORBIDDEN_TRAILERS: [&str; 6] = [
        "cache-control",
        "content-encoding",
        "content-range",
        "content-type",
        "max-forwards",
        "set-cookie",
    ];
    let field = HeaderKind::from_name(name.as_bytes());
    let is_known =
        field.is_hop_by_hop() || field.is_always_forwarded() || field == HeaderKind::Expect;
    !is_known
        && !OTHER_FORBIDDEN_TRAILERS
            .iter()
            .any(|forbidden| forbidden.eq_ignore_ascii_case(name))
}
