//! HAProxy as the data plane.

pub(crate) mod api;
pub(crate) mod classic;
mod companion;
mod runtime;
mod succession;
