//! Reads a child process's output line by line, in bounded memory.

use std::io::{self, BufRead, Read as _};

use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

/// Maximum length of a line that [`next_line`] returns. Longer lines are split.
pub const LINE_BYTES_MAX: u64 = 64 << 10;

/// Reads the next line, or returns `None` at EOF or after a read error.
pub fn next_line(pipe: &mut dyn BufRead) -> Option<String> {
    let mut line = Vec::new();
    pipe.take(LINE_BYTES_MAX)
        .read_until(b'\n', &mut line)
        .ok()?;
    decode_line(&line)
}

/// Reads the next line from an async pipe, or returns `None` at EOF. Lines longer than `bytes_max`
/// are split.
pub async fn next_line_async(
    pipe: &mut (impl AsyncBufRead + Unpin),
    bytes_max: u64,
) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    pipe.take(bytes_max).read_until(b'\n', &mut line).await?;
    Ok(decode_line(&line))
}

/// Converts a line to text without trailing white space. Returns `None` if `bytes` is empty, which
/// means EOF.
fn decode_line(bytes: &[u8]) -> Option<String> {
    (!bytes.is_empty()).then(|| String::from_utf8_lossy(bytes).trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn line_over_the_limit_is_split() {
        let mut pipe = "abcdef\ngh".as_bytes();
        let mut lines = Vec::new();
        while let Some(line) = next_line_async(&mut pipe, 4).await.unwrap() {
            lines.push(line);
        }
        assert_eq!(lines, ["abcd", "ef", "gh"]);
    }
}
