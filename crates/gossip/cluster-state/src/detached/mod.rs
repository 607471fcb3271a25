//! Decides whether this host is a member, or detached because others cannot reach it.
//!
//! [`AttachmentMachine`] is a pure state machine. [`ReachProber`] connects it to gossip and the
//! clock, and the simulator to a virtual network.
//!
//! No failed test overrules a path that carries a service, and every state has an exit that needs
//! no other host.

mod attachment_machine;
pub mod change_feed;
pub mod follower;
mod observation;
mod path_search;
mod reach_prober;
pub mod source_selection;
#[cfg(test)]
mod tests;

pub use self::{
    attachment_machine::{Action, AttachmentMachine, TestPurpose},
    observation::{AttachmentContext, Peer, ProbeCounts},
    reach_prober::ReachProber,
};
