//! Tables of nf_tables for the ports of the built-in proxy: `redirects` and `guard` have one each. [`net::linux::nft`]
//! encodes and keeps them.

mod guard;
pub mod names;
pub(crate) mod redirects;

pub use self::redirects::{can_redirect, remove_abandoned};
