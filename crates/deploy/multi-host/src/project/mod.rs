//! Reads the project on the user's machine, without Docker.
//!
//! The main modules are:
//! - `settings`: parses `sidecar.yaml`.
//! - `references`: finds the files and variables that the Compose files refer to, with the help of
//!   the modules `variables` and `builds`.
//! - `checkout`: lists the files to upload.
//! - `unsent`: finds files that Compose would use but that are not uploaded.

mod builds;
pub mod checkout;
pub mod references;
pub mod settings;
#[cfg(test)]
mod tests;
pub(crate) mod unsent;
pub mod variables;
mod yaml;

pub use self::{
    checkout::Checkout,
    references::{ComposeReferences, ProjectNameSource},
    settings::SidecarYamlSettings,
};
