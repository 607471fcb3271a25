//! The plain and gzipped encodings of a cached response body.

use std::sync::OnceLock;

use bytes::Bytes;

use crate::gzip;

/// Minimum size of a body that is gzipped, in bytes. Compressing a smaller body gains little,
/// because the headers and the first packet make up most of the cost of sending it.
pub(super) const GZIP_BODY_BYTES_MIN: usize = 4 * 1024;

/// The plain and gzipped encodings of a response body, each created on first request.
#[derive(Debug, Default)]
pub(super) struct CachedEncodings([OnceLock<Bytes>; 2]);

/// A response body, either plain or gzipped.
pub(super) struct EncodedBody {
    pub(super) bytes: Bytes,
    pub(super) is_gzipped: bool,
}

impl CachedEncodings {
    /// Returns the body if it is already cached in the form that the client needs. That form is
    /// gzipped if the client accepts gzip and the body is large, and plain otherwise.
    pub(super) fn get_if_cached(&self, accepts_gzip: bool) -> Option<EncodedBody> {
        let is_gzipped = self.0[0].get()?.len() >= GZIP_BODY_BYTES_MIN && accepts_gzip;
        let bytes = self.0[usize::from(is_gzipped)].get()?.clone();
        Some(EncodedBody { bytes, is_gzipped })
    }

    /// Returns the body gzipped if the client accepts that and the body is large, and plain
    /// otherwise. If that form is not cached yet, creating it blocks for some milliseconds.
    pub(super) fn get_or_encode(
        &self,
        accepts_gzip: bool,
        encode: impl FnOnce() -> String,
    ) -> EncodedBody {
        let plain = self.0[0].get_or_init(|| encode().into());
        self.get_if_cached(accepts_gzip)
            .unwrap_or_else(|| EncodedBody {
                bytes: self.0[1].get_or_init(|| gzip(plain).into()).clone(),
                is_gzipped: true,
            })
    }
}
