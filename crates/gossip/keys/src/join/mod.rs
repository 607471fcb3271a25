//! Joining a cluster: testing a join line before the host adopts it, and the first key exchange
//! with the seeds.

pub mod key_probe;
pub mod seed_key_exchange;
pub mod trial_join;
