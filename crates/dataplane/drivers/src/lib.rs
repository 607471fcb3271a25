//! Control of the data planes: which of them run, the order in which they take ports, and the
//! drivers of the proxy process, the kernel, HAProxy, its companion and Envoy.
//!
//! No client traffic passes through this code. It is separate from the `proxy` crate so that it can
//! be optimised for size.

pub mod closed_ports;
pub mod companion;
pub mod envoy;
mod frames;
pub mod haproxy;
pub mod kernel;
pub mod kinds;
mod remote_calls;
pub mod takeover;
#[cfg(target_os = "linux")]
pub mod worker;
