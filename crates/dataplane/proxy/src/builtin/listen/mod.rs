//! The listening side of service ports. The module [`port_table`] decides which sockets exist,
//! [`socket_opener`] opens them and configures the kernel, and [`listener`] accepts the clients of
//! one socket.

pub(super) mod listener;
pub(super) mod port_table;
mod socket_opener;
