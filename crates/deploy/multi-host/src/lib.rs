//! `sidecar up` and `down`: one Compose project on several hosts. The crate `compose` handles each
//! host, and `client` has the flags and the output.
//!
//! The laptop reads the `project`, and opens a `session` on each host (`transport`). The hosts
//! respond with facts (`messages`), from which `plan` derives errors, moves and an order. `run`
//! sends the requests. `name` stops a command from acting on the wrong project. The laptop stores
//! nothing, so any run can repair an earlier one.

pub mod messages;
pub mod name;
pub mod plan;
pub mod project;
#[cfg(test)]
mod released;
pub mod run;
#[cfg(target_os = "linux")]
pub mod session;
pub mod transport;
