//! Locks that let each job of a Compose project, such as a migration, run on one host at a time.
//!
//! Compose starts a job after its lock container has ended, and that container asks the agent of its host until it has the
//! lock. The agent ([`holding`]) takes it from a few hosts (`grantor_choice`), renews it while the engine shows that the job runs
//! (`hold_duration`), and releases it then. It stores nothing: the next agent finds the job's container. Each granting host
//! ([`granting`]) stores its `grant_table`. [`Holder`] and [`Grantor`] carry out the effects of these two state machines.
//!
//! A lock container starts when all other dependencies of its job are met. So a job that has its lock waits for no other,
//! and chains of jobs cannot deadlock.
//!
//! A *turn* is the same lock for `sidecar deploy`, while it replaces a service that it has to stop first. The command asks
//! through the API, and renews the turn itself.
//!
//! Two timers remain, where nothing can be observed: for a job that Compose never starts, and for a holder whose machine is
//! silent. The agent cannot stop a container, so a job that runs without its lock is a problem that it reports.
//!
//! The lock of a running job ends only when its host has left, or its machine is silent.

mod grant_table;
pub mod granting;
mod grantor;
mod grantor_choice;
mod hold_duration;
mod holder;
pub mod holding;
mod observation;
mod problems;

pub use self::{
    grant_table::{LockAnswer, LockQuestion, Table},
    grantor::Grantor,
    holder::Holder,
    holding::{Outcome, Request},
    observation::Observation,
};
