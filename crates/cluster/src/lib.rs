//! Cluster membership and catalog replication: announces the records of this host, receives those
//! of peers, and joins the seeds.

pub mod anti_entropy;
pub mod attachment;
mod change_log;
pub mod claims_file;
pub mod clock;
pub mod delegate;
pub mod departures;
pub mod departures_file;
pub mod detachment;
pub mod drains;
pub mod drains_file;
pub mod feed;
pub mod follower;
pub mod homes;
pub mod homes_file;
pub mod initial_sync;
pub mod introductions;
pub mod join;
pub mod known_members;
pub mod locks;
pub mod metadata;
pub mod paths;
pub mod problems;
pub mod query;
mod quota;
pub mod reach;
pub mod readiness;
pub mod registry;
#[cfg(test)]
mod released;
pub mod replica;
pub mod route_ack;
pub mod seeds;
pub mod silent_hosts;
pub mod state_machine;
pub mod status;
pub mod status_update;
pub mod suspend;
pub mod sync_scheduler;
#[cfg(test)]
mod testing;
pub mod timings;
