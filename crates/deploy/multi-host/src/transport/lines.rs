//! The lines that a program prints.

use std::io::{BufRead, Read as _};

/// Longer lines are divided.
pub(super) const LINE_BYTES_MAX: u64 = 64 << 10;

/// Returns `None` at the end of the output.
pub(crate) fn next_line(pipe: &mut dyn BufRead) -> Option<String> {
    let mut line = Vec::new();
    pipe.take(LINE_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .ok()?;
    (!line.is_empty()).then(|| String::from_utf8_lossy(&line).trim_end().to_owned())
}
