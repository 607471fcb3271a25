//! The decisions that `sidecar deploy` and `sidecar up` share. They do no I/O, and are built for
//! laptops too.

mod advice;
mod check;
pub mod data;
pub mod order;
pub mod teardown;
pub mod verification;

pub use self::{
    advice::FixWording,
    check::{CheckCode, CheckId, FailedCheck},
    data::{DataMoveMode, DataState, HostDataFacts},
    order::{DependencyGraph, PendingWork, ServiceAction, UndeclaredCallOrdering},
};
