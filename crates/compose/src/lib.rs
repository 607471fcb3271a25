//! Compose projects that are spread over hosts: the override file with which Compose runs some services of a project on this
//! host, and the stand-ins for the others.
//!
//! `programs` asks Compose and `engine` asks Docker for the facts, whose types are in `project`. The decisions are pure: `plan`
//! gives each service its role, `data` refuses what would lose data, and `override_file` has the result. `deploy` applies such a
//! file without an outage, and `up` adds what `sidecar up` needs. Flags and output are in `client/commands/compose/`.

pub mod files;
pub mod options;
pub mod rules;

#[cfg(target_os = "linux")]
pub mod console;
#[cfg(target_os = "linux")]
pub mod data;
#[cfg(target_os = "linux")]
pub mod deploy;
#[cfg(target_os = "linux")]
pub mod engine;
#[cfg(target_os = "linux")]
pub mod errors;
#[cfg(target_os = "linux")]
pub mod invocation;
#[cfg(target_os = "linux")]
pub mod notes;
#[cfg(target_os = "linux")]
pub mod preflight;
#[cfg(target_os = "linux")]
pub mod preparation;

#[cfg(target_os = "linux")]
pub mod override_file;
#[cfg(target_os = "linux")]
pub mod plan;
#[cfg(target_os = "linux")]
pub mod programs;
#[cfg(target_os = "linux")]
pub mod project;
#[cfg(target_os = "linux")]
pub mod stand_in;
#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests;
