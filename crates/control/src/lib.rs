//! Control of the data planes: which of them run, the order in which they take ports, and the drivers of HAProxy and Envoy.
//!
//! No byte of a client passes this code. It is a crate apart from `proxy` because that one is compiled for speed, which
//! would make this code half as large again.

pub mod envoy;
pub mod haproxy;
pub mod kinds;
pub mod succession;
