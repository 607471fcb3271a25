//! The `sidecar` program: configuration, start and stop of the agent, and the operator's commands.
//!
//! Read `agent` first: it assembles the crates in the order of the data flow.

pub mod agent;
mod api_beacon;
mod api_client;
pub mod cli;
pub mod commands;
pub mod config;
mod connect;
pub mod demo;
pub mod haproxy_api;
mod help;
pub mod keygen;
pub mod logging;
pub mod man_page;
mod packaged;
pub mod sample_service;
pub mod signals;
pub mod static_check;
pub mod terminal;

use host::version::Version;

/// Version of this program. `build.rs` finds the commit.
pub const VERSION: Version<'static> = Version {
    number: env!("CARGO_PKG_VERSION"),
    commit: env!("BUILD_COMMIT"),
};
