//! The decisions of `sidecar up`, from the facts of all hosts. Pure.
//!
//! `membership` finds the hosts that join, `placement` the errors in the list of hosts, and
//! `variables` those that a host lacks. `data` decides what moves or is copied, with the help of
//! `mounts`, `inputs`, `moves` and `conflicts`. `schedule` has the order of the steps.
//! `already_failing` knows which failures stop no other service, and `rollback` which moves a
//! failure undoes. `versions` finds the command that returns to an earlier deploy.

pub mod already_failing;
mod conflicts;
pub mod data;
mod facts;
pub mod inputs;
pub mod membership;
mod mounts;
pub mod moves;
pub mod placement;
pub mod rollback;
pub mod schedule;
#[cfg(test)]
mod tests;
pub(crate) mod variables;
pub mod versions;

pub use self::{
    facts::{Host, UpOptions},
    membership::Joining,
    moves::Move,
    schedule::RunStep,
};
