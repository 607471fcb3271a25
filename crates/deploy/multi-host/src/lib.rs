//! `sidecar up` and `sidecar down`: one Compose project on several hosts. The `compose` crate does
//! the work on each host, and the `cli` crate has the flags and the output.
//!
//! The modules are:
//! - `project`: reads the project on the user's machine (the *laptop*).
//! - `transport`: opens an SSH connection to each host.
//! - `session`: responds to the laptop's requests on a host.
//! - `messages`: defines those requests and responses.
//! - `plan`: derives errors, data moves and the order of steps from the responses.
//! - `run`: sends the requests.
//! - `name`: stops a command from acting on the wrong project.
//!
//! The laptop stores nothing, so any run can repair an earlier one.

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
