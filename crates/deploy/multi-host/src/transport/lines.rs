//! Reads a child process's output line by line.

use std::io::{BufRead, Read as _};

/// Maximum line length. Longer lines are split.
pub(super) const LINE_BYTES_MAX: u64 = 64 << 10;

/// Reads the next line, or returns `None` at EOF.
pub(crate) fn next_line(pipe: &mut dyn BufRead) -> Option<String> {
    let mut line = Vec::new();
    pipe.take(LINE_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .ok()?;
    (!line.is_empty()).then(|| String::from_utf8_lossy(&line).trim_end().to_owned())
}
