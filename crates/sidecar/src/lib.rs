//! The `sidecar` program: configuration, start and stop of the agent, and the operator's commands.
//!
//! Read `agent` first: it assembles the crates in the order of the data flow.

pub mod agent;
mod api_beacon;
pub mod cli;
pub mod client;
pub mod config;
pub mod demo;
pub mod haproxy_api;
mod help;
pub mod keygen;
pub mod logging;
pub mod man_page;
pub mod sample_service;
pub mod signals;
pub mod static_check;

use host::version::Version;

/// Version of this program. `build.rs` finds the commit.
const VERSION: Version<'static> = Version {
    number: env!("CARGO_PKG_VERSION"),
    commit: env!("BUILD_COMMIT"),
};
