//! The command line of the `sidecar` program, with its help and manual page.
//!
//! Read the crate `agent` first: it assembles the others in the order of the data flow.

pub mod command_line;
mod help;
pub mod man_page;
mod missing_commands;
pub mod run;

use sys::version::Version;

/// Version of this program. `build.rs` finds the commit.
pub const VERSION: Version<'static> = Version {
    number: env!("CARGO_PKG_VERSION"),
    commit: env!("BUILD_COMMIT"),
};
