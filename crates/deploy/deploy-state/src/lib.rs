//! What a host should run of each Compose project, and the comparison with what it runs.
//!
//! A deploy sends [`DeployEvent`]s to the agent, whose [`DeployStore`] keeps a [`DeployRecord`] in
//! `deploys.json`. [`DeployRecord::compare_with_containers`] returns the [`ServiceStatus`]es that
//! `up`, `deploy`, `status`, the web UI and the metrics all use.
//!
//! `containers`, `exits` and `store` talk to Docker or the disk. The other modules are pure.

mod baseline;
mod comparison;
pub mod containers;
mod exits;
mod record;
mod store;
#[cfg(test)]
mod tests;
mod types;

pub use self::{
    baseline::{ContainerExitVerdict, PreDeployBaseline},
    record::DeployRecord,
    store::{DEPLOY_QUERY_TIMEOUT, DeployStore, STATUS_QUERY_TIMEOUT},
    types::*,
};
