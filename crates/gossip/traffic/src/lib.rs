//! Traffic of the cluster: which service or host calls which service, how often, how fast, and with
//! how many errors.
//!
//! Each agent keeps the last hour of its own host's calls in memory. Stats travel only on request:
//! an agent that is asked for a summary asks all others at their gossip ports, since their APIs may
//! be closed to it. Times are relative to the response, so the hosts' clocks need not agree.
//!
//! - `recorder`: the task that reads the data planes and names the callers
//! - `table`: calls by service and caller; `hour`: tables of the last hour; `report`: the response
//!   of one host
//! - `totals`: sums since the start, for metrics; `guests`: calls that guests report
//! - `collect`: asks all agents; `follow_up`: asks some again for instances; `summary`: adds up
//!   their responses
//!
//! Beyond 4,096 active pairs of client and port (8,192 in the kernel), further callers count as
//! their host.

mod collect;
mod follow_up;
mod guests;
mod hour;
mod recorder;
mod report;
mod summary;
mod table;
mod totals;

pub use self::{
    collect::ClusterTraffic,
    guests::{GuestCalls, GuestTraffic},
    recorder::{HostTraffic, Recorder},
    report::{TrafficQuery, WINDOWS},
    summary::{
        CallerTraffic, InstanceTraffic, ServiceTraffic, TrafficHost, TrafficSummary, VersionTraffic,
    },
    table::CallerKind,
    totals::ServiceTotals,
};
