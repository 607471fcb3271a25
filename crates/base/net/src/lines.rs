//! Splits a byte stream into lines of limited length. No I/O.

use bytes::{Buf, BytesMut};

/// Splits a stream at line feeds.
#[derive(Debug)]
pub struct LineBuffer {
    buffer: BytesMut,
    /// Length of the part of the buffer that is known to contain no line feed.
    scanned: usize,
    /// Whether the rest of an overlong line is being dropped.
    is_dropping_long_line: bool,
    bytes_max: usize,
}

/// One line of the stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Line {
    /// A line without its line feed.
    Whole(BytesMut),
    /// A line longer than allowed; its bytes were dropped.
    TooLong,
}

impl LineBuffer {
    pub fn new(bytes_max: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            scanned: 0,
            is_dropping_long_line: false,
            bytes_max,
        }
    }

    /// Appends received bytes. The caller should pop all complete lines before it pushes more.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next complete line.
    pub fn pop(&mut self) -> Option<Line> {
        loop {
            let Some(at) = self.buffer[self.scanned..]
                .iter()
                .position(|byte| *byte == b'\n')
            else {
                self.scanned = self.buffer.len();
                let too_long = self.scanned > self.bytes_max;
                if too_long || self.is_dropping_long_line {
                    self.buffer.clear();
                    self.scanned = 0;
                }
                let first = too_long && !self.is_dropping_long_line;
                self.is_dropping_long_line |= too_long;
                return first.then_some(Line::TooLong);
            };
            let line = self.buffer.split_to(self.scanned + at);
            self.buffer.advance(1);
            self.scanned = 0;
            if std::mem::take(&mut self.is_dropping_long_line) {
                continue;
            }
            return Some(if line.len() > self.bytes_max {
                Line::TooLong
            } else {
                Line::Whole(line)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split(text: &[u8], cuts: &[usize], bytes_max: usize) -> Vec<Line> {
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
                    0..=5 => Line::Whole(line.as_bytes().into()),
                    _ => Line::TooLong,
                })
                .collect();
            let mut popped = split(text.as_bytes(), &cuts, 5);
            // A tail that is too long already is reported before its line feed comes.
            if text.rsplit('\n').next().is_some_and(|tail| tail.len() > 5) {
                prop_assert_eq!(popped.pop(), Some(Line::TooLong));
            }
            prop_assert_eq!(popped, whole);
        }
    }

    #[test]
    fn endless_line_is_not_buffered() {
        let mut lines = LineBuffer::new(10);
        lines.push(&[b'x'; 11]);
        assert_eq!(lines.pop(), Some(Line::TooLong));
        for _ in 0..1000 {
            lines.push(&[b'x'; 11]);
            assert_eq!(lines.pop(), None);
            assert!(lines.buffer.is_empty());
        }
        lines.push(b"x\nok\n");
        assert_eq!(lines.pop(), Some(Line::Whole(b"ok"[..].into())));
    }
}
