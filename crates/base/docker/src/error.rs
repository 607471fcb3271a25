//! The error of this crate.

use std::{io, time::Duration};

use hyper::StatusCode;
use net::resolver::ResolveError;
use tokio::time::timeout;

/// Reason for a failed request to an engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The name of a TCP endpoint has no address.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The connection failed.
    #[error("cannot connect: {0}")]
    Connect(#[source] io::Error),
    /// The socket, or its directory, was deleted and exists only as a mount. A retry does not help.
    #[error("the mounted socket is stale: Docker deleted it when it stopped")]
    OldMount,
    /// TLS failed: certificates or keys do not match.
    #[error("cannot encrypt the connection: {0}")]
    Tls(String),
    /// The engine did not answer in time; it may have accepted the connection.
    #[error("no answer within {} s", .0.as_secs_f32())]
    Timeout(Duration),
    /// The connection failed or did not speak HTTP.
    #[error("the connection failed: {}", innermost(.0))]
    Connection(#[from] hyper::Error),
    /// The program `docker` is missing, or does not reach the engine.
    #[error("{0}")]
    CommandLine(String),
    /// The engine does not know the subject of the request.
    #[error("it answered {path} with 404 Not Found: {}", first_line(.message))]
    NotFound {
        /// Path of the request.
        path: String,
        /// Message of the engine.
        message: String,
    },
    /// The engine has begun an import, and could not finish it.
    #[error("{0}")]
    Import(String),
    /// The engine answered with another error.
    #[error("it answered {path} with {status}: {}", first_line(.message))]
    Status {
        /// Path of the request.
        path: String,
        /// The HTTP status.
        status: StatusCode,
        /// Message of the engine.
        message: String,
    },
    /// The answer is not the API's JSON.
    #[error("its answer does not match the Docker API: {0}")]
    Decode(#[from] serde_json::Error),
    /// The answer exceeds the size limit.
    #[error("the response is longer than {0} bytes")]
    TooLong(usize),
    /// The event stream ended, as it does when the engine stops.
    #[error("it closed the event stream")]
    Closed,
}

/// The beginning of a message, which may be a whole page from a filter in front of the socket.
fn first_line(message: &str) -> String {
    let line = message.lines().next().unwrap_or_default();
    line.chars()
        .filter(|char| !char.is_control())
        .take(200)
        .collect()
}

/// The innermost cause: hyper's own text is only "client error".
fn innermost(error: &hyper::Error) -> String {
    let mut error: &dyn std::error::Error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Limits the time of one or more requests.
pub async fn within<T>(
    limit: Duration,
    requests: impl Future<Output = Result<T, EngineError>>,
) -> Result<T, EngineError> {
    let result = timeout(limit, requests).await;
    result.map_err(|_| EngineError::Timeout(limit))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_become_one_short_line() {
        assert_eq!(first_line("<html>\nno</html>"), "<html>");
        assert_eq!(first_line(&"x".repeat(900)).len(), 200);
    }
}
