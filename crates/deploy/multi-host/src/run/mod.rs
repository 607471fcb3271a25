//! The laptop's side of a command: the requests to all `hosts`, in the order that
//! [`plan`](crate::plan) decides.
//!
//! `up` has the phases of a deploy. Before any change, `preflight` collects the facts: `files`
//! uploads the checkout, and `comparison` reports what that leaves out. `moves` copies data and
//! rolls a move back, and `down` removes a project. A `meter` shows the progress of an upload or a
//! copy.
//!
//! `verify` compares the hosts with their desired state. An `interruption` closes their input,
//! which they treat as Ctrl-C.

pub(crate) mod comparison;
pub mod down;
mod files;
pub mod hosts;
pub mod interruption;
pub mod logs;
mod meter;
mod moves;
mod preflight;
#[cfg(test)]
mod tests;
pub mod up;
pub mod verify;
