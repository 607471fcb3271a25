//! The framing of messages and byte streams on a pipe. A frame consists of its kind, a four-byte
//! length, and the content.

use std::{
    io::{self, ErrorKind, Read, Write},
    time::Duration,
};

use data_encoding::BASE64URL_NOPAD;
use problem::Error;
use serde::{Serialize, de::DeserializeOwned};
use sys::{json, version::PREVIOUS_RELEASE};

use crate::messages::SessionOptions;

/// The start of the hello line, which precedes a session's first frame. The login shell may print
/// other lines before it.
pub const HELLO_LINE_PREFIX: &str = "sidecar session ";
/// The protocol version, which ends the hello line. It changes when the messages of two versions
/// become incompatible.
pub const PROTOCOL_VERSION: &str = "1";
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const FRAME_BYTES_MAX: usize = 64 << 20;
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    Message(String),
    Error(String),
    /// A chunk of a stream. An empty chunk ends the stream.
    Chunk(Vec<u8>),
    Heartbeat,
}

impl Frame {
    pub fn from_message(message: &impl Serialize) -> Self {
        Self::Message(json::encode_to_string(message))
    }

    pub fn from_error(error: &Error) -> Self {
        Self::Error(json::encode_to_string(error))
    }

    pub fn write(&self, pipe: &mut dyn Write) -> io::Result<()> {
        let (kind, content) = match self {
            Self::Message(text) => (b'M', text.as_bytes()),
            Self::Error(text) => (b'F', text.as_bytes()),
            Self::Chunk(bytes) => (b'C', &bytes[..]),
            Self::Heartbeat => (b'H', &[][..]),
        };
        let length = u32::try_from(content.len()).map_err(io::Error::other)?;
        pipe.write_all(&[&[kind][..], &length.to_be_bytes(), content].concat())?;
        pipe.flush()
    }

    pub fn read(pipe: &mut dyn Read) -> io::Result<Self> {
        let mut head = [0; 5];
        pipe.read_exact(&mut head)?;
        let [kind, length @ ..] = head;
        let length = u32::from_be_bytes(length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a message has {length} bytes, expected at most {FRAME_BYTES_MAX}"
            )));
        }
        let mut content = vec![0; length];
        pipe.read_exact(&mut content)?;
        let text = |content| String::from_utf8(content).map_err(io::Error::other);
        match kind {
            b'M' => text(content).map(Self::Message),
            b'F' => text(content).map(Self::Error),
            b'C' => Ok(Self::Chunk(content)),
            b'H' => Ok(Self::Heartbeat),
            _ => Err(protocol_error()),
        }
    }

    pub fn into_message<T: DeserializeOwned>(self) -> Result<T, Error> {
        match self {
            Self::Message(text) => json::decode(&text).map_err(|_| protocol_error().into()),
            other => Err(other.into_error()),
        }
    }

    pub fn into_chunk(self) -> Result<Vec<u8>, Error> {
        match self {
            Self::Chunk(bytes) => Ok(bytes),
            other => Err(other.into_error()),
        }
    }

    fn into_error(self) -> Error {
        if let Self::Error(text) = self
            && let Ok(error) = json::decode(&text)
        {
            return error;
        }
        protocol_error().into()
    }
}

/// Reads the next chunk of a stream.
pub fn next_chunk(source: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    source.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

/// Forwards chunks from `next` to `send`, including the final empty one.
pub fn forward_stream(
    next: &mut dyn FnMut() -> Result<Vec<u8>, Error>,
    send: &mut dyn FnMut(&Frame) -> Result<(), Error>,
) -> Result<(), Error> {
    loop {
        let chunk = next()?;
        let is_last = chunk.is_empty();
        send(&Frame::Chunk(chunk))?;
        if is_last {
            return Ok(());
        }
    }
}

impl SessionOptions {
    pub fn encode(&self) -> String {
        BASE64URL_NOPAD.encode(json::encode_to_string(self).as_bytes())
    }

    pub fn decode(encoded: &str) -> Result<Self, Error> {
        let bytes = BASE64URL_NOPAD
            .decode(encoded.as_bytes())
            .map_err(|_| protocol_error())?;
        let text = String::from_utf8_lossy(&bytes).into_owned();
        // Every laptop that this version works with sends that key.
        if json::decode::<serde_json::Value>(&text)
            .is_ok_and(|all| all.get("has_terminal").is_none())
        {
            return Err(Error::msg(format!(
                "sidecar on your machine is too old for this host; upgrade it to {PREVIOUS_RELEASE} or later"
            )));
        }
        Frame::Message(text).into_message()
    }
}

/// Returns the error for a malformed message. It does not quote the message, which may contain the
/// secret line for `sidecar join`.
fn protocol_error() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "unexpected message; install the same version of sidecar on your machine and on all hosts",
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn opening_is_one_plain_word_for_any_shell(docker: Vec<String>) {
            let encoded = SessionOptions { docker: docker.clone(), ..SessionOptions::default() }.encode();
            prop_assert_eq!(&problem::shell_quote(&encoded), &encoded);
            prop_assert!(!encoded.starts_with('-'));
            prop_assert_eq!(SessionOptions::decode(&encoded).unwrap().docker, docker);
        }

        #[test]
        fn frame_that_breaks_off_is_an_error(bytes: Vec<u8>) {
            let (frame, mut pipe) = (Frame::Chunk(bytes), Vec::new());
            frame.write(&mut pipe).unwrap();
            prop_assert_eq!(Frame::read(&mut &pipe[..]).unwrap(), frame);
            prop_assert!(Frame::read(&mut &pipe[..pipe.len() - 1]).is_err());
        }
    }
}
