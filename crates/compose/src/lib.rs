//! Compose projects that are spread over hosts: the override file with which Compose runs some services of a project on this
//! host, and the stand-ins for the others.
//!
//! `programs` asks Compose and `engine` asks Docker for the facts, whose types are in `project`. The decisions are pure: `plan`
//! gives each service its role, `data` refuses what would lose data, and `override_file` has the result. `deploy` applies such a
//! file without an outage, and `up` adds what `sidecar up` needs. Flags and output are in `client/commands/compose/`.

#![cfg(target_os = "linux")]

pub mod data;
pub mod deploy;
pub mod engine;
mod failure;
pub mod override_file;
pub mod plan;
pub mod programs;
pub mod project;
pub mod stand_in;
#[cfg(test)]
mod tests;
pub mod up;
