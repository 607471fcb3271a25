//! Decides whether this host is a member, or detached because others cannot reach it.
//!
//! [`Decision`] is a pure state machine. [`ReachProber`] connects it to gossip and the clock, and
//! the simulator to a virtual network.
//!
//! No failed test overrules a path that carries a service, and every state has an exit that needs
//! no other host.

pub mod change_feed;
mod decision;
pub mod follower;
mod observation;
mod path_search;
mod reach_prober;
pub mod source_choice;
#[cfg(test)]
mod tests;

pub use self::{
    decision::{Action, Decision, Purpose},
    observation::{Observation, Peer, ProbeCounts},
    reach_prober::ReachProber,
};
