//! One host of a Compose project: the override file with which Compose runs some services here, and stand-ins for the others.
//!
//! `preparation` gathers the facts from Compose (`programs`) and Docker (`engine`); their types are in `project`. The decisions are
//! pure: `plan` gives each service its role, `preflight` refuses what cannot work or would lose `data`, and `override_file` has the
//! result. `deploy` applies that file without an outage.
//!
//! The crate `fleet` also uses `files`, `options`, `output` and `rules` on a laptop, so only these are built for macOS.

pub mod files;
pub mod options;
pub mod output;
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
pub mod programs;
#[cfg(target_os = "linux")]
pub mod project;
#[cfg(target_os = "linux")]
pub mod stand_in;
#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests;
