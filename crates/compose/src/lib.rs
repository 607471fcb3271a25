//! Compose projects that are spread over hosts: the override file with which Compose runs some services of a project on this
//! host, and the stand-ins for the others.
//!
//! `files` and `programs` gather the facts. The decisions are pure: `plan` gives each service its role, `guards` refuses what
//! would lose or split data, and `override_file` writes the result. Flags and output are in `sidecar/client/compose/`.

#![cfg(target_os = "linux")]

pub mod choice;
mod failure;
pub mod files;
pub mod guards;
mod homes;
pub mod image;
pub mod objection;
pub mod override_file;
pub mod plan;
pub mod programs;
pub mod project;
pub mod stand_in;
#[cfg(test)]
mod tests;

pub use self::failure::Failure;
