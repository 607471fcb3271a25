//! The logic of `sidecar deploy`, without its flags and output.
//!
//! `images` builds and pulls. `inspect` collects the `changes` from a Compose dry run (`dry_run`)
//! and from the containers' `memory` and `neighbours`. `steps` and `batches` turn those into a
//! plan. `rollout` executes it through the traits in `effects`, and checks a new container against
//! the `ports` of its predecessor.
//!
//! Each run derives its steps from the existing containers. The rollback state is stored in Docker,
//! as a `record` and `snapshots`, so the next run can repair a killed one. Drains, holds and locks
//! expire on their own.

mod batches;
mod build_context;
mod build_log;
pub mod changes;
mod desired_state;
pub(crate) mod dry_run;
pub mod effects;
pub mod engine;
pub mod images;
pub mod inspect;
pub mod logs;

mod memory;
pub(crate) mod neighbours;
pub(crate) mod ports;
pub mod record;
pub mod release;
pub mod rollout;
mod settings;
pub mod snapshots;
mod stage;
mod steps;

pub use net::linux::project_lock as lock;

pub use self::{
    changes::Changes,
    engine::DockerEngine,
    release::{Release, Replacement, Step, Strategy},
    rollout::Rollout,
};
