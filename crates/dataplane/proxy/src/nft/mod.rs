//! nftables tables for the ports of the built-in proxy: `redirects` and `steering_guard` have one
//! each. [`net::linux::nft`] encodes and maintains them.

pub(crate) mod redirects;
mod steering_guard;
pub mod table_names;

pub use self::redirects::{can_redirect, remove_abandoned_tables};
