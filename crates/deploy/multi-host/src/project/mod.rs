//! The project on the user's machine, read without Docker: its `settings`, the `references` of its
//! Compose files with their `variables` and `builds`, the `checkout` with the files to send, and
//! the `unsent` ones.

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
    references::{NameSource, References},
    settings::Settings,
};
