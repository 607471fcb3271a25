//! Linux-only APIs of the kernel and of systemd. Portable modules live elsewhere.
//!
//! The `netlink` module encodes netlink messages. Three modules build on it: `rtnetlink` for
//! interfaces and routes, `sock_diag` for sockets, and `nft` for the packet filter.

pub mod bridge_client;
pub(crate) mod bridge_port;
pub(crate) mod gateways;
pub mod job_lock;
pub mod netlink;
pub mod nft;
pub mod project_lock;
pub mod resolved_link;
pub mod rtnetlink;
pub mod sock_diag;
pub mod stand_in;
pub mod unix_socket;
