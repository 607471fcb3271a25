//! The listening side of service ports. The module [`port_table`] decides which sockets exist,
//! [`socket_opener`] opens them and configures the kernel, and [`listener`] accepts the clients of
//! one socket. [`refusal`] turns away those that may not use it.

pub(super) mod called_ports;
pub(super) mod listener;
pub(super) mod port_table;
pub(super) mod refusal;
mod socket_opener;
