//! Splits a byte stream into lines of limited length. No I/O.

use bytes::{Bytes, BytesMut};
use tokio_util::codec::{AnyDelimiterCodec, Decoder as _};

/// Splits a stream at line feeds.
#[derive(Debug)]
pub struct LineBuffer {
    buffer: BytesMut,
    codec: AnyDelimiterCodec,
}

/// A line was longer than allowed; its bytes are dropped.
#[derive(Debug, PartialEq, Eq)]
pub struct LineTooLong;

impl LineBuffer {
    pub fn new(bytes_max: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            codec: AnyDelimiterCodec::new_with_max_length(vec![b'\n'], Vec::new(), bytes_max),
        }
    }

    /// Appends received bytes. The caller should pop all complete lines before it pushes more.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next complete line, without its line feed.
    pub fn pop(&mut self) -> Option<Result<Bytes, LineTooLong>> {
        self.codec
            .decode(&mut self.buffer)
            .map_err(|_| LineTooLong)
            .transpose()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split(text: &[u8], cuts: &[usize], bytes_max: usize) -> Vec<Result<Bytes, LineTooLong>> {
        let mut lines = LineBuffer::new(bytes_max);
        let mut popped = Vec::new();
        let mut rest = text;
        for cut in cuts {
            let (piece, after) = rest.split_at(*cut.min(&rest.len()));
            rest = after;
            lines.push(piece);
            popped.extend(std::iter::from_fn(|| lines.pop()));
        }
        lines.push(rest);
        popped.extend(std::iter::from_fn(|| lines.pop()));
        popped
    }

    proptest! {
        #[test]
        fn chunk_boundaries_do_not_matter(
            text in "[a-c\n]{0,60}",
            cuts in prop::collection::vec(0..9_usize, 0..12),
        ) {
            let whole: Vec<_> = text
                .split_inclusive('\n')
                .filter_map(|line| line.strip_suffix('\n'))
                .map(|line| match line.len() {
                    0..=5 => Ok(Bytes::from(line.to_owned())),
                    _ => Err(LineTooLong),
                })
                .collect();
            let mut popped = split(text.as_bytes(), &cuts, 5);
            // A tail that is too long already is reported before its line feed comes.
            if text.rsplit('\n').next().is_some_and(|tail| tail.len() > 5) {
                prop_assert_eq!(popped.pop(), Some(Err(LineTooLong)));
            }
            prop_assert_eq!(popped, whole);
        }
    }

    #[test]
    fn endless_line_is_not_buffered() {
        let mut lines = LineBuffer::new(10);
        lines.push(&[b'x'; 11]);
        assert_eq!(lines.pop(), Some(Err(LineTooLong)));
        for _ in 0..1000 {
            lines.push(&[b'x'; 11]);
            assert_eq!(lines.pop(), None);
            assert!(lines.buffer.is_empty());
        }
        lines.push(b"x\nok\n");
        assert_eq!(lines.pop(), Some(Ok(Bytes::from("ok"))));
    }
}
