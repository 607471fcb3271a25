//! Reasons for rejecting the head of an HTTP/1.1 message.

use hyper::StatusCode;

use super::MESSAGE_HEAD_BYTES_MAX;

/// Maximum number of fields in a head. Responses that set many cookies have a few hundred.
pub const HEADER_FIELDS_MAX: usize = 1000;

/// Result of parsing a head: its length in bytes and its parsed form, or `None` while it is
/// incomplete.
pub(super) type HeadParseResult<T> = Result<Option<(usize, T)>, HeadError>;

/// Reason for rejecting a head.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(in crate::builtin) enum HeadError {
    #[error("the head is malformed: {0}")]
    Malformed(httparse::Error),
    #[error("the length of the body is not a number, or there are several")]
    Length,
    #[error("the coding of the body is not `chunked` alone, or HTTP is older than codings")]
    Coding,
    #[error(
        "the head is longer than {MESSAGE_HEAD_BYTES_MAX} bytes, or has more than {HEADER_FIELDS_MAX} fields"
    )]
    TooLarge,
    #[error("the first line of the head is longer than {MESSAGE_HEAD_BYTES_MAX} bytes")]
    LineTooLong,
}

impl HeadError {
    /// Status of the response to the client.
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::TooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            Self::LineTooLong => StatusCode::URI_TOO_LONG,
            Self::Malformed(_) | Self::Length | Self::Coding => StatusCode::BAD_REQUEST,
        }
    }
}

impl From<httparse::Error> for HeadError {
    fn from(error: httparse::Error) -> Self {
        match error {
            httparse::Error::TooManyHeaders => Self::TooLarge,
            error => Self::Malformed(error),
        }
    }
}
