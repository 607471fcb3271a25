//! Locks that let each job of a Compose project, such as a migration, run on one host at a time.
//!
//! Each job has a helper, its *lock container*, which polls the local agent and exits once the lock
//! is granted. Compose starts the job only after that.
//!
//! The agent acquires the lock from a few hosts, the *grantors*. It renews the lock while Docker
//! shows the job running, and then releases it. The holder stores nothing on disk: after a restart,
//! the agent finds the job's container. Each grantor stores the locks that it has granted.
//!
//! - [`holding`] is the holder's state machine, and [`LockHolder`] performs its I/O.
//! - [`granting`] is the grantor's state machine, and [`LockGrantor`] performs its I/O.
//! - The modules `grantor_selection` and `hold_duration` decide whom to ask, and for how long.
//!
//! A lock container starts only when all other dependencies of its job are met. A job that has its
//! lock thus never waits for another job, so chains of jobs cannot deadlock.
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
    grantor::LockGrantor,
    holder::LockHolder,
    holding::{HolderRequest, LockOutcome},
    observation::LockContext,
};
