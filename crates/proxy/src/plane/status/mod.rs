//! Status of each kind of data plane: values for display only. The data planes export them.

pub(crate) mod builtin;
pub(crate) mod envoy;
pub(crate) mod haproxy;
pub(crate) mod kernel;
