//! Traffic of the cluster: which service or host calls which service, how often, how fast, and with
//! how many errors.
//!
//! Each agent keeps the last hour of its own host's calls in memory. Stats travel only on request:
//! an agent that is asked for a summary asks all others at their gossip ports, since their APIs may
//! be closed to it. Times are relative to the response, so the hosts' clocks need not agree.
//!
//! Modules:
//!
//! - `recorder`: the task that samples the proxies' counters and names the callers
//! - `table`: calls by service and caller
//! - `hour`: the tables of the last hour
//! - `latest`: whether a host's calls fail now
//! - `report`: one host's response to a traffic query
//! - `totals`: sums since the start, for metrics
//! - `guests`: calls that guests (machines that use services without being members) report
//! - `collect`: queries all agents
//! - `follow_up`: queries some agents again for per-instance stats
//! - `summary`: adds up the agents' responses
//!
//! Up to 4,096 active pairs of client and port are tracked (8,192 in the kernel). Calls of further
//! clients are attributed to their host.

mod collect;
mod follow_up;
mod guests;
mod hour;
mod latest;
mod recorder;
mod report;
mod summary;
mod table;
mod totals;

pub use self::{
    collect::ClusterTrafficCollector,
    guests::{GuestServiceCalls, GuestTrafficRecorder},
    recorder::{HostTrafficHandle, TrafficRecorder},
    report::{SUMMARY_WINDOWS, TrafficQuery},
    summary::{
        CallerTraffic, HostTrafficCoverage, InstanceTraffic, ServiceTraffic, TrafficSummary,
        VersionTraffic,
    },
    table::CallerKind,
    totals::ServiceTotals,
};
