//! Membership and gossip: hosts that come, go and change, on all kinds of networks.

mod agents_meet_through_serf;
mod behind_nat;
mod changing_hosts;
mod cloud_hosts;
mod dead_hosts;
mod faults;
mod go_and_back;
mod host_dies_and_returns;
mod host_profiles;
mod large;
mod legacy_peer;
mod pauses;
mod port_ownership;
mod restart_without_outage;
mod serf_cluster;
mod short_outages;
mod swapped_ports;
mod two_hosts_one_name;
