//! The decisions of `sidecar up`, from the facts of all hosts. Pure.
//!
//! `membership` finds the hosts that join, `placement` the errors and the services that move, `moves` what they have to copy, and
//! `schedule` the order. `rollback` knows which moves a failure undoes. `inputs` and `variables` find what a host lacks.

mod facts;
pub mod inputs;
pub mod membership;
pub mod moves;
pub mod placement;
pub mod rollback;
pub mod schedule;
#[cfg(test)]
mod tests;
pub(crate) mod variables;

pub use self::{
    facts::{Host, UpOptions},
    membership::Joining,
    moves::Move,
    schedule::RunStep,
};
