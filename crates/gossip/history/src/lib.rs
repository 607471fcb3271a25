//! History of the cluster: status changes of instances with the evidence of failed checks, and
//! members that joined or were lost, for the last 24 hours.
//!
//! Every agent records all events that it observes, each with the delay until the agent learned of
//! it. The history of a host therefore outlives the host. Together, the agents' histories show how
//! long a change took to reach all of them.
//!
//! Modules:
//!
//! - `event`: an event, which is also the format of the file and of responses to peers
//! - `store`: the journal of recorded events, bounded in number and age
//! - `file`: the journal on disk
//! - `recorder`: the task that records events and writes the file
//! - `collect`: queries all agents
//! - `merge`: combines the agents' responses

pub mod collect;
mod event;
mod file;
pub mod merge;
mod recorder;
mod store;

pub use self::{
    event::{AdmissionChange, Event, EventKind, HostState},
    recorder::HistoryRecorder,
    store::{EVENT_RETENTION, History, STORED_EVENTS_MAX},
};
