//! Control of the data planes: which of them run, the order in which they take ports, and the drivers of the proxy process,
//! the kernel, HAProxy and Envoy.
//!
//! No byte of a client passes this code. It is a crate apart from `proxy`, so that it can be compiled for size alone.

pub mod closed_ports;
pub mod envoy;
pub mod haproxy;
pub mod kernel;
pub mod kinds;
pub mod succession;
#[cfg(target_os = "linux")]
pub mod worker;
