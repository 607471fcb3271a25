//! The way of a host into a cluster: the test of a join line before the host takes it, and the first exchange with the seeds.

pub mod key_probe;
pub mod seed_key_exchange;
pub mod trial_join;
