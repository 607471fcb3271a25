//! Mode tcp: a [`connection`] connects to an endpoint, and [`copy`] relays its bytes. HTTP mode
//! uses both too, for connecting and for upgrades.

pub(super) mod connection;
pub(super) mod copy;
