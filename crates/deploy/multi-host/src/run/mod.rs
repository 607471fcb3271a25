//! The laptop's side of a command: it sends requests to the hosts, in the order that
//! [`plan`](crate::plan) decides.
//!
//! The main modules are:
//! - `hosts`: the sessions on all hosts.
//! - `up` and `down`: the phases of `sidecar up` and `sidecar down`.
//! - `preflight`: collects the facts before anything changes.
//! - `files`: uploads the checkout.
//! - `comparison`: reports local files that the upload leaves out.
//! - `moves`: copies data between hosts, and rolls such a move back.
//! - `meter`: shows the progress of an upload or a copy.
//! - `verify`: compares the hosts with their desired state.
//! - `interruption`: handles Ctrl-C by closing the hosts' input, which they treat as Ctrl-C too.

pub(crate) mod comparison;
pub mod down;
mod files;
pub mod hosts;
pub mod interruption;
pub mod logs;
mod meter;
mod moves;
mod preflight;
mod shared_problems;
#[cfg(test)]
mod tests;
pub mod up;
pub mod verify;
