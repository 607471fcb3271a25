//! What a host should run of a Compose project, and the comparison with what it runs. Pure.
//!
//! A deploy sends [`DeployEvent`]s to the agent, which keeps a [`DeployRecord`]. [`DeployRecord::compare`] gives the
//! [`ServiceStatus`]es from which `up`, `deploy`, `status`, the page and the metrics all draw their conclusions.

mod baseline;
mod comparison;
mod record;
#[cfg(test)]
mod tests;
mod types;

pub use self::{
    baseline::{Baseline, ExitVerdict},
    record::DeployRecord,
    types::*,
};
