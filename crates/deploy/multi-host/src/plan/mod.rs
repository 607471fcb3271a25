//! The decisions of `sidecar up`, based on the facts of all hosts. Does no I/O.
//!
//! The main modules are:
//! - `membership`: finds the hosts that must join the cluster.
//! - `placement`: finds errors in the assignment of services to hosts.
//! - `variables`: finds variables that a host lacks.
//! - `data`: decides which data is moved or copied, with the help of the modules `mounts`,
//!   `inputs`, `moves` and `conflicts`.
//! - `schedule`: orders the steps.
//! - `already_failing`: keeps services that failed before the deploy from blocking others.
//! - `rollback`: finds the data moves to undo after a failure.
//! - `readers`: finds the services that a failure leaves with an old copy of moved data.
//! - `versions`: builds the command that returns to an earlier deploy.

pub mod already_failing;
mod conflicts;
pub mod data;
mod facts;
pub mod inputs;
pub mod membership;
mod mounts;
pub mod moves;
pub mod placement;
pub mod readers;
pub mod rollback;
pub mod schedule;
#[cfg(test)]
mod tests;
pub(crate) mod variables;
pub mod versions;

pub use self::{
    facts::{Host, UpOptions},
    membership::JoinPlan,
    moves::DataMove,
    schedule::RunStep,
};
