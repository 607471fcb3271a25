//! HAProxy as the data plane.

mod api;
pub(crate) mod classic;
mod runtime;
mod succession;
