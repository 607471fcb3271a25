//! Text buffer with a size limit, for a template's output and every intermediate string.

/// A string that stops growing at its limit and records the overflow.
#[derive(Debug)]
pub(crate) struct BoundedOutput {
    text: String,
    limit_bytes: usize,
    overflowed: bool,
}

impl BoundedOutput {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self {
            text: String::new(),
            limit_bytes,
            overflowed: false,
        }
    }

    pub(crate) fn push_str(&mut self, text: &str) {
        if self.overflowed || text.len() > self.limit_bytes - self.text.len() {
            self.overflowed = true;
        } else {
            self.text.push_str(text);
        }
    }

    pub(crate) fn push(&mut self, c: char) {
        self.push_str(c.encode_utf8(&mut [0; 4]));
    }

    /// Appends `c` `count` times.
    pub(crate) fn repeat(&mut self, c: char, count: usize) {
        if count.saturating_mul(c.len_utf8()) > self.limit_bytes - self.text.len() {
            self.overflowed = true;
        } else if !self.overflowed {
            self.text
                .push_str(&c.encode_utf8(&mut [0; 4]).repeat(count));
        }
    }

    /// Whether text was dropped; the content is then incomplete.
    pub(crate) fn has_exceeded_size_limit(&self) -> bool {
        self.overflowed
    }

    pub(crate) fn into_text(self) -> String {
        self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_beyond_the_limit_is_dropped_and_reported() {
        let mut output = BoundedOutput::new(4);
        output.push_str("abc");
        output.push('é');
        assert!(output.has_exceeded_size_limit());
        output.push('d');
        assert_eq!(output.into_text(), "abc");

        let mut output = BoundedOutput::new(4);
        output.repeat('x', 4);
        assert!(!output.has_exceeded_size_limit());
        output.repeat('x', usize::MAX);
        assert!(output.has_exceeded_size_limit());
    }
}
