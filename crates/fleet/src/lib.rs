//! `sidecar up`, apart from its flags, its output and `deploy`.
//!
//! The command reads the `project` on the user's machine, and opens a session on each host (`transport`). The hosts answer with
//! facts (`messages`), from which `plan` finds the faults and the order. `files` brings the project into a host's directory, and
//! `data` copies volumes. `name` keeps a command away from the wrong project.
//! The user's machine stores nothing, so any run can repair an earlier one.

pub mod data;
pub mod messages;
pub mod name;
pub mod plan;
pub mod project;
#[cfg(test)]
mod released;
#[cfg(target_os = "linux")]
pub mod session;
pub mod stage_request;
pub mod transport;
