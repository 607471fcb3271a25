//! History of the cluster: status changes of instances with the evidence of failed checks, and
//! members that joined or were lost, for the last 24 hours.
//!
//! Every agent records all events that it observes, with the time until it knew them. So the
//! history of a host outlives the host, and the responses of all agents together show how long a
//! change took to reach everybody.
//!
//! - `event`: an event, which is also the format of the file and of responses to peers
//! - `store`: the journal of recorded events, bounded in number and age
//! - `file`: the journal on disk
//! - `recorder`: the task that records and writes
//! - `collect`: asks all agents; `merge`: combines their responses

pub mod collect;
mod event;
mod file;
pub mod merge;
mod recorder;
mod store;

pub use self::{
    event::{Event, HostState, Incident, RosterAction},
    recorder::Recorder,
    store::{History, LIFESPAN},
};
