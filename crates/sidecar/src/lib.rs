//! The command line of the `sidecar` program, with its help and manual page.
//!
//! To learn the code base, start with the crate `agent`: it wires up the other crates in the order
//! in which data flows through them.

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
