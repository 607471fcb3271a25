//! The decisions that `sidecar deploy` and `sidecar up` share. They do no I/O, and are built for
//! laptops too.

mod advice;
mod check;
pub mod data;
pub mod order;
pub mod teardown;
pub mod verification;

pub use self::{
    advice::FixAdviceWording,
    check::{FailedCheck, PreflightCheckCode, PreflightCheckId},
    data::{DataMoveMode, HostDataReport, ServiceDataPresence},
    order::{DependencyGraph, PendingServiceAction, ServiceDeployAction, UndeclaredCallOrder},
};
