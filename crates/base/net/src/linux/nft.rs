//! Tables of nf_tables over netlink. Sources: `linux/netfilter/nf_tables.h` and `nfnetlink.h`, and the output of
//! `nft --debug=netlink`.
//!
//! `batch`, `expressions` and `table` encode messages, `socket` exchanges them with the kernel. `kept_table` keeps a small
//! table as its owner wants it, `changes` reports the changes of other programs, and `chains` lists their chains.
//! `conntrack` reads and deletes the translations that the kernel remembers.
//!
//! Numbers in attributes are in network byte order, those in message headers in host byte order.
//!
//! A kept table is made anew after a change by another program.

pub mod batch;
pub mod chains;
pub mod changes;
pub mod conntrack;
pub mod expressions;
pub mod kept_table;
pub mod socket;
pub mod table;
