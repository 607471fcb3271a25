//! Client for HAProxy's sockets: a command is one line, and a response ends with the prompt.
//!
//! Responses are limited in time and size. An incomplete response is simply an error, because the
//! caller finds out what happened by reading HAProxy's state back. This module does not interpret
//! responses.

use std::{io, path::Path, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::timeout,
};

/// Timeout for connecting to HAProxy's socket, and for receiving a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of a response from HAProxy, in bytes. It is enough to list about 100,000 servers.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Prompt at the end of a response in an interactive session.
const PROMPT: &[u8] = b"\n> ";

/// Reason why there is no usable response. It is unknown whether HAProxy executed the command.
#[derive(Debug, thiserror::Error)]
pub(super) enum SocketError {
    /// Connecting to the socket failed. A retry can succeed once HAProxy listens on it.
    #[error("HAProxy's socket {0}: {1}")]
    Connect(String, io::Error),
    /// The connection broke.
    #[error("the connection to HAProxy's socket broke: {0}")]
    Broken(io::Error),
    /// The connection ended in the middle of a response.
    #[error("HAProxy's answer to {0:?} ends after {1} bytes, in the middle")]
    Partial(String, usize),
    /// The response timed out: HAProxy is stopped or overloaded.
    #[error("HAProxy has not answered {0:?} within {1:?}")]
    Timeout(String, Duration),
    /// The response exceeds the maximum length.
    #[error("HAProxy's answer to {0:?} is longer than {RESPONSE_BYTES_MAX} bytes")]
    TooLong(String),
    /// The response has an unexpected format. A retry is unlikely to help.
    #[error("HAProxy answered {0:?} with {1:?}")]
    UnexpectedResponse(String, String),
}

impl SocketError {
    /// Whether the error means that no process listens on the socket. Returns `false` for other
    /// errors, such as an invalid response.
    pub(super) fn is_not_listening(&self) -> bool {
        use io::ErrorKind::{ConnectionRefused, NotFound};
        matches!(self, Self::Connect(_, error) if matches!(error.kind(), ConnectionRefused | NotFound))
    }
}

/// An interactive session on the admin socket.
#[derive(Debug)]
pub(super) struct AdminSession {
    stream: UnixStream,
}

impl AdminSession {
    /// Connects to HAProxy and starts an interactive session.
    ///
    /// # Errors
    /// When the socket has no listener, or the listener is not a HAProxy.
    pub(super) async fn open(path: &Path) -> Result<Self, SocketError> {
        let stream = connect(path).await?;
        let mut session = Self { stream };
        session.send("prompt").await?;
        Ok(session)
    }

    /// Sends a command and returns HAProxy's response without surrounding white space.
    ///
    /// # Errors
    /// When the response is incomplete. The session cannot be used any more then.
    pub(super) async fn send(&mut self, command: &str) -> Result<String, SocketError> {
        debug_assert!(!command.contains(['\n', ';']), "{command:?} is one command");
        round_trip(&mut self.stream, command, true, RESPONSE_TIMEOUT).await
    }
}

/// Sends one command to the master's socket, which closes the connection after its response.
///
/// # Errors
/// As [`AdminSession::send`].
pub(super) async fn send_to_master(
    path: &Path,
    command: &str,
    limit: Duration,
) -> Result<String, SocketError> {
    let mut stream = connect(path).await?;
    round_trip(&mut stream, &format!("{command}\nquit"), false, limit).await
}

async fn connect(path: &Path) -> Result<UnixStream, SocketError> {
    let named = |error| SocketError::Connect(path.display().to_string(), error);
    match timeout(RESPONSE_TIMEOUT, UnixStream::connect(path)).await {
        Ok(connected) => connected.map_err(named),
        Err(_) => Err(named(io::ErrorKind::TimedOut.into())),
    }
}

/// Sends a command, and reads until the prompt or, outside an interactive session, to the end of
/// the connection.
async fn round_trip(
    stream: &mut UnixStream,
    command: &str,
    is_interactive: bool,
    limit: Duration,
) -> Result<String, SocketError> {
    let conversation = async {
        let line = format!("{command}\n");
        let written = stream.write_all(line.as_bytes()).await;
        written.map_err(SocketError::Broken)?;
        let mut response = Vec::with_capacity(4096);
        loop {
            let read = stream.read_buf(&mut response).await;
            match read.map_err(SocketError::Broken)? {
                0 if is_interactive => {
                    return Err(SocketError::Partial(command.to_owned(), response.len()));
                }
                0 => break,
                _ if is_interactive && response.ends_with(PROMPT) => {
                    response.truncate(response.len() - PROMPT.len());
                    break;
                }
                _ if response.len() > RESPONSE_BYTES_MAX => {
                    return Err(SocketError::TooLong(command.to_owned()));
                }
                _ => {}
            }
        }
        Ok(String::from_utf8_lossy(&response).trim().to_owned())
    };
    match timeout(limit, conversation).await {
        Ok(answered) => answered,
        Err(_) => Err(SocketError::Timeout(command.to_owned(), limit)),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use tokio::net::UnixListener;

    use super::*;

    /// Server that answers each line with the next of `responses` and then closes the connection.
    fn script(responses: &'static [&'static str]) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.sock");
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            for response in responses {
                let mut line = Vec::new();
                while !line.ends_with(b"\n") {
                    stream.read_buf(&mut line).await.unwrap();
                }
                if *response == "silence" {
                    return std::future::pending().await;
                }
                // Send pieces that end where a response could end.
                for piece in response.split_inclusive('>') {
                    stream.write_all(piece.as_bytes()).await.unwrap();
                    tokio::task::yield_now().await;
                }
            }
        });
        (dir, path)
    }

    #[tokio::test]
    async fn responses_end_at_the_prompt() {
        let (_dir, path) = script(&["\n> ", "a > b\nc\n\n> ", "\n> "]);
        let mut session = AdminSession::open(&path).await.unwrap();
        assert_eq!(session.send("show x").await.unwrap(), "a > b\nc");
        assert_eq!(session.send("set x").await.unwrap(), "");
    }

    #[tokio::test]
    async fn partial_response_is_an_error() {
        let (_dir, path) = script(&["\n> ", "half an ans"]);
        let mut session = AdminSession::open(&path).await.unwrap();
        let error = session.send("show x").await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "HAProxy's answer to \"show x\" ends after 11 bytes, in the middle"
        );
        assert!(!error.is_not_listening());
    }

    #[tokio::test(start_paused = true)]
    async fn missing_response_times_out() {
        let (_dir, path) = script(&["\n> ", "silence"]);
        let mut session = AdminSession::open(&path).await.unwrap();
        let error = session.send("show x").await.unwrap_err();
        assert!(matches!(error, SocketError::Timeout(..)), "{error}");
    }

    #[tokio::test]
    async fn missing_socket_differs_from_a_broken_one() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("none");
        let error = AdminSession::open(&missing).await.unwrap_err();
        assert!(error.is_not_listening(), "{error}");
        let (_dir, path) = script(&[]);
        let error = AdminSession::open(&path).await.unwrap_err();
        assert!(!error.is_not_listening(), "{error}");
    }

    #[tokio::test]
    async fn response_of_the_master_ends_with_the_connection() {
        let (_dir, path) = script(&["#<PID> <type>\n12 master 0\n\n"]);
        let response = send_to_master(&path, "show proc", RESPONSE_TIMEOUT).await;
        assert_eq!(response.unwrap(), "#<PID> <type>\n12 master 0");
    }
}
