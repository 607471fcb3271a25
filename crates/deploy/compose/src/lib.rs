//! Runs one host's part of a Compose project. An override file makes Compose start some services
//! here, and stand-ins for the others.
//!
//! `preparation` collects facts from Compose (`compose_cli`) and Docker (`engine`); their types are
//! in `project`. The decisions do no I/O: `plan` gives each service its role, `preflight` rejects
//! plans that cannot work or would lose `data`, and `override_file` renders the result. `deploy`
//! applies that file without downtime.
//!
//! The crate `fleet` also uses `files`, `options`, `output` and `rules` on a laptop, so only these
//! are built for macOS.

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
