//! The error type for requests to the Docker daemon.

use std::{io, time::Duration};

use hyper::StatusCode;
use net::resolver::ResolveError;
use tokio::time::timeout;

/// Reason for a failed request to a Docker daemon.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The host name of a TCP endpoint could not be resolved.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The connection failed.
    #[error("{0}")]
    Connect(#[source] io::Error),
    /// The socket or its directory was deleted, and this container's bind mount still refers to the
    /// deleted one. Retrying does not help.
    #[error("the mounted socket is stale: Docker deleted it when it stopped")]
    StaleMount,
    /// TLS failed: certificates or keys do not match.
    #[error("cannot encrypt the connection: {0}")]
    Tls(String),
    /// The daemon did not respond in time, although it may have accepted the connection.
    #[error("no answer within {} s", .0.as_secs_f32())]
    Timeout(Duration),
    /// The connection failed or did not speak HTTP.
    #[error("the connection failed: {}", root_cause(.0))]
    Connection(#[from] hyper::Error),
    /// The `docker` CLI is missing, or cannot reach the daemon.
    #[error("{0}")]
    CommandLine(String),
    /// The daemon responded with 404: the requested object does not exist.
    #[error("it answered {path} with 404 Not Found: {}", truncated_first_line(.message))]
    NotFound {
        /// Path of the request.
        path: String,
        /// The daemon's error message.
        message: String,
    },
    /// An image import started but failed partway.
    #[error("{0}")]
    Import(String),
    /// The daemon responded with an error status other than 404.
    #[error("it answered {path} with {status}: {}", truncated_first_line(.message))]
    Status {
        /// Path of the request.
        path: String,
        /// The HTTP status.
        status: StatusCode,
        /// The daemon's error message.
        message: String,
    },
    /// The response is not the JSON that the API defines.
    #[error("its answer does not match the Docker API: {0}")]
    Decode(#[from] serde_json::Error),
    /// The response exceeds the size limit.
    #[error("the response is longer than {0} bytes")]
    TooLong(usize),
    /// The event stream ended, as it does when the Docker daemon stops.
    #[error("it closed the event stream")]
    Closed,
}

/// Returns the start of an error message's first line. The full message may be a whole HTML page
/// from a Docker socket proxy.
fn truncated_first_line(message: &str) -> String {
    let line = message.lines().next().unwrap_or_default();
    line.chars()
        .filter(|char| !char.is_control())
        .take(200)
        .collect()
}

/// Returns the message of the innermost cause, because hyper's own message is only "client error".
fn root_cause(error: &hyper::Error) -> String {
    let mut error: &dyn std::error::Error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Runs one or more Docker requests, and fails with [`DaemonError::Timeout`] after `time_limit`.
pub async fn with_timeout<T>(
    time_limit: Duration,
    requests: impl Future<Output = Result<T, DaemonError>>,
) -> Result<T, DaemonError> {
    let result = timeout(time_limit, requests).await;
    result.map_err(|_| DaemonError::Timeout(time_limit))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_become_one_short_line() {
        assert_eq!(truncated_first_line("<html>\nno</html>"), "<html>");
        assert_eq!(truncated_first_line(&"x".repeat(900)).len(), 200);
    }
}
