//! The body of a request. It is read only by a handler that needs it, and so only after the access
//! check.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    body::{Body, to_bytes},
    http::{StatusCode, request::Parts},
};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::response::{HandlerResult, reject};

/// Largest request body that is accepted.
pub const REQUEST_BODY_BYTES_MAX: u64 = 64 * 1024;
const REQUEST_BODY_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A request's unread body, stored in the extensions of the request head.
#[derive(Clone)]
pub(super) struct RequestBody(Arc<Mutex<Body>>);

impl RequestBody {
    pub(super) fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }

    pub(super) async fn read_json<T: DeserializeOwned>(head: &Parts) -> HandlerResult<T> {
        let body = head
            .extensions
            .get()
            .map(|Self(body)| std::mem::take(&mut *sys::lock(body)));
        let reading = to_bytes(body.unwrap_or_default(), REQUEST_BODY_BYTES_MAX as usize);
        let Ok(Ok(bytes)) = timeout(REQUEST_BODY_READ_TIMEOUT, reading).await else {
            return reject(
                StatusCode::BAD_REQUEST,
                format!("expected a complete body of at most {REQUEST_BODY_BYTES_MAX} bytes"),
            );
        };
        sys::json::decode(&String::from_utf8_lossy(&bytes)).or_else(|error| {
            reject(
                StatusCode::BAD_REQUEST,
                format!("the body is invalid: {error}"),
            )
        })
    }
}
