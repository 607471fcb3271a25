//! Locks that let each job of a Compose project, such as a migration, run on one host at a time.
//!
//! Compose starts a job after its lock container has exited, and that container polls the local
//! agent until it has the lock. The agent ([`holding`]) acquires the lock from a few hosts
//! (`grantor_selection`), renews it while Docker shows the job running (`hold_duration`), and then
//! releases it. It stores nothing: the next agent finds the job's container. Each granting host
//! ([`granting`]) stores its `grant_table`. [`LockHolder`] and [`Grantor`] perform the I/O for
//! these two state machines.
//!
//! A lock container starts when all other dependencies of its job are met. So a job that has its
//! lock waits for no other, and chains of jobs cannot deadlock.
//!
//! A *deploy lock* is the same kind of lock, held by `sidecar deploy` while it replaces a service
//! that it has to stop first. The command requests it through the API, and renews it itself.
//!
//! Timers are used only in two cases where nothing can be observed: a job that Compose never
//! starts, and a holder whose machine does not respond. The agent cannot stop a container, so it
//! reports a job that runs without its lock as a problem.
//!
//! The lock of a running job expires only when its host has left, or its machine does not respond.

mod grant_table;
pub mod granting;
mod grantor;
mod grantor_selection;
mod hold_duration;
mod holder;
pub mod holding;
mod observation;
mod problems;

pub use self::{
    grant_table::{GrantTable, GrantorRequest, GrantorResponse},
    grantor::Grantor,
    holder::LockHolder,
    holding::{HolderRequest, LockOutcome},
    observation::LockContext,
};
