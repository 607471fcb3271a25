//! Mode tcp: a [`connection`] reaches an endpoint, and [`copy`] relays its bytes. HTTP shares both for its dialling and upgrades.

pub(super) mod connection;
pub(super) mod copy;
