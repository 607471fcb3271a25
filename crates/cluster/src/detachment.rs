//! The decision whether this host is a member, or detached because others cannot reach it.
//!
//! [`Decision`] is a pure state machine. [`ReachProber`] connects it to gossip and the clock, and the simulator to a virtual network.
//!
//! No failed test overrules a path that carries a service, and every state has an exit that needs no other host.

mod decision;
mod observation;
mod prober;
mod search;
#[cfg(test)]
mod tests;

pub use self::{
    decision::{Action, Decision, Purpose},
    observation::{Observation, Peer, ProbeCounts},
    prober::{REPORT_TIMEOUT, ReachProber},
};
