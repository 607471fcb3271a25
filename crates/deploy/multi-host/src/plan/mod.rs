//! The decisions of `sidecar up`, based on the facts of all hosts. Does no I/O.
//!
//! `membership` finds the hosts that must join, `placement` finds errors in the list of hosts, and
//! `variables` finds variables that a host lacks. `data` decides what is moved or copied, using
//! `mounts`, `inputs`, `moves` and `conflicts`. `schedule` orders the steps. `already_failing`
//! tracks failures that must not block other services, and `rollback` the moves that a failure
//! undoes. `versions` builds the command that returns to an earlier deploy.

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
    membership::JoinPlan,
    moves::Move,
    schedule::RunStep,
};
