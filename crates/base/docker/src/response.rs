//! An HTTP response from the Docker daemon.

use std::time::Duration;

use bytes::Bytes;
use hyper::{StatusCode, header::SERVER, http::response::Parts};
use net::http_connection::{Body, BodyError};
use serde_json::Value;

use crate::{command_line::PooledConnection, error::DaemonError};

/// Maximum length of a Docker daemon's name and version, in characters.
const DAEMON_NAME_CHARS_MAX: usize = 64;
/// Maximum size of an error's body that is read.
const ERROR_BODY_BYTES_MAX: usize = 64 << 10;

/// A response whose body is still unread. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) head: Parts,
    pub(crate) body: Body,
    /// Timeout for each chunk when reading the whole body.
    pub(crate) timeout: Duration,
    /// The pooled `docker` CLI connection, which returns to the pool once the body is read; `None`
    /// for a direct socket.
    pub(crate) pooled_connection: Option<PooledConnection>,
}

impl Response {
    /// API version that the Docker daemon reports, if it is valid.
    pub(crate) fn api_version(&self) -> Option<String> {
        let named = self.head.headers.get("api-version")?;
        let named = named.to_str().ok()?.trim();
        is_major_minor_version(named).then(|| named.to_owned())
    }

    /// Name and version of the daemon, such as `Docker 20.10.24`, if it reports them.
    pub(crate) fn daemon_name_and_version(&self) -> Option<String> {
        let named = self.head.headers.get(SERVER)?.to_str().ok()?;
        let named = named.split_whitespace().next()?;
        let named: String = named.chars().take(DAEMON_NAME_CHARS_MAX).collect();
        Some(named.replacen('/', " ", 1))
    }

    /// Fails with the Docker daemon's message unless the request for `path` has succeeded.
    pub(crate) async fn error_for_status(self, path: &str) -> Result<Self, DaemonError> {
        let status = self.head.status;
        if status.is_success() {
            return Ok(self);
        }
        let message = error_message(
            &self
                .read_body(ERROR_BODY_BYTES_MAX)
                .await
                .unwrap_or_default(),
        );
        let path = path.split('?').next().unwrap_or(path).to_owned();
        Err(match status {
            StatusCode::NOT_FOUND => DaemonError::NotFound { path, message },
            _ => DaemonError::Status {
                path,
                status,
                message,
            },
        })
    }

    /// Returns the next chunk of the body, without a timeout; `None` at the end. Cancel safe.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<Bytes>, DaemonError> {
        Ok(self.body.next_chunk().await?)
    }

    pub(crate) async fn read_body(self, bytes_max: usize) -> Result<Bytes, DaemonError> {
        let whole = self.body.read_to_end(bytes_max, Some(self.timeout)).await;
        let whole = whole.map_err(|error| match error {
            BodyError::Http(error) => error.into(),
            BodyError::TooLong(bytes_max) => DaemonError::TooLong(bytes_max),
            BodyError::IdleTimeout(limit) => DaemonError::Timeout(limit),
        })?;
        if let Some(lease) = self.pooled_connection {
            lease.return_to_pool();
        }
        Ok(whole)
    }
}

/// Whether a text has the form `MAJOR.MINOR`, with digits only, and is therefore safe to use in a
/// request path.
fn is_major_minor_version(text: &str) -> bool {
    let number =
        |part: &str| (1..=4).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_digit());
    text.split_once('.')
        .is_some_and(|(major, minor)| number(major) && number(minor))
}

/// The `message` of an error body, or the body itself.
fn error_message(body: &[u8]) -> String {
    let value: Option<Value> = serde_json::from_slice(body).ok();
    let message = value
        .as_ref()
        .and_then(|json| json.get("message")?.as_str());
    let whole = String::from_utf8_lossy(body);
    message.unwrap_or(&whole).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_versions_are_used_in_paths() {
        for version in ["1.24", "1.41", "1.5", "2.0"] {
            assert!(is_major_minor_version(version), "{version}");
        }
        for version in [
            "",
            "1",
            "1.",
            ".1",
            "1.41/../x",
            "1.41 x",
            "99999.1",
            "1.2.3",
        ] {
            assert!(!is_major_minor_version(version), "{version}");
        }
    }

    #[test]
    fn error_body_need_not_be_json() {
        assert_eq!(error_message(br#"{"message":"too old"}"#), "too old");
        assert_eq!(error_message(b"<html>"), "<html>");
        assert_eq!(error_message(b""), "");
    }
}
