//! Runs one host's part of a Compose project. A generated override file makes Compose start some
//! services on this host, and a *stand-in* container for each service that runs elsewhere.
//!
//! The main modules are:
//! - `preparation`: collects facts from Compose (`compose_cli`) and Docker (`engine`), using the
//!   types in `project`.
//! - `plan`: decides each service's role on this host.
//! - `preflight`: rejects plans that cannot work or would lose data (see `data`).
//! - `override_file`: renders the plan as the override file.
//! - `deploy`: applies that file without downtime.
//!
//! `plan`, `preflight` and `override_file` do no I/O. The `multi_host` crate also uses the modules
//! `files`, `options`, `output` and `rules` on a laptop, so only these are built for macOS.

pub mod files;
pub mod options;
pub mod output;
pub mod rules;

#[cfg(target_os = "linux")]
pub mod compose_cli;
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
pub mod image_check;
#[cfg(target_os = "linux")]
pub mod invocation;
#[cfg(target_os = "linux")]
pub mod notes;
#[cfg(target_os = "linux")]
pub mod override_file;
#[cfg(target_os = "linux")]
pub mod plan;
#[cfg(target_os = "linux")]
pub mod preflight;
#[cfg(target_os = "linux")]
pub mod preparation;
#[cfg(target_os = "linux")]
pub mod project;
#[cfg(target_os = "linux")]
pub mod stand_in;
#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests;
