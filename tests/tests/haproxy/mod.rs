//! HAProxy as the data plane.

pub(crate) mod api;
pub(crate) mod classic;
mod runtime;
mod succession;
