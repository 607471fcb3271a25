//! `sidecar deploy`, apart from its flags and its output.
//!
//! `images` builds and pulls. `changes` has the facts from which `steps` and `batches` decide, and `inspect` gathers them: by a
//! `forecast` of Compose, and from the `memory` and the `neighbours` of the containers. `rollout` carries out the steps through
//! the traits of `effects`, and judges a new container by the `ports` of its predecessor.
//!
//! Each run derives its steps from the containers that exist. What a rollback needs is in the engine, as a `record` and `snapshots`, so
//! the next run repairs a killed one. Each drain, hold and lock ends by itself.

mod batches;
mod build_context;
mod build_log;
pub mod changes;
pub mod effects;
pub mod engine;
pub(crate) mod forecast;
mod goal;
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
