//! The logic of `sidecar deploy`, without its flags and output.
//!
//! A deploy passes through these modules:
//! - `images` builds and pulls the images.
//! - `inspect` finds out what has to change. It uses a Compose dry run (`dry_run`), the containers'
//!   memory use (`memory`), and the containers that call them directly (`neighbours`).
//! - `steps` and `batches` turn those changes into an ordered list of steps.
//! - `rollout` executes the steps through the traits in `effects`. `ports` decides which ports a
//!   new container must listen on.
//!
//! Each run derives its steps from the existing containers. The state for a rollback is stored in
//! Docker (modules `record` and `snapshots`), so the next run can repair one that was killed.
//! Drains, traffic holds and locks expire on their own.

mod batches;
mod build_context;
mod build_log;
pub mod changes;
pub mod daemon_client;
mod desired_state;
pub(crate) mod dry_run;
pub mod effects;
pub mod images;
pub mod inspect;
pub mod logs;

mod memory;
pub(crate) mod neighbours;
pub mod own_files;
pub(crate) mod ports;
pub mod record;
pub mod rollout;
pub(crate) mod settings;
pub mod snapshots;
mod stage;
mod steps;
pub mod version;

pub use net::linux::project_lock as lock;

pub use self::{
    changes::DeployChanges,
    daemon_client::DaemonClient,
    rollout::Rollout,
    version::{DeployStep, ProjectVersion, ReplacementStrategy, ServiceReplacement},
};
