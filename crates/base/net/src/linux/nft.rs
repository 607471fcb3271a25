//! Manages nf_tables tables over netlink. Sources: `linux/netfilter/nf_tables.h` and `nfnetlink.h`,
//! and the output of `nft --debug=netlink`.
//!
//! Submodules:
//! - `batch`, `expressions` and `table` encode messages, and `socket` exchanges them with the
//!   kernel.
//! - `managed_table` keeps a small table in its desired state, and rebuilds it if another program
//!   changes it.
//! - `changes` reports changes by other programs, and `chains` lists their chains.
//! - `conntrack` reads and deletes connection tracking entries.
//!
//! Numbers in attributes are in network byte order, those in message headers in host byte order.

pub mod batch;
pub mod chains;
pub mod changes;
pub mod conntrack;
pub mod expressions;
pub mod managed_table;
pub mod socket;
pub mod table;
