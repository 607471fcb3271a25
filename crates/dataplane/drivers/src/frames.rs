//! Length-prefixed JSON frames, which the agent exchanges with its proxy process and its companion.

use std::io;

use serde::{Serialize, de::DeserializeOwned};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Maximum length of a frame, in bytes. It is enough for routes for all 65,535 ports with a dozen
/// endpoints each.
const FRAME_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Encodes a frame.
///
/// # Errors
/// If the frame would be too long.
pub(crate) fn encode_frame(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; 4];
    serde_json::to_writer(&mut bytes, message)?;
    let length = bytes.len() - 4;
    if length > FRAME_BYTES_MAX {
        return Err(frame_too_long_error(length));
    }
    let length = u32::try_from(length).map_err(io::Error::other)?;
    bytes[..4].copy_from_slice(&length.to_be_bytes());
    Ok(bytes)
}

/// Decodes the length of the frame that follows.
///
/// # Errors
/// If the frame is too long.
pub(crate) fn decode_frame_length(head: [u8; 4]) -> io::Result<usize> {
    let length = usize::try_from(u32::from_be_bytes(head)).unwrap_or(usize::MAX);
    if length > FRAME_BYTES_MAX {
        return Err(frame_too_long_error(length));
    }
    Ok(length)
}

fn frame_too_long_error(length: usize) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("a frame of {length} bytes; at most {FRAME_BYTES_MAX} are allowed"),
    )
}

/// Sends one message.
///
/// # Errors
/// If the connection is closed.
pub(crate) async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    stream.write_all(&encode_frame(message)?).await
}

/// Receives one message and reads no byte beyond it. Not cancel safe.
///
/// # Errors
/// If the connection is closed, or the message is invalid.
pub(crate) async fn read<M: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<M> {
    let mut head = [0; 4];
    stream.read_exact(&mut head).await?;
    let length = decode_frame_length(head)?;
    let mut bytes = Vec::new();
    // The buffer grows with the received data, not with the announced length.
    let mut body = stream.take(length as u64);
    if body.read_to_end(&mut bytes).await? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_slice(&bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn truncated_and_oversized_frames_are_errors() {
        let mut short: &[u8] = &[0, 0, 1, 0, b'{'];
        let error = read::<String>(&mut short).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        let mut long: &[u8] = &[255, 255, 255, 255];
        let error = read::<String>(&mut long).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
