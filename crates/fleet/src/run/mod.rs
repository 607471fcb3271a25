//! The laptop's side of a command: the requests to all `hosts`, in the order that [`plan`](crate::plan) decides.
//!
//! `up` has the phases of a deploy. `preflight` gathers the facts before any change, and `moves` copies data and rolls a move back.
//! `files` sends the checkout, and names what it leaves out.
//! `down` removes a project. Nothing here handles signals: a host takes the end of its connection for Ctrl-C.

pub mod down;
mod files;
pub mod hosts;
mod moves;
mod preflight;
#[cfg(test)]
mod tests;
pub mod up;
