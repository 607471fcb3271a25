//! The log of a container (`GET /containers/ID/logs`).
//!
//! Each frame starts with its stream number, three zero bytes and its length. The log of a
//! container with a TTY has no frames, and Docker before 23 does not say which format it sends.

const STDOUT_STREAM_ID: u8 = 1;

/// Decodes the frames of Docker's multiplexed log. Returns the text of standard output, followed by
/// that of the other streams.
pub(crate) fn demultiplex_log(mut log: &[u8]) -> String {
    let (mut output, mut messages) = (Vec::new(), Vec::new());
    while let [stream @ 0..=3, 0, 0, 0, rest @ ..] = log
        && let Some((length, rest)) = rest.split_first_chunk()
    {
        let length = rest.len().min(u32::from_be_bytes(*length) as usize);
        let text = if *stream == STDOUT_STREAM_ID {
            &mut output
        } else {
            &mut messages
        };
        text.extend_from_slice(&rest[..length]);
        log = &rest[length..];
    }
    String::from_utf8_lossy(&[&output, log, &messages].concat()).into_owned()
}
