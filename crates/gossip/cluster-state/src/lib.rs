//! Cluster membership and catalog replication: announces the records of this host, receives those
//! of peers, and joins the seeds.

pub mod attachment_state;
pub mod cluster_time;
#[cfg(test)]
mod compat_tests;
mod connect_failure;
pub mod data_homes;
pub mod departures;
pub mod detached;
pub mod drains;
pub mod gossip_delegate;
pub mod inventories;
pub mod join;
pub mod locks;
pub mod member_meta;
pub mod outdated_agents;
pub mod peer_query;
pub mod port_confirmation;
pub mod reachability;
pub mod readiness;
pub mod replica;
pub mod route_ack;
pub mod state_machine;
pub mod status;
pub mod sync;
#[cfg(test)]
mod test_cluster;
pub mod writer;
