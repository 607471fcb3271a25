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

/// The limits that `docs/reference/limits.md` states.
pub mod limits {
    #[cfg(target_os = "linux")]
    pub use crate::kernel::{
        round_robin::SLOTS_PER_CYCLE_MAX,
        tables::{ENDPOINTS_MAP_CAPACITY, SERVICES_MAP_CAPACITY},
    };
    pub use crate::{
        envoy::server::XDS_STREAMS_MAX, haproxy::command::COMMAND_TIMEOUT,
        haproxy::runtime::layout::PREFERRED_MAXCONN,
    };
}
