//! Compose projects that are spread over hosts: the override file with which Compose runs some services of a project on this
//! host, and the stand-ins for the others.
//!
//! `files`, `variables`, `programs` and `volumes` gather the facts, and `store` keeps the last choice in the engine. The
//! decisions are pure: `plan` gives each service its role, `guards` and `data` refuse what would lose data, `recreation`
//! decides which containers keep their settings, `override_file` writes the result, and `coverage` compares it with the
//! services that Compose starts.
//! `deploy` applies such a file without an outage. Flags and output are in `client/commands/compose/`.

#![cfg(target_os = "linux")]

pub mod addresses;
mod builds;
pub mod choice;
pub mod container;
mod contents;
pub mod coverage;
mod data;
pub mod deploy;
pub mod differences;
pub mod engine;
mod failure;
pub mod files;
pub mod guards;
mod homes;
pub mod image;
mod jobs;
mod links;
mod mount;
pub mod objection;
mod override_entry;
pub mod override_file;
pub mod plan;
mod process;
mod profiles;
pub mod programs;
pub mod project;
mod recreation;
mod sections;
pub mod stand_in;
pub mod storage;
pub mod store;
mod targets;
#[cfg(test)]
mod tests;
pub mod variables;
pub mod volumes;

pub use self::failure::Failure;
