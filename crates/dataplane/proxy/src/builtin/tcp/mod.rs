//! TCP mode: the module [`connection`] connects to an endpoint, and [`copy`] relays the bytes. HTTP
//! mode uses them too, for connecting and for protocol upgrades.

pub(super) mod connection;
pub(super) mod copy;
pub(super) mod relayed_call;
