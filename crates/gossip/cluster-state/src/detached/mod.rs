//! Decides whether this host is a member, or detached because others cannot reach it.
//!
//! [`AttachmentMachine`] is a pure state machine. [`ReachProber`] connects it to gossip and the
//! clock, and the simulator to a virtual network.
//!
//! Two invariants hold. A host never detaches while a working network path to it carries a service,
//! whatever other tests report. And a host can leave every state without help from another host.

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
    attachment_machine::{Action, AttachmentMachine, ReachTestPurpose},
    observation::{AttachmentContext, GossipProbeCounts, ReachabilityTestPeer},
    reach_prober::ReachProber,
};
